"""The vote, the shield and the snapshot that keep the last finished step available. `StepCycle` drives them.

An update begins with a vote (`rank/vote/`). From then on the state is *torn*, until the step's remaining code has
run. An integration declares that boundary, and for a hand-written loop `own_loop/` finds it. There the rank
takes the snapshot that a rescue saves, and sends it to its replicas. The interrupt waits for the boundary, but only for
a limited time, because the code may contain a collective that needs an abort to end.

A rank whose vote fails is *in doubt*: it has complete gradients, and other ranks may have got the result. It
asks the controller, and finishes the step only if the rescue is of this step.

An aborted NCCL collective looks like a successful one, so results count only if they were complete before the abort
began. The host waits for its GPU once per step, for the result of the vote, which is queued behind the backward
pass. A declared boundary only queues its copies (`transfers.py`), unless a further collective has followed the vote.
After a fault, marks in the stream show what was complete in time (`collectives/stream_marks.py`).
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf
from time import monotonic, thread_time
from typing import Any, NamedTuple, Protocol

import torch
import torch.distributed as dist
from msgspec.structs import replace

from ....checkpoint_io.state.engines import EngineState
from ....checkpoint_io.state.fsdp1 import sharded_units
from ....protocol.errors import deliberate
from ....protocol.optional.switches import RESCUES
from ....protocol.reports.rescue import RescueOffer
from ....protocol.reports.risk import Gap
from ...collectives.devices import await_queued_work, devices_with_context, used_devices
from ...collectives.stream_marks import after_backward
from ...results.agreement import StepsDiffer
from ...results.device import CPU, collective_device, compute_device
from ..failure import has_only_own_frames
from ..interrupts.interrupt import FunctionCall
from ..vote.vote import Ballot, Tally, Vote
from . import unseen_updates
from .backup_links import StateBackup
from .boundary_cost import BoundaryCost
from .own_entries import describe_entry
from .replica_search import UpdateInputs
from .rescue_readiness import RescueReadiness
from .risk_reporter import RiskReporter
from .snapshot import Snapshot, Snapshots, largest_entry, rewound
from .state_backups import BackupExchange
from .step_state import StepState
from .transfers import Reader, Transfer, read_bytes
from .unsaved import Modes, PendingGradients
from .watching import TensorWatch, has_nan, hash_large_buffers, host_bytes, referenced

SURVEY_EVERY = 100
"""The number of updates after which the modules are searched again for their parameters, buffers and hooks."""
EARLY_STEPS = 3
"""In this many steps of a round, further checks look for habits that would prevent every rescue."""
SCAN_EVERY = 1000
"""After the early steps, the number of updates between two thorough watches (`watching.py`)."""
MISSES_REPORTED = 10
"""A gap is reported when this many steps in a row could not have been rescued."""
SEARCHES = 4
SEARCH_PERIOD = 1000
"""Replicas may be searched for SEARCHES times within this many updates, as when they diverge or a connection fails."""
COLLECTIVE_UPDATES = 2
"""Until this update, a snapshot may make DDP rebuild its buckets. That is a collective, which no rank may leave out."""
FIRST_SHIELD_S = 10.0
"""How long an interrupt waits for the first step boundary."""
LEAST_SHIELD_S = 1.0
SHIELD_FACTOR = 4
"""An interrupt waits for a later boundary this many times as long as the fastest one took, plus LEAST_SHIELD_S."""
HOST_BYTES_PER_S = 50e6
"""The first update gets more time for parameters on the CPU. One core runs a first AdamW step several times as fast."""

_MODES = "has changed requires_grad or a module's training mode, which a resume might not repeat"


class RoundHooks(Protocol):
    """What the updates need from the round; see `rank/rescue/rescuing.py`."""

    rank: int
    world_size: int
    node: str
    master_addr: str
    secret: str
    call: FunctionCall
    readiness: RescueReadiness
    risk: RiskReporter

    @property
    def lasting_obstacle(self) -> str | None:
        """Why no rescue would be exact, as in `RescueOffer`; None if no reason is known."""
        ...

    def note_shield(self, *, is_shielded: bool) -> None:
        """Record for the agent whether an update defers the interrupt."""

    def refuse(self, why: str, *, is_exact: bool = False) -> None: ...
    def warn(self, text: str) -> None: ...
    def is_to_update(self, step: int, error: BaseException) -> bool: ...


class Record(NamedTuple):
    """A trainer's state at one moment, with the evidence that shows whether its large tensors change afterwards."""

    snapshot: Snapshot
    watch: TensorWatch


