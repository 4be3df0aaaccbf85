"""The stored format of a job's history.

Each controller appends to a file of its own, `history/N.jsonl` in the run directory, so two controllers never write
one file. A file has one JSON object per line, and starts with a `HistoryHeader`. `history/N.live.json` holds that
controller's latest `LiveStatus`. The directory is archived with its attempt.

These types describe stored data, so they do not reuse the types of the core or of the wire protocol. A new field needs
a default. Any other change, including a new type of record, raises VERSION and needs a sample in `tests/stored/`.

All times named `at` are Unix times. A controller that takes over repeats the records of the current round, because
its predecessor may have died before writing them. Readers keep the earlier times.
"""

from typing import Any

import msgspec

from ...protocol.faults import ErrorOrigin, ExpiredTimeout
from ...protocol.lost_work import Setback
from ...protocol.run_files.versions import HISTORY_VERSION

VERSION = HISTORY_VERSION
SEGMENT_SUFFIX = ".jsonl"
LIVE_SUFFIX = ".live.json"

ALIVE_INTERVAL_S = 60.0
"""A running controller writes a record at least this often."""
STATUS_INTERVAL_S = 1.0
"""A running controller publishes its live status this often."""
OVERDUE_S = 3.0
"""An older live status no longer shows that the controller runs."""


class HistoryError(Exception):
    """The history cannot be read. The message names the file, the reason and the fix."""


class _Record(msgspec.Struct, frozen=True, omit_defaults=True):
    at: float


class HistoryHeader(_Record, tag="header", frozen=True):
    """A controller has started.

    settings: the settings that differ from their defaults, as text.
    has_rounds: whether the controller continues a job that has had a round.
    has_typed_fields: whether the records have the fields that `migrations/` derives for older files.
    """

    version: int
    job: str
    attempt: int
    incarnation: int
    settings: dict[str, str]
    max_iterations: int | None = None
    max_rank_faults: int | None = None
    num_in_job_restarts: int | None = None
    has_rounds: bool = False
    has_typed_fields: bool = False


class LoggedLine(_Record, tag="line", frozen=True):
    """A line that the core logged. `fields` are the keys of its event; see `protocol/log_events`."""

    event: str
    text: str
    level: str = "info"
    round: int | None = None
    rank: int | None = None
    slot: str | None = None
    host: str | None = None
    fields: dict[str, Any] = {}


class LinesOmitted(_Record, tag="omitted", frozen=True):
    """`count` lines of one event were not recorded, because there were too many."""

    round: int | None
    event: str
    count: int


class ResumedFrom(msgspec.Struct, frozen=True):
    """The checkpoint that a round resumes from. The fields are keys of `perdure inspect --json`."""

    step: int
    attempt_id: int = msgspec.field(name="epoch")
    round: int
    world_size: int
    local: bool
    durable: bool
    digest: str


