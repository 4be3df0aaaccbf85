"""Builds the environment of a rehearsal's jobs, so that they affect neither a real job nor its checkpoints. Pure.

The launcher's settings win over the script's. So each setting that must not apply is given explicitly, not left out.
"""

from collections.abc import Mapping
from pathlib import Path

from ...protocol.settings import KNOBS, LOCAL, Settings
from ..configuration import FILE_VARIABLE, PREFIX, Configuration

SAVE_INTERVAL = 4
"""The longest interval between checkpoints, unless `--save-interval` is given."""

_OFF = """active_world_size max_iterations max_rank_faults exit_interval exit_duration_in_mins ckpt_step rollback_id
    trainer_save_dir non_persistent_local_ckpt_dir non_persistent_save_interval ft_state_dir monitor_process_logdir
    metrics_port notify_webhook notify_command network_interface calc_ft_timeouts simulate_fault straggler_detection
    require_stored segment_size node_health_command save_retain_interval"""
_FIXED = {
    **dict.fromkeys(_OFF.split(), "off"),
    "granularity": "rank",
    "respawn": "true",
    "replication": "0",
    "num_in_job_restarts": "4",  # with fewer, saves stop waiting for the step boundary earlier than in a real job
    "num_job_retries_on_failure": "0",
    "exit_signal_handler": "true",
    "on_sigterm": "stop",
    "most_recent_k": "2",
}
_KEPT_OF_SLURM = ("SLURM_CPUS_PER_TASK", "SLURM_TMPDIR", "SLURM_SUBMIT_DIR", "SLURM_ARRAY_TASK_ID")
"""Scripts read these. With Slurm's other variables, a job would join or requeue the allocation."""


def save_interval(chosen: Configuration, steps: int) -> int:
    """Return an interval that gives a run of `steps` several checkpoints."""
    given = chosen.settings.save_interval
    is_chosen = chosen.sources.get("save_interval", "").startswith("--")
    if isinstance(given, int) and given <= (steps // 2 if is_chosen else min(SAVE_INTERVAL, steps // 4)):
        return given
    return max(1, min(SAVE_INTERVAL, steps // 4))


def job_environment(
    environ: Mapping[str, str], chosen: Configuration, checkpoints: Path, nproc: int, steps: int
) -> dict[str, str]:
    """Return the environment for a job of `steps` whose checkpoints go below the directory `checkpoints`."""
    interval = save_interval(chosen, steps)
    root = str(checkpoints).replace("$", "$$")
    fixed = _FIXED | {"save": f"{root}/durable", "save_interval": str(interval), "min_world_size": str(nproc)}
    if chosen.settings.async_save:
        fixed["on_busy"] = "wait"
    if _has_local_tier(chosen.settings) and interval > 1:
        fixed |= {LOCAL: f"{root}/local", "non_persistent_save_interval": str(interval // 2)}
    implies_standbys = chosen.settings.replication > 0 and not _has_local_tier(chosen.settings)
    asks_for_standbys = implies_standbys or "standby_interval" in chosen.sources
    if asks_for_standbys and chosen.settings.standby_interval is not None:
        fixed["standby_interval"] = "1"  # with a real job's interval, no fault of so short a run would meet one
    kept = chosen.variables()
    for name in chosen.sources:
        if name.startswith("world_size_") or _is_disabled(name, fixed):
            del kept[KNOBS[name].variable]
    others = {
        name: value
        for name, value in environ.items()
        if not name.startswith((PREFIX, "PET_", "SLURM_")) or name in (*_KEPT_OF_SLURM, "PERDURE_PYTHONPATH")
    }
    return others | kept | {KNOBS[name].variable: value for name, value in fixed.items()} | {FILE_VARIABLE: "/dev/null"}


def _has_local_tier(settings: Settings) -> bool:
    """Whether the user has configured that tier. The one that `replication` implies needs a second node."""
    return bool(settings.non_persistent_local_ckpt_dir and settings.non_persistent_save_interval)


def _is_disabled(name: str, fixed: Mapping[str, str]) -> bool:
    """Whether the rehearsal turns off the setting, or another that it needs."""
    if name in fixed:
        return fixed[name] == "off"
    return any(all(_is_disabled(each, fixed) for each in needed.split(" or ")) for needed in KNOBS[name].needs)
