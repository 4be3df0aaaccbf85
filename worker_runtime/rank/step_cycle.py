"""`StepCycle` owns the training step of one round. Read `end_step` first: it shows all that happens after a step.

A *step boundary* is the place in a loop at which a resumed trainer begins. A checkpoint is exact only if it holds the
state there. From the beginning of the optimizer's update to that boundary, the state is *torn*: it belongs to no step.

The cycle has two kinds of callers:

- perdure's loops and the frameworks' adapters *declare* their boundaries. They call `begin_update` and `end_step`.
- A hand-written loop pings, saves and stops by itself, and may mark its update with a *block* of `Round.update`.
  `own_loop/` *infers* the boundary that follows the block, and calls `enter_block`, `leave_block` and `reach_boundary`.

    declared:   COMPUTING -> UPDATING -> AT_BOUNDARY -> COMPUTING
    inferred:   COMPUTING -> IN_BLOCK -> AFTER_BLOCK -> COMPUTING

Rules:
1. The phase changes only by `TRANSITIONS`.
2. An event without a transition is ignored, and raises no error. Events come from the hooks of other people's code: an
   optimizer may call its closure twice, and a cleanup cannot know whether an update has begun.
3. The cycle calls its parts directly, and notifies each of a step's end once. The parts do not notify each other.
4. The cycle knows no framework. What differs between frameworks is behind `DeclaredLoop`.
5. The interrupt's signal waits while an update begins or ends, as it does in a block's `__enter__` and `__exit__`.
   Otherwise it could strike between a failed vote and the question whether to run the update anyway.

All methods are for the main thread. A rank imports this module before it has torch.
"""

import enum
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, cast

from ...checkpoint_io.save_plan import SavePlan, SaveReason
from ...protocol.checkpoints import SaveId, Tier
from ...protocol.optional.switches import RESCUES
from ...protocol.settings import Settings
from ..resume_check.check import RoundCheck
from ..shared.start_times import note_steps_begin
from ..shared.threads import is_main_thread
from .checkpoints import Checkpoints
from .interrupts.safe_points import runs_whole
from .rescue.rescuing import Rescuing
from .rescue.step_state import StepState, entries_of_state

if TYPE_CHECKING:
    from ...checkpoint_io.api.checkpointer import Checkpointer
    from .rescue.updates import Updates
    from .vote.vote import Tally, Vote


class Boundaries(enum.Enum):
    """How the ends of a round's steps become known. A round begins with INFERRED, and never returns to it."""

    INFERRED = enum.auto()
    DECLARED = enum.auto()


class Phase(enum.Enum):
    COMPUTING = enum.auto()
    """No marked update is under way, as in the set-up and in the forward and backward passes."""
    UPDATING = enum.auto()
    """The state is torn until the declared boundary. An evaluation may come first."""
    AT_BOUNDARY = enum.auto()
    """A marked update has reached its declared boundary, where the step may be saved."""
    IN_BLOCK = enum.auto()
    """The script is in its block of `Round.update`. The state is torn."""
    AFTER_BLOCK = enum.auto()
    """The script runs the rest of its loop's body. The state is still torn."""
    CLOSED = enum.auto()
    """The round is over."""


class Event(enum.Enum):
    """Each event is named after the method of `StepCycle` that causes it."""

    BEGIN_UPDATE = enum.auto()
    END_UPDATE = enum.auto()
    ABANDON_UPDATE = enum.auto()
    END_STEP = enum.auto()
    ENTER_BLOCK = enum.auto()
    LEAVE_BLOCK = enum.auto()
    ABANDON_BLOCK = enum.auto()
    REACH_BOUNDARY = enum.auto()
    MISS_BOUNDARY = enum.auto()
    CLOSE = enum.auto()


