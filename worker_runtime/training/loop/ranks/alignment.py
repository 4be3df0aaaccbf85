"""Decides which updates have a barrier and which steps have a boundary, if the ranks do not all run the same steps.

A checkpoint is exact only if no collective lies between the places at which two ranks save it. A rank may skip a batch
or an update, or have a shorter epoch than the others. So the end of one rank's step need not be such a place.

Rules:
1. The script sees its own count of steps. Checkpoints and the log have the *job's* count. Where the ranks meet with
   different counts, they continue with the highest.
2. A rank enters the update barrier only if all ranks will (`coupling.py`, `gate.py`, `joins.py`).
3. A step is a boundary for all ranks or for none. If in doubt it is none, so a save or a stop moves to the next one.
   Timeouts therefore decide only which steps are saved, and never what is trained.
4. An *idle* step has no backward pass and no update, as after a `continue`. It is a boundary if a roll call shows that
   all ranks are there.
5. An epoch's last step includes the code after the batch loop. So if epochs may differ in length, a roll call shows
   whether a step is the last one for only some ranks.
"""

from collections.abc import Sequence
from time import monotonic
from typing import Any

import torch
import torch.distributed as dist

from .....protocol.patching.patches import Patches
from ....collectives.operations import count_operations
from ....rank.rescue.state_backups import UpdateBarrierResult
from ....rank.round import cycle_of
from ....shared.uncompiled import uncompiled
from ...boundary.training import FrameworkRound
from ...boundary.updates import SourceState, has_group_of_all_ranks
from ...checkpointer import checkpointer_of
from ..contents import StateContents
from ..observer import StepObserver
from ..state import LoopProgress, LoopState
from .coupling import MOST_RANKS_CALLED, UNKNOWN_LENGTH, Coupling, Setup, choose_coupling, setup_of
from .gate import Gate
from .joins import Joins
from .roll_call import RollCalls

PATIENCE_S = 10.0
"""How long a rank waits at a roll call to which another may never come, unless `soft_timeout` is short."""
EVALUATION_AFTER_S = 1.0
IDLE_STRIDE = 8
"""Once a rank has been idle alone, only a series of this many idle steps gets a roll call."""
REGULAR_UPDATES = 2
"""After this many updates in a row, a step without one counts as skipped, and not as gradient accumulation."""
NO_OPTIMIZER = "a rank has no optimizer"
OTHER_STEPS = "the ranks do not update their models in the same steps"
HIDDEN_GRADIENTS = (
    "the checkpoint may lack gradients that DDP or FSDP had accumulated, because the ranks have no common updates to "
    "save after: run all backward passes of an update in one step"
)
OTHER_PLACES = (
    "the ranks may have saved at different places of the script, because they have neither common updates nor equally "
    "many batches: give all ranks equally many batches"
)
LEAVE_TOGETHER = (
    "if those need this rank for their collectives, all ranks must leave the loop at the same step. Decide on a break "
    "with a value that is broadcast or all-reduced, and give all ranks equally many batches"
)


