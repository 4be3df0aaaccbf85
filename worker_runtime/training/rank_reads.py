"""Notices whether the script's own code reads RANK outside of the function that a framework's adapter runs in rounds.

The script may keep that value, for example to choose the process that exports the model. So the controller starts such
a process again before it gets another rank (`controller/core/policies/processes/fixed_ranks.py`). Libraries read RANK
in every script, and do not count. A read that is counted in error costs only the start of a process.

Starting every process again at a change of its rank would need no detection, but then no hot spare would be hot.
"""

import os
import sys
from collections.abc import Callable
from functools import cache
from types import FrameType
from typing import Any

from ...protocol.patching.patches import PERMANENT
from ...protocol.user_code import LIBRARIES, is_library
from ..cpython.frames import callers
from ..rank.process_hooks import current_round

NAMES = ("RANK", "SLURM_PROCID")
GETTERS = {
    "collections.abc": ("get",),
    "os": ("getenv",),
    "megatron": ("get_rank_safe", "safe_get_rank"),
}
"""The functions that only return the value, by the prefix of their module's name. Their caller is the reader."""


class RankReads:
    """What this process knows about the script's reads."""

    has_read = False


@cache
def watch_rank_reads() -> None:
    """Notice the reads from now on."""

    def watched(original: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
        def get_item(environ: Any, name: Any) -> Any:
            if name.__class__ is str and name in NAMES and not RankReads.has_read and current_round() is None:
                RankReads.has_read = _is_script(sys._getframe(1))  # pyright: ignore[reportPrivateUsage]
            return original(environ, name)

        return get_item

    PERMANENT.decorate(type(os.environ), "__getitem__", watched)


def _is_script(innermost: FrameType) -> bool:
    """Whether the script's own code gets the value that the frame `innermost` reads."""
    for frame in callers(innermost):
        module = str(frame.f_globals.get("__name__"))
        if any(module.startswith(prefix) and frame.f_code.co_name in names for prefix, names in GETTERS.items()):
            continue
        return module.partition(".")[0] not in LIBRARIES and not is_library(frame.f_code.co_filename)
    return False