# A script may nest its blocks, or keep one inside perdure's loop. The transitions that are marked "twice" let such a
# second update vote too. All ranks learn there that the step was marked twice, and train without rescues.
TRANSITIONS: Mapping[Phase, Mapping[Event, Phase]] = {
    Phase.COMPUTING: {
        Event.BEGIN_UPDATE: Phase.UPDATING,
        Event.ENTER_BLOCK: Phase.IN_BLOCK,
        Event.END_STEP: Phase.COMPUTING,  # the update was skipped, or is not marked
        Event.CLOSE: Phase.CLOSED,
    },
    Phase.UPDATING: {
        Event.END_UPDATE: Phase.AT_BOUNDARY,
        Event.ABANDON_UPDATE: Phase.COMPUTING,
        Event.ENTER_BLOCK: Phase.IN_BLOCK,  # twice
        Event.CLOSE: Phase.CLOSED,
    },
    Phase.AT_BOUNDARY: {
        Event.END_STEP: Phase.COMPUTING,
        Event.BEGIN_UPDATE: Phase.UPDATING,  # the caller of `end_update` has pinged and saved by itself
        Event.ENTER_BLOCK: Phase.IN_BLOCK,
        Event.CLOSE: Phase.CLOSED,
    },
    Phase.IN_BLOCK: {
        Event.LEAVE_BLOCK: Phase.AFTER_BLOCK,
        Event.ABANDON_BLOCK: Phase.COMPUTING,
        Event.ENTER_BLOCK: Phase.IN_BLOCK,  # twice
        Event.BEGIN_UPDATE: Phase.UPDATING,  # twice
        Event.END_STEP: Phase.IN_BLOCK,  # a block around a framework's call is the script's to end
        Event.CLOSE: Phase.CLOSED,
    },
    Phase.AFTER_BLOCK: {
        Event.REACH_BOUNDARY: Phase.COMPUTING,
        Event.MISS_BOUNDARY: Phase.COMPUTING,
        Event.ENTER_BLOCK: Phase.IN_BLOCK,  # twice, or a debugger has hidden the boundary
        Event.BEGIN_UPDATE: Phase.UPDATING,  # twice
        Event.END_STEP: Phase.AFTER_BLOCK,  # the block is in a framework's hook, and its search goes on
        Event.CLOSE: Phase.CLOSED,
    },
    Phase.CLOSED: {},
}


class StepRound(Protocol):
    """The part of `Round` that the cycle needs."""

    @property
    def settings(self) -> Settings: ...
    @property
    def checkpointer(self) -> object: ...
    def ping(self, step: int) -> None: ...
    def must_save(self, step: int) -> bool: ...
    def should_stop(self, step: int) -> bool: ...


class Savable(NamedTuple):
    """A finished step that perdure may save.

    Attributes:
        state: Builds the state for a checkpoint, within the timeout of a save.
        standby_state: Builds it for a standby checkpoint, which sets its own timeout.
        is_requested: The script or its framework wants a checkpoint of this step.
        allows_standbys: False if the script has turned rescues off.
    """

    state: Callable[[], Mapping[str, Any]]
    standby_state: Callable[[], Mapping[str, Any]]
    is_requested: bool
    allows_standbys: bool


class DeclaredLoop[Source](Protocol):
    """What `StepCycle.end_step` leaves to a loop. `source` is the loop's own view of its framework's state."""

    @property
    def round(self) -> StepRound: ...

    def leave_step(self, step: int) -> None:
        """End the timeout of `step`, which is about to be reported."""

    def savable(self, source: Source) -> Savable | None:
        """Return None if the framework schedules the checkpoints. This may be a collective call."""

    def delegate_save(self, step: int, source: Source, *, is_required: bool) -> None:
        """Let the framework save `step` if that is due. is_required: a stop or an operator needs that checkpoint."""


