"""The model of a job, which `perdure status`, `perdure inspect` and every other view show.

    reader = HistoryReader(run_dir)                  # controller/history/reader.py; raises HistoryError
    model = build_model(reader.read(), time.time())  # controller/model/build.py

Keep the reader to refresh a view, because it decodes only new records. Reading does I/O and may take seconds for a long
job, so it never runs on the controller's loop. The model covers all attempts since the job was last completed.

    JobModel
      health       Health          one state, and the reasons
      progress     [StepPoint]     step against time; at most MAX_POINTS, plus two per round
      rollbacks    [Rollback]      each time that steps had to be repeated
      incidents    [Incident]      root cause, stacks, cost and recommended action
      restarts     [Restart]       the parts of each restart, its slowest rank and advice
      moves        [Move]          each preventive move, with its reason and cost
      nodes        [NodeStanding]  the doubted and the excluded nodes
      checkpoints  [SavedStep]     each complete checkpoint on each tier; see also `newest_checkpoints`
      resumes      [CheckedResume] the result of each resume; see also `exactness`
      goodput      Goodput         the wall time by `Part`, in total and as a timeline
      heat_map     [RankTimes]     work time by rank; at most MAX_COLUMNS columns of at most 128 values
      gaps         [RecordsLost]   periods for which the history is incomplete

All types are msgspec structs, so `msgspec.to_builtins` gives JSON. Times named `at`, `began` or `until` are Unix times.
None means unknown, and a view must show it as unknown rather than as 0. Messages, stacks and node names come from the
user's program and must be escaped.
"""

from enum import Enum

import msgspec

from ...protocol.exactness import NO_EVIDENCE, Exactness, ResumeResult
from ...protocol.host.text import shortened
from ...protocol.reports.restart_times import RestartPart
from ..history.records import AttemptEnded, NodeStanding, RankTimes, RecordsLost, SlowRank, WorkAtRisk

MAX_POINTS = 2000
MAX_COLUMNS = 240


class Part(str, Enum):
    """What a job spends wall time on. The values are JSON keys."""

    PRODUCTIVE = "productive"
    RECOMPUTED = "recomputed"
    ABANDONED = "abandoned"
    DETECTION = "detection"
    RESTART = "restart"
    SETUP = "setup"
    CHECKPOINT = "checkpoint"
    STRAGGLER = "straggler"
    WAITING = "waiting"
    UNKNOWN = "unknown"


class TrainingPart(str, Enum):
    """What the account of a training tells apart in addition. The values are JSON keys."""

    BETWEEN_JOBS = "between_jobs"
    """A job's own goodput counts the time between its attempts as waiting."""


AnyPart = Part | TrainingPart

PART_LABELS: dict[AnyPart, str] = {
    Part.PRODUCTIVE: "productive training",
    Part.RECOMPUTED: "recomputed steps",
    Part.ABANDONED: "rolled-back steps",
    Part.DETECTION: "detection",
    Part.RESTART: "restart",
    Part.SETUP: "setup and restore",
    Part.CHECKPOINT: "checkpoint stalls",
    Part.STRAGGLER: "straggler loss",
    Part.WAITING: "waiting for resources",
    TrainingPart.BETWEEN_JOBS: "between jobs",
    Part.UNKNOWN: "unknown",
}


class Span(msgspec.Struct, frozen=True, gc=False):
    """A period of the job. Checkpoint stalls and straggler loss are spread over the training spans."""

    part: AnyPart
    began: float
    until: float


class Goodput(msgspec.Struct, frozen=True):
    """The job's wall time and its parts, which add up to it.

    seconds: has every `Part`.
    ratio: the productive share of the wall time, from 0 to 1; None if the job reported no step.
    spans: consecutive periods that cover the wall time.
    """

    wall_s: float
    seconds: dict[Part, float]
    ratio: float | None
    spans: tuple[Span, ...]


class StepPoint(msgspec.Struct, frozen=True, gc=False):
    """A ping. Connect only the points of one attempt and round."""

    at: float
    step: int
    attempt: int
    round: int


class Rollback(msgspec.Struct, frozen=True):
    """Training continued at `at` after `to_step`, although it had reached `from_step`.

    is_requested: the user has asked for that. Only then do the views call it a rollback.
    """

    at: float
    attempt: int
    round: int
    from_step: int
    to_step: int
    is_requested: bool = False


class Remedy(Enum):
    """What an incident calls for. Decisions depend on this, and never on the text of `Incident.action`."""

    NONE = "none"
    """The fault was injected or requested."""
    INVESTIGATE = "investigate"
    """The evidence neither blames the node nor clears it."""
    FIX_OTHER_CAUSE = "fix_other_cause"
    """The cause is known not to be the node: it is the program, the network, or a signal that stopped the rank."""
    CHECK_NODE = "check_node"
    DRAIN_NODE = "drain_node"

    @property
    def blames_node(self) -> bool:
        return self in (Remedy.CHECK_NODE, Remedy.DRAIN_NODE)


