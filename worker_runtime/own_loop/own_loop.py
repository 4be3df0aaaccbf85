"""Finds the changes that follow a hand-written loop's calls of `due`, `save` and `should_stop` within their step.

After each save, the state is compared with that at the head of the loop, whatever code lies between. A checkpoint that
is copied before a change is an early copy, and a resume that skips the change is doubted (`early_copies.py`). Only a
stop has to know in advance whether a change may follow, and assumes so of any code (`loops.py`).

Without `Round.update`, the state is the one that was restored, and an optimizer's hook marks the update. Nothing is
deferred then, because nothing could save the state if the rest of the step were interrupted.
"""

from collections.abc import Collection, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from inspect import currentframe
from time import monotonic, sleep
from types import CodeType, FrameType
from typing import Any

import torch
from torch.optim import Optimizer

from ...checkpoint_io.format.sidecar import SMALL_BYTES
from ...checkpoint_io.state.kinds import UnsavableState
from ...checkpoint_io.state.round_context import RoundContext
from ...checkpoint_io.state.statefuls import map_statefuls
from ...protocol.host.notes import Warn
from ...protocol.messages.agent_rank import Enter
from ...protocol.optional.switches import STATE_SEARCH
from ..cpython.frames import callers, module_of
from ..cpython.loops import has_code_after
from ..rank.rescue.snapshot import Snapshots
from ..rank.rescue.step_state import State, entries_of_state
from ..rank.rescue.updates import EARLY_STEPS
from .boundary import BoundarySearch, RunningLoops, StepEnd, enclosing_loops
from .differences import hashes_of
from .early_copies import EarlyCopies
from .inferred_steps import InferredSteps
from .local_state import is_loader, readable_state
from .skipped_at_stop import SkippedAtStop
from .skipped_changes import Hashes

POLL_S = 0.005
INTERRUPT_S = 5.0
"""How long a rank expects its interrupt after the store has failed, which another rank's abort may cause."""
_RUNTIME = ("perdure.worker_runtime.", "perdure.checkpoint_io.", "perdure.protocol.")