class StepCycle:
    """The steps of one round on one rank."""

    def __init__(self, checkpoints: Checkpoints, check: RoundCheck, rescuing: Rescuing | None = None) -> None:
        """`rescuing` is None in a process without an agent."""
        self.phase = Phase.COMPUTING
        self.boundaries = Boundaries.INFERRED
        self._checkpoints = checkpoints
        self._check = check
        self._rescuing = rescuing
        self._updated_step = -1
        """The step of the latest `begin_update`."""
        self._end_search: Callable[[], None] | None = None
        """See `leave_block`."""
        self._on_update: Callable[[StepState], None] | None = None
        """See `declare`."""

    def _allows(self, event: Event) -> bool:
        return event in TRANSITIONS[self.phase]

    def _advance(self, event: Event) -> None:
        self.phase = TRANSITIONS[self.phase].get(event, self.phase)

    @property
    def updates(self) -> "Updates | None":
        """The vote and the snapshots. None before the first update, and in a job without rescues."""
        if self._rescuing is None:
            return None
        return self._rescuing.updates

    # ---- a step with a declared boundary --------------------------------------------------------------------------

    @runs_whole
    def begin_update(
        self, step: int, state: StepState, next_work: int = 0, vote: "Vote | None" = None
    ) -> "Tally | None":
        """Vote with all ranks, and defer the interrupt. Call this with complete gradients, before the optimizer runs.

        next_work: the kind of long work that is expected in the next step (`checkpoint_io/saving/precautions.py`).
        vote, and the result: see `Updates.enter`.
        """
        if not self._allows(Event.BEGIN_UPDATE):
            return None
        require_main_thread()
        tally = None
        updates = self.expect_update(step, state)
        if updates is not None:
            if self._on_update is not None:
                self._on_update(state)
            self._leave_previous_step()
            # The vote is a step's only collective, so it also decides on the step's checkpoints.
            on_checkpoints = self._checkpoints.current.saver.vote(step, next_work)
            tally = updates.enter(step, state, on_checkpoints, vote)
            if tally is not None and tally.is_alone:
                return tally
            self._agree(step, tally)
        self._updated_step = step if tally is None else tally.last
        self._advance(Event.BEGIN_UPDATE)  # last, because no update has begun if the vote raises
        return tally

    def skip_update(self, step: int, state: StepState) -> "Tally | None":
        """Vote through the collective, in a step in which only other ranks may have an update."""
        updates = self.expect_update(step, state)
        if updates is None:
            return None
        on_checkpoints = self._checkpoints.current.saver.vote(step, 0)
        tally = updates.skip(step, state, on_checkpoints)
        self._agree(step, tally)
        return tally

    def _agree(self, step: int, tally: "Tally | None") -> None:
        saver = self._checkpoints.current.saver
        if tally is None:
            saver.agree(step, ())
        else:
            saver.agree(tally.last, tally.on_checkpoints)

    def update_alone(self, step: int) -> None:
        """Prepare an update without the other ranks. No rescue is possible until a later one reaches its boundary."""
        self._checkpoints.before_update()
        if self.updates is not None:
            self.updates.note_update_alone(step)

    @property
    def has_vote(self) -> bool:
        """Whether `begin_update` would vote."""
        if self._rescuing is None or self._rescuing.is_turned_off:
            return False
        return self.updates is None or not self.updates.is_off

    def end_votes(self, step: int) -> None:
        """Note that no rank calls `begin_update` again in this round."""
        if self.updates is not None:
            self.updates.turn_off()
            self._agree(step, None)

    def end_step[Source](self, step: int, loop: DeclaredLoop[Source], source: Source, *, is_last: bool = False) -> bool:
        """Do all that follows a step, at its boundary. Return whether all ranks stop here.

        Megatron keeps its own schedule, so perdure's writer saves around this call (`megatron/after_step.py`). Before
        it, the writer calls `end_update` and saves for a stop, a request or a precaution. Other checkpoints follow.

        Args:
            is_last: The training ends with `step`, which may already have passed here without this flag.

        Raises:
            RoundInterrupted: If the round has failed. A step that has been recorded by then can be rescued.
        """
        round = loop.round

        # 1. If a resume repeats this step, compare its batches and losses with those of its first run.
        self.compare(step)

        # 2. Take the snapshot that a rescue would save, and send its backup to the replicas. The interrupt has been
        #    deferred since the vote, and is raised here. So nothing slow may come before this point.
        self.end_update(step)
        if self.updates is not None and not is_last:
            self.updates.look_for_unseen_update()

        # 3. Report the progress before any save, so that a fault in the save does not hide it.
        loop.leave_step(step)
        round.ping(step)

        # New work after each step goes here: the state is whole and can be rescued, and all ranks pass this point.
        # Such work must not change the state, because the snapshot would lack the change.

        if is_last:  # the caller saves the finished training, and nothing is left to stop
            self._advance(Event.END_STEP)
            return False

        # 4. Find out who saves. After the first step, a loop checks its state, and may leave it to its framework.
        savable = loop.savable(source)

        # 5. Ask whether a stop or an operator needs this step. If such a request is under way, this waits until the
        #    ranks have agreed on its step. Settings that an operator has changed take effect here.
        is_required = round.must_save(step)

        # 6. Save at most one checkpoint.
        if savable is None:
            loop.delegate_save(step, source, is_required=is_required)
        else:
            self._save(step, round, savable, is_required=is_required)
        self._advance(Event.END_STEP)

        # 7. Stop only after the save, because a planned restart is called off if its checkpoint fails.
        return round.should_stop(step)

    def _save(self, step: int, round: StepRound, savable: Savable, *, is_required: bool) -> None:
        """Save the checkpoint with the strongest reason: a request, a precaution, an interval, or a standby."""
        checkpointer = cast("Checkpointer", round.checkpointer)
        checkpointer.note_step(step)  # the last checks of a restore, which must pass before a later step is saved
        if is_required or savable.is_requested:
            checkpointer.save(step, savable.state())
        else:
            is_due = False
            settings = round.settings
            if settings.save_interval or settings.non_persistent_save_interval or settings.save_retain_interval:
                is_due = checkpointer.is_scheduled(step)  # for an automatic interval, this may wait for rank 0
            if self.needs_precaution(step):
                checkpointer.save_precaution(step, savable.state())
            elif is_due:
                checkpointer.save(step, savable.state())
        # This stages only a step that has no other checkpoint.
        checkpointer.stand_by(step, savable.standby_state, script_allows=savable.allows_standbys)

    @runs_whole
    def end_update(self, step: int) -> None:
        """Make `step` the one that a rescue saves. A loop that saves before `end_step` must call this first."""
        if not self._allows(Event.END_UPDATE):
            return
        if step != self._updated_step:  # the ranks have agreed on another step in the vote
            self.abandon_update()
            return
        self._advance(Event.END_UPDATE)
        updates = self.updates
        if updates is None or updates.is_off:
            return
        self._checkpoints.current.saver.precautions.note_boundary()
        self._record_boundary(updates, step)
        if RESCUES.has_failed:
            updates.leave_unrecorded()

    @RESCUES.local()
    def _record_boundary(self, updates: "Updates", step: int) -> None:
        updates.record_boundary()
        self._prepare_check_of_rescue(step)
        updates.leave_boundary()

    @runs_whole
    def abandon_update(self) -> None:
        """Note that an update will not reach its boundary. The state stays torn, so its step is not rescued."""
        self._abandon(Event.ABANDON_UPDATE)

    def needs_precaution(self, step: int) -> bool:
        """Return whether the ranks have agreed in the vote to save `step`, because the next step has long work."""
        if self.phase is not Phase.AT_BOUNDARY or self.updates is None:
            return False
        return self._checkpoints.current.needs_precaution(step)

    # ---- a step with an inferred boundary -------------------------------------------------------------------------

    def enter_block(self, step: int, state: StepState) -> None:
        """Like `begin_update`, after `expect_update`. The script itself decides on its checkpoints."""
        updates = self.updates
        if updates is None or not self._allows(Event.ENTER_BLOCK):
            return
        self._leave_previous_step()
        updates.enter(step, state)
        self._advance(Event.ENTER_BLOCK)

    def leave_block(self, end_search: Callable[[], None]) -> bool:
        """Return whether the caller is to search for the boundary. `end_search` is called before the next update."""
        updates = self.updates
        if updates is None or not self._allows(Event.LEAVE_BLOCK):
            return False
        if updates.is_off:
            self.abandon_block()
            return False
        self._advance(Event.LEAVE_BLOCK)
        self._end_search = end_search
        updates.leave_before_boundary()
        return True

    def abandon_block(self) -> None:
        """Like `abandon_update`, for a block that has raised an exception."""
        self._abandon(Event.ABANDON_BLOCK)

    @RESCUES.shared()
    def reach_boundary(self, step: int, obstacle: str | None) -> None:
        """Take the latest snapshot as the state of the finished step. obstacle: why it cannot be rescued, if so."""
        updates = self.updates
        if updates is None or not self._allows(Event.REACH_BOUNDARY):
            return
        self._advance(Event.REACH_BOUNDARY)
        self._prepare_check_of_rescue(step)
        updates.finish(obstacle)

    def miss_boundary(self, obstacle: str) -> None:
        """Note that the search has found no boundary. obstacle: why not, as a phrase that follows "rank N"."""
        updates = self.updates
        if updates is None or not self._allows(Event.MISS_BOUNDARY):
            return
        self._advance(Event.MISS_BOUNDARY)
        updates.settle_step(obstacle)

    # ---- in either kind of step -----------------------------------------------------------------------------------

    def expect_update(self, step: int, state: StepState) -> "Updates | None":
        """Prepare the round's first update, and count each. Return None if the updates need no vote."""
        rescuing = self._rescuing
        if rescuing is None:
            return None
        rescuing.risk.note_update(step, is_hand_written=not state.is_optional)
        if RESCUES.has_failed:
            rescuing.risk.forgo_rescues("rescues are switched off after an error in perdure")
        if RESCUES.is_off or (rescuing.is_turned_off and state.is_optional):
            self._checkpoints.before_update()
        elif rescuing.updates is None and self._checkpoints.keeps:
            if not state.is_optional:
                self._checkpoints.require_restored_entries(entries_of_state(state.given, is_first=True))
            rescuing.begin_updates()
        return rescuing.updates

    def _leave_previous_step(self) -> None:
        self._checkpoints.before_update()  # a checkpoint's copy may still read the tensors that the update writes
        end_search = self._end_search
        self._end_search = None
        if end_search is not None:
            end_search()

    def _abandon(self, event: Event) -> None:
        if not self._allows(event):
            return
        self._advance(event)
        if self.updates is not None:
            self.updates.leave_with_error()

    def compare(self, step: int) -> None:
        """End `step` in the check of resumes, unless an earlier sign of its end has done that."""
        if not self._check.has_ended(step):
            self._check.finish_record(step)

    def _prepare_check_of_rescue(self, step: int) -> None:
        """A resume from a rescue repeats the next step, so it needs that step's record."""
        self.compare(step)
        self._check.follow_boundary(step)

    def before_copy(self) -> None:
        """Note that the state is about to be copied for a checkpoint other than a standby."""
        self._check.before_save()
        if self.updates is not None:
            self.updates.note_checkpoint()

    def after_copy(self, save: SaveId, plan: SavePlan) -> None:
        """Have the next steps recorded for a checkpoint that holds the present state."""
        self.compare(save.step)
        # A declared loop calls `finish` itself. Megatron saves each step outside its interval as if it were the last.
        if plan.reason is SaveReason.LAST and self.boundaries is Boundaries.INFERRED:
            self.finish()
        elif plan.reason is SaveReason.STANDBY:
            self._check.follow_checkpoint(save, "standby")
        elif Tier.DURABLE in plan.tiers:
            self._check.follow_checkpoint(save, "durable")
        else:
            self._check.follow_checkpoint(save, "local")

    # ---- around the steps -----------------------------------------------------------------------------------------

    def declare(self, on_update: Callable[[StepState], None] | None = None) -> None:
        """Infer no further boundary. on_update: follows the updates for the script's hand-written part."""
        self._on_update = on_update
        self.boundaries = Boundaries.DECLARED

    def begin(self, step: int, checkpoint: SaveId | None) -> None:
        """Note that the training continues after `step`. checkpoint: the restored one, if this job's ranks know it."""
        self._check.begin(step, checkpoint)
        note_steps_begin(starts_over=step == 0)

    def finish(self) -> None:
        """Note that the training has no further step in this round."""
        self._check.end_training()

    def close(self) -> None:
        """Drop all references to the trainer's state, once no rescue needs them."""
        self._advance(Event.CLOSE)
        self._end_search = None
        if self._rescuing is not None:
            self._rescuing.release()
        self._check.close()


def require_main_thread() -> None:
    if not is_main_thread():
        raise RuntimeError("round.update() works in the main thread only: other threads are never interrupted")
