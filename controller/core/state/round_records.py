"""The parts of a `RoundState`: one record for each concern. All times are seconds on the controller's clock."""

from collections import OrderedDict
from collections.abc import Collection, Iterable
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from ....protocol.checkpoints import SaveId
from ....protocol.control.rank_orders import SpeedReport, StepOrder, StepQuestion
from ....protocol.faults import DEVICE_FAULT, GIL_HELD, LINK_FLAP, RECOVERY_FAILED, ExpiredTimeout, Fault, FaultKind
from ....protocol.messages.controller_agent import RankBeat
from ....protocol.names import AgentName, Slot
from ....protocol.optional.parts import OptionalPart
from ....protocol.reports.checked_step import REJECTED, CheckedStep
from ....protocol.reports.observation import StallReport
from ....protocol.reports.position import Position
from ....protocol.reports.rescue import RescueOffer, RescueOrder
from ....protocol.skips import Skip, SkipRange
from .blame import HANGS, FaultReport, RootCause, find_root_cause, is_bare_death
from .diagnoses import CaseKey, Diagnosis
from .replicas import ReplicaMismatch
from .roster import AgentRecord, SlotRecord
from .saves import Age, CheckpointRecord
from .stragglers import Straggler
from .transfers import WriteKey


@dataclass(slots=True)
class Times:
    """When each phase of a round began; None if the round has not reached that phase."""

    planned: float
    entered: float | None = None
    fault: float | None = None
    quiesced: float | None = None
    """When all ranks were known to have left the training function."""
    staffed: float | None = None
    """When all processes for the next round were ready."""
    resume_wait: float | None = None
    """When the next round began to wait for its checkpoint."""
    idle_since: float | None = None
    """`quiesced` of the previous round."""
    runs_since: float | None = None
    """Since when the current controller has seen all ranks in the training function."""
    ran_s: float = 0.0
    """How long the current controller saw the training function run before the fault."""
    untimed: bool = False
    """Whether these times are unusable because a failover overlapped the fault or the recovery."""