class Incident(msgspec.Struct, frozen=True, kw_only=True):
    """A fault that ended a round, or the loss of a whole attempt."""

    attempt: int
    round: int | None
    began: float
    """When the fault occurred. For a hang or a silent node, this is the last progress."""
    detected: float
    kind: str
    """A value of `FaultKind`, or `attempt_lost`."""
    summary: str
    """The root cause in one line."""
    rank: int | None = None
    node: str = ""
    step: int | None = None
    """The step that training had reached."""
    others: int = 0
    """The number of other ranks that failed."""
    detail: str = ""
    """The root cause's traceback or the end of its stderr. `views/frames.py` hides perdure's own frames."""
    hang: str = ""
    stacks: dict[int, str] = {}
    """The stacks of hung ranks, by rank."""
    remedy: Remedy = Remedy.INVESTIGATE
    action: str = ""
    """What the user should do."""
    restart_s: float | None = None
    """From the detection until all ranks were back in the training function."""
    lost_steps: int | None = None
    cost_s: float | None = None
    """From `began` until training was back at `step`, without the cost of later incidents in that time."""
    is_open: bool = False
    """Whether `cost_s` is only a lower bound, because the lost steps have not all run again."""
    is_rolled_back: bool = False
    """Whether it stays open, because a rollback or `ckpt_step` has given up those steps."""

    def facts(self) -> dict[str, object]:
        """Return the public JSON keys. They omit the tracebacks and stacks, whose size has no bound."""
        omitted = ("detail", "stacks", "remedy")
        return {name: getattr(self, name) for name in self.__struct_fields__ if name not in omitted}


class RestartOutcome(str, Enum):
    """How far a restart has come. The values are JSON values."""

    TRAINED = "trained"
    FAILED = "failed"
    """Another fault came before the end of the first step."""
    OPEN = "open"
    """The round runs, and has reported no step."""
    NO_STEP = "no_step"
    """The round has ended without a sign of a step."""


class LateRank(msgspec.Struct, frozen=True):
    """A rank that took `late_s` longer than the others in `part`, which is None if the restart is not divided there."""

    rank: int
    node: str
    part: RestartPart | None
    late_s: float


class Restart(msgspec.Struct, frozen=True, kw_only=True):
    """The restart that began `round`. The fields are keys of `perdure inspect --json`."""

    attempt: int
    round: int
    began: float
    """The detection of the fault, or the end of the last step before a planned restart."""
    is_planned: bool
    outcome: RestartOutcome
    total_s: float
    """Until the end of the first step, or the fault that came first. Without either, until all ranks had started."""
    parts_s: dict[RestartPart, float | None]
    unknown_s: float
    """The rest of `total_s`, which belongs to the parts that are None."""
    slowest: LateRank | None
    """None if no rank stands out."""
    note: str
    """What is unknown, and why."""
    advice: tuple[str, ...]


class Move(msgspec.Struct, frozen=True, kw_only=True):
    """Hot spares have taken the ranks of `nodes` before a fault. `round` is the first one without those nodes."""

    at: float
    attempt: int
    round: int
    nodes: tuple[str, ...]
    reason: str
    step: int | None
    """The step after which the ranks have stopped. None if a fault has come first, whose incident has the cost."""
    cost_s: float | None = None
    """The total of the move's `Restart`, including the checkpoint. None until the next step has finished."""
    lost_steps: int | None = None


class SavedStep(msgspec.Struct, frozen=True, gc=False):
    """A complete checkpoint on the tier `local` or `durable`. `at` is None if an earlier job saved it."""

    at: float | None
    step: int
    tier: str
    nbytes: int | None = None


class CheckedResume(msgspec.Struct, frozen=True, gc=False):
    """The result of one resume, and its line in the log."""

    at: float
    result: ResumeResult
    text: str


class FailedSaves(msgspec.Struct, frozen=True):
    """The checkpoints that have failed or were skipped on one tier.

    at, reason: of the latest failure.
    is_failing: whether the tier has stored no checkpoint after it.
    is_busy: whether `reason` is that earlier checkpoints were still being written.
    """

    count: int
    at: float
    reason: str
    is_failing: bool
    is_busy: bool = False


class HealthState(str, Enum):
    """The job's state in one word. The values are JSON values."""

    STARTING = "starting"
    """The ranks start for the first time, or for a planned restart."""
    RUNNING = "running"
    """The ranks run, but report no progress, so a hang would not show."""
    HEALTHY = "healthy"
    FINISHING = "finishing"
    """The training code has returned, and the rest of the script or the last checkpoint is not done yet."""
    COMPLETED = "completed"
    DEGRADED = "degraded"
    """The job trains with stragglers, failed checkpoints, disconnected agents, frequent faults or fewer ranks."""
    RECOVERING = "recovering"
    STOPPED = "stopped"
    """The job is ending or has ended on request, or to be requeued."""
    STALLED = "stalled"
    UNRESPONSIVE = "unresponsive"
    """The job has not ended, and its controller no longer publishes a status."""
    FAILED = "failed"


