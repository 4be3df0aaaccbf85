"""Everything that the core can want done, and what of it has to wait until the journal is on the disk."""

from collections.abc import Iterable
from typing import Any

import msgspec

from ....protocol.config.section_limits import LearnedLimits
from ....protocol.control.chaos import PlannedFault
from ....protocol.messages.controller_agent import Directive
from ....protocol.names import AgentName, Slot


class Accept(msgspec.Struct, frozen=True, tag="accept"):
    """Answer an agent's Hello with Welcome."""

    agent: AgentName


class Refuse(msgspec.Struct, frozen=True, tag="refuse"):
    """Answer an agent's Hello with Refused."""

    agent: AgentName
    reason: str


class Direct(msgspec.Struct, frozen=True, tag="direct", gc=False):
    """Send an agent its directive; it replaces any that was not delivered yet.

    is_inevitable: a controller that has lost what the journal has not synced would come to order the same.
    """

    agent: AgentName
    directive: Directive
    is_inevitable: bool = False


class Answer(msgspec.Struct, frozen=True, tag="answer"):
    """Tell the job's owner that what was asked is accepted, or why not.

    name: of the request, or the chaos plan.
    """

    name: str
    refusal: str = ""


class Strike(msgspec.Struct, frozen=True, tag="strike"):
    """Have a planned fault carried out. It is lost if it does not arrive, and never repeated.

    agent: by whom; empty: this controller does it to itself.
    slot, generation: whose process it strikes, or belongs to the node that it strikes.
    """

    fault: PlannedFault
    agent: AgentName = AgentName("")
    slot: Slot = Slot("")
    generation: int = 0


class Log(msgspec.Struct, frozen=True, tag="tell", omit_defaults=True):
    """Write one line of the log."""

    event: str
    text: str
    level: str = "info"
    round: int | None = None
    rank: int | None = None
    slot: str | None = None
    host: str | None = None
    fields: dict[str, Any] = {}


class KeepLimits(msgspec.Struct, frozen=True, tag="keep_limits"):
    """Write these limits down for the next run, in place of those for the same."""

    limits: tuple[LearnedLimits, ...]


class Finished(msgspec.Struct, frozen=True, tag="finished"):
    """The job has ended: write the verdict and leave.

    level: of the line that says so.
    saves: how many succeeded of how many, for that line; empty if the job saved nothing.
    safe_step: the last one that a later attempt can resume from, -1 if there is none.
    """

    code: int
    reason: str
    level: str = "info"
    saves: str = ""
    safe_step: int = -1


Command = Accept | Refuse | Direct | Answer | Strike | Log | KeepLimits | Finished


def need_sync(commands: Iterable[Command]) -> bool:
    """Whether the journal must be on the disk before these are carried out: the next controller must know why."""
    return not all(type(each) is Log or (type(each) is Direct and each.is_inevitable) for each in commands)
