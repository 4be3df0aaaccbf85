"""The seeds that the suite runs."""

from .schedule import Kind

FIXED_SEEDS = {
    "disks": (6536, 9, {Kind.LOSE_NODE, Kind.KILL_RANK, Kind.READ_ONLY_DURABLE, Kind.READ_ONLY_LOCAL}),
    "nodes": (57632, 2, {Kind.LOSE_NODE, Kind.ROLLBACK_TO_DAMAGED}),
    "bucket": (8255, 4, {Kind.BUCKET_HANGS, Kind.BUCKET_DOWN, Kind.PARTITION}),
    "gpus": (279568, 3, {Kind.REMOVE_RUN_FILE, Kind.KILL_CONTROLLER, Kind.GPU_ERROR}),
    "epochs": (28221, 3, {Kind.LOSE_NODE, Kind.KILL_RANK, Kind.STOP_IN_SETUP}),
    "defaults": (51762, 3, {Kind.KILL_RANK, Kind.RAISE, Kind.STOP_IN_SETUP}),
    "standbys": (2_000_000_101, 3, {Kind.FREEZE_WRITER, Kind.GPU_ERROR, Kind.KILL_RANK}),
    "moves": (3_000_000_246, 2, {Kind.GPU_NEEDS_RESET, Kind.FAULT_DURING_MOVE}),
    "bridge": (4_000_004_369, 1, {Kind.KILL_SAVE_WORKER, Kind.KILL_RANK, Kind.FILL_SITE, Kind.FILL_LOCAL}),
    "parallel": (5_000_545_720, 1, {Kind.HANG_IN_STEP, Kind.FAULTY_GPU, Kind.KILL_RANK}),
}
"""The fixed seeds, each with its number of actions and the kinds that it was chosen for.

A Bridge seed always runs whole trainings.
"""