SEVERITY = {
    **dict.fromkeys((HealthState.STARTING, HealthState.RUNNING, HealthState.HEALTHY), 0),
    **dict.fromkeys((HealthState.FINISHING, HealthState.COMPLETED), 0),
    **dict.fromkeys((HealthState.DEGRADED, HealthState.RECOVERING, HealthState.STOPPED), 1),
    **dict.fromkeys((HealthState.STALLED, HealthState.UNRESPONSIVE, HealthState.FAILED), 2),
}
"""0 is fine, 1 deserves a look, and 2 needs action."""


class Reason(msgspec.Struct, frozen=True):
    """One reason for a job's state.

    has_path: the text may name a file, so it is never shortened.
    command: the command that shows more.
    """

    text: str
    has_path: bool = False
    command: str | None = None

    def shown(self, width: int | None = None) -> str:
        """Return the reason with its command. Without a path or a command, it is shortened to `width`."""
        if self.command is not None:
            return f"{self.text}; see {self.command}"
        if self.has_path or width is None:
            return self.text
        return shortened(self.text, width)


class Health(msgspec.Struct, frozen=True):
    state: HealthState
    why: tuple[Reason, ...] = ()
    problems: tuple[str, ...] = ()
    """One word for each kind of problem that degrades the job, except for failed checkpoints."""

    @property
    def reasons(self) -> tuple[str, ...]:
        """The whole text of each reason."""
        return tuple(reason.shown() for reason in self.why)


class BudgetUse(msgspec.Struct, frozen=True):
    """The use of one limit on restarts in the current attempt. `limit` is None if the setting is off."""

    setting: str
    used: int | None
    limit: int | None


class JobModel(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that the views show about a job."""

    job: str
    attempt: int
    round: int | None
    phase: str
    began: float
    until: float
    """The job's end, or the latest sign of life of its controller."""
    now: float
    """The time for which the model was built."""
    end: AttemptEnded | None
    health: Health
    may_have_died: bool
    """Whether the controller is missing or silent. `health` waits longer, so that a failover raises no alert."""
    waiting_for: str
    step: int | None
    progress_at: float | None
    """The time of the latest ping, or without pings of the latest `step` section or heartbeat."""
    step_s: float | None
    """The recent time per step."""
    world_size: int
    spares: int
    slowest: tuple[SlowRank, ...]
    budgets: tuple[BudgetUse, ...]
    failovers: tuple[float, ...]
    """When a new controller took over."""
    progress: tuple[StepPoint, ...]
    rollbacks: tuple[Rollback, ...]
    incidents: tuple[Incident, ...]
    repeated_nodes: dict[str, int]
    """The number of incidents of each node that was the root cause of several, most first."""
    checkpoints: tuple[SavedStep, ...]
    newest_checkpoints: dict[str, SavedStep]
    """By tier, the newest checkpoint that has been neither found unusable nor abandoned by a rollback."""
    goodput: Goodput
    heat_map: tuple[RankTimes, ...]
    gaps: tuple[RecordsLost, ...]
    moves: tuple[Move, ...] = ()
    nodes: tuple[NodeStanding, ...] = ()
    """The nodes that the current attempt doubts or excludes, worst first."""
    requests: tuple[tuple[float, str], ...] = ()
    """The time and the outcome of the operators' requests, except for stops and planned restarts."""
    quoted_run_dir: str = ""
    """The absolute run directory as a shell word, for the commands that a view recommends."""
    failed_saves: dict[str, FailedSaves] = {}
    """By tier, for the tiers that have had a failure."""
    restarts: tuple[Restart, ...] = ()
    resumes: tuple[CheckedResume, ...] = ()
    exactness: Exactness = NO_EVIDENCE
    """What the resumes of the whole training have found, including those of earlier jobs."""
    at_risk: WorkAtRisk | None = None
    """What a fault would cost the running round, once that is measured."""
    lost_work: tuple[tuple[float, str], ...] = ()
    """The time and text of each warning that a fault has lost more than the stated risk."""
    script: str = ""
    save: str = ""
    """The script's name and the directory of the durable checkpoints; empty if unknown."""
    remarks: dict[str, str] = {}
    """What a user must know about the result, by topic; see `protocol/remarks.py`."""

    @property
    def severity(self) -> int:
        """The exit code of `perdure status`; see `SEVERITY`."""
        return SEVERITY[self.health.state]

    @property
    def stopped_early(self) -> bool:
        return self.end is not None and self.end.is_early_stop

    @property
    def shown_state(self) -> str:
        """The job's state for people. For programs, `completed` has the released meaning of exit code 0."""
        return "stopped" if self.stopped_early else self.health.state.value

    @property
    def resume_counts(self) -> dict[str, int]:
        """The number of resumes for each value of `ResumeResult`."""
        return {result.value: sum(resume.result is result for resume in self.resumes) for result in ResumeResult}
