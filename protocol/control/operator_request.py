"""The requests that commands such as `perdure stop` and `perdure set` send to a running job."""

from enum import Enum

import msgspec

from ..config.knobs import Value
from ..skips import SkipRange


class Action(str, Enum):
    STOP = "stop"
    """All ranks save a checkpoint of the same step, and the job ends."""
    DRAIN = "drain"
    """Save a checkpoint, stop the processes of nodes or ranks, and start a new round without them."""
    CHECKPOINT = "checkpoint"
    """All ranks save a checkpoint of the same step, and keep training."""
    SET = "set"
    """Change settings, also for later attempts."""
    ROLLBACK = "rollback"
    """Abandon the steps after a checkpoint, and start a new round from it."""
    RELOAD = "reload"
    """Save a checkpoint and start a new round with a new process for every rank."""
    GROW = "grow"
    """Save a checkpoint and start a new round that includes the ranks that joined during this one."""
    STACKS = "stacks"
    """Report the stacks of all processes, without disturbing them."""


class OperatorRequest(msgspec.Struct, frozen=True, tag="operator", omit_defaults=True):
    """An operator's request to a running job, such as stop or drain. It is resent to the controller until it replies.

    name: A unique ID, so that a resent request is not applied twice.
    who: The requesting user, for the log.
    target: For DRAIN, a node name, a rank number, or a Slurm host list of them.
    code: For STOP, the job's exit code.
    waits: The requester waits for the outcome of the planned restart or the stop.
    forces: For STOP, end the job even if its checkpoint fails.
    keeps: For CHECKPOINT, exempt the checkpoint from retention.
    values: For SET and RELOAD, the parsed settings. `rank_section_timeouts` has only the sections that change.
    step: For ROLLBACK, the checkpoint's step.
    all_threads: For STACKS, whether to include the threads other than the main one.
    skip_ranges: For ROLLBACK, the steps to leave out.
    arguments: For RELOAD, what to append to the script's arguments.
    """

    name: str
    action: Action
    who: str
    target: str = ""
    code: int = 0
    waits: bool = False
    keeps: bool = False
    values: dict[str, Value] = {}
    step: int = -1
    all_threads: bool = False
    forces: bool = False
    skip_ranges: tuple[SkipRange, ...] = ()
    arguments: tuple[str, ...] = ()
