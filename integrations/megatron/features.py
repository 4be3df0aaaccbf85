"""Logs which of Bridge's resiliency features are on, because most of them leave no line until something goes wrong.

The line describes the job and not the script: the launcher may have overruled a field, and perdure has some features
on by default. docs/megatron.md#resiliency-features quotes the names.
"""

from ...worker_runtime import Round
from ...worker_runtime.training.boundary.files import is_url
from ...worker_runtime.training.script_group import ScriptGroup
from .checkpoints.round_setup import RoundCheckpoints
from .settings import Blocks, asks_for_reuse, has_automatic_local_interval, is_enabled


def log_features(blocks: Blocks, round: Round, checkpoints: RoundCheckpoints | None) -> None:
    """Log the features once per job. The blocks must have adopted the job's settings."""
    if round.rank != 0:
        return
    settings = round.settings
    has_save = bool(blocks["checkpoint"].save)
    features = {
        "fault tolerance": is_enabled(blocks, "ft"),
        "straggler detection": settings.straggler_detection,
        "preemption": settings.exit_signal_handler and has_save,
        "rerun state machine": blocks["rerun_state_machine"].rerun_mode != "disabled",
        _restart_name(blocks, round): True,
        "asynchronous checkpoints": settings.async_save and has_save,
        "local checkpoints": _writes_local_checkpoints(blocks, round, checkpoints),
        "standby checkpoints with Megatron's writer": checkpoints is not None and checkpoints.standbys.is_on,
    }
    round.log(f"resiliency features: {', '.join(name for name, is_on in features.items() if is_on)}")


def _restart_name(blocks: Blocks, round: Round) -> str:
    may_reuse = round.settings.restart_mode != "process" and not ScriptGroup.is_adopted()
    if asks_for_reuse(blocks) and may_reuse:
        return "in-process restart"
    return "restart in new processes"


def _writes_local_checkpoints(blocks: Blocks, round: Round, checkpoints: RoundCheckpoints | None) -> bool:
    checkpoint = blocks["checkpoint"]
    if checkpoints is None or not checkpoint.save or is_url(checkpoint.save):
        return False
    # The implied tier needs a second node and enough memory, which are not known yet. `AT_RISK` reports on it.
    if round.settings.has_optional_tier:
        return False
    if has_automatic_local_interval(round):
        return checkpoints.writer is not None or checkpoints.standbys.is_on
    return checkpoint.non_persistent_ckpt_type == "local" and bool(checkpoint.non_persistent_save_interval)
