"""What the scripts in this directory share: their options, their faults and the digest of their result."""

import hashlib
import json
import math
import multiprocessing.util
import os
import random
import signal
import subprocess
import time
from pathlib import Path

import numpy as np
import torch

import perdure
from perdure.checkpoint_io.saving import cadence, interval, overlap, precautions, saver
from perdure.tests.steady import stretch_limits, stretch_wait_for_records
from perdure.worker_runtime.identity import trackers
from perdure.worker_runtime.rank.rescue.transfers import await_backup

OPTIONS = json.loads(os.environ.get("SCRIPT_OPTIONS", "{}"))
FAULTS = json.loads(os.environ.get("SCRIPT_FAULTS", "{}"))
"""Maps "PLACE STEP" to "KIND RANK". Each fault happens once per directory."""
STEPS = 20
SAVE_EVERY = 10
SLOW_S = 6.0

stretch_limits()
stretch_wait_for_records()
trackers.FLUSH_LIMIT_S = 30.0  # W&B waits for a process of its own, which a busy machine delays
precautions.pays = lambda stakes: OPTIONS.get("precautions", False)  # no measured time decides which steps are saved


def enter_directory():
    """Call this after the imports, which the fork server could otherwise not repeat."""
    os.chdir(os.environ.get("SCRIPT_DIRECTORY", "."))
    if OPTIONS.get("overlap"):
        overlap_small_copies()
    if "workers" in str(OPTIONS):
        # A fork server would import the script again, and most of them have no guard for `__main__`.
        multiprocessing.set_start_method(OPTIONS.get("start_of_workers", "fork"), force=True)
    if "num_workers" in str(OPTIONS):  # see trainer_kit.own_multiprocessing_directory
        multiprocessing.util.get_temp_dir()


def overlap_small_copies():
    """Save as a job with large tensors and long steps does. The file `overlapped` shows that a copy has overlapped."""
    overlap.LEAST_BYTES, overlap.HOST_SHARE, overlap.has_spare_core = 64, math.inf, lambda ranks: True
    cadence.Cost = lambda step_s, held_s, write_s: interval.Cost(step_s + 1000, held_s, write_s)
    before_update = saver.Saver.before_update

    def after_long_step(self):
        if self.pipeline.overlap._copy is not None:
            Path("overlapped").touch()
        before_update(self)
        while self.pipeline.pending.steps and self.pipeline.schedule._cadences[saver.Tier.LOCAL]._writing:
            time.sleep(0.005)

    saver.Saver.before_update = after_long_step


def rank():
    return int(os.environ["RANK"])


def begin_round():
    """Record this process, and the GPU memory that earlier rounds have left in it, for a test's `Job`."""
    if "FAULTS_FOLDER" not in os.environ:
        return
    from events_and_flags import append

    round = perdure.current_round()
    allocated = 0
    if torch.cuda.is_initialized():
        torch._C._cuda_clearCublasWorkspaces()  # they count as allocated, and all rounds share them
        allocated = torch.cuda.memory_allocated()
    append("entered", round=round.index, rank=round.rank, world=round.world_size, allocated=allocated)


def reach(place, step):
    """Record a step, and inject the fault that is planned for this place."""
    if place == "step" and rank() == 0:
        with open("steps", "a") as file:
            print(os.environ.get("PERDURE_ROUND", 0), step, file=file)
    if place == "step" and "step_s" in OPTIONS:
        time.sleep(OPTIONS["step_s"][rank()])
    kind, _, victim = FAULTS.get(f"{place} {step}", "").partition(" ")
    done = Path(f"fault-{place}-{step}")
    if not kind or int(victim) != rank() or done.exists():
        return
    if kind == "hold":
        await_backup()
    done.touch()
    inject(kind, step)


def inject(kind, step):
    if kind == "edit":  # in another process, as an editor does
        subprocess.run(["mv", "edited.txt", "scale.txt"], check=True)
    if kind in ("raise", "edit"):
        raise ValueError("injected")
    if kind == "sticky":  # the host goes on, and meets the error in a later call
        torch._assert_async(torch.zeros(1, device="cuda"))
        return
    if kind == "stall":  # a hang with a timeout of its own, which a slow machine cannot exceed elsewhere
        with perdure.current_round().section("stall"):
            time.sleep(600)
    if kind == "hold":
        deadline = time.monotonic() + 200
        while not Path(f"release-{step}").exists():
            assert time.monotonic() < deadline
            time.sleep(0.01)
        return
    if kind in ("hang", "slow"):
        time.sleep(SLOW_S if kind == "slow" else 600)
        return
    await_backup()
    os.kill(os.getpid(), signal.SIGKILL if kind == "kill" else signal.SIGTERM)
    if kind == "preempt":  # the order to hold must arrive before the remaining steps are done
        stop = perdure.current_round()._stop
        deadline = time.monotonic() + 60
        while not stop.held and time.monotonic() < deadline:
            time.sleep(0.01)


def die_in_torch_save(step_of):
    """Make `torch.save` a place for faults, after half of its file has been written."""
    save = torch.save

    def half_save(value, file, *args, **kwargs):
        if isinstance(file, str | Path):
            Path(file).write_bytes(b"half")
        reach("save", step_of())
        save(value, file, *args, **kwargs)

    torch.save = half_save


def noise():
    return (torch.rand(()).item() + random.random() + np.random.rand()) / 3


def finish(model, *more, draws=True):
    """Write the digest of this rank's parameters and random number generators."""
    digest = hashlib.sha256(repr(more).encode())
    for each in model.state_dict().values():
        local = each.to_local() if hasattr(each, "to_local") else each
        digest.update(local.detach().float().cpu().numpy().tobytes())
    if draws and torch.cuda.is_initialized():
        digest.update(torch.cuda.get_rng_state().numpy().tobytes())
    Path(f"digest-{rank()}").write_text(f"{digest.hexdigest()[:16]} {more} {draws and noise()}")
