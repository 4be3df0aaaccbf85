"""Log events about faults, recovery and fault injection."""

from collections.abc import Sequence

from msgspec import UNSET, UnsetType

from .base import LogEvent


class FaultEvent(LogEvent, tag="fault", frozen=True, kw_only=True):
    """A rank failed. The first fault of a round ends the round. The console leaves out victims and repetitions.

    Action: See `recovered` for the root cause, and `perdure inspect` for the stack.
    """

    pid: int
    """The process ID."""
    kind: str
    """The kind of fault, such as `exception` or `signal`."""
    message: str
    """The exception or diagnosis."""
    place: str
    """The file and line, if known."""
    detail: str
    """The traceback or the end of stderr."""
    awaits_exit: bool = False
    """Whether the process has died, and its signal or exit code is not known yet."""


class HangEvent(LogEvent, tag="hang", frozen=True, kw_only=True):
    """The diagnosis of a hang: which rank blocks the others, and where.

    Action: Look at the place that the message names. If the job was healthy, raise the timeout that the message names.
    A script can instead declare its long work with `loop.evaluating()`, `round.pause(max=SECONDS)` or a section,
    and a hand-written loop can call `round.ping(step)` more often.
    """

    kind: str
    """The kind of fault."""
    place: str
    """The file and line at which the rank is blocked."""
    function: str
    """The function at that place."""
    waiting: str
    """The ranks that wait for this rank."""


class StallEvent(LogEvent, tag="stall", frozen=True):
    """No step has finished for 30 s and five times the usual time. The line repeats whenever that time has doubled.
    For an unmodified script, the line names the suspected rank instead, and another says when the script continues.
    With Megatron, one line also says if a rank that executes Python extends the `soft_timeout` that you have set.

    Action: Run `perdure stacks`. To restart an unmodified script that hangs, set `soft_timeout`.
    """


class StandsEvent(LogEvent, tag="stands", frozen=True):
    """Where a rank's main thread was blocked when the rank stalled, or was interrupted or killed.

    Action: Look at that place in your code.
    """

    shown_as = "blocked"


class StacksEvent(LogEvent, tag="stacks", frozen=True):
    """Who ran `perdure stacks`, how many groups of equal stacks it found, and which ranks gave no stack."""


class ObservedEvent(LogEvent, tag="observed", frozen=True):
    """A timeout expired, but no action was taken because `observe_only` is set.

    Action: Raise the timeout before you turn `observe_only` off.
    """


class KillEvent(LogEvent, tag="kill", frozen=True):
    """An agent kills a process.

    Action: The message gives the reason.
    """

    is_routine = True


class KilledEvent(LogEvent, tag="killed", frozen=True):
    """A rank was killed on perdure's order.

    Action: The message gives the reason.
    """


class UnkillableEvent(LogEvent, tag="unkillable", frozen=True):
    """A process survived SIGKILL, usually because it is blocked in a driver or a file system.

    Action: Drain the node and have it checked.
    """


class SlotGoneEvent(LogEvent, tag="slot_gone", frozen=True, kw_only=True):
    """A process exited without ending a round, such as a hot spare.

    Action: If this repeats, read `detail`.
    """

    shown_as = "exited"

    pid: int
    """The process ID."""
    detail: str
    """The end of the process's stderr."""


class SlotEmptyEvent(LogEvent, tag="slot_empty", frozen=True):
    """A GPU, slot or node gets no further process. A hot spare takes its ranks, if there is one.

    Action: Check the node.
    """

    shown_as = "out_of_use"


class NodeHealthEvent(LogEvent, tag="node_health", frozen=True):
    """A health check or Slurm has a finding about a node that is not excluded, or a check has not finished.

    Action: Xids such as 13, 31 and 43 usually come from a bug in the program. For other findings, check the node.
    """


class MovedEvent(LogEvent, tag="moved", frozen=True, kw_only=True):
    """Hot spares have taken the ranks of a node before it has failed (`preventive_moves`).

    Action: Have the node checked.
    """

    nodes: list[str]
    """The nodes that the ranks have left."""
    reason: str
    """What was found there."""
    step: int | None
    """The step after which the ranks have stopped; null if a fault has come first."""


class NotMovedEvent(LogEvent, tag="not_moved", frozen=True, kw_only=True):
    """Ranks stay on a node that may fail soon, or in processes that do not use a port, for the given reason.

    Action: Remove that reason, or use `perdure drain` or `perdure stop`.
    """

    nodes: list[str]
    """The nodes' names."""


