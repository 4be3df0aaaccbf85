"""The settings that `perdure set` can change in a running job."""

from difflib import get_close_matches

from ..host.text import excerpt
from ..settings import KNOBS
from .knobs import Settable

INTERVALS = ("save_interval", "non_persistent_save_interval")
AT_ONE_STEP = tuple(name for name, knob in KNOBS.items() if knob.settable is Settable.AT_ONE_STEP)
"""The settings that decide where and when a rank saves, so that all ranks must change them at the same step."""
OF_CHECKPOINTS = (*AT_ONE_STEP, "most_recent_k")
_AT_ONCE = tuple(name for name, knob in KNOBS.items() if knob.settable is Settable.WHILE_RUNNING)
CHANGEABLE = (*_AT_ONCE, *AT_ONE_STEP)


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