class Alignment:
    """One rank's steps among those of the other ranks, in one round."""

    def __init__(
        self,
        training: FrameworkRound,
        state: LoopState,
        progress: LoopProgress,
        observer: StepObserver,
        hooks: Patches,
    ) -> None:
        self._training = training
        self._round = training.round
        self._cycle = cycle_of(self._round)
        self._state = state
        self._progress = progress
        self._observer = observer
        self._calls = RollCalls(self._round)
        self._gate = Gate(self._calls)
        self._has_peers = training.saves and self._round.world_size > 1 and has_group_of_all_ranks(self._round)
        self._ddp_models: Sequence[Any] = state.ddp_models() if self._has_peers else ()
        self._joins = Joins(hooks, self._ddp_models)
        self._own: Setup | None = None
        self._ranks: Setup | None = None
        """The maxima of all ranks' set-ups. None until they are needed."""
        self._coupling = Coupling.UNCHECKED
        self._own_step = 0
        self._is_apart = False
        """Whether the running step is known to be no boundary."""
        self._has_ended_step = True
        self._operations = 0
        """The number of torch.distributed operations before the running step."""
        self._updates_in_a_row = REGULAR_UPDATES
        self._idle_steps = 0
        self._idle_stride = 1
        self._was_idle_alone = False
        self._missed_ends = 0
        """How many roll calls of `compare_ends` in a row have timed out."""
        self._updated_at = 0.0
        self._is_synchronized = False
        """Whether DDP has reduced the gradients of the latest backward pass."""
        if self._ddp_models:
            hooks.before(torch.autograd, "backward", uncompiled(self._note_backward))

    @property
    def step(self) -> int:
        """The job's number of the running step."""
        return self._own_step + self._progress.step_offset

    @property
    def is_in_join(self) -> bool:
        return self._joins.is_open

    @property
    def _patience_s(self) -> float:
        return min(PATIENCE_S, self._round.settings.soft_timeout / 4)

    # ---- the start ------------------------------------------------------------------------------------------------

    @property
    def is_introduced(self) -> bool:
        return self._own is not None or not self._has_peers

    def introduce(self, contents: StateContents, length: int | None) -> None:
        """Send this rank's set-up to the others, without waiting. length: that of an epoch, if it is known."""
        self._own = setup_of(contents, self._ddp_models, self._round.world_size, length)
        self._calls.answer("setup", self._own)
        if self._own.lacks_optimizer:
            checkpointer_of(self._round).forgo_standbys(NO_OPTIMIZER)

    def _settle(self) -> None:
        """Choose the coupling, which a rank without updates has no need to wait for."""
        if self._own is None or self._ranks is not None:
            return
        if self._own.lacks_optimizer and not self._observer.has_updated:
            return
        ranks = Setup(*self._calls.await_all("setup", "has begun its loop"))
        self._ranks = ranks
        self._coupling = choose_coupling(
            ranks,
            self._round.world_size,
            has_barrier=self._training.has_barrier,
            has_run_freely=self._progress.has_run_freely,
        )
        if ranks.lacks_optimizer and ranks.has_optimizer:
            self._do_without_barrier(NO_OPTIMIZER)

    def _do_without_barrier(self, reason: str) -> None:
        self._coupling = Coupling.FREE
        self._cycle.end_barriers(self.step)
        self._training.forgo_rescue(reason)
        checkpointer_of(self._round).forgo_standbys(reason)

    # ---- a step ---------------------------------------------------------------------------------------------------

    def begin_step(self, own_step: int) -> None:
        self._calls.end_work()
        self._own_step = own_step
        self._has_ended_step = False
        self._is_apart = False
        if self._coupling is Coupling.LOOSE or not self.is_introduced:
            self._operations = count_operations()

    def _note_backward(self) -> None:
        # Not later, because a forward pass without gradients clears the flag, perhaps on one rank alone.
        self._is_synchronized = any(model.require_forward_param_sync for model in self._ddp_models)

    def note_long_work(self) -> None:
        """Keep the other ranks from giving this one up, while it evaluates after its update or its batch loop."""
        if self._coupling not in (Coupling.TIGHT, Coupling.LOOSE) or self._round.world_size > MOST_RANKS_CALLED:
            return
        if not self._progress.is_uneven:  # otherwise that work may wait for a rank that is still training
            self._calls.begin_work()

    def note_progress(self) -> None:
        """Note a loader's batch, which belongs to an evaluation if it comes long after the step's update."""
        if self._observer.has_updated and monotonic() - self._updated_at > EVALUATION_AFTER_S:
            self.note_long_work()

    def begin_update(self) -> None:
        """Pass the barrier before the step's first update, if all ranks do."""
        self._settle()
        if self._joins.has_any_rank_joined():
            self._is_apart = True
        elif self._coupling is Coupling.LOOSE:
            self._pass_gate(updates=True)
        self._updates_in_a_row += 1
        self._updated_at = monotonic()
        if self._is_apart:
            self._cycle.update_alone(self.step)
        else:
            self._follow(self._training.begin_update(self.step, self._state, may_renumber=True))

    def _follow(self, barrier: UpdateBarrierResult | None) -> None:
        if barrier is None:
            return
        self._is_apart |= barrier.is_any_skipping
        self._progress.is_uneven |= barrier.first != barrier.last
        self._renumber(barrier.last)

    def _renumber(self, step: int) -> None:
        """Give the running step a higher number. What is due at the numbers in between moves to it."""
        for passed in range(self.step, step):
            self._round.checkpointer.postpone(passed)
        self._progress.step_offset = step - self._own_step

    def _has_communicated(self) -> bool:
        return count_operations() != self._operations

    def _pass_gate(self, *, updates: bool) -> None:
        gate = self._gate
        step = gate.attend(self.step, self._patience_s, updates=updates, has_communicated=self._has_communicated())
        self._progress.is_uneven |= gate.has_renumbered
        if step is None:
            self._is_apart = True
        else:
            self._renumber(step)
        if gate.closed_from is not None:
            self._progress.has_run_freely = True
            self._do_without_barrier(OTHER_STEPS)

    def end_step(self) -> bool:
        """Return whether the end of the running step is a boundary, unless `compare_ends` finds otherwise."""
        self._settle()
        self._has_ended_step = True
        observer = self._observer
        if observer.has_computed:
            self._idle_steps = 0
        if not observer.has_updated:
            self._end_step_without_update()
        # Such a step has had no roll call at its end. An update that is captured in a CUDA graph has no barrier either.
        if self._has_peers and (observer.has_updated or self._coupling is Coupling.UNCHECKED):
            checkpointer_of(self._round).saver.standbys.require_barrier(self.step)
        if self._coupling is Coupling.FREE:
            self._progress.doubt = self._doubt()
            return self.step >= (self._gate.closed_from or 0)
        return not self._is_apart and not observer.is_accumulating

    def _end_step_without_update(self) -> None:
        if self._coupling in (Coupling.UNCHECKED, Coupling.FREE):
            return
        if self._coupling is Coupling.LOOSE and self._has_communicated():
            self._pass_gate(updates=False)
        elif self._observer.has_computed:
            self._end_skipped_update()
        elif not self._observer.is_accumulating:
            self._end_idle_step()

    def _end_skipped_update(self) -> None:
        """Pass the barrier after a backward pass without an update, if other ranks may be waiting there.

        All ranks have run a backward pass that DDP has synchronized, so all come to the same decision.
        """
        if self._observer.has_updated or not self._observer.has_computed:
            return
        self._settle()
        if self._coupling is not Coupling.TIGHT:
            return
        may_be_alone = self._is_synchronized and self._updates_in_a_row >= REGULAR_UPDATES
        barrier = None
        if may_be_alone and self._training.has_barrier and not self._joins.is_open:
            barrier = self._cycle.skip_update(self.step, SourceState(self._state))
        self._follow(barrier)
        if barrier is None or not barrier.is_any_updating:
            self._updates_in_a_row = 0

    def _end_idle_step(self) -> None:
        if self._idle_steps == 0:
            expects_peers = not (self._was_idle_alone or self._progress.is_uneven)
            self._idle_stride = 1 if expects_peers else IDLE_STRIDE
        self._idle_steps += 1
        if self._idle_steps % self._idle_stride == 0:
            # The wait is shorter than that of the ranks which may be at the gate meanwhile.
            name = f"idle-{self.step}-{self._idle_steps}"
            outcome = self._calls.attend(name, (), self._patience_s / 4, expects_work=self._is_common_break())
            if outcome.is_complete:
                self._idle_stride = 1
                return
            self._was_idle_alone = True
            self._idle_stride = max(IDLE_STRIDE, 2 * self._idle_stride)
        self._is_apart = True

    def _is_common_break(self) -> bool:
        """Whether all ranks have most likely left their batch loops in this idle step, and some still evaluate."""
        if not self._progress.ended_last_epoch or self._progress.is_uneven or self._missed_ends:
            return False
        assert self._ranks is not None
        return self._ranks.length != UNKNOWN_LENGTH or self._round.world_size <= MOST_RANKS_CALLED

    def _doubt(self) -> str | None:
        """Return why a checkpoint of ranks without common updates may not be exact."""
        assert self._own is not None
        if self._own.hides_gradients and self._observer.is_accumulating:
            return HIDDEN_GRADIENTS
        if self._progress.is_uneven:
            return OTHER_PLACES
        return None

    def postpone_boundary(self) -> None:
        """End a step that is no boundary."""
        training = self._training
        training.abandon_update()
        # The check of resumes must divide the steps alike in each round, whichever of them are boundaries.
        if self._progress.has_run_freely or not self._observer.is_accumulating:
            self._cycle.compare(self.step)
        if self._is_uncounted():
            self._progress.step_offset -= 1
            training.phases.begin_step()
            training.phases.progress()
        else:
            training.postpone_boundary(self.step)

    def _is_uncounted(self) -> bool:
        """Without a barrier, the other ranks cannot learn of a skipped batch. So it does not count as a step."""
        if self._coupling is not Coupling.TIGHT or self._training.has_barrier:
            return False
        return not self._observer.has_computed and self._updates_in_a_row >= REGULAR_UPDATES

    def skip_boundary(self) -> None:
        """End a step of a batch loop that has no boundaries. Its further updates have no barrier."""
        self._updates_in_a_row = 0
        self._training.abandon_update()
        self._training.postpone_boundary(self.step)

    # ---- the end of the data --------------------------------------------------------------------------------------

    def may_end_apart(self) -> bool:
        """Return whether the running step, in which all ranks have updated, may be the last of only some ranks."""
        if self._ranks is None or self._coupling not in (Coupling.TIGHT, Coupling.LOOSE):
            return False
        if self._is_apart or not self._observer.has_updated:
            return False
        if self._joins.is_open or self._progress.is_uneven:
            return True
        if self._ranks.length == UNKNOWN_LENGTH:
            return self._round.world_size <= MOST_RANKS_CALLED
        return self._ranks.length != -self._ranks.negated_length

    def compare_ends(self, *, is_last: bool) -> bool:
        """Return whether the running step has the last batch of all ranks, or of none. Otherwise it is no boundary."""
        if not is_last:  # the step can then be rescued if another rank fails during the wait
            self._cycle.end_update(self.step)
        # All ranks have updated, so a missing one is most likely only late. Its long work must not cost all boundaries.
        patience_s = self._patience_s * 2 ** (1 + self._missed_ends)
        outcome = self._calls.attend(f"end-{self.step}", (is_last, not is_last), patience_s)
        if not outcome.is_complete:
            self._missed_ends += 1
            self._is_apart = True
            return False
        self._missed_ends = 0
        if all(outcome.numbers):
            self._is_apart = True
            self._progress.is_uneven = True
            self._gate.note_uneven_epoch(has_further_batches=not is_last)
        return not self._is_apart

    def end_epoch(self, *, has_boundaries: bool) -> bool:
        """Like `end_step`, for an epoch's last step. has_boundaries: the epoch's other steps could be saved.

        The ranks wait for each other only after a `Join`, or if no other step can be saved. In other scripts, each rank
        may begin its next epoch at another step.
        """
        self._settle()
        must_meet = self._joins.has_ended or not has_boundaries
        self._joins.has_ended = False
        if must_meet and self._coupling in (Coupling.TIGHT, Coupling.LOOSE):
            is_boundary = self._meet_after_epoch()
        else:
            is_boundary = self.end_step()
        self._gate.end_epoch()
        return is_boundary

    def _meet_after_epoch(self) -> bool:
        epoch = self._progress.epoch
        self._calls.answer(f"epoch-{epoch}", (self.step, self._observer.is_accumulating))
        step, is_any_accumulating = self._calls.await_all(f"epoch-{epoch}", f"has ended epoch {epoch}")
        self._renumber(step)
        return not is_any_accumulating

    def end_loop(self, own_step: int, *, is_planned: bool) -> None:
        """Give the last step a number on which all ranks agree.

        is_planned: it is the total that the script has passed, or the step that the round has resumed after.
        """
        if not self._has_peers or not dist.is_initialized():
            return
        self._own_step = own_step
        if not self._has_ended_step and not self._joins.has_ended:
            self._end_skipped_update()
        self._joins.wait_for_other_ranks()
        if self._coupling is not Coupling.TIGHT:
            self._gate.leave(self.step)
        self._calls.answer("last", (self.step, -self.step))
        has_equal_counts = not self._progress.is_uneven and self._progress.step_offset == 0
        if is_planned and has_equal_counts:
            return
        self._training.phases.leave_step()
        self._round.ping(self.step)  # until a ping, an earlier pause makes this rank count as working, not waiting
        place = f"has left its loop at step {self._own_step}"
        highest, negated_lowest = self._calls.await_all("last", place, LEAVE_TOGETHER)
        if highest != -negated_lowest:  # a rank may have saved the highest step alone
            self._progress.step_offset = highest + 1 - self._own_step
