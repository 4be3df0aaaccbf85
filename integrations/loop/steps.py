"""Implements `Round.steps`, as an adapter for a `for` loop.

A step is finished when the `for` statement asks for the next one. That is the step boundary of `FrameworkRound`, so no
checkpoint can fall between two statements of the body. A step that only accumulates gradients has no boundary, because
DDP and FSDP keep such gradients where no checkpoint can reach them. Its save or stop moves to the next update.

`break` and `return` close the generator, which then saves before any later code can change the state. Python discards
an exception from there, so it is kept, and raised when the training function exits.
"""

import enum
import weakref
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import AbstractContextManager
from inspect import currentframe
from operator import index
from threading import current_thread, main_thread
from time import monotonic
from types import FrameType
from typing import Any, NoReturn, Protocol

import torch
from torch.utils.data import dataloader

from ... import Round, forbid_restart
from ...protocol.patching.patches import Patches
from ..common.reuse import InitialWeights
from ..common.training import FrameworkRound
from ..pytorch.resizing import GlobalBatch
from .batches import StepBatches, is_one_shot
from .carryover import Carryover
from .contents import StateContents, checked_entries
from .control_flow import LaterLoop, is_at_last_line, is_breaking, later_loop, running_statements, uses_length
from .last_step import confirm_last_step
from .observer import StepObserver, uncompiled
from .state import ENTRY, LoopProgress, LoopState

LONG_ACCUMULATION = 1024
"""After this many steps without a boundary, a warning is logged."""
PROGRESS_EVERY_S = 0.25
"""Progress within a step is reported at most this often."""
ONE_LOOP = (
    "a resilient function has only one loop, because a restart would run the code between two loops again. For epochs, "
    "write `loop = round.steps(epochs=N, ...)`, and `if loop.ends_epoch:` in its body. For stages, switch with "
    "`if step > N:` in one loop, or give each stage a resilient function of its own"
)


class Scope(Protocol):
    """The runtime's `FunctionScope`."""

    kept: dict[str, Any]
    has_loop: bool
    is_leaving: Callable[[], bool]
    is_in_step: Callable[[], bool]

    def push(self, exit: Any, /) -> Any: ...


class _Stage(enum.Enum):
    NEW = enum.auto()
    BETWEEN_STEPS = enum.auto()
    IN_STEP = enum.auto()
    ENDED = enum.auto()


