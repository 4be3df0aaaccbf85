"""Follows each step of a hand-written loop from the end of `Round.update` to its boundary.

`BoundarySearch` finds the boundary, and `StepCycle` ends the step there. In between, the trainer may call `due` and
`save`. Such a save is deferred to the boundary if possible, and otherwise compared with the state there.
"""

from collections.abc import Mapping
from time import thread_time
from typing import Any

from ...checkpoint_io.api.trainer_calls import SaveNow
from ...checkpoint_io.saving.handle import Saving
from ...protocol.checkpoints import SaveId
from ...protocol.optional.switches import RESCUES
from ..rank.rescue.snapshot import Snapshots, has_fsdp1
from ..rank.rescue.step_state import State, entries_of_state
from ..rank.rescue.updates import EARLY_STEPS, Step
from ..rank.rescue.watching import hash_samples, sample_trained
from ..rank.step_cycle import StepCycle
from .boundary import BoundarySearch, RunningLoops, StepEnd
from .deferred_save import DeferredSaving
from .differences import have_same_tensors
from .own_checkpoints import OwnCheckpoints


class InferredSteps(StepEnd):
    """The steps of one round whose boundaries are searched for. All methods are for the main thread.

    Attributes:
        search: The search for the running step's boundary; None if no step is between its update and its boundary.
    """

    def __init__(self, cycle: StepCycle) -> None:
        assert cycle.updates is not None
        self._cycle = cycle
        self.updates = cycle.updates
        self.search: BoundarySearch | None = None
        self._own = OwnCheckpoints(self.updates.hooks.refuse)
        self._is_asked = False
        """Whether the trainer has called `due` or `save` for the latest step."""
        self._weights = b""
        """A sample of the weights at the end of the latest update."""
        self._is_recording = False

    def close(self) -> None:
        self.stop_search()
        self._own.forget_step()

    def stop_search(self) -> None:
        if self.search is not None:
            self.search.stop()
            self.search = None

    @property
    def _step(self) -> Step:
        assert self.updates.step is not None
        return self.updates.step

    # ---- the update -----------------------------------------------------------------------------------------------

    def _before_update(self) -> None:
        """End the previous step, because the next update begins."""
        if self.search is not None:
            self.abandon("was not seen to return to the top of its loop, as under a debugger or a coverage tool")
        self._own.forget_step()

    @RESCUES.shared()
    def after_update(self, loops: RunningLoops) -> None:
        """Search for the boundary of the step whose block has ended. loops: the trainer's loops around the block."""
        has_boundary = self._cycle.leave_block(end_search=self._before_update)
        if not has_boundary:
            return
        self._is_asked = False
        self._weights = sample_trained(self.updates.surveyed)
        self.search = BoundarySearch(loops, self)
        self.search.start()

    # ---- the boundary; see `StepEnd` ------------------------------------------------------------------------------

    def record(self) -> None:
        self._reach_boundary()
        self._is_recording = True  # this copy needs no comparison with the boundary
        try:
            self.copy_deferred()
        finally:
            self._is_recording = False
        self._record_snapshot()

    @RESCUES.shared()
    def _reach_boundary(self) -> None:
        self.updates.reach_boundary()

    @RESCUES.shared()
    def _record_snapshot(self) -> None:
        began = thread_time()
        self.updates.record(self.updates.take_snapshot(self._step.state))
        self.updates.note_cost(thread_time() - began)

    def copy_deferred(self) -> None:
        if self._own.deferred is not None:
            self._own.deferred.copy()

    @RESCUES.shared()
    def small_state(self) -> object:
        snapshot = self.updates.take_snapshot(self._step.state)
        return snapshot.data, hash_samples(snapshot)

    @RESCUES.shared()
    def finish(self) -> None:
        step = self._step
        assert step.recorded is not None
        snapshot = step.recorded.snapshot
        obstacle = self._own.compare(step.number, snapshot)
        is_nested = self.search is not None and self.search.is_nested
        if is_nested and not self._is_asked and not self._own.resumes_in_inner_loop(snapshot):
            obstacle = "has called neither due nor save in its inner loop, so it may be unable to resume there"
        self.stop_search()
        self._cycle.reach_boundary(step.number, obstacle)

    def abandon(self, why: str) -> None:
        self.stop_search()
        self._cycle.miss_boundary(why)

    # ---- the trainer's calls of due and save ----------------------------------------------------------------------

    @RESCUES.shared()
    def note_call(self, number: int, *, copies: bool) -> None:
        """Note a call for the step `number`, whose checkpoint should hold the state of the boundary.

        copies: the state is being copied now. Otherwise the call is one of `due`, or of a `save` that is deferred.
        """
        updates = self.updates
        step = updates.step
        if step is None or not step.is_inferred or updates.hooks.lasting_obstacle or self._is_recording:
            return
        if number != step.number:
            if not self._is_asked:
                numbers = f"step {step.number} to round.update, and then step {number} to due or save"
                updates.hooks.refuse(f"passes {numbers}: use the same number")
            return
        if self.search is not None and not self._is_asked:
            self._own.note_place(is_after_loop=self.search.has_left_loop)
        self._is_asked = True
        if self.search is None:
            return
        self.search.note_checkpoint()
        if copies or updates.count <= EARLY_STEPS:
            self._own.note_call(updates.take_snapshot(step.state), copies=copies)

    @RESCUES.shared()
    def defer(self, save: SaveId, state: Mapping[str, Any], save_now: SaveNow) -> Saving | None:
        """Call `save_now` at the boundary, and return a handle for its result. Return None if it must be called now."""
        updates = self.updates
        step = updates.step
        if step is None or self.search is None or not self.search.will_record or step.number != save.step:
            return None
        if updates.hooks.lasting_obstacle or self._own.deferred is not None or self._has_fsdp1:
            return None
        given = dict(state)
        is_same = _is_state_of_update(given, step.state.given)
        updates.await_device()
        if not is_same or self._weights != sample_trained(updates.surveyed):
            return None
        snapshot = updates.take_snapshot(step.state)
        if not self._own.may_defer(step.number, snapshot):
            return None
        updates.record(snapshot)
        self.note_call(step.number, copies=False)
        self._own.deferred = DeferredSaving(save, lambda: save_now({**given, **step.state.entries()}))
        return self._own.deferred

    @property
    def _has_fsdp1(self) -> bool:
        """Whether only the trainer can get the state dict, because that depends on a context manager."""
        return any(has_fsdp1(parts.submodules) for parts in self.updates.surveyed.modules)

    @property
    def is_deferring(self) -> bool:
        deferred = self._own.deferred  # read once, because the runtime thread asks too
        return deferred is not None and deferred.is_pending

    @property
    def has_swapped_weights(self) -> bool:
        """Whether a deferred save would now copy other weights than those of the update."""
        return self.is_deferring and self._weights != sample_trained(self.updates.surveyed)

    def state_to_save(self, number: int) -> Mapping[str, Any] | None:
        """Return the state of the running step, if it has that number and can be saved without the trainer's help."""
        step = self.updates.step
        if step is None or step.number != number or self._has_fsdp1:
            return None
        return step.state.entries()

    def drop_deferred(self) -> None:
        if self.is_deferring:
            self._own.forget_step()

    def accept_deferred(self) -> bool:
        """Let a rescue hold the state of a `save` whose step was cut short. Return whether there is such a save."""
        if not self.is_deferring:
            return False
        self._step.obstacle = None
        self._step.is_inferred = False
        return True


def _is_state_of_update(given: Mapping[str, Any], state: State) -> bool:
    """Return whether the state that was passed to `save` is the one that was passed to `Round.update`."""
    watched = entries_of_state(state)
    if watched is state:
        return all(name in given and given[name] is entry for name, entry in watched.items())
    watched_types: dict[str, type] = {name: type(entry) for name, entry in watched.items()}
    given_types: dict[str, type] = {name: type(entry) for name, entry in given.items()}
    return watched_types == given_types and have_same_tensors(watched, given, Snapshots())
