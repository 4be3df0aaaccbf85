"""The events that the core processes. The journal (a write-ahead log) stores exactly these, in order."""

import msgspec

from ....protocol.checkpoints import SaveReport, UnusableDirectory
from ....protocol.config.knobs import Value
from ....protocol.config.section_limits import LearnedLimits
from ....protocol.control.chaos import ChaosPlan
from ....protocol.control.operator_request import OperatorRequest
from ....protocol.control.script_requests import (
    RestartRequest,
    ScriptSettings,
)
from ....protocol.lost_work import Setback
from ....protocol.messages import controller_agent as messages
from ....protocol.messages.controller_agent import Hello, Notice, RankBeat, SlotState
from ....protocol.names import AgentName
from ....protocol.reports.slurm_job import SlurmJobState
from ....protocol.run_files.changed_settings import ChangedSetting
from ....protocol.settings import Settings
from ....protocol.training import TrainingScan
from .diagnoses import Case, CaseKey
from .replicas import ReplicaMismatch
from .retries import AttemptCarryover
from .stragglers import Scores, Straggler

CLOCK = "clock"
"""The sender of a time limit's stop request. A later controller's repeat of one does not count as a second request."""


class Opened(msgspec.Struct, frozen=True, tag="opened"):
    """A controller has started: either the first one, or one that has replayed the journal after a failover.

    incarnation: 1 for the first controller, and higher for each later one.
    expected: the number of agents that the launcher starts; 0 if only the agents know it.
    wall: the Unix time of the start. The first controller's value is the job's initial attempt ID.
    settings, sources: the job's settings, and where each explicitly set value came from. Only the first controller's
        count.
    past: the history of earlier attempts, if the job was requeued.
    limits: timeouts learned by earlier runs.
    node: the node that this controller runs on.
    quoted_run_dir: the absolute run directory as a shell word, for the commands that the log recommends.
    changed: the settings that operators have changed in earlier attempts.
    is_in_slurm: this controller runs in a Slurm job, and answers `AskSlurm`.
    user: the ID of the user who runs the job.
    is_requeued: Slurm has started this attempt after a requeue, and no person has.
    ignores_edits: the settings come from the job's copies of its settings files, which have been edited since.
    """

    job: str
    attempt: int
    incarnation: int
    expected: int
    settings: Settings
    wall: float = 0.0
    sources: dict[str, str] = {}
    past: AttemptCarryover = AttemptCarryover()
    limits: tuple[LearnedLimits, ...] = ()
    node: str = ""
    quoted_run_dir: str = ""
    changed: dict[str, ChangedSetting] = {}
    is_in_slurm: bool = False
    user: int = 0
    is_requeued: bool = False
    ignores_edits: bool = False


class Attached(msgspec.Struct, frozen=True, tag="attached"):
    """An agent has connected or reconnected."""

    hello: Hello


class Reported(msgspec.Struct, frozen=True, tag="reported"):
    """An agent has reported slots whose state changed."""

    agent: AgentName
    slots: tuple[SlotState, ...]


class LinkLost(msgspec.Struct, frozen=True, tag="link_lost"):
    """The connection to an agent has closed. An agent that is alive reconnects at once.

    dead: the agent's process is known to have exited.
    step: the current round's latest step in the agents' progress reports, which are no events; -1 if there is none.
    """

    agent: AgentName
    dead: bool = False
    step: int = -1


class Silent(msgspec.Struct, frozen=True, tag="silent"):
    """An agent has sent nothing for `heartbeat_timeout`. step: see `LinkLost`

    overdue: the other agents that have missed a heartbeat or a roll call. Only the first event of a batch has them.
    """

    agent: AgentName
    age_s: float
    step: int = -1
    overdue: tuple[AgentName, ...] = ()


class AbortIgnored(msgspec.Struct, frozen=True, tag="abort_ignored"):
    """These agents have sent nothing since they were ordered to abort, at least `age_s` ago. step: see `LinkLost`"""

    agents: tuple[AgentName, ...]
    age_s: float
    step: int = -1