@dataclass(slots=True)
class Step:
    """The step whose update has begun last.

    Attributes:
        obstacle: Why it cannot be rescued, as in `RescueOffer.refusal`; None once it is finished.
        recorded: Its state at the boundary, or until then at a deferred `save`.
        transfer: Completes that record, if the boundary is declared.
        has_arrived: False if the boundary leaves the record's bytes to be copied from the GPU.
        is_inferred: Its boundary is searched for in the trainer's loop.
    """

    number: int
    state: StepState
    began: float
    obstacle: str | None
    recorded: Record | None = None
    transfer: Transfer = field(default_factory=Transfer)
    has_arrived: bool = True
    is_inferred: bool = False


def _vote_device(snapshot: Snapshot) -> torch.device:
    if RESCUES.has_failed and (gpus := used_devices()):  # the snapshot may be empty, unlike those of the other ranks
        return collective_device(torch.device("cuda", gpus[0]))
    return collective_device(compute_device(referenced(snapshot)))


class Updates:
    """The updates of one round. All methods but `intact_step` are for the main thread. Call `close` afterwards.

    Attributes:
        step: None before the first update, and once `is_off`.
        count: The number of updates that have begun.
        surveyed: A snapshot that has only the state's modules, and the entries that may save their modes.
        is_off: Whether the ranks have given up rescues for this round.
        has_found_nan: Whether `offer` has found NaN in the state, which may be why the trainer has raised.
    """

    def __init__(self, hooks: RoundHooks, *, is_new_training: bool = False, limits_cost: bool = False) -> None:
        """limits_cost: if the boundaries are too slow, give up rescues, or in a hand-written loop only warn."""
        self.hooks = hooks
        self.step: Step | None = None
        self.count = 0
        self.surveyed = Snapshot()
        self.is_off = False
        self.has_found_nan = False
        self._snapshots = Snapshots(is_new_training=is_new_training)
        self._limits_cost = limits_cost
        self._cost = BoundaryCost()
        self._boundary_began = 0.0
        """The main thread's CPU time before the latest snapshot of a declared boundary."""
        self._writes_silently = False
        """Whether the trainer has changed a tensor before an update without advancing a version counter."""
        self._gradients = PendingGradients()
        self._modes = Modes()
        self._unseen = unseen_updates.UnseenUpdates()
        self._exchange: BackupExchange | None = None
        self._device = CPU
        """The device on which the vote runs."""
        self._doubted_step = -1
        self._vote_error: BaseException | None = None
        """The error of a failed vote, which is raised at the boundary."""
        self._survey_at = SURVEY_EVERY
        self._searches = 0
        self._backup_obstacle: str | None = None
        self._misses = 0
        """The number of steps in a row that could not have been rescued."""
        self._changes = 0
        """The number of checks in a row that have found the state changed before the next update."""
        self._large_buffers: list[tuple[str, int]] = []
        self._first_shield_s = FIRST_SHIELD_S
        self._fastest_s = inf

    def close(self) -> None:
        """Stop observing the trainer and the replicas. A rescue is still possible."""
        self._gradients.close()
        self._end_transfer()
        if self._exchange is not None:
            self._exchange.close()

    def take_snapshot(self, state: StepState, read: Reader = read_bytes) -> Snapshot:
        """If an optional state cannot be recorded, end the rescues and return an empty snapshot."""
        is_shared = self.hooks.world_size > 1 and self.count <= COLLECTIVE_UPDATES
        try:
            snapshot = self._snapshots.take(state.entries(), read)
        except (TypeError, ValueError, AttributeError, LookupError) as error:
            if not state.is_optional:
                deliberate(error)
                raise
            cause = error.__cause__ or error
            if not (has_only_own_frames(cause) and RESCUES.absorb(cause, is_shared=is_shared)):
                self.hooks.refuse(f"has a state that cannot be recorded in every step: {error}")
            return self._snapshots.take({})
        except Exception as error:
            if is_shared:
                RESCUES.absorb(error, is_shared=True)
            raise
        snapshot.entries = state.by_known_names(snapshot.entries)
        return snapshot

    def await_device(self) -> None:
        """Wait for the work that is queued on the GPU. Raises an error if its results may be those of an abort."""
        if self._vote_error is not None:
            # The abort was complete before the update, so a collective would have raised.
            await_queued_work()
        else:
            self.hooks.call.await_device()

    @property
    def _has_one_stream(self) -> bool:
        """Whether all of this process's work runs on the vote's GPU, so that one stream orders it."""
        return devices_with_context() == [self._device.index] and not torch.cuda.is_current_stream_capturing()

    def _end_transfer(self) -> None:
        """Complete the record of the last boundary. Call this after a wait for the GPU."""
        step = self.step
        if step is not None and not step.transfer.end():
            step.obstacle = f"did not finish the update of step {step.number} on its GPU"
            step.recorded = None

    @RESCUES.local()
    def note_checkpoint(self) -> None:
        """Note that a checkpoint is being saved, from which a later round could resume."""
        self._modes.note_checkpoint()

    # ---- entering the update --------------------------------------------------------------------------------------

    @RESCUES.shared()
    def enter(
        self, step: int, state: StepState, on_checkpoints: Sequence[int] = (), vote: Vote | None = None
    ) -> Tally | None:
        """Begin the update of `step`. Return the result of the vote, or None if there was none or it has failed.

        on_checkpoints: see `Tally`.
        vote: by default, all ranks must come with the same step, and vote through a collective.
        """
        if self.is_off:
            return None
        if vote is None:
            vote = Vote()
        if self._exchange is None:
            self._begin(state)
        if self.step is not None and step <= self.step.number:
            fix = "use one block for each step, with all optimizers in it, and keep counting across epochs"
            self.hooks.refuse(f"updates its model for step {step} after step {self.step.number}: {fix}")
        tally = self._vote_and_shield(vote, Ballot(step, on_checkpoints=on_checkpoints), state)
        if tally is not None:
            if tally.is_alone:
                self._unshield()
                return tally
            if tally.first != tally.last and not vote.may_renumber:
                self._end_at_different_steps(step, tally, state)
                return None
            if tally.refused or self._gives_up(tally, state):
                self.turn_off()
                return tally._replace(on_checkpoints=())
            step = tally.last
            if self.hooks.readiness.must_wait(is_any_rank_asked=tally.is_asked):
                self._unshield()
                self.hooks.readiness.await_interrupt()
                self._shield()
        self.step = Step(step, state, monotonic(), f"had begun the update of step {step}, but not finished that step")
        self.count += 1
        self._modes.note_update(self.surveyed)
        return tally

    @RESCUES.shared()
    def skip(self, step: int, state: StepState, on_checkpoints: Sequence[int]) -> Tally | None:
        """Vote through the collective, for a rank that has no update in `step`. It keeps its last finished step."""
        if self.is_off:
            return None
        if self._exchange is None:
            self._begin(state)
        tally = self._vote(Vote(), Ballot(step, updates=False, on_checkpoints=on_checkpoints), state)
        if tally.refused or self._gives_up(tally, state):
            self.turn_off()
            return tally._replace(on_checkpoints=())
        if tally.is_any_updating:  # the count decides when the ranks search for replicas together
            self.count += 1
        return tally

    @RESCUES.shared()
    def note_update_alone(self, step: int) -> None:
        if self.step is not None:
            self.step.obstacle = f"has updated its model in step {step} without the other ranks"

    @RESCUES.local()
    def look_for_unseen_update(self) -> None:
        """Call this at each declared boundary; see `unseen_updates.py`."""
        step = self.step
        if step is not None and self._unseen.end_step(self.count, self._has_state_changed):
            step.obstacle = unseen_updates.OBSTACLE
            self.hooks.risk.is_in_doubt = False
            self.hooks.risk.note_gap(Gap.MISSED_STEPS, f"the trainer {step.obstacle}")

    def _has_state_changed(self) -> bool:
        self.await_device()
        self._end_transfer()
        step = self.step
        if step is None or step.obstacle or step.recorded is None:
            return False
        watch = step.recorded.watch
        return watch.was_written() or watch.has_other_samples()

    def _gives_up(self, tally: Tally, state: StepState) -> bool:
        """Return whether rescues end because of their cost. All ranks log the same text, which gives one line."""
        if not tally.excessive_ms:
            return False
        cost = f"takes {tally.excessive_ms} ms to record in each step, which is over both 10 ms and 1 % of a step"
        why = f"has a state that {cost}: set rescue = on to accept that cost"
        if state.is_optional:
            self.hooks.refuse(why, is_exact=True)
            return True
        self.hooks.warn(f"the trainer {why}, or remove round.update")
        return False

    @RESCUES.shared()
    def turn_off(self) -> None:
        """Give up rescues for this round. All ranks must do that before the same vote."""
        self._unshield()
        self.close()
        self.is_off = True
        self.hooks.risk.is_in_doubt = False
        self.step = None

    def _end_at_different_steps(self, step: int, tally: Tally, state: StepState) -> None:
        """Give up rescues. Raises StepsDiffer if the script itself has passed the steps."""
        self.turn_off()
        steps = f"the ranks are at steps from {tally.first} to {tally.last}"
        if not state.is_optional:
            rule = "all ranks must pass the same step to round.update"
            raise StepsDiffer(f"this rank updates its model for step {step}, and {steps}: {rule}")
        self.hooks.risk.forgo_rescues(f"{steps} in the same update")

    @RESCUES.local()
    def _survey(self, snapshot: Snapshot) -> None:
        """Call this before an update, because FSDP leaves other parameters in a module after an evaluation."""
        modules = [self._snapshots.parts_of(parts.module) for parts in snapshot.modules]
        self.surveyed = Snapshot(modules=modules, late=snapshot.late)
        self._gradients.watch(snapshot)

    def _begin(self, state: StepState) -> None:
        hooks = self.hooks
        hooks.call.await_device()
        snapshot = Snapshot()
        with RESCUES:  # after an error, the first vote ends the rescues on all ranks
            snapshot = self.take_snapshot(state)
            if any(isinstance(wrapper, EngineState) for wrapper in snapshot.wrappers.values()):
                hooks.refuse("uses DeepSpeed, whose update needs all ranks")
            self._survey(snapshot)
            self._large_buffers = hash_large_buffers(snapshot)
            self._first_shield_s += host_bytes(snapshot) / HOST_BYTES_PER_S
        if hooks.world_size > 1 and not (dist.is_initialized() and dist.get_world_size() == hooks.world_size):
            need = f"saving at a fault needs a default process group of all {hooks.world_size} ranks"
            raise deliberate(RuntimeError(f"{need}: call torch.distributed.init_process_group() first"))
        self._device = _vote_device(snapshot)
        self._exchange = BackupExchange(hooks.rank, hooks.node, self._device, hooks.call.check_results, hooks.risk)

    @RESCUES.local()
    def _check_previous(self) -> None:
        self._end_transfer()
        previous = self.step
        if previous is None:
            return
        if previous.recorded is not None:
            self._learn_from(previous.recorded)
        self._count_misses(previous)
        # A change is looked for again in the next step, because a single one is no habit.
        if previous.obstacle is None and (self._is_scan_due or self._changes == 1):
            self._look_for_habit(previous)

    def _count_misses(self, previous: Step) -> None:
        if self._unseen.is_habit:  # that gap is reported already, and a single good step does not end it
            return
        risk = self.hooks.risk
        if previous.obstacle:
            self._misses += 1
        else:
            self._misses = 0
            risk.note_gap(Gap.MISSED_STEPS, None)
        if self._misses == MISSES_REPORTED:
            risk.note_gap(Gap.MISSED_STEPS, f"the trainer {previous.obstacle}")
        risk.is_in_doubt = 0 < self._misses < MISSES_REPORTED

    def _look_for_habit(self, previous: Step) -> None:
        change = self._change_since(previous, is_after_fault=False)
        if change is None:
            self._changes = 0
            self.hooks.risk.note_gap(Gap.CHANGED_STATE, None)
            return
        self._changes += 1
        if self._changes > 1:
            self.hooks.risk.note_gap(Gap.CHANGED_STATE, f"the trainer {change}")

    def _change_since(self, step: Step, *, is_after_fault: bool) -> str | None:
        """Describe what the trainer has changed since the boundary of `step`, or return None."""
        assert step.recorded is not None
        snapshot, watch = step.recorded
        if step.is_inferred:
            scheduler = snapshot.changed_schedule()  # perhaps in the generator of the loop's items
            if scheduler:
                return f"has stepped {scheduler!r} between two steps, which a resume might skip"
        changed = set(hash_large_buffers(snapshot)).symmetric_difference(self._large_buffers)
        if changed:
            name, _ = min(changed)
            return f"changes the buffer {name!r}, which is over 64 KiB and so is not copied in every step"
        tensor = watch.changed()
        if not tensor:
            return None
        change = f"changes {tensor} before the next update"
        if is_after_fault:
            # The fault itself may be the cause, as when it breaks off an all-gather into the weights.
            return change
        return f"{change}: if possible, do that after the optimizer's step"

    def _learn_from(self, previous: Record) -> None:
        if self._is_scan_due and not previous.watch.was_written() and previous.watch.has_other_samples():
            self._writes_silently = True
        if self.count >= self._survey_at:
            self._survey_at = self.count + SURVEY_EVERY
            self._snapshots.forget_modules()
            self._survey(previous.snapshot)

    @property
    def _is_scan_due(self) -> bool:
        return self.count <= EARLY_STEPS or self.count % SCAN_EVERY == 0

    def _vote_and_shield(self, vote: Vote, ballot: Ballot, state: StepState) -> Tally | None:
        """Return None if the vote has failed, but the update is to run."""
        step = ballot.step
        # Only a collective is queued behind the backward pass. Before a vote through the store, the host waits for it.
        is_marked = self.hooks.world_size > 1 and self._has_one_stream and vote.store is None
        if is_marked:
            after_backward.queue(self._device)
        if not is_marked or self.hooks.call.wanted is not None:  # an earlier interrupt has not expired the mark
            is_marked = False
            self.hooks.call.await_device()
        try:
            tally = self._vote(vote, ballot, state)
            self._shield()
        except BaseException as error:
            RESCUES.absorb(error, is_shared=True)  # perdure's own error ends the round here, and is no rank's fault
            if is_marked and not after_backward.is_trusted:  # the gradients may be those of an abort
                self._unshield()
                raise
            self._doubted_step = step
            try:
                if not self.hooks.is_to_update(step, error):
                    raise
            finally:
                self._doubted_step = -1  # the update cannot be run later
            self._vote_error = error
            return None
        return tally

    def _vote(self, vote: Vote, ballot: Ballot, state: StepState) -> Tally:
        """Add the rescues' part to the ballot, vote, and search for replicas if any rank asks for that."""
        exchange = self._exchange
        assert exchange is not None
        outdated = self._are_replicas_unknown(exchange)
        if self.count % SEARCH_PERIOD == 0:
            if self._searches > SEARCHES:  # the replicas were given up in the last period
                outdated = True
            self._searches = 0
        hooks = self.hooks
        ballot = ballot._replace(
            outdated=outdated or exchange.is_outdated,
            refused=hooks.lasting_obstacle is not None,
            is_asked=hooks.readiness.is_asked,
            excessive_ms=self._cost.excessive_ms,
        )
        tally = vote.hold(ballot, self._device)
        if tally.is_alone:
            return tally
        hooks.call.check_results()
        if not tally.is_any_updating:
            return tally
        self._check_previous()
        if tally.outdated and not tally.refused and hooks.world_size > 1:
            self._search_replicas(exchange, state)
        self._report_backups(exchange)
        return tally

    @RESCUES.local()
    def _report_backups(self, exchange: BackupExchange) -> None:
        obstacle = exchange.obstacle
        if obstacle == self._backup_obstacle:
            return
        self._backup_obstacle = obstacle
        if exchange.is_oversized and self.step is not None and self.step.recorded is not None:
            largest = describe_entry(largest_entry(self.step.recorded.snapshot))
            obstacle = f"{obstacle}, with the largest share in {largest}"
        self.hooks.risk.note_gap(Gap.NO_BACKUP, obstacle)

    def _are_replicas_unknown(self, exchange: BackupExchange) -> bool:
        if self.count != 1:
            return self.count == 0
        # A rank's own large tensor often starts as zeros, and then changes in too few elements for a sample.
        first = self.step
        if first is None or first.recorded is None or not first.recorded.snapshot.large:
            return False
        return len(exchange.replicas) > 1

    def _search_replicas(self, exchange: BackupExchange, state: StepState) -> None:
        self._searches += 1
        if self._searches <= SEARCHES:
            inputs = UpdateInputs(self.take_snapshot(state))
            exchange.find_replicas(inputs, self.hooks.master_addr, self.hooks.secret)
        else:
            exchange.forget_replicas("replicas keep diverging or losing their connections")

    def _shield(self, *, even_if_wanted: bool = False) -> None:
        limit_s = self._first_shield_s
        if self._fastest_s != inf:
            limit_s = LEAST_SHIELD_S + SHIELD_FACTOR * self._fastest_s
        self.hooks.call.shield(limit_s, even_if_wanted=even_if_wanted)
        self.hooks.note_shield(is_shielded=True)

    def _unshield(self) -> None:
        self.hooks.note_shield(is_shielded=False)
        self.hooks.call.unshield()

    # ---- leaving the update ---------------------------------------------------------------------------------------

    @RESCUES.shared()
    def leave_with_error(self) -> None:
        """End an update that will not reach its boundary. The state stays torn."""
        if self.step is not None:
            self._vote_error = None
            self._unshield()

    def record_boundary(self) -> None:
        """Take the snapshot at a declared boundary, if possible without waiting for the GPU."""
        step = self.step
        assert step is not None
        step.has_arrived = self._must_wait_at_boundary()
        if step.has_arrived:
            self.await_device()
        self._shield(even_if_wanted=True)
        self._boundary_began = thread_time()
        self.record(self.take_snapshot(step.state, step.transfer.add), step.transfer.add)
        if step.has_arrived:
            step.transfer.copy_now()

    def leave_boundary(self) -> None:
        """Finish the step of `record_boundary`, and raise an interrupt that the shield has deferred."""
        self.finish()
        self.note_cost(thread_time() - self._boundary_began)
        self.hooks.call.raise_if_wanted()

    @RESCUES.shared()
    def leave_unrecorded(self) -> None:
        """Like `leave_boundary`, after an error in the rescues. The next vote ends them on all ranks."""
        self.settle_step(self.hooks.lasting_obstacle)
        self.hooks.call.raise_if_wanted()

    @RESCUES.local()
    def note_cost(self, cpu_s: float) -> None:
        if self._limits_cost:
            self._cost.note(cpu_s)

    def _must_wait_at_boundary(self) -> bool:
        call = self.hooks.call
        if not self._has_one_stream or call.wanted is not None or self._vote_error is not None:
            return True
        # A `state_dict` that reads from the GPU spins until the update is done, which must not count as a cost.
        return self._cost.is_about_to_give_up or not call.collectives.are_all_confirmed()

    @RESCUES.shared()
    def leave_before_boundary(self) -> None:
        """End the block of a step that continues. The caller must later call the methods for the boundary."""
        step = self.step
        assert step is not None
        self._gradients.note_update()
        self.await_device()
        step.is_inferred = True
        step.obstacle = f"did not finish the code after the update of step {step.number}, which a resume would skip"

    # ---- the boundary ---------------------------------------------------------------------------------------------

    def reach_boundary(self) -> None:
        """Prepare to record the state: wait for the GPU, and defer the interrupt."""
        self.await_device()
        self._shield(even_if_wanted=True)  # an evaluation may have used the first shield up

    def record(self, snapshot: Snapshot, read: Reader = read_bytes) -> None:
        assert self.step is not None
        watch = TensorWatch(snapshot, read, is_thorough=self._is_scan_due or self._writes_silently)
        self.step.recorded = Record(snapshot, watch)

    def finish(self, obstacle: str | None = None) -> None:
        """Take the last record as the state of the finished step, and send it to the replicas if it can be rescued.

        obstacle: the caller's reason why it cannot, if any.
        """
        step = self.step
        assert step is not None
        assert step.recorded is not None
        snapshot = step.recorded.snapshot
        self._modes.note_boundary(self.surveyed)
        if obstacle is None and self._modes.have_changed:
            obstacle = _MODES
        if self._gradients.exist(snapshot):
            obstacle = "has gradients that no optimizer has used yet, and a checkpoint does not hold them"
        send = partial(self._send_backup, step.number, step.recorded, obstacle)
        if step.has_arrived:
            send()
        else:
            step.transfer.start(self._device, send)
        self._fastest_s = min(self._fastest_s, monotonic() - step.began)
        self.settle_step(obstacle)

    @RESCUES.local()
    def _send_backup(self, step: int, record: Record, obstacle: str | None) -> None:
        assert self._exchange is not None
        if obstacle is None and self.hooks.lasting_obstacle is None:
            self._exchange.send(StateBackup(step, record.watch.fingerprint, record.snapshot.data))

    @RESCUES.shared()
    def settle_step(self, obstacle: str | None) -> None:
        """Allow the interrupt again, and raise the error of a failed vote. obstacle: see `Step`."""
        assert self.step is not None
        self.step.obstacle = obstacle
        self._unshield()
        error = self._vote_error
        self._vote_error = None
        if error is not None:
            raise deliberate(error)

    def intact_step(self, *, is_cut_short: bool) -> Step | None:
        """Return the last step, unless an obstacle is known without reading a tensor.

        is_cut_short: the state of a deferred save may stand for that of the step's boundary.
        """
        step = self.step
        if step is None or self.hooks.lasting_obstacle or (step.obstacle and not is_cut_short):
            return None
        recorded = step.recorded
        if recorded is None or recorded.watch.was_written() or self._modes.may_change(self.surveyed):
            return None
        return step

    # ---- after a fault --------------------------------------------------------------------------------------------

    def offer(self, round: int, *, has_raised: bool) -> RescueOffer:
        """Return what this rank can save. Reads tensors, and so raises an error if the device is broken.

        has_raised: the trainer has raised an exception of its own, perhaps because it has noticed a bad step.
        """
        await_queued_work()
        self._end_transfer()
        offer = RescueOffer(round, next_step=self._doubted_step)
        if self._exchange is not None:
            self._exchange.close()
            offer = replace(offer, backups=tuple(self._exchange.kept()), senders=self._exchange.senders)
        obstacle = self.find_obstacle()
        step = self.step
        if step is None:
            return replace(offer, refusal=obstacle or "")
        if obstacle is None and has_raised and step.recorded is not None and has_nan(step.recorded.snapshot):
            self.has_found_nan = True
            return replace(offer, step=step.number, refusal="has NaN in its training state", has_nan=True)
        return replace(offer, step=step.number, refusal=obstacle or "")

    def find_obstacle(self) -> str | None:
        """Return why the state of the last step's boundary is not there, or None."""
        step = self.step
        if self.hooks.lasting_obstacle or step is None:
            return self.hooks.lasting_obstacle
        if step.obstacle or step.recorded is None:
            return step.obstacle
        snapshot = step.recorded.snapshot
        if any(sharded_units(parts.module) for parts in snapshot.modules):
            return "uses FSDP1, whose state dict needs the process group that the fault has ended"
        if snapshot.has_other_structure():
            return "has replaced or added parameters, buffers or state dict hooks of a module"
        if self._modes.may_change(self.surveyed):
            return _MODES
        change = self._change_since(step, is_after_fault=True)
        if change is not None:
            return change
        obstacles = [late.find_obstacle() for late in snapshot.late]
        return max(filter(None, obstacles), default=None)

    def can_save(self, step: int) -> bool:
        return self.step is not None and self.step.number == step and self.step.obstacle is None

    def state_of(self, rank: int) -> Mapping[str, Any]:
        """Return the state at the last boundary, of this rank or of a replica.

        This changes the trainer's modules and optimizers, so the result is valid only until the next call.
        """
        step = self.step
        assert step is not None
        assert step.recorded is not None
        assert self._exchange is not None
        snapshot = step.recorded.snapshot
        data = snapshot.data
        if rank != self.hooks.rank:
            data = self._exchange.kept().get((rank, step.number))
        if data is None:
            raise RuntimeError(f"its tensors differ from those of rank {rank}")
        return step.state.assemble(rewound(snapshot.tree(data), snapshot))

    def replicas(self, *, on_this_node: bool) -> dict[int, int]:
        """Return this rank and its data-parallel replicas, each with a number that identifies its node."""
        assert self._exchange is not None
        if self._exchange.has_diverged:
            return {self.hooks.rank: 0}
        nodes = {replica.rank: replica.node for replica in self._exchange.replicas}
        own_node = nodes[self.hooks.rank]
        return {rank: node for rank, node in nodes.items() if node == own_node or not on_this_node}
