"""Receives a script's calls of `Round.update`, of the checkpointer and of `backward`, and passes each on.

Unless a loop declares its boundaries, these calls are the only signs of its steps. The first `restore` or
`Round.update` of such a loop loads `own_loop/`, which then drives the round's `StepCycle`. That package builds on the
runtime as perdure's own loop does, so it is loaded by name too.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from ...checkpoint_io.api.trainer_calls import SaveNow
from ...checkpoint_io.format.names import named
from ...protocol.checkpoints import Resume
from ..resume_check.check import RoundCheck
from ..shared.start_times import TimedBlock, timed_restore
from .checkpoints import Checkpoints
from .rescue.step_state import State, StepState, state_of_script
from .step_boundary import StepBoundary
from .step_cycle import Boundaries, StepCycle, require_main_thread

if TYPE_CHECKING:
    from ...checkpoint_io.saving.handle import Saving
    from ..rehearsal.probe import RankProbe

INFERRED_BOUNDARY = "perdure.worker_runtime.own_loop.inferred_boundary:InferredBoundary"


@dataclass(slots=True)
class Update:
    """The context manager of `Round.update`. Without a boundary it does nothing."""

    _boundary: StepBoundary | None
    _step: int
    _state: StepState

    def __enter__(self) -> None:
        require_main_thread()
        if self._boundary is not None:
            self._boundary.enter_update(self._step, self._state)

    def __exit__(self, kind: object, error: object, at: object) -> None:
        if self._boundary is not None:
            self._boundary.leave_update(self._step, self._state, has_failed=kind is not None)


class ScriptCalls:
    """The calls of one round. It is the checkpointer's `TrainerCalls`, and the `TrainingListener` of torch's hooks.

    Attributes:
        boundary: None unless the script has a hand-written loop.
        observer: None unless the process is a rank of `perdure rehearse`.
    """

    def __init__(
        self,
        cycle: StepCycle,
        checkpoints: Checkpoints,
        check: RoundCheck,
        resume: Resume | None = None,
        create_boundary: Callable[[], StepBoundary] | None = None,
    ) -> None:
        """`create_boundary` is None in a process without an agent."""
        self.cycle = cycle
        self.boundary: StepBoundary | None = None
        self.observer: RankProbe | None = None
        self._checkpoints = checkpoints
        self._check = check
        self._resume = resume
        self._create_boundary = create_boundary

    def _load_boundary(self) -> StepBoundary:
        if self.boundary is None:
            assert self._create_boundary is not None  # only an agent provides a checkpoint directory
            self.boundary = self._create_boundary()
        return self.boundary

    def close_boundary(self) -> None:
        boundary = self.boundary
        self.boundary = None
        if boundary is not None:
            boundary.close()

    def update(self, step: int, given: State) -> Update:
        """See `Round.update`."""
        if self.observer is not None:
            self.observer.on_update(given)
        state = state_of_script(given)
        if self.cycle.expect_update(step, state) is None:
            return Update(None, step, state)
        boundary = self._load_boundary()
        boundary.note_update(state)
        return Update(boundary, step, state)

    # ---- the checkpointer -----------------------------------------------------------------------------------------

    def restoring(self) -> TimedBlock:
        return timed_restore()

    def note_restore(self, state: Mapping[str, Any], differing: Sequence[str]) -> None:
        if self.cycle.boundaries is Boundaries.INFERRED and self._checkpoints.keeps:
            if self._resume is None:
                self.cycle.begin(0, None)
            else:
                self.cycle.begin(self._resume.step, self._resume.save)
            self._load_boundary().note_restore(state)
        if self.observer is not None:
            self.observer.on_restore(state, differing)

    def note_dropped_state(self, objects: Sequence[str]) -> None:
        if self._resume is not None:
            self._check.note_dropped_state(self._resume.step, named(objects))

    def note_due(self, step: int) -> None:
        self._infer_end(step)
        if self.boundary is not None:
            self.boundary.note_due(step)
        if self.observer is not None:
            self.observer.on_due(step)

    def run_save(
        self, step: int, state: Mapping[str, Any], save_now: SaveNow, *, last: bool, into: str | None
    ) -> "Saving | None":
        self._infer_end(step)
        if self.boundary is None:
            save = partial(save_now, state)
        else:
            save = partial(self.boundary.run_save, step, state, save_now, last=last, into=into)
        if self.observer is None:
            return save()
        return self.observer.run_save(save)

    def note_copy(self, step: int) -> None:
        self.cycle.before_copy()
        if self.boundary is not None:
            self.boundary.note_copy(step)

    def _infer_end(self, step: int) -> None:
        # A loop may ask about the resumed step before it trains. The passes so far have only warmed up.
        if self.cycle.boundaries is Boundaries.INFERRED and step != self._check.resumed_step:
            self.cycle.compare(step)

    # ---- torch ----------------------------------------------------------------------------------------------------

    def note_loaded(self, batch: object) -> None:
        self._check.note_loaded(batch)

    def note_backward(self, roots: Sequence[Any]) -> None:
        if self.cycle.boundaries is Boundaries.INFERRED:
            self._check.end_updated_step()  # the loop may call neither `due` nor `save` in most steps
        self._check.note_backward(roots)
