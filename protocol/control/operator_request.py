"""What the owner of a running job can ask of it, by `perdure stop`, `drain`, `reload` and `grow`."""

from enum import Enum

import msgspec


class Action(str, Enum):
    STOP = "stop"
    """All ranks leave after a common step, which they save, and the job ends."""
    DRAIN = "drain"
    """The same, and another round follows without a node or rank, whose processes end."""
    RELOAD = "reload"
    """Another round follows, in which every rank is a new process."""
    GROW = "grow"
    """Another round follows, with the ranks that have come since the last one was planned."""


class OperatorRequest(msgspec.Struct, frozen=True, tag="operator", omit_defaults=True):
    """Sent to the controller until it is answered.

    name: another one for each request, so that the same one is never taken twice.
    who: who asks, for the log.
    target: DRAIN: a node, or the number of a rank.
    code: STOP: with which the job ends.
    """

    name: str
    action: Action
    who: str
    target: str = ""
    code: int = 0