class TrainingMark(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a round trains. Each field is empty if the job does not have it, or does not know it.

    save: the directory of the durable checkpoints, whichever writer saves them.
    attempt_id: see `protocol/training.py`. It includes the training's ID.
    former_ids: the IDs that the training had before its directory was moved.
    local: the directory of the local checkpoints, if the launcher or the script has named one.
    """

    script: str = ""
    save: str = ""
    attempt_id: int = 0
    former_ids: tuple[int, ...] = ()
    local: str = ""


class RoundBegan(_Record, tag="began", frozen=True):
    """A round was planned. `function` counts the resilient functions that had completed before."""

    round: int
    world_size: int
    function: int = 0
    resume: ResumedFrom | None = None
    training: TrainingMark | None = None


class RoundEntered(_Record, tag="entered", frozen=True):
    """All ranks have entered the training function."""

    round: int
    spares: int


class AssignmentRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The process that has a rank. `pid` is 0 if unknown."""

    rank: int
    slot: str
    generation: int
    pid: int
    host: str


class RanksAssigned(_Record, tag="seats", frozen=True):
    """A round's rank assignment, as its differences from that of round `base`, or in full if `base` is None."""

    round: int
    base: int | None
    assignments: tuple[AssignmentRecord, ...] = msgspec.field(name="seats")


class ProcessEnd(msgspec.Struct, frozen=True, omit_defaults=True):
    """How a process ended: its exit code or negated signal, and the reason if perdure killed it.

    error: the error for which the process has ended itself with a signal, if known.
    """

    code: int
    oom: bool = False
    killed_by: str = ""
    stderr: str = ""
    error: str = ""


class RankFailure(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """One rank's fault. The fields from `slot` to `timeout` are those of `protocol.faults.Fault`.

    at: when the fault was detected; None if an earlier controller detected it.
    exit: how the process ended, if it ended during the round.
    """

    rank: int
    at: float | None
    node: str
    host: str
    pid: int
    slot: str
    generation: int
    round: int
    kind: str
    message: str
    detail: str = ""
    code: int = 0
    error: str = ""
    place: str = ""
    step: int = -1
    entered: bool = True
    peer_error: bool = False
    in_collective: bool = False
    stale_s: float = 0.0
    interpreter_runs: bool = False
    reused: bool = False
    of_job: bool = False
    origin: ErrorOrigin | None = None
    is_gpu_occupied: bool = False
    timeout: ExpiredTimeout | None = None
    exit: ProcessEnd | None = None


class RoundFailed(_Record, tag="failed", frozen=True):
    """A fault has ended a round. A later record for the same round has more evidence, and replaces this one.

    killed: the reason for each rank that perdure killed.
    hang: the diagnosis of a hang.
    stacks: the stacks of hung ranks, by rank.
    was_stopped: a signal or a debugger had stopped the rank that the diagnosis names.
    awaits_exit: the root cause's message only stands in for a signal or exit code that was not known yet.
    kill_timeouts: the timeout that each reason in `killed` reports.
    is_deadlock: the order of the collectives has proved a deadlock.
    """

    round: int
    cause: RankFailure
    companions: tuple[RankFailure, ...] = ()
    victims: tuple[RankFailure, ...] = ()
    killed: dict[int, str] = {}
    hang: str = ""
    stacks: dict[int, str] = {}
    was_stopped: bool = False
    awaits_exit: bool = False
    kill_timeouts: dict[int, ExpiredTimeout | None] = {}
    is_deadlock: bool = False


class ProcessExited(_Record, tag="exited", frozen=True):
    """A process that had survived its fault has ended."""

    slot: str
    generation: int
    pid: int
    exit: ProcessEnd


class NodeStanding(msgspec.Struct, frozen=True):
    """The worst doubt about one node; see `core/state/doubts.py`.

    standing: `excluded` if a slot of the node gets no rank, and otherwise `doubted`.
    reason: the name of the `Reason`, in lower case.
    text: completes a sentence that begins with the node's name.
    is_avoided: whether a requeue avoids the node.
    """

    node: str
    standing: str
    reason: str
    text: str
    is_avoided: bool


class JobCounters(_Record, tag="counters", frozen=True):
    """The job's phase and its rank faults so far. `step` is the highest step at which a rank returned from `round`.

    nodes: the worst nodes, if they have changed since the previous record.
    """

    phase: str
    round: int
    step: int
    rank_faults: int
    nodes: tuple[NodeStanding, ...] | None = None


class ProgressSample(_Record, tag="progress", frozen=True):
    """A ping of `step` at the time `at`.

    first_at, first_step: the round's first ping.
    stride: the steps between the round's first two pings; 0 until there are two.
    checkpoint_s: the seconds that ranks were blocked by checkpoints in this round, until the ping.
    late_checkpoint_s: the same after the ping.
    straggler_s: the seconds lost to stragglers since this controller first saw the round.
    idle_s: the same for stalls of over 30 s. Only releases without `stalled_s` wrote it.
    stalled_s: the seconds lost in stalls in this round. A later, smaller value corrects this one.
    """

    round: int
    step: int
    first_at: float
    first_step: int
    stride: int = 0
    checkpoint_s: float = 0.0
    late_checkpoint_s: float = 0.0
    straggler_s: float = 0.0
    idle_s: float = 0.0
    stalled_s: float = 0.0


class RankTimes(_Record, tag="rank_times", frozen=True):
    """The work time per step by rank, without waits for other ranks.

    work_s: for each `width` consecutive ranks, the seconds of the slowest; None if unknown.
    """

    round: int
    width: int
    work_s: tuple[float | None, ...]


class RecordsLost(_Record, tag="lost", frozen=True):
    """The records from `at` to `until` are missing."""

    until: float
    why: str


class AttemptEnded(_Record, tag="ended", frozen=True):
    """The attempt has ended with the exit code `code`.

    completes_training: no later job is expected to continue this training. None if that was not recorded.
    remarks: what the job's last line adds about the result, by topic.
    root_cause: the fault alone, if it has ended the job because `num_in_job_restarts` is 0.
    timeout: the timeout that `reason` reports.
    """

    code: int
    reason: str
    completes_training: bool | None = None
    remarks: dict[str, str] = {}
    root_cause: str | None = None
    timeout: ExpiredTimeout | None = None

    @property
    def is_early_stop(self) -> bool:
        """Whether the job has left with code 0 at a limit, such as `exit_interval`."""
        return not self.code and not self.completes_training


class ControllerReplaced(_Record, tag="replaced", frozen=True):
    """This controller found that a newer one leads the job. Its records since that one's start had no effect."""


HistoryRecord = (
    HistoryHeader
    | LoggedLine
    | LinesOmitted
    | RoundBegan
    | RoundEntered
    | RanksAssigned
    | RoundFailed
    | ProcessExited
    | JobCounters
    | ProgressSample
    | RankTimes
    | RecordsLost
    | AttemptEnded
    | ControllerReplaced
)


class SlowRank(msgspec.Struct, frozen=True):
    """A rank's work time per step, and its ratio to the median of all ranks."""

    rank: int
    slot: str
    work_s: float
    ratio: float


class FaultLoss(msgspec.Struct, frozen=True):
    """What one kind of fault may lose. None means that no limit is known."""

    resumes_from: str
    steps: int | None
    seconds: float | None


class WorkAtRisk(msgspec.Struct, frozen=True):
    """What a failed process or GPU and a lost node may lose. `text` has all other fields as one sentence."""

    process: FaultLoss
    node: FaultLoss
    cause: str | None
    advice: str | None
    text: str
    caveat: str | None = None


class LiveStatus(msgspec.Struct, frozen=True, kw_only=True):
    """What a running controller knows beyond its history. Its size does not depend on the size of the job."""

    version: int = VERSION
    at: float
    controller: tuple[str, int, int]
    """The controller's process, as the fields of `ProcessId`."""
    phase: str
    spares: int | None = None
    """None between rounds."""
    agents: int = 0
    disconnected_agents: int = 0
    restarts: int = 0
    """Restarts since the last progress, which count against `num_in_job_restarts`."""
    waiting_for: str = ""
    """What the job waits for; empty while it trains."""
    waiting_since: float = 0.0
    progress: ProgressSample | None = None
    """The latest ping of the current round."""
    step_s: float | None = None
    """The recent time per step."""
    activity: str = ""
    """The pause or section other than `step` that the ranks are in; empty if none."""
    slowest: tuple[SlowRank, ...] = ()
    stragglers: tuple[int, ...] = ()
    """The ranks that are slow enough for a warning."""
    counted_at: float | None = None
    """For a trainer without pings, the time of the round's latest `step` section or heartbeat."""
    counted_interval_s: float | None = None
    """The usual time between two of those."""
    activity_at: float = 0.0
    """When the ranks were last seen in a pause or section other than `step`."""
    stopped: tuple[str, ...] = ()
    """The first few slots whose ranks a signal has stopped."""
    stall: str = ""
    """The suspected rank of an unmodified script that makes no progress, and its position."""
    at_risk: WorkAtRisk | None = None
    """None until the round has measured it."""
    setback: Setback | None = None
    """What the next attempt compares its first step with, if this one is killed."""
    lingering: str = ""
    """The ranks that have stayed at one line for long after the training, and those lines."""
    is_after_training: bool = False
    """The training has ended, and the rest of the script runs."""
    stalled_save: str = ""
    """The save of the script's framework that makes no progress."""
    stopping: str = ""
    """Why the job stops once its ranks have saved their last step."""
    remarks: dict[str, str] = {}
    """What the job's last line would add about the result, by topic."""

    @property
    def progress_at(self) -> float | None:
        """The time of the round's latest step."""
        return self.counted_at if self.progress is None else self.progress.at

    @property
    def ping_interval_s(self) -> float:
        """The usual time between two pings; 0 until it is known."""
        if self.progress is None:
            return self.counted_interval_s or 0.0
        return (self.step_s or 0.0) * max(self.progress.stride, 1)
