"""The requests that `perdure stop`, `drain`, `reload` and `grow` send to a running job."""

from enum import Enum

import msgspec


class Action(str, Enum):
    STOP = "stop"
    """All ranks save a checkpoint of the same step, and the job ends."""
    DRAIN = "drain"
    """Save a checkpoint, stop the processes of a node or rank, and start a new round without them."""
    RELOAD = "reload"
    """Save a checkpoint and start a new round with a new process for every rank."""
    GROW = "grow"
    """Save a checkpoint and start a new round that includes the ranks that joined during this one."""


class OperatorRequest(msgspec.Struct, frozen=True, tag="operator", omit_defaults=True):
    """An operator's request to a running job, such as stop or drain. It is resent to the controller until it replies.

    name: A unique ID, so that a resent request is not applied twice.
    who: The requesting user, for the log.
    target: For DRAIN, a node name or a rank number.
    code: For STOP, the job's exit code.
    waits: The requester waits for the outcome of the planned restart.
    """

    name: str
    action: Action
    who: str
    target: str = ""
    code: int = 0
    waits: bool = False