class RoundFaults(msgspec.Struct):
    """The faults reported in a round, and their root cause."""

    reports: dict[tuple[str, int], FaultReport] = {}
    """The fault of each process, by slot and generation."""
    peer_errors: set[tuple[str, int]] = set()
    """Keys of the reports that only show a lost connection to another rank."""
    killed: dict[int, str] = {}
    """Ranks that perdure had to kill, with the reason."""
    kill_timeouts: dict[int, ExpiredTimeout | None] = {}
    """The timeout that each reason in `killed` reports."""
    lost_agents: list[AgentRecord] = []
    notes: dict[int, set[str]] = {}
    """What the health checks have noticed about each rank's hardware, short of a fault."""
    are_nodes_checked: bool = False
    """Whether the health checks after the fault are complete, so that later events need no scan."""
    has_failure: bool = False
    """Whether any report is something other than a hang or the timeout of a wait."""
    has_wait_timeout: bool = False
    """Whether a rank has timed out in a library's collective; see `wait_timeouts.py`."""
    charged: int = 0
    """How many failed ranks have been counted against `max_rank_faults`."""
    blame: RootCause | None = None
    """The cached result of `attribute`; None if the reports have changed since."""

    def blocked_ranks(self) -> set[int]:
        """Return the ranks that were killed because a timeout has expired, and not for a failed check."""
        return {rank for rank, timeout in self.kill_timeouts.items() if timeout is not None}

    def add(self, fault: Fault, rank: int, at: float, *, answered: bool = False) -> bool:
        """Record a fault that was reported at time `at`. Return whether it is new information.

        Each process keeps its first report, unless a later one is stronger, or is of the same kind and so has more
        detail. The signal or exit code of a process that was only known to be dying counts as new.
        """
        self.blame = None
        key = (fault.slot, fault.generation)
        if self._is_kernel_timeout(key, fault):
            fault = replace(fault, peer_error=True, is_wait_timeout=True)
        if fault.is_wait_timeout:
            self.has_wait_timeout = True
        elif fault.kind not in HANGS:
            self.has_failure = True
        is_new = self._merge(key, FaultReport(at, rank, fault, answered))
        if self.reports[key].fault.peer_error:
            self.peer_errors.add(key)
        else:
            self.peer_errors.discard(key)
        return is_new

    def _is_kernel_timeout(self, key: tuple[str, int], fault: Fault) -> bool:
        """Whether a CUDA error follows a timeout in DeepEP, whose kernels end their own waits with a trap."""
        if not self.has_wait_timeout or "unspecified launch failure" not in fault.message:
            return False
        known = self.reports.get(key)
        return known is None or known.fault.peer_error or is_bare_death(known.fault)

    def _merge(self, key: tuple[str, int], report: FaultReport) -> bool:
        known = self.reports.get(key)
        fault = report.fault
        if known is None:
            self.reports[key] = report
            return True
        if fault.error == GIL_HELD:
            return False  # this only explains why the process is replaced
        if known.fault.error == DEVICE_FAULT:
            return False  # all else that happens to the process follows from that
        was_bare = is_bare_death(known.fault)
        if fault.error == DEVICE_FAULT:
            step = max(fault.step, known.fault.step)
            known.fault = replace(fault, detail=known.fault.detail, step=step, stale_s=known.fault.stale_s)
            return True
        if _follows_from(fault, known.fault):
            if fault.has_failed_device:
                known.fault = replace(known.fault, device_error=fault.device_error)
            return False
        # A flap must not hide the rank's own fault.
        if fault.error != LINK_FLAP and (known.fault.kind is fault.kind or was_bare):
            known.fault = fault
            known.answered = known.answered or report.answered
            return was_bare and not is_bare_death(fault)
        explains_replacement = fault.error == RECOVERY_FAILED and known.fault.peer_error
        outweighs_flap = known.fault.error == LINK_FLAP != fault.error and report.strength is known.strength
        if report.strength < known.strength or explains_replacement or outweighs_flap:
            self.reports[key] = report
            return True
        return False

    def blame_node(self, records: Iterable[SlotRecord]) -> None:
        """Correct the faults of slots whose agent was declared lost while its node still seemed to be alive."""
        for record in records:
            report = self.reports.get((record.slot, record.state.generation))
            if report is not None and report.fault.kind is FaultKind.AGENT_LOST:
                report.fault = replace(report.fault, kind=FaultKind.NODE_LOST)
                self.blame = None

    def blame_results_of(self, suspects: Collection[int]) -> None:
        """Let the rejected results of the ranks in `suspects` come before those of other ranks."""
        for report in self.reports.values():
            report.is_consequence = report.fault.error == REJECTED and report.rank not in suspects
        self.blame = None

    def annotate(self, rank: int, note: str) -> None:
        """Add `note` to the message of the root cause, if that is a fault of `rank`."""
        self.notes.setdefault(rank, set()).add(note)
        self.blame = None

    def attribute(self) -> RootCause:
        """Return the root cause, the concurrent failures and the victims among the reports so far."""
        if self.blame is None:
            self.blame = find_root_cause(list(self.reports.values()), self.notes)
        return self.blame


def _follows_from(fault: Fault, earlier: Fault) -> bool:
    """Whether `fault` is only the end of a victim, whose CUDA context another rank's failure may have destroyed."""
    may_have_lost_context = earlier.is_wait_timeout or (earlier.peer_error and earlier.has_failed_device)
    return may_have_lost_context and fault.kind not in (FaultKind.NODE_LOST, FaultKind.AGENT_LOST)


class RoundHang(msgspec.Struct):
    """What is needed to detect and diagnose a hang; see `diagnosis/hangs.py` and `diagnosis/output_timeout.py`."""

    printed_at: float
    """The last time at which any rank is known to have written output."""
    heartbeat_at: OrderedDict[AgentName, float] = msgspec.field(default_factory=OrderedDict[AgentName, float])
    """When each agent with ranks last reported how long they have had no output, oldest first."""
    to_locate: set[int] | None = None
    """Ranks whose position the abort waits for; None until positions are requested."""
    positions: dict[int, Position] = {}
    """Where each rank was blocked when the round hung."""
    part: OptionalPart | None = None
    """The optional part whose collective is in a deadlock with others."""
    diagnosis: str = ""
    """Why the round hung, as logged."""
    deadlocked: tuple[int, ...] = ()
    """Ranks whose order of collectives proves a deadlock; see `retries/bad_steps.py`."""
    is_collective_stuck: bool = False
    """Whether all ranks of a collective have entered it, and it does not complete."""
    has_busy_rank: bool = False
    """Whether one of several suspects is known to wait for no other rank."""
    is_common_wait: bool = False
    """Whether the ranks of several nodes only wait, and none stands out. This is known when the round is closed."""
    timeout: ExpiredTimeout | None = None
    """The timeout that the diagnosis reports."""
    was_stopped: bool = False
    """Whether a signal or a debugger had stopped the rank that the diagnosis names."""
    holds_advice: bool = False
    """Whether the console gets the advice to raise the timeout only once the nodes' checks have found nothing."""
    shown: tuple[Slot, ...] = ()
    """Slots whose stack traces are printed."""


