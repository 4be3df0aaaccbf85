"""Decides which updates have a vote and which steps have a boundary, if the ranks do not all run the same steps.

A checkpoint is exact only if no collective lies between the places at which two ranks save it. A rank may skip a batch
or an update, or have a shorter epoch than the others. So the end of one rank's step need not be such a place.

Rules:
1. The script sees its own count of steps. Checkpoints and the log have the *job's* count. Where the ranks meet with
   different counts, they continue with the highest.
2. The ranks vote through a collective only if all of them will come (`coupling.py`, `joins.py`), and otherwise through
   the store (`rank/vote/`).
3. A step is a boundary for all ranks or for none. If in doubt it is none, so a save or a stop moves to the next one.
4. An *idle* step has no backward pass and no update, as after a `continue`. It is a boundary if a vote shows that all
   ranks are there.
5. An epoch's last step includes the code after the batch loop. So a step that is the last one for only some ranks is no
   boundary (`ends.py`).
"""

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist

from .....protocol.optional.switches import STORE_VOTES
from .....protocol.patching.patches import Patches
from ....rank.link.supervision import supervision
from ....rank.round import cycle_of, scope_of
from ....rank.vote.store import Ending, StoreVotes
from ....rank.vote.vote import Ballot, Tally, Vote
from ....rank.vote.waits import Place, Question
from ....shared.uncompiled import uncompiled
from ...boundary.training import FrameworkRound
from ...boundary.updates import SourceState, has_group_of_all_ranks
from ...checkpointer import checkpointer_of, context_of
from ...job_requests import report_first_vote
from ..contents import StateContents
from ..observer import StepObserver
from ..state import LoopProgress, LoopState
from .coupling import MOST_RANKS_IN_STORE, Coupling, Setup, choose_coupling, setup_of
from .ends import DataEnds, Ends
from .joins import Joins