class Orphaned(msgspec.Struct, frozen=True, tag="orphaned"):
    """The job's only agent, which started this controller, has died. No other agent can join."""

    pid: int


class StopAsked(msgspec.Struct, frozen=True, tag="stop_asked"):
    """A request to stop the job.

    agent: the agent that forwarded the request. It may resend it after a failover, which does not count as a second
        request. If `agent` is empty, a repeated request stops the job at once.
    at: when the signal arrived, in seconds on any one clock, because a slow disk can delay the event. None means now.
    drains, is_second: see `StopRequest`.
    """

    code: int
    reason: str
    agent: str = ""
    at: float | None = None
    drains: bool = False
    is_second: bool = False

    @property
    def is_external(self) -> bool:
        """Whether the request comes from a signal or a time limit, and not from an operator's command or a policy."""
        return bool(self.agent) or self.at is not None


class SlurmAnswered(msgspec.Struct, frozen=True, tag="slurm_answered"):
    """The answer to the `AskSlurm` with this exit code. `job` is None if Slurm has failed, or has not answered yet."""

    code: int
    job: SlurmJobState | None


class NodesDrained(msgspec.Struct, frozen=True, tag="nodes_drained"):
    """All nodes of the job that Slurm has in the state DRAIN or FAIL, each with a description."""

    nodes: dict[str, str]


class NodesDown(msgspec.Struct, frozen=True, tag="nodes_down"):
    """Slurm has set these silent nodes DOWN."""

    nodes: tuple[str, ...]


class AllocationEnds(msgspec.Struct, frozen=True, tag="allocation_ends"):
    """The scheduler kills the job in `left_s` seconds; None if the job no longer has a known time limit."""

    left_s: float | None


class SavesReported(msgspec.Struct, frozen=True, tag="saved"):
    """An agent has reported the results of checkpoint operations."""

    agent: AgentName
    reports: tuple[SaveReport, ...]


class InventoryReceived(msgspec.Struct, frozen=True, tag="stocked"):
    """An agent's checkpoint daemon has started and reports the checkpoints that it has found.

    address: where the daemon serves shards; empty if it does not.
    durable: whether the daemon also scanned the durable tier.
    last: whether this is the last part of the inventory.
    training: the training records that the daemon has found. If None, all checkpoints count as this training's.
    """

    agent: AgentName
    address: str
    reports: tuple[SaveReport, ...]
    durable: bool = True
    last: bool = True
    training: TrainingScan | None = None


class DirectoriesUnwritable(msgspec.Struct, frozen=True, tag="unwritable"):
    """An agent's node cannot write checkpoint directories, or another job owns them."""

    agent: AgentName
    directories: tuple[UnusableDirectory, ...]


class ProgressReported(msgspec.Struct, frozen=True, tag="beaten"):
    """The progress of an agent's ranks. Heartbeats are frequent, so they become events only while `Job.wants_beats`."""

    agent: AgentName
    ranks: tuple[RankBeat, ...]
    quiet_s: float = 0.0


class Planned(msgspec.Struct, frozen=True, tag="planned"):
    """An operator has submitted a fault injection plan."""

    plan: ChaosPlan


class OperatorAsked(msgspec.Struct, frozen=True, tag="operator"):
    """An operator has sent a request to the running job."""

    request: OperatorRequest


class StragglersSearched(msgspec.Struct, frozen=True, tag="stragglers"):
    """The complete result of one search for slow ranks; see `stragglers/search.py`.

    scores: the ranks' speeds, if a periodic report is due.
    start_s: the time from planning the round to its first steps, which estimates the cost of a restart.
    """

    round: int
    found: tuple[Straggler, ...]
    scores: Scores | None = None
    start_s: float = 0.0