class RoundStall(msgspec.Struct):
    """What is known about an unmodified script that makes no progress; see `policies/diagnosis/stalls.py`."""

    reports: dict[AgentName, StallReport] = {}
    level: int = 0
    """The level of the stall at the latest inquiry; 0 while ranks make progress."""
    idle_s: float = 0.0
    step: int = -1
    inquiry: int = 0
    awaited: set[AgentName] = set()
    """The agents that have not answered the inquiry."""
    positions: dict[int, Position] = {}
    diagnosis: str = ""
    """The suspected rank and its position, as logged; empty while ranks make progress."""
    shown: tuple[Slot, ...] = ()
    """Slots whose stack traces are logged."""
    is_timed_out: bool = False
    """All ranks have exceeded `soft_timeout`, which counts once the file system is known to answer."""


@dataclass(slots=True)
class RoundRestart:
    """Whether a restarted unmodified script has resumed; see `policies/retries/overwrite_guard.py`."""

    may_overwrite: bool = False
    overwrites: str = ""
    """The first checkpoint that a rank has waited to overwrite."""


class RoundValidation(msgspec.Struct):
    """The state of the checks for silent data corruption: step results and replica comparison."""

    doubted: dict[tuple[int, int], tuple[str, ...]] = {}
    """Checks that failed in an earlier round, by step and rank."""
    former_replicas: tuple[int, ...] = ()
    """`replicas` of the previous round, if it had the same world size and training function."""
    doubted_steps: tuple[int, ...] = ()
    """The steps in `doubted`, in ascending order."""
    checked: dict[int, CheckedStep] = {}
    """The last validation report of each rank."""
    unaccepted: dict[CaseKey, str] = {}
    """Results that were rejected again in an in-place rerun, with the device that computed each."""
    origin: str | None = None
    """The check among those that shows where a NaN has begun in a pipeline."""
    peers: set[int] = set()
    """Other ranks of that stage that have failed a check."""
    other_stages: set[int] = set()
    """Ranks of other pipeline stages that have failed a check, or on which such results without an origin depend."""
    logged: set[tuple[int, str, Diagnosis]] = set()
    """The step, check and diagnosis of each result that has been logged."""
    replicas: tuple[int, ...] = ()
    """For each rank, the lowest rank with the same parameters; empty until known."""
    agreed_step: int = -1
    """The last step that all replicas began with equal parameters."""
    dispute: ReplicaMismatch | None = None
    """The replica mismatch that ended the round."""
    fallback_age: Age | None = None
    """The round's checkpoints above this age may hold corrupted state."""
    skips: tuple[Skip, ...] = ()
    skip_ranges: tuple[SkipRange, ...] = ()
    """The steps that Megatron skips in the round."""

    def __post_init__(self) -> None:
        self.doubted_steps = tuple(sorted({step for step, _ in self.doubted}))


class RoundCheckpoints(msgspec.Struct):
    """The checkpoints of a round, and the ranks' progress towards them."""

    saved_step: int = -1
    """The highest step with a complete checkpoint from this round, on any tier."""
    own_start: int | None = None
    """The step from which the trainer has started instead of the round's checkpoint; see `tracking/lower_steps.py`."""
    shard_steps: dict[int, int] = {}
    """The highest step for which each rank has written a shard. It can exceed the rank's last reported step."""
    awaited: dict[SaveId, CheckpointRecord] = {}
    """Checkpoints for which only some ranks have reported their shards."""
    cancelled: tuple[SaveId, ...] = ()
    """Checkpoints that the ranks must abandon, sorted; see `saves/tracking/cancellation.py`."""
    beats: dict[int, RankBeat] = {}
    """The last heartbeat of each rank."""
    furthest_beat: int = -1
    """The highest step in any heartbeat."""
    pinged: dict[int, int] = {}
    """For each checkpoint's step, the highest step that any rank had passed to `ping` when it called `save`."""
    local_logged_at: float | None = None
    """See `saves/tracking/local_log.py`."""
    called_off: int = 0
    """How many planned restarts have been called off; see `phases/tentative_restart.py`."""
    repeating: set[int] = set()
    """The ranks that wait in a repeated `save` of `repeated_step`; see `saves/tracking/repeated_save.py`."""
    repeated_step: int = -1
    reply: tuple[int, bool] | None = None
    """See `Directive.save_reply`."""