IDLE_STRIDE = 8
"""Once a rank has been idle alone, only a series of this many idle steps gets a vote."""
REGULAR_UPDATES = 2
"""After this many updates in a row, a step without one counts as skipped, and not as gradient accumulation."""
NO_OPTIMIZER = "a rank has passed no torch.optim.Optimizer to the loop"
NO_VOTE = "the vote through the store is switched off"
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
        self._vote = Vote(may_renumber=True)
        self._hooks = hooks
        self._has_peers = training.saves and self._round.world_size > 1 and has_group_of_all_ranks(self._round)
        self._ddp_models: Sequence[Any] = state.ddp_models() if self._has_peers else ()
        self._joins = Joins(hooks, self._ddp_models)
        self._own: Setup | None = None
        self._is_settled = False
        self._coupling = Coupling.UNCHECKED
        self._own_step = 0
        self._is_apart = False
        """Whether the running step is known to be no boundary."""
        self._has_ended_step = True
        self._updates_in_a_row = REGULAR_UPDATES
        self._idle_steps = 0
        self._idle_stride = 1
        self._was_idle_alone = False
        self._ends = DataEnds(asks_without_lengths=self._round.world_size <= MOST_RANKS_IN_STORE)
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
    def _may_use_store(self) -> bool:
        """Whether the ranks hold the votes through the store to which some may never come."""
        return self._coupling in (Coupling.TIGHT, Coupling.LOOSE) and not STORE_VOTES.is_off

    # ---- the start ------------------------------------------------------------------------------------------------

    @property
    def is_introduced(self) -> bool:
        return self._own is not None or not self._has_peers

    def introduce(self, contents: StateContents) -> None:
        """Send this rank's set-up to the others, without waiting."""
        round = self._round
        scope_of(round).host_store()
        connect = context_of(round).store
        assert connect is not None, "a round that saves has a store"
        words = supervision().page.words
        self._store = StoreVotes(connect, round.rank, round.world_size, words, round.settings.soft_timeout)
        self._own = setup_of(contents, self._ddp_models, round.world_size)
        if self._own.lacks_optimizer:
            checkpointer_of(round).forgo_standbys(NO_OPTIMIZER)
        else:  # another rank may vote while this one is still in its first backward pass
            self._hooks.callback(self._store.reporter.stop)
            self._store.reporter.start()
        self._store.answer("setup", self._own)

    def _settle(self) -> None:
        """Choose the coupling, which a rank without updates has no need to wait for."""
        if self._own is None or self._is_settled:
            return
        if self._own.lacks_optimizer and not self._observer.has_updated:
            return
        ranks = Setup(*self._store.await_all("setup", "has begun its loop"))
        self._is_settled = True
        self._coupling = choose_coupling(
            ranks,
            self._round.world_size,
            may_vote=self._training.has_vote and not STORE_VOTES.is_off,
            has_run_freely=self._progress.has_run_freely,
        )
        if self._coupling is Coupling.LOOSE:
            self._vote.store = self._store
            self._store.report_first_vote = report_first_vote
        elif ranks.lacks_optimizer and ranks.has_optimizer:
            self._do_without_vote(NO_OPTIMIZER)
        elif self._coupling is not Coupling.TIGHT and STORE_VOTES.is_off:
            self._do_without_vote(NO_VOTE)
        if not self._may_use_store:
            self._store.reporter.stop()

    def _do_without_vote(self, reason: str) -> None:
        self._cycle.end_votes(self.step)
        self._training.forgo_rescue(reason)
        checkpointer_of(self._round).forgo_standbys(reason)

    # ---- a step ---------------------------------------------------------------------------------------------------

    def begin_step(self, own_step: int) -> None:
        self._own_step = own_step
        self._has_ended_step = False
        self._is_apart = False
        if self._coupling is Coupling.LOOSE or not self.is_introduced:
            self._vote.begin_step()
        if self._own is not None:
            self._store.reporter.step = self.step

    def _note_backward(self) -> None:
        # Not later, because a forward pass without gradients clears the flag, perhaps on one rank alone.
        self._is_synchronized = any(model.require_forward_param_sync for model in self._ddp_models)

    def begin_update(self) -> None:
        """Vote before the step's first update."""
        self._settle()
        self._updates_in_a_row += 1
        if self._joins.has_any_rank_joined():
            self._is_apart = True
        elif self._coupling is Coupling.LOOSE and not self._training.has_vote:
            # The ranks have given up rescues in this round, but their checkpoints still need common steps.
            self._follow(self._vote.hold(Ballot(self.step)))
            self._training.begin_update(self.step, self._state)
        else:
            self._follow(self._training.begin_update(self.step, self._state, self._vote))
        if self._is_apart:
            self._cycle.update_alone(self.step)

    def _follow(self, tally: Tally | None) -> None:
        if tally is None:
            return
        self._is_apart |= tally.is_alone or (tally.is_any_updating and tally.is_any_skipping)
        self._progress.is_uneven |= tally.first != tally.last
        self._renumber(tally.last)
        if self._vote.ended_from is not None:
            self._coupling = Coupling.FREE
            self._progress.has_run_freely = True
            self._do_without_vote(OTHER_STEPS)
            self.leave()  # an idle rank has seen none of these votes, and may be waiting in one of its own

    def _renumber(self, step: int) -> None:
        """Give the running step a higher number. What is due at the numbers in between moves to it."""
        for passed in range(self.step, step):
            self._round.checkpointer.postpone(passed)
        self._progress.step_offset = step - self._own_step

    def end_step(self) -> bool:
        """Return whether the end of the running step is a boundary, unless `compare_ends` finds otherwise."""
        self._settle()
        self._has_ended_step = True
        observer = self._observer
        if observer.has_computed:
            self._idle_steps = 0
        if not observer.has_updated:
            self._end_step_without_update()
        # Such a step has had no vote at its end. An update that is captured in a CUDA graph has had none before it.
        if self._has_peers and (observer.has_updated or self._coupling is Coupling.UNCHECKED):
            checkpointer_of(self._round).saver.standbys.require_vote(self.step)
        if self._coupling is Coupling.FREE:
            self._progress.doubt = self._doubt()
            return self.step >= (self._vote.ended_from or 0)
        return not self._is_apart and not observer.is_accumulating

    def _end_step_without_update(self) -> None:
        if self._coupling in (Coupling.UNCHECKED, Coupling.FREE):
            return
        if self._coupling is Coupling.LOOSE and self._vote.has_communicated():
            self._follow(self._vote.hold(Ballot(self.step, updates=False)))
        elif self._observer.has_computed:
            self._end_skipped_update()
        elif not self._observer.is_accumulating:
            self._end_idle_step()

    def _end_skipped_update(self) -> None:
        """Vote after a backward pass without an update, if other ranks may be waiting in the collective.

        All ranks have run a backward pass that DDP has synchronized, so all come to the same decision.
        """
        if self._observer.has_updated or not self._observer.has_computed:
            return
        self._settle()
        if self._coupling is not Coupling.TIGHT:
            return
        may_be_alone = self._is_synchronized and self._updates_in_a_row >= REGULAR_UPDATES
        tally = None
        if may_be_alone and self._training.has_vote and not self._joins.is_open:
            tally = self._cycle.skip_update(self.step, SourceState(self._state))
        self._follow(tally)
        if tally is None or not tally.is_any_updating:
            self._updates_in_a_row = 0

    def _end_idle_step(self) -> None:
        # The other ranks wait for about a second whenever this one votes alone, so it then votes less often.
        if self._idle_steps == 0:
            expects_peers = not (self._was_idle_alone or self._progress.is_uneven)
            self._idle_stride = 1 if expects_peers else IDLE_STRIDE
        self._idle_steps += 1
        if self._may_use_store and self._idle_steps % self._idle_stride == 0:
            outcome = self._store.exchange(f"idle-{self.step}-{self._idle_steps}", Place(self.step, Question.IDLE), ())
            if outcome.ending is Ending.COMPLETE:
                self._idle_stride = 1
                return
            self._was_idle_alone = True
            self._idle_stride = max(IDLE_STRIDE, 2 * self._idle_stride)
        self._is_apart = True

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
        """Without a vote before each update, the other ranks cannot learn of a skipped batch, so it is not counted."""
        if self._coupling is not Coupling.TIGHT or self._training.has_vote:
            return False
        return not self._observer.has_computed and self._updates_in_a_row >= REGULAR_UPDATES

    def skip_boundary(self) -> None:
        """End a step of a batch loop that has no boundaries. Its further updates have no vote."""
        self._updates_in_a_row = 0
        self._training.abandon_update()
        self._training.postpone_boundary(self.step)

    # ---- the end of the data --------------------------------------------------------------------------------------

    def may_end_apart(self) -> bool:
        """Return whether the running step, in which all ranks have updated, may be the last of only some ranks."""
        if not self._may_use_store or self._is_apart or not self._observer.has_updated:
            return False
        return self._ends.may_differ(
            self.step,
            is_uneven=self._progress.is_uneven,
            is_in_join=self._joins.is_open,
            counts_skips=self._training.has_vote,
        )

    def compare_ends(self, steps_left: int | None) -> bool:
        """Return whether the running step has the last batch of all ranks, or of none. Otherwise it is no boundary.

        steps_left: the number of this rank's further steps with a batch. None if it has an unknown number of them.
        """
        is_last = steps_left == 0
        if not is_last:  # the step can then be rescued if another rank fails during the wait
            self._cycle.end_update(self.step)
        ends = self._ends.compare(self._store, self.step, steps_left, counts_skips=self._training.has_vote)
        if ends is Ends.UNEVEN:
            self._progress.is_uneven = True
            self._vote.note_uneven_epoch(has_further_batches=not is_last)
        self._is_apart |= ends is not Ends.ALIKE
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
        self._vote.end_epoch()
        return is_boundary

    def _meet_after_epoch(self) -> bool:
        epoch = self._progress.epoch
        self._store.answer(f"epoch-{epoch}", (self.step, self._observer.is_accumulating))
        step, is_any_accumulating = self._store.await_all(f"epoch-{epoch}", f"has ended epoch {epoch}")
        self._renumber(step)
        return not is_any_accumulating

    def leave(self) -> None:
        """Let the other ranks vote without this one, which comes to no further vote of a step."""
        if self._own is not None:
            self._store.reporter.leave()

    def end_loop(self, own_step: int, *, is_planned: bool) -> None:
        """Give the last step a number on which all ranks agree.

        is_planned: it is the total that the script has passed, or the step that the round has resumed after.
        """
        self.leave()
        if not self._has_peers or not dist.is_initialized():
            return
        self._own_step = own_step
        if not self._has_ended_step and not self._joins.has_ended:
            self._end_skipped_update()
        self._joins.wait_for_other_ranks()
        self._store.answer("last", (self.step, -self.step))
        has_equal_counts = not self._progress.is_uneven and self._progress.step_offset == 0
        if is_planned and has_equal_counts:
            return
        self._training.phases.leave_step()
        self._round.ping(self.step)  # until a ping, an earlier pause makes this rank count as working, not waiting
        doing = f"has left its loop at step {self._own_step}"
        highest, negated_lowest = self._store.await_all("last", doing, self._warn_of_wait)
        if highest != -negated_lowest:  # a rank may have saved the highest step alone
            self._progress.step_offset = highest + 1 - self._own_step

    def _warn_of_wait(self, wait: str) -> None:
        self._round.log(f"{wait}: {LEAVE_TOGETHER}", "warning")
