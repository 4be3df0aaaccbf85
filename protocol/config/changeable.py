"""The settings that `perdure set` can change in a running job."""

from difflib import get_close_matches

from ..host.text import excerpt
from ..settings import KNOBS, SAVE

TIMEOUTS = (
    "soft_timeout",
    "hard_timeout",
    "rank_section_timeouts",
    "rank_out_of_section_timeout",
    "section_warmup_timeout",
    "initial_rank_heartbeat_timeout",
    "rank_heartbeat_timeout",
    "output_timeout",
    "controller_timeout",
    "startup_timeout",
    "replacement_timeout",
    "barrier_timeout",
    "completion_timeout",
    "termination_grace_time",
    "recovery_timeout",
    "exit_timeout",
    "save_timeout",
    "save_timeout_mode",
)
INTERVALS = ("save_interval", "non_persistent_save_interval")
AT_ONE_STEP = (SAVE, *INTERVALS)
"""The settings that decide where and when a rank saves, so that all ranks must change them at the same step."""
OF_CHECKPOINTS = (*AT_ONE_STEP, "most_recent_k")
CHANGEABLE = (*TIMEOUTS, *OF_CHECKPOINTS)


def refusal_of(name: str) -> str:
    """Return why a running job cannot change the setting `name`, or an empty string."""
    if name in CHANGEABLE:
        return ""
    if name not in KNOBS:
        meant = get_close_matches(name[:100], CHANGEABLE, n=1, cutoff=0.8)
        fix = f"did you mean {meant[0]}?" if meant else "`perdure set --help` lists those that can be changed"
        return f"there is no setting {excerpt(name)}; {fix}"
    if name in ("ckpt_step", "rollback_id"):
        return f"a running job cannot change {name}: use `perdure rollback STEP`"
    return f"a running job cannot change {name}: stop the job, and start it with another {KNOBS[name].flag}"