class RoundStandbys(msgspec.Struct):
    """The standby checkpoints of a round; see `saves/after_fault/standbys.py`."""

    are_kept: bool = False
    """Whether the ranks have reported that they keep any."""
    ranks: dict[SaveId, set[int]] = {}
    """The ranks that have begun to write each one after a fault."""
    logged_step: int | None = None
    """The step of the newest one that the log has announced."""
    is_checked: bool = False
    """Whether all ranks have left the round, so that `objection` is final."""
    objection: str | None = None
    """Why they must not be kept."""


class RoundRescue(msgspec.Struct):
    """The checkpoint that the survivors of the round's fault save; see `saves/after_fault/rescue.py`."""

    is_possible: bool = False
    """Whether the trainer marks its updates."""
    offers: dict[int, RescueOffer] = {}
    """The offers that wait for the next order, by rank."""
    order: RescueOrder | None = None
    """The latest decision; None until the first is made."""
    attempts: list[RescueOrder] = []
    """The orders that had something to write."""
    logged_obstacle: str | None = None
    """The reason that the log has given for the lack of a rescue."""
    is_obstacle_nan: bool = False
    """Whether `logged_obstacle` is NaN in a rank's state."""
    needs_durable: bool = False
    """Whether the step must reach the durable tier, if that is possible."""
    unsettled: WriteKey | None = None
    """The checkpoint and tier on which the next order awaits a report, until `Timer.WRITE`."""
    is_periodic: bool = False
    """Whether the rescue takes the place of a periodic checkpoint."""
    is_sufficient: bool = False
    """Whether the survivors had all of a finished step, so that more frequent checkpoints would have gained nothing."""
    is_checked: bool = False
    """Whether all ranks have left the round, so that no further health check can put the rescue in doubt."""
    is_asked: bool = False
    """Whether a stop has asked the ranks which step they could save; see `policies/stops/stop_rescue.py`."""
    are_answers_due: bool = False
    """Whether the time for their first answer is over."""
    step_of: dict[int, int] = {}
    """The latest answer of each rank that has sent one; -1 if it cannot save any step."""
    ranks_by_step: dict[int, set[int]] = {}
    """The inverse of `step_of`, without empty sets."""

    def note_answer(self, rank: int, step: int) -> None:
        """Record that `rank` could save `step` now."""
        before = self.step_of.get(rank)
        if before is not None:
            self.ranks_by_step[before].remove(rank)
            if not self.ranks_by_step[before]:
                del self.ranks_by_step[before]
        self.step_of[rank] = step
        self.ranks_by_step.setdefault(step, set()).add(rank)

    def decline(self, round: int, *, is_saved: bool = False) -> None:
        """Answer the offers with an order that has nothing to write."""
        # Keep the step of an earlier attempt, which `step` must still report.
        self.order = replace(self.order or RescueOrder(round), tiers=(), attempt=self.next_attempt, is_saved=is_saved)

    @property
    def next_attempt(self) -> int:
        return 0 if self.order is None else self.order.attempt + 1

    @property
    def step(self) -> int:
        """The step that is being saved, or -1."""
        return -1 if self.order is None else self.order.step


class RoundStragglers(msgspec.Struct):
    """The stragglers of a round; see `policies/moves/straggler_actions.py`."""

    found: dict[int, Straggler] = {}
    """The current stragglers, by rank."""
    undecided: bool = False
    """Whether `on_straggler` has yet to be applied to `found`. This flag avoids a scan of all slots per event."""
    start_s: float = 0.0
    """Time from planning the round to its first steps, which estimates the cost of a restart."""
    staying: set[int] = set()
    """Stragglers that cannot be replaced, and for which that has been logged."""
    report: SpeedReport | None = None
    """The latest report for the logger of Megatron Bridge."""


@dataclass(slots=True)
class RoundOrders:
    """The open question to the round's ranks, and their latest order; see `phases/requested_steps.py`."""

    question: StepQuestion | None = None
    order: StepOrder | None = None