class PortsBackEvent(LogEvent, tag="ports_back", frozen=True, kw_only=True):
    """The job has restarted, because NCCL had skipped a network port that works again (`preventive_moves`)."""

    is_free_restart: bool
    """Whether the restart has had no other cause, and so does not count against `max_iterations`."""


class SlowEvent(LogEvent, tag="slow", frozen=True):
    """A rank was slow to get ready for a restart.

    Action: Shorten the script's `finally` blocks.
    """

    is_routine = True


class SwallowedEvent(LogEvent, tag="swallowed", frozen=True):
    """The training function caught and ignored perdure's interrupt.

    Action: Do not catch `BaseException` at the place that the message names.
    """


class LingersEvent(LogEvent, tag="lingers", frozen=True):
    """A process has finished its training but has not exited, or stays at one line of the script.

    Action: Check the line, or stop the threads or child processes that the message names.
    """


class NodeBackEvent(LogEvent, tag="node_back", frozen=True, kw_only=True):
    """A node that was given up early has returned, and is not blamed."""

    node: str
    """The node's name."""


class SilentNodesEvent(LogEvent, tag="silent_nodes", frozen=True):
    """Several nodes have gone silent together and the job waits for them, or they are back.

    Action: Check the network of those nodes. The job continues by itself if they return in time.
    """


class AgentLostEvent(LogEvent, tag="agent_lost", frozen=True):
    """An agent is lost with its ranks. For a whole node, the console shows `NODE_LOST`.

    Action: Read that agent's stderr.
    """


class NodeLostEvent(LogEvent, tag="node_lost", frozen=True):
    """A node is lost with its ranks.

    Action: Check the node and its network.
    """


class RestartModeEvent(LogEvent, tag="restart_mode", frozen=True):
    """A restart replaces processes instead of running in them.

    Action: The message gives the reason.
    """


class LostWorkEvent(LogEvent, tag="lost_work", frozen=True, kw_only=True):
    """A fault, or the end of the previous attempt, has lost more finished steps than `perdure status` had stated.

    Action: The message gives the reason; see [lost work](recovery.md#lost-work).
    """

    lost_steps: int
    """The finished steps that the training repeats."""
    stated_steps: int
    """The steps that were stated to be at risk."""
    finished_step: int
    """The last step that is known to have finished."""
    resume_step: int
    """The step after which the training continues."""
    fault: str
    """Which of the stated figures applies: `process` or `node`."""
    reason: str
    """Why more was lost, such as `suspect_state` or `second_fault`."""


class SwitchedOffEvent(LogEvent, tag="switched_off", frozen=True, kw_only=True):
    """An optional part of perdure has failed, and the job continues without it for the rest of the attempt.

    Action: The message says what is at risk. Report an error of perdure with its traceback from `perdure.jsonl`.
    """

    part: str
    """The part that has failed, such as `rescues` or `risk_report`."""


class FirstVoteEvent(LogEvent, tag="first_vote", frozen=True, kw_only=True):
    """A rank has waited 10 s in the vote before an update, and the training has never completed such a vote.

    Action: None if a rank is only slow. If the ranks [update in turn](state.md#ranks-that-update-in-turn), pass
    `--rescue off`.
    """

    step: int
    """The step of the vote."""
    is_free_restart: bool = False
    """Whether the round has failed after that wait, and its restart uses no budget."""


class SkipEvent(LogEvent, tag="skip", frozen=True, kw_only=True):
    """A Megatron training skips a step whose batch is bad, or no longer does, or skips steps on request.

    Action: Examine that batch. To continue without perdure, add the option that the message gives.
    """

    steps: list[int]
    """The steps, counted from 1."""
    withdrawn: bool = False
    """True if the step is no longer skipped."""
    ranges: list[list[int]] = []
    """The first and the last step of each range of `perdure rollback --skip`."""


class SuspectEvent(LogEvent, tag="suspect", frozen=True):
    """Processes are excluded from later rounds because they keep failing, or are used again because too few are
    left.

    Action: Check the devices that the message names.
    """


class RecoveredEvent(LogEvent, tag="recovered", frozen=True, kw_only=True):
    """All ranks have restarted after a fault, and begin the script's set-up. The rank and slot are those of the root
    cause.

    Action: If one node recurs, drain it.
    """

    kind: str
    """The kind of the root cause."""
    world_size: int
    """The number of ranks in the new round."""
    reserves: int
    """The number of hot spares left."""
    faults: int
    """The number of rank faults so far."""
    phases: dict[str, float | None]
    """The milliseconds of each phase of the restart; empty after a controller failover."""
    resume_step: int | None
    """The step of the checkpoint that the round resumes from, if any."""
    cause: str
    """The root cause and the other failed ranks."""


