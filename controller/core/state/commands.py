"""The commands that the core returns for the controller to execute."""

from collections.abc import Iterable
from typing import Any, Self

import msgspec

from ....protocol.config.section_limits import LearnedLimits
from ....protocol.control.chaos import PlannedFault
from ....protocol.exactness import NO_EVIDENCE, Exactness, ResumeResult
from ....protocol.faults import ExpiredTimeout
from ....protocol.log_events.base import LogEvent
from ....protocol.log_events.catalog import check_declared
from ....protocol.messages.controller_agent import Directive
from ....protocol.names import AgentName, Slot
from ....protocol.remarks import Remarks
from ....protocol.run_files.changed_settings import ChangedSetting


class Accept(msgspec.Struct, frozen=True, tag="accept"):
    """Let an agent join the job: answer its `Hello` message with `Welcome`."""

    agent: AgentName


class Refuse(msgspec.Struct, frozen=True, tag="refuse"):
    """Keep an agent out of the job: answer its `Hello` message with `Refused`."""

    agent: AgentName
    reason: str


class EndSession(msgspec.Struct, frozen=True, tag="end_session"):
    """Forget the session of an agent that was declared lost while connected. If it is alive, it joins again."""

    agent: AgentName


class SendDirective(msgspec.Struct, frozen=True, tag="direct", gc=False):
    """Send an agent its desired state. This replaces any directive that has not been delivered yet."""

    agent: AgentName
    directive: Directive


class Answer(msgspec.Struct, frozen=True, tag="answer"):
    """Reply to an operator request or a fault injection plan.

    name: the name of the request or plan.
    refusal: why it was refused; empty if it was accepted.
    is_final: False if another answer follows, with the outcome.
    text: the outcome of a request that was carried out, if there is more to report than that.
    """

    name: str
    refusal: str = ""
    is_final: bool = True
    text: str = ""


class SendFault(msgspec.Struct, frozen=True, tag="strike"):
    """Inject a planned fault. The command is never resent.

    agent: the agent that injects it; empty if the controller injects it into itself.
    slot, generation: the target process, or a process on the target node.
    """

    fault: PlannedFault
    agent: AgentName = AgentName("")
    slot: Slot = Slot("")
    generation: int = 0


class Log(msgspec.Struct, frozen=True, tag="tell", omit_defaults=True):
    """Write one line of the log. Create the command with `Log.of`."""

    event: str
    text: str
    level: str = "info"
    round: int | None = None
    rank: int | None = None
    slot: str | None = None
    host: str | None = None
    fields: dict[str, Any] = {}
    brief: str | None = None
    timeout: ExpiredTimeout | None = None

    def __post_init__(self) -> None:
        check_declared(self.event)

    @classmethod
    def of(cls, event: LogEvent, round: int | None = None) -> Self:
        slot = event.slot or None
        host = event.host or None
        return cls(
            event.event_name(),
            event.text,
            event.level,
            round,
            event.rank,
            slot,
            host,
            event.fields(),
            event.brief,
            event.timeout,
        )


class KeepLimits(msgspec.Struct, frozen=True, tag="keep_limits"):
    """Store learned timeouts for the next run, replacing those with the same key."""

    limits: tuple[LearnedLimits, ...]


class KeepSettings(msgspec.Struct, frozen=True, tag="keep_settings"):
    """Store the settings that operators have changed, for later attempts. This precedes all other commands."""

    changed: dict[str, ChangedSetting]


class AskSlurm(msgspec.Struct, frozen=True, tag="ask_slurm"):
    """Ask Slurm for the job's state, to explain the stop request with this exit code. `SlurmAnswered` must follow."""

    code: int


class Finished(msgspec.Struct, frozen=True, tag="finished"):
    """The job has ended: write its exit status and exit.

    level: the level of the last log line.
    saves: a summary of successful checkpoints for that line; empty if the job saved none.
    safe_step: the last step that a later attempt can resume from, or -1.
    world: the smallest world size for that line; empty if every round had the full size.
    completes_training: the code is 0, and no later job is expected to continue this training.
    resumes, exactness, remarks: see `JobEnd`.
    root_cause: the fault alone, if it has ended the job because `num_in_job_restarts` is 0.
    timeout: the timeout that `reason` reports.
    """

    code: int
    reason: str
    level: str = "info"
    saves: str = ""
    safe_step: int = -1
    world: str = ""
    completes_training: bool = False
    resumes: dict[ResumeResult, int] = {}
    exactness: Exactness = NO_EVIDENCE
    remarks: Remarks = {}
    root_cause: str | None = None
    timeout: ExpiredTimeout | None = None


Command = (
    Accept
    | Refuse
    | EndSession
    | SendDirective
    | Answer
    | SendFault
    | Log
    | KeepLimits
    | KeepSettings
    | AskSlurm
    | Finished
)


def need_sync(commands: Iterable[Command]) -> bool:
    """Whether the journal must be synced before these commands run, so that a failover cannot contradict them."""
    return any(type(command) is not Log for command in commands)
