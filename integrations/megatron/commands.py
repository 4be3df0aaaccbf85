"""Lets Megatron obey `perdure checkpoint` and `perdure set`, and declares the commands that it cannot obey.

Megatron decides after each step whether to save, from its live configuration. So changed settings are written there
before that decision, and a requested checkpoint is saved with Megatron's function after it (`after_step.py`).
"""

from collections.abc import Iterable, Mapping

from ...protocol.control.script_requests import UNMOVABLE_SAVE_FIX
from ...worker_runtime import Round
from ...worker_runtime.training.boundary.files import is_url
from ...worker_runtime.training.job_requests import limit_commands
from .protocols import CheckpointOptions

LIVE_SETTINGS = ("save_interval", "non_persistent_save_interval", "most_recent_k")
SAVE_NOW = "save_checkpoint_and_time"
OWN_ROLLBACK = "stop the job, and give a recipe checkpoint.ckpt_step=STEP, or a command-line script --ckpt-step STEP"


def adopt_changes(before: object, now: object, checkpoint: CheckpointOptions) -> None:
    """Write the settings that differ between two versions of the job's `Settings` into Megatron's options."""
    for name in LIVE_SETTINGS:
        if getattr(now, name) != getattr(before, name):
            setattr(checkpoint, name, getattr(now, name))


def declare_limits(
    round: Round,
    checkpoint: CheckpointOptions,
    refusals: Mapping[str, str],
    *,
    saves_itself: bool,
    unloadable: Iterable[tuple[int, int]] = (),
) -> None:
    """On rank 0, declare the commands that this configuration cannot obey, in addition to `refusals`."""
    if round.rank != 0:
        return
    own = {"save": f"Megatron reads and writes that directory by itself: {UNMOVABLE_SAVE_FIX}"}
    if is_url(checkpoint.save):
        why = f"perdure cannot mark the checkpoints in {checkpoint.save}"
        own["keep"] = f"{why}: leave --keep out, and copy the checkpoint"
        own["rollback"] = f"{why}: {OWN_ROLLBACK}"
    if interval := getattr(checkpoint, "save_retain_interval", None):
        why = f"Megatron ties it to save_retain_interval = {interval}: stop the job, and change the script's options"
        own |= dict.fromkeys(("save_interval", "most_recent_k"), why)
    elif interval := round.settings.save_retain_interval:
        own["save_interval"] = f"it must divide save_retain_interval = {interval}: stop the job, and change both"
    if round.settings.has_optional_tier:
        why = "Megatron was set up without local checkpoints: stop the job, and start it with that interval"
        own["non_persistent_save_interval"] = why
    own |= refusals
    if not checkpoint.save:
        why = "Megatron has no directory to save to: start the job with --save"
        own |= dict.fromkeys(("checkpoint", "rollback", *LIVE_SETTINGS), why)
    limit_commands(own, saves_itself=saves_itself, needs_numbers=True, unloadable=unloadable)