class ReplicasCompared(msgspec.Struct, frozen=True, tag="replicas", omit_defaults=True):
    """The parameter hashes of all ranks have been compared; see `replicas/comparison.py`.

    step: the step that begins with these parameters.
    replicas: for each rank, the lowest rank with the same parameters. Set only once per round.
    dispute: the mismatch, or None if all replicas agree.
    """

    round: int
    step: int
    replicas: tuple[int, ...] = ()
    dispute: ReplicaMismatch | None = None


class ScriptConfigured(msgspec.Struct, frozen=True, tag="script_settings"):
    """The training script has called `perdure.configure`. `limits` are the learned timeouts that its values select."""

    values: dict[str, Value]
    ignored: tuple[str, ...] = ()
    limits: tuple[LearnedLimits, ...] = ()
    function: int | None = None
    """See `ScriptSettings`."""


class CasesSought(msgspec.Struct, frozen=True, tag="cases_sought"):
    """The controller has begun to read the rejected results of earlier jobs in a checkpoint directory."""

    directory: str


class CasesRead(msgspec.Struct, frozen=True, tag="cases_read"):
    """The controller has finished reading the rejected results of earlier jobs in a checkpoint directory.

    cases: empty if there are none, and also if the read has failed or timed out.
    """

    directory: str
    cases: tuple[tuple[CaseKey, Case], ...] = ()


class SetbackFound(msgspec.Struct, frozen=True, tag="setback_found"):
    """The last live status of the previous controller in the run directory has this setback."""

    setback: Setback


class RestartRestricted(msgspec.Struct, frozen=True, tag="restart_request"):
    """A rank of `agent` asks that the next restart leave out its node, or that the job end instead."""

    agent: AgentName
    ends_job: bool
    reason: str
    is_refusal: bool = False
    is_wrong_command: bool = False


class Tick(msgspec.Struct, frozen=True, tag="tick"):
    """The time returned by `Job.deadline` has been reached."""


Event = (
    Opened
    | Attached
    | Reported
    | LinkLost
    | Silent
    | AbortIgnored
    | Orphaned
    | StopAsked
    | SlurmAnswered
    | NodesDrained
    | NodesDown
    | AllocationEnds
    | SavesReported
    | InventoryReceived
    | DirectoriesUnwritable
    | ProgressReported
    | Planned
    | OperatorAsked
    | StragglersSearched
    | ReplicasCompared
    | ScriptConfigured
    | CasesSought
    | CasesRead
    | SetbackFound
    | RestartRestricted
    | Notice
    | Tick
)


Outcome = tuple[str, int, int, float | None]
"""A summary of an event's effect: the phase and the round after it, its number of commands, and the next deadline."""


class JournalEntry(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """One record of the journal: an event, and when it was processed, in seconds on that controller's clock.

    outcome: stored for the last event of each batch, so that a replay that decides otherwise is detected.
    """

    now: float
    event: Event
    outcome: Outcome | None = None


def event_of(agent: AgentName, message: messages.FromAgent) -> Event | None:
    """Convert a message from an accepted agent to an event. Return None if the core does not need the message."""
    if isinstance(message, Notice):
        return message
    match message:
        case messages.Report():
            return Reported(agent, message.slots)
        case messages.StopRequest():
            return StopAsked(message.code, message.reason, agent, drains=message.drains, is_second=message.is_second)
        case messages.SaveReports():
            return SavesReported(agent, message.reports)
        case messages.InventoryPart():
            return InventoryReceived(
                agent, message.address, message.reports, message.durable, message.last, message.training
            )
        case messages.Unwritable():
            return DirectoriesUnwritable(agent, message.directories)
        case RestartRequest():
            is_wrong_command = message.if_printed is not None
            return RestartRestricted(agent, message.ends_job, message.reason, message.is_refusal, is_wrong_command)
        case ScriptSettings():
            return ScriptConfigured(message.values, message.ignored, function=message.function)
        case messages.Heartbeat() if message.ranks:
            return ProgressReported(agent, message.ranks, message.quiet_s)
        case _:
            return None