class ContinuedEvent(LogEvent, tag="continued", frozen=True, kw_only=True):
    """The training has really continued after a fault: the set-up is over, and a step has finished."""

    step: int
    """The step."""
    seconds: float
    """The time from the detection of the fault to the end of that step."""


class CostEvent(LogEvent, tag="cost", frozen=True, kw_only=True):
    """The training is back at the step of a fault. `perdure inspect` and the report show the same cost."""

    seconds: float
    """The time from the fault until then, without the cost of later faults."""
    lost_steps: int | None
    """The number of repeated steps, if it is known."""


class StragglerEvent(LogEvent, tag="straggler", frozen=True, kw_only=True):
    """A rank became slow, recovered, or was not replaced.

    Action: See [Stragglers](operating.md#stragglers).
    """

    ranks: Sequence[int] | UnsetType = UNSET
    """The slow ranks."""
    slower: float | UnsetType = UNSET
    """How much slower the slowest of them is than the others."""
    lost_s: float | UnsetType = UNSET
    """The seconds that the job lost."""
    cause: str | UnsetType = UNSET
    """The likely cause, if known."""


class ScoresEvent(LogEvent, tag="scores", frozen=True, kw_only=True):
    """The speed of the slowest and fastest ranks."""

    lost_s: float
    """The seconds that the job lost to slow ranks."""
    ranks: int
    """The number of ranks compared."""
    slowest: Sequence[object]
    """The slowest ranks, each as rank, relative score and individual score."""
    fastest: Sequence[object]
    """The fastest ranks, each as rank, relative score and individual score."""


class MegatronEvent(LogEvent, tag="megatron", frozen=True):
    """A job of Megatron repeats an earlier line in Megatron's words, such as `[FaultTolerance]`. The console shows
    only the section timeouts and the performance reports.
    """


class ResultEvent(LogEvent, tag="result", frozen=True, kw_only=True):
    """A result, such as a loss, was rejected, or its rerun gave a diagnosis.

    Action: See [Silent data corruption](results.md).
    """

    step: int
    """The step."""
    check: str
    """The name of the check."""
    value: str
    """The rejected value."""
    verdict: str
    """The diagnosis."""
    device: str
    """The device that computed the value."""


class DivergedEvent(LogEvent, tag="diverged", frozen=True, kw_only=True):
    """The loss has not been finite for several steps, or is finite again.

    Action: After a warning, [go back to the last good checkpoint](training-reference.md#a-loss-that-is-not-finite).
    """

    step: int
    """The first step whose loss was not finite."""


class KeptCodeEvent(LogEvent, tag="kept_code", frozen=True, kw_only=True):
    """Python files differ from the job's or cannot be kept, a reload has failed, or its arguments are kept or dropped.

    Action: To apply an edit, see [Edits during a job](operating.md#edits-during-a-job).
    """

    files: tuple[str, ...] = ()
    """The paths of the files that differ."""


class ReplicasEvent(LogEvent, tag="replicas", frozen=True, kw_only=True):
    """The parameters of data-parallel replicas differ.

    Action: See [Silent data corruption](results.md).
    """

    step: int
    """The step at which the replicas were compared."""
    ranks: Sequence[int]
    """The ranks that differ."""
    parameter: str | UnsetType = UNSET
    """The first parameter that differs."""
    device: str | UnsetType = UNSET
    """The suspected device."""
    verdict: str | UnsetType = UNSET
    """The diagnosis."""


class ChaosPlanEvent(LogEvent, tag="chaos_plan", frozen=True, kw_only=True):
    """A fault injection plan was accepted."""

    faults: Sequence[tuple[int, str]]
    """The number and kind of each planned fault."""


class ChaosEvent(LogEvent, tag="chaos", frozen=True, kw_only=True):
    """A fault was injected on purpose, or could not be injected."""

    number: int | UnsetType = UNSET
    """The fault's number in the plan."""
    kind: str | UnsetType = UNSET
    """The kind of injected fault."""
    node: str | UnsetType = UNSET
    """The target's node."""
    step: int | UnsetType = UNSET
    """The step at which the fault was injected."""
    missed: bool | UnsetType = UNSET
    """Whether the fault could not be injected."""
    cause: str | UnsetType = UNSET
    """Why the fault could not be injected."""
    verdict: str | UnsetType = UNSET
    """The diagnosis that corrupted data should get."""


class ChaosOverEvent(LogEvent, tag="chaos_over", frozen=True):
    """All faults of the plan have been injected."""

    is_routine = True