class OwnLoop:
    """One round of a trainer that calls `restore` itself. All methods are for the main thread."""

    def __init__(self, enter: Enter, context: RoundContext, edge: CodeType, warn: Warn) -> None:
        """edge: the code that calls the training function."""
        self._context = context
        self._edge = edge
        self._lead_s = enter.settings.lead_s
        self.copies = EarlyCopies(enter, self._hashes, warn, context.orders.directory_of)
        self._skipped_at_stop = SkippedAtStop(self._hashes)
        self._restored: list[Mapping[str, Any]] = []
        self._steps: InferredSteps | None = None
        self._state: State | None = None
        """That of the latest `Round.update`."""
        self._own_search: BoundarySearch | None = None
        self._hooks = ExitStack()
        self._snapshots = Snapshots(small_array_bytes=SMALL_BYTES)
        self._count = 0
        """The number of updates that have begun."""
        self._due_calls = 0
        self._has_loader = False
        self._is_leaving = False
        self._calls_first = False
        """The calls precede the optimizer's step, so a resume repeats the code after them."""
        self._count_at_stop_call = 0
        self._stops_first = False
        """`should_stop` precedes the optimizer's step, so a resume repeats the code after it."""
        self._at_stop: dict[int, Hashes] = {}
        self._met_step = -1
        self._meeting: str | None = None
        """The store's key at which the ranks have yet to meet; see `meet_before_copy`."""

    def close(self) -> None:
        self._hooks.close()
        self._stop_search()
        with STATE_SEARCH:
            self._snapshots.forget_modules()
        self._restored = []
        self._state = None
        self._steps = None

    # ---- the state ------------------------------------------------------------------------------------------------

    @STATE_SEARCH.tolerant()
    def note_restore(self, state: Mapping[str, Any]) -> None:
        def watch(name: str, stateful: Any) -> Any:
            objects.append(name)
            if is_loader(stateful):
                self._has_loader = True
            if isinstance(stateful, Optimizer) and "param_groups" in vars(stateful):  # a wrapper has no hooks
                self._hooks.enter_context(stateful.register_step_pre_hook(self._before_optimizer))
            return stateful

        objects: list[str] = []
        if not self._count:
            with suppress(UnsavableState):
                map_statefuls(state, watch)
        if objects:  # mere state dicts may be copies that the trainer wants to free
            self._restored.append(state)

    def _hashes(self, whole: Collection[str] = ()) -> Hashes:
        if self._state is not None:
            return hashes_of(entries_of_state(self._state), self._snapshots, whole)
        with suppress(UnsavableState):  # it need not be the state that the trainer saves
            entries = {name: entry for state in self._restored for name, entry in state.items()}
            return hashes_of(
                map_statefuls(entries, lambda _, stateful: readable_state(stateful)), self._snapshots, whole
            )
        return {}

    # ---- the update -----------------------------------------------------------------------------------------------

    def note_update(self, steps: InferredSteps, state: State) -> None:
        if self._steps is None:
            self._hooks.close()
            self._restored = []
        self._steps = steps
        self._state = state
        self._before_update()

    def _before_optimizer(self, *_: object) -> None:
        if not torch.compiler.is_compiling():
            self._before_update()

    def _before_update(self) -> None:
        if self._own_search is not None and self._own_search.is_in_iteration:
            self._calls_first = True
        self._count += 1
        self._is_leaving = False
        self._stop_search()
        self._skipped_at_stop.forget_call()
        self.copies.note_update()
        self.copies.check_resume(has_loader=self._has_loader)

    def note_return(self) -> None:
        self.copies.check_resume(has_loader=self._has_loader, has_returned=True)

    # ---- the calls ------------------------------------------------------------------------------------------------

    def note_due(self, step: int) -> None:
        if not self._count:
            self._calls_first = True
        self._due_calls += 1
        if min(self._count, self._due_calls) <= EARLY_STEPS:
            self.note_save(step, is_copied=False)

    def note_stop_call(self) -> None:
        """Note one of the round's first calls of `should_stop`. Only the first after an update counts."""
        if not self._count:
            self._stops_first = True
        if self._steps is not None or self._stops_first or self._count == self._count_at_stop_call:
            return
        self._count_at_stop_call = self._count
        search = self._search()
        if search is not None and search.is_in_iteration:
            self._follow(search)
            self._skipped_at_stop.note_call()

    def note_save(self, step: int, *, is_copied: bool) -> None:
        if is_copied:
            self._meet(waits=False)
        if is_copied and self._is_leaving:
            self.copies.list_skipped(step, self._skipped_at_stop.skipped())
        search = self._search()
        if search is None:
            return
        if search.is_in_iteration or (is_copied and len(search.loops) > 1):
            self._follow(search)
            with STATE_SEARCH:  # only here, because FSDP leaves other parameters after an evaluation
                self._snapshots.forget_modules()
            self.copies.begin(step, is_stored=is_copied, is_running=search.is_in_iteration)

    def has_trailing_code(self, *, at_stop: bool = False) -> bool:
        """Return whether any code follows the running call in its iteration. Ranks with the same code answer alike.

        at_stop: include the code after an inner loop, unless a loader lets a resumed trainer begin inside that loop.
        """
        search = self._search()
        if search is None or not search.is_in_iteration:
            return False
        if at_stop and not self._has_loader:
            return has_code_after(_caller(), search.loops)
        return has_code_after(_caller(), search.loops[:1])

    @property
    def is_in_further_loop(self) -> bool:
        """Whether the running call is in a loop inside the step, such as that of an evaluation."""
        search = self._search()
        return search is not None and len(enclosing_loops(_caller(), self._edge)) > len(search.loops)

    def leave(self) -> None:
        """`should_stop` returns True, or waits to do so."""
        self._meet(waits=True)
        self._is_leaving = True
        self.copies.end()
        self._skipped_at_stop.note_stop()
        self._stop_search()

    @STATE_SEARCH.local()
    def expect_save(self, step: int) -> None:
        """`should_stop` returns True to a trainer that saves only then."""
        self._at_stop = {step: self._hashes()}

    @STATE_SEARCH.local(default=False)
    def has_prepared_save(self, step: int) -> bool:
        """Whether the state has changed since, as by `state["step"] = step`. That save is then an early copy."""
        then = self._at_stop.pop(step, {})
        if not then:
            return False
        now = self._hashes()
        if all(kind == "random" or (kind, digest) == then.get(name) for name, (kind, digest) in now.items()):
            return False
        self.copies.begin(step, is_stored=True, is_running=True)
        return True

    def skip_unplanned_meeting(self, step: int) -> None:
        """Keep the other ranks from waiting for this one, if it called `save` before it learned of the stop."""
        if step != self._met_step:
            self.meet_before_copy(step)
            self._meet(waits=False)

    def meet_before_copy(self, step: int) -> None:
        """Let no rank copy the stop's checkpoint until all have finished the step.

        The controller interrupts a slow step, to save it in time, only while no rank has begun that checkpoint.
        """
        if self._context.world_size > 1 and step != self._met_step:
            self._meeting = f"perdure/finished/{step}"
            self._met_step = step

    def _meet(self, *, waits: bool) -> None:
        """Count this rank in the store. waits: until all have come, or for `lead_s`. The copy is valid either way."""
        key = self._meeting
        self._meeting = None
        context = self._context
        if key is None or context.store is None:
            return
        until = monotonic() + self._lead_s
        pause_s = POLL_S * context.world_size**0.5
        store = None
        amount = 1
        with context.pause(self._lead_s):
            while monotonic() < until:
                try:
                    store = store or context.store()
                    arrived = store.add(key, amount)
                    if arrived >= context.world_size or not waits:
                        return
                    amount = 0
                except RuntimeError:
                    until = min(until, monotonic() + INTERRUPT_S)
                sleep(pause_s)

    def _search(self) -> BoundarySearch | None:
        """Return the search for the running step's boundary, which may not have been started."""
        if self._is_leaving or not self._count:
            return None
        if self._steps is not None and not self._steps.updates.is_off:
            return self._steps.search
        if self._calls_first:
            return None
        if self._own_search is not None and self._own_search.is_in_iteration:
            return self._own_search
        return BoundarySearch(enclosing_loops(_caller(), self._edge), StepEnd())

    def _follow(self, search: BoundarySearch) -> None:
        search.observer = partial(self._note_place, search.loops)
        if not search.is_started:
            self._stop_search()
            self._own_search = search
            search.start()

    def _note_place(self, loops: RunningLoops, *, has_left_loop: bool) -> None:
        self._meet(waits=True)
        has_ended = has_left_loop and len(loops) == 1
        self.copies.note_place(has_left_loop and not has_ended)
        if has_left_loop:
            self._skipped_at_stop.forget_call()
        else:
            self._skipped_at_stop.note_head()
        if has_ended:
            self._is_leaving = True

    def _stop_search(self) -> None:
        if self._own_search is not None:
            self._own_search.stop()
            self._own_search = None


def _caller() -> FrameType | None:
    return next((frame for frame in callers(currentframe()) if not module_of(frame).startswith(_RUNTIME)), None)