class TrainingLoop:
    """Implements `perdure.Steps`."""

    def __init__(
        self,
        round: Round,
        scope: Scope,
        entries: Mapping[str, Any],
        *,
        total: int | None,
        epochs: int | None,
        accumulate: int | None,
        loader: Iterable[Any] | None,
    ) -> None:
        self._round, self._scope, self._entries = round, scope, checked_entries(entries)
        self._total, self._epochs = _count("total", total, 0), _count("epochs", epochs, 0)
        self._accumulate, self._loader = _count("accumulate", accumulate, 1), loader
        self._check_arguments()
        self._batches = None if loader is None else StepBatches(loader, self._epochs)
        self._initial: InitialWeights = scope.kept.setdefault("weights", InitialWeights())
        self._training = FrameworkRound(round, "round.steps", 0, self._initial, rescue=True)
        self._hooks, self._progress, self._stage = Patches(), LoopProgress(), _Stage.NEW
        self._error: BaseException | None = None
        """An error that Python would have discarded, or that the trainer must not suppress."""
        self._continues = False
        self._reported_at = monotonic()
        self.step = self._resumed = round.resume.step if round.resume is not None else 0

    def _check_arguments(self) -> None:
        loader = self._loader
        if ENTRY in self._entries:
            raise TypeError(f"round.steps adds the entry {ENTRY!r} itself: give yours another name")
        if loader is None and (self._epochs is not None or self._accumulate is not None):
            raise TypeError("round.steps needs a loader for epochs and accumulate: pass loader=, such as range(100)")
        if loader is not None and not (hasattr(loader, "__iter__") or hasattr(loader, "__getitem__")):
            raise TypeError(f"round.steps takes a DataLoader or another iterable as loader, not {loader!r:.80}")
        if is_one_shot(loader) and (self._epochs or 0) > 1:
            raise TypeError(
                f"round.steps cannot run {self._epochs} epochs over a {type(loader).__name__}, which yields its "
                "batches only once: pass the DataLoader itself, or an object whose __iter__ starts an epoch"
            )

    # ---- for the trainer ------------------------------------------------------------------------------------------

    @property
    def epoch(self) -> int:
        return self._progress.epoch

    @property
    def batch_index(self) -> int:
        return self.step - 1 if self._batches is None else self._batches.index

    @property
    def starts_epoch(self) -> bool:
        return self._batches is not None and self._batches.starts_epoch

    @property
    def ends_epoch(self) -> bool:
        return self._batches is not None and self._stage is _Stage.IN_STEP and self._batches.ends_epoch()

    def evaluating(self) -> AbstractContextManager[None]:
        return self._training.phases.evaluating()

    def request_save(self) -> None:
        self._training.framework_saved = True

    def continue_after_break(self) -> None:
        if self._stage is not _Stage.NEW:
            raise RuntimeError("the loop has begun: call continue_after_break before the for statement")
        self._continues = True

    def finish(self) -> None:
        self._leave(is_step_finished=False)

    def _leave(self, *, is_step_finished: bool) -> None:
        if self._stage is not _Stage.IN_STEP or self._error is not None:
            return
        if not self._scope.is_leaving():
            self._progress.was_left = True
            self._end()
        elif is_step_finished and not self._observer.is_accumulating:
            self._end()  # the trainer is following a stop, so the next launch continues
        else:
            self._stage = _Stage.ENDED
            self._warn_unsaved("leaves its loop for a stop in mid-step", "let round.steps stop by itself")

    def __iter__(self) -> Generator[tuple[int, Any]]:
        statements = running_statements(_consumer())
        self._begin(later_loop(_consumer()), adjustable=self._accumulate is not None and uses_length(statements))
        is_left = False
        while not is_left and (batch := self._begin_step()):
            try:
                yield self.step, batch.pop()  # so that this frame does not keep the batch alive
            except GeneratorExit:
                is_left = not self._round.over and is_breaking(_consumer(), statements)
                if not is_left:
                    return
            else:
                self._end_step()
        if is_left:
            try:
                self._leave(is_step_finished=is_at_last_line(_consumer(), statements))
            except BaseException as error:
                self._error = error
        elif self._stage is not _Stage.ENDED:
            self._end()

    # ---- the start ------------------------------------------------------------------------------------------------

    def _begin(self, later: LaterLoop | None, *, adjustable: bool) -> None:
        training, scope = self._training, self._scope
        if scope.has_loop:
            self._refuse(f"the function begins a second loop over round.steps, but {ONE_LOOP}")
        scope.has_loop, self._stage = True, _Stage.BETWEEN_STEPS
        scope.push(self._at_exit)
        self._hooks.replace(scope, "is_in_step", lambda: self._stage is _Stage.IN_STEP)
        if later is not None and later.is_certain:
            self._refuse(f"a second loop over round.steps follows in line {later.line}, but {ONE_LOOP}")
        if later is not None and self._round.rank == 0:
            text = f"the job will fail if it reaches round.steps in line {later.line} after this loop"
            self._round.log(f"{text}: {ONE_LOOP}", "warning")
        self._refuse_used_iterator()
        self._restore(adjustable=adjustable)
        for module in () if self.step else self._contents.modules.values():
            self._initial.check(module)
        training.begin_steps(lambda: self.step - (self._stage is _Stage.IN_STEP and not self._observer.has_updated))
        if training.saves:
            self._observer.attach(self._hooks, self._before_update, self._refuse)
        if self._round.supervised:
            report = uncompiled(self._report_progress)
            training.patches.after(vars(dataloader)["_BaseDataLoaderIter"], "__next__", report)
            if self._accumulate is not None:
                self._hooks.after(torch.autograd, "backward", report)

    def _refuse_used_iterator(self) -> None:
        loader, kept = self._loader, self._scope.kept
        if not is_one_shot(loader) or hasattr(loader, "load_state_dict"):
            return
        if "iterator" in kept and kept["iterator"]() is loader:
            self._refuse("the loader is an iterator that an earlier round has advanced: create it inside the function")
        kept["iterator"] = weakref.ref(loader) if type(loader).__weakrefoffset__ else lambda: loader

    def _restore(self, *, adjustable: bool) -> None:
        """adjustable: the body scales its loss by the number of batches, so that number may change."""
        round, training, progress = self._round, self._training, self._progress
        loader = None if self._batches is None else self._batches.loader
        self._contents = StateContents(self._entries)
        self._observer = observer = StepObserver(self._contents)
        self._global_batch = GlobalBatch(self._accumulate or 1, loader, adjustable=adjustable)
        entries = self._entries if loader is None else {**self._entries, "loader": loader}
        carryover = Carryover(self._contents, observer)
        self._state = LoopState(entries, progress, self._global_batch, carryover)
        if training.saves:
            self.step = self._resumed = self._state.restore(round)
        if round.supervised and round.rank == 0 and not (training.saves and training.has_interval):
            unsaved = "saves nothing, so each restart begins with step 1: set save, or --save of perdure run"
            rare = "saves only at a fault, at a stop and at the end: set save_interval"
            round.log(f"round.steps {rare if training.saves else unsaved}", "warning")
        if (count := self._global_batch.accumulation) != (self._accumulate or 1):
            training.log(f"len(batches) is now {count} instead of {self._accumulate}, to keep the global batch")
        elif self._accumulate is not None and training.saves and not adjustable:
            training.log(
                f"accumulate={count} applies in a world of any size; to let round.steps keep the global batch instead, "
                "divide the loss by len(batches) in the loop's body"
            )
        if self._continues and round.resume is not None and round.resume.save.epoch < round.attempt_id:
            progress.was_left = False
        if progress.was_left:
            training.log(
                f"the training has ended with a break at step {self.step}, so the loop runs no step; to train on, "
                "call continue_after_break() on the result of round.steps"
            )

    # ---- a step ---------------------------------------------------------------------------------------------------

    def _is_complete(self) -> bool:
        progress = self._progress
        if progress.was_left or (self._total is not None and self.step >= self._total):
            return True
        return self._epochs is not None and progress.ended_last_epoch and progress.epoch + 1 >= self._epochs

    def _begin_step(self) -> list[Any]:
        """Return a list with the next step's batch, or an empty list if there is no next step."""
        if self._stage is _Stage.ENDED or self._is_complete():
            return []
        batches: list[Any] = [None]
        self._reported_at = monotonic()
        if self._batches is not None:
            if not (batches := self._batches.take(self._global_batch.accumulation)):
                self._training.log(f"the loop ends after step {self.step}, because its loader has no more batches")
                return []
            self._progress.epoch, self._progress.ended_last_epoch = self._batches.epoch, False
        self.step, self._stage = self.step + 1, _Stage.IN_STEP
        self._observer.begin_step(self.step)
        return batches if self._accumulate is None else [batches]

    def _before_update(self) -> None:
        is_captured = torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()
        if current_thread() is main_thread() and not is_captured and self._stage is _Stage.IN_STEP:
            self._training.begin_update(self.step, self._state)

    def _report_progress(self) -> None:
        if monotonic() - self._reported_at > PROGRESS_EVERY_S and current_thread() is main_thread():
            self._reported_at = monotonic()
            self._training.phases.progress()

    def _end_step(self) -> None:
        training = self._training
        if self._error is not None:
            raise self._error
        if self._stage is _Stage.ENDED:
            return
        self._progress.ended_last_epoch = self.epoch + 1 == self._epochs and self.ends_epoch
        self._stage = _Stage.BETWEEN_STEPS
        if self._is_complete():
            self._end()
        elif not self._observer.is_accumulating:
            training.end_step(self.step, self._state)
        else:
            training.postpone_boundary(self.step)
            if self.step - training.step == LONG_ACCUMULATION and self._round.rank == 0:
                text = f"no optimizer has applied the gradients since step {training.step}, so round.steps can"
                self._round.log(f"{text} neither save nor stop: pass only optimizers that step", "warning")

    # ---- the end --------------------------------------------------------------------------------------------------

    def _end(self) -> None:
        self._stage = _Stage.BETWEEN_STEPS
        self._hooks.close()
        if self._training.saves and self.step not in (self._resumed, self._total):
            self._training.phases.end_step()
            self._round.ping(self.step)  # until a ping, an earlier pause makes this rank count as working, not waiting
            confirm_last_step(self._round, self.step)
        self._training.end_last_step(self.step, self._state)
        self._stage = _Stage.ENDED
        if self._batches is not None:
            self._batches.loader.close()

    def _at_exit(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """Remove the hooks when the training function exits, and fail if it hides that the loop has not ended."""
        with self._training.patches, self._hooks:
            self._training.phases.end_step()
        exits = isinstance(error, SystemExit) and not error.code
        try:
            if self._error is not None and (error is None or exits):
                raise self._error
        finally:
            self._error = None
        if isinstance(error, NameError) and self._stage is _Stage.ENDED and self.step == self._resumed > 0:
            error.add_note(
                f"The training had ended at step {self.step}, so the loop has set no variable in this round. After the "
                "loop, use only its attribute `step` and the state that you pass to round.steps, such as a dict."
            )
        if self._stage is _Stage.ENDED or not self._training.saves or self._scope.is_leaving():
            return
        if error is None or (exits and self._stage is _Stage.IN_STEP):
            raise RuntimeError(
                f"the function has ended, but step {self.step} of round.steps is neither finished nor saved. If the "
                "function catches errors, raise them again. To end the training, use break in `for step, batch in "
                "loop`, or call loop.finish() where an exception, sys.exit, zip or a stored iterator ends the loop"
            )

    def _warn_unsaved(self, action: str, fix: str) -> None:
        if self._training.saves and self._round.rank == 0:
            self._round.log(f"step {self.step} is not saved, because the trainer {action}: {fix}", "warning")

    def _refuse(self, text: str) -> NoReturn:
        """End the job, because a restart could resume beyond the place of the error."""
        if self._round.supervised:
            forbid_restart(text)
        self._error = RuntimeError(text)
        raise self._error


def _consumer() -> FrameType | None:
    """Return the frame that has resumed or closed the calling generator."""
    frame = currentframe()
    try:
        return frame and frame.f_back and frame.f_back.f_back
    finally:
        del frame  # a cycle would keep the trainer's frame alive


def _count(name: str, value: Any, least: int) -> int | None:
    if value is None:
        return None
    if not hasattr(value, "__index__") or index(value) < least:
        raise TypeError(f"round.steps takes an integer of at least {least} as {name}, not {value!r:.80}")
    return index(value)
