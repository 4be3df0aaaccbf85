"""Everything that can happen to a job, as the core is told it. The journal holds exactly these, in order."""

import msgspec

from ....protocol.checkpoints import BadFolder, SaveReport
from ....protocol.config.section_limits import LearnedLimits
from ....protocol.control.chaos import ChaosPlan, StepStruck
from ....protocol.control.operator_request import OperatorRequest
from ....protocol.messages import controller_agent as messages
from ....protocol.messages.controller_agent import Hello, RankBeat, SectionTimes, SlotState
from ....protocol.names import AgentName
from ....protocol.settings import Settings
from .replicas import Dispute
from .retries import Past
from .stragglers import Scores, Straggler

REVISION = 1
"""The revision of the core's rules. A journal is replayed with the rules that its controller had, or the replay would
reach other decisions than the ranks did. Revision 1 waits for commits and stops at partial local checkpoints."""


class Opened(msgspec.Struct, frozen=True, tag="opened"):
    """A controller starts to lead: the first one, or one that has replayed the journal of those before it.

    incarnation: 1 for the first, then higher each time.
    expected: agents that the launcher starts, 0 if only they know.
    wall: seconds since 1970 when it did, for people who read the journal; decides nothing.
    sources: where the values of `settings` that somebody set are from.
    past: of the attempts before this one, if it is their retry.
    limits: that earlier runs have learned.
    node: the machine of this controller, as agents call it.
    revision: of the rules by which this controller decides; see `REVISION`.
    """

    job: str
    attempt: int
    incarnation: int
    expected: int
    settings: Settings
    wall: float = 0.0
    sources: dict[str, str] = {}
    past: Past = Past()
    limits: tuple[LearnedLimits, ...] = ()
    node: str = ""
    revision: int = 0


class Attached(msgspec.Struct, frozen=True, tag="attached"):
    """An agent introduced itself, for the first time or again."""

    hello: Hello


class Reported(msgspec.Struct, frozen=True, tag="reported"):
    """An agent told of slots that changed."""

    agent: AgentName
    slots: tuple[SlotState, ...]


class LinkLost(msgspec.Struct, frozen=True, tag="link_lost"):
    """The connection to an agent closed. A living agent comes back at once.

    dead: its process has been seen to end.
    """

    agent: AgentName
    dead: bool = False


class Silent(msgspec.Struct, frozen=True, tag="silent"):
    """Nothing was heard from an agent for `heartbeat_timeout`."""

    agent: AgentName
    age_s: float


class Orphaned(msgspec.Struct, frozen=True, tag="orphaned"):
    """The agent that started this controller, the only one of its job, is dead: nobody else will ever come."""

    pid: int


class StopAsked(msgspec.Struct, frozen=True, tag="stop_asked"):
    """Somebody wants the job to end.

    agent: who passed it on, and may do so again to the next controller: that is no second request. Empty: somebody
        who asks again insists.
    at: when a signal came, in seconds of any one clock; the loop may have waited for a slow disk since. None: now.
    """

    code: int
    reason: str
    agent: str = ""
    at: float | None = None


class SavesReported(msgspec.Struct, frozen=True, tag="saved"):
    """An agent tells what became of checkpoints."""

    agent: AgentName
    reports: tuple[SaveReport, ...]


class Stocked(msgspec.Struct, frozen=True, tag="stocked"):
    """An agent's depot has started: which checkpoints it found, and where it can be read from; empty if nowhere.

    durable: whether it has looked through the durable tier as well.
    last: whether this is all, or the last part of it.
    """

    agent: AgentName
    address: str
    reports: tuple[SaveReport, ...]
    durable: bool = True
    last: bool = True


class FoldersUnwritable(msgspec.Struct, frozen=True, tag="unwritable"):
    """An agent's node cannot write checkpoint directories, or another job owns them."""

    agent: AgentName
    folders: tuple[BadFolder, ...]


class Beaten(msgspec.Struct, frozen=True, tag="beaten"):
    """How far an agent's ranks were. Only told while `Job.wants_beats`: there is one from each agent all the time."""

    agent: AgentName
    ranks: tuple[RankBeat, ...]
    quiet_s: float = 0.0


class Planned(msgspec.Struct, frozen=True, tag="planned"):
    """The job's owner wants it to suffer faults."""

    plan: ChaosPlan


class OperatorAsked(msgspec.Struct, frozen=True, tag="operator"):
    """The job's owner asks something of it while it runs."""

    request: OperatorRequest


class Missed(msgspec.Struct, frozen=True, tag="missed"):
    """A planned fault could not be carried out."""

    number: int
    why: str


class StepWronged(msgspec.Struct, frozen=True, tag="step_wronged"):
    """A planned fault has struck the step for which it was meant, on `device`."""

    number: int
    device: str


class TimesReported(msgspec.Struct, frozen=True, tag="times"):
    """An agent tells how long sections and the like took with its ranks."""

    agent: AgentName
    times: SectionTimes


class StragglersSought(msgspec.Struct, frozen=True, tag="stragglers"):
    """Somebody looked for stragglers in a round (`stragglers/search.py`), and these are all that there are.

    scores: of all ranks, if a report is due.
    start_s: how long it took from the plan of the round to its first steps: what another round would cost.
    """

    round: int
    found: tuple[Straggler, ...]
    scores: Scores | None = None
    start_s: float = 0.0


class ReplicasCompared(msgspec.Struct, frozen=True, tag="replicas", omit_defaults=True):
    """All ranks of a round have told a hash of their parameters (`replicas/comparison.py`).

    step: with which these parameters begin.
    replicas: by rank, the first one that holds the same parameters; told once in a round, when that is found out.
    dispute: None if all replicas agree.
    """

    round: int
    step: int
    replicas: tuple[int, ...] = ()
    dispute: Dispute | None = None


class Tick(msgspec.Struct, frozen=True, tag="tick"):
    """A deadline that `Job.deadline` named has come."""


Event = (
    Opened
    | Attached
    | Reported
    | LinkLost
    | Silent
    | Orphaned
    | StopAsked
    | SavesReported
    | Stocked
    | FoldersUnwritable
    | Beaten
    | Planned
    | OperatorAsked
    | Missed
    | StepWronged
    | TimesReported
    | StragglersSought
    | ReplicasCompared
    | Tick
)


class JournalEntry(msgspec.Struct, frozen=True, array_like=True):
    """One record of the journal: an event and when the core was told of it, in seconds of that controller's clock."""

    now: float
    event: Event


def event_of(agent: AgentName, message: messages.FromAgent) -> Event | None:
    """What a message of an agent that the job has accepted is to the core; None: nothing."""
    match message:
        case messages.Report():
            return Reported(agent, message.slots)
        case messages.StopRequest():
            return StopAsked(message.code, message.reason, agent)
        case messages.SaveReports():
            return SavesReported(agent, message.reports)
        case messages.Stock():
            return Stocked(agent, message.address, message.reports, message.durable, message.last)
        case messages.Unwritable():
            return FoldersUnwritable(agent, message.folders)
        case messages.Unharmed():
            return Missed(message.number, message.why)
        case StepStruck():
            missed = message.missed
            return Missed(message.number, missed) if missed else StepWronged(message.number, message.device)
        case messages.SectionTimes():
            return TimesReported(agent, message)
        case messages.Heartbeat() if message.ranks:
            return Beaten(agent, message.ranks, message.quiet_s)
        case _:
            return None
