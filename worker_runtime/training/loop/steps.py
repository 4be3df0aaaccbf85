"""Implements `Round.steps`, as an adapter for a `for` loop.

A step is finished when the `for` statement asks for the next one. That is the step boundary of `FrameworkRound`, so no
checkpoint can fall between two statements of the body. A step that only accumulates gradients has no boundary, because
DDP and FSDP keep such gradients where no checkpoint can reach them. Its save or stop moves to the next update.
The same applies to a step that the ranks do not have in common (`ranks/alignment.py`).

`break` and `return` close the generator, which then saves before any later code can change the state. Python discards
an exception from there, so it is kept, and raised when the training function exits.
"""

import enum
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from operator import index
from time import monotonic
from typing import Any, NoReturn, cast

import torch
from torch.utils.data import dataloader

from ....checkpoint_io.format.names import LOOP_ENTRY, named
from ....checkpoint_io.state.garbage import collection_paused
from ....protocol.optional.switches import STATE_SEARCH
from ....protocol.patching.patches import Patches
from ....protocol.reports.position import DataPhase
from ....protocol.reports.risk import Gap
from ...cpython.control_flow import ForStatement, consumer, is_breaking, running_statements, skips_no_code, uses_length
from ...cpython.self_test import Feature, works
from ...rank.round import Round
from ...rank.steps import FunctionScope
from ...resume_check.check import Doubt, current_check
from ...resume_check.lost_changes import refuses_doubts
from ...shared.batch_count import BatchCounter
from ...shared.threads import is_main_thread
from ...shared.uncompiled import uncompiled
from ..boundary.reuse import InitialWeights
from ..boundary.training import SCRIPT_TRAININGS, FrameworkRound
from ..data.loader import ResumableLoader, loader_behind
from ..data.resizing import is_later_job, log_once
from ..job_requests import refuse_script
from ..own_variables.entry import OwnVariables
from ..state.doubts import doubt_earlier_resume
from ..state.variables import LoopVariables
from .accumulation import Accumulation
from .batches import StepBatches, is_one_shot
from .carryover import Carryover
from .contents import StateContents, checked_entries
from .first_start import check_start
from .generators import GeneratorLoader, PassedGenerators, must_catch_up
from .long_work import Evaluations, LoopForecast
from .observer import StepObserver
from .progress_bars import UpdatedBars, continue_wrapping_bars
from .ranks.alignment import Alignment
from .side_loaders import SideLoaders
from .state import LoopProgress, LoopState
from .unset_variables import UnsetVariables

LONG_ACCUMULATION = 1024
"""After this many steps without a boundary, a warning is logged."""
PROGRESS_EVERY_S = 0.25
"""Progress within a step is reported at most this often."""
ONE_LOOP = (
    "there can be only one, because a restart would run the code between two loops again. For a loop over epochs, use "
    "perdure.epochs. For phases, switch with `if step > N:` in one loop, or give each phase a resilient function or a "
    "job of its own"
)


class _Phase(enum.Enum):
    NEW = enum.auto()
    """The `for` statement has not begun."""
    BETWEEN_STEPS = enum.auto()
    IN_STEP = enum.auto()
    """The body is running, or an exception has left it."""
    ENDED = enum.auto()


class TrainingLoop:
    """Implements `perdure.Steps`."""

    _loader_class: type[ResumableLoader[Any]] = ResumableLoader

    def __init__(
        self,
        round: Round,
        scope: FunctionScope,
        entries: Mapping[str, Any],
        *,
        name: str,
        total: int | None = None,
        epochs: int | None = None,
        accumulate: int | None = None,
        keep_global_batch: bool | None = None,
        loader: Iterable[Any] | None,
    ) -> None:
        """name: that of the function which the script has called, for messages."""
        self._name = name
        self._round = round
        self._scope = scope
        self._variables = LoopVariables(entries)
        self._entries = checked_entries(entries, self._variables.keywords.values(), name)
        self._iterated = [loader_behind(entry) for entry in entries.values()]
        others = entries.keys() - self._variables.keywords.values()
        self._unset = UnsetVariables([keyword for keyword in others if entries[keyword] is None])
        self._total = _count(name, "total", total, least=0)
        self._epochs = _count(name, "epochs", epochs, least=0)
        self._accumulate = _count(name, "accumulate", accumulate, least=1)
        self._accumulation = Accumulation(self._accumulate, keep_global_batch=keep_global_batch)
        self._loader = loader
        self._check_arguments()
        self._batches: StepBatches | None = None
        if loader is not None:
            self._batches = StepBatches(self._wrapped(loader), 1 if is_one_shot(loader) else self._epochs)
        self._initial: InitialWeights = scope.kept.setdefault("weights", InitialWeights())
        self._training = SCRIPT_TRAININGS.get(round) or FrameworkRound(round, name, 0, self._initial, rescue=True)
        self._generators = PassedGenerators(name)
        self._hooks = Patches()
        """Removed when the loop ends. The patches of `_training` last until the function exits."""
        self._progress = LoopProgress()
        self._counter = BatchCounter()
        self._bars = UpdatedBars()
        self._phase = _Phase.NEW
        self._error: BaseException | None = None
        """An error that Python would have discarded, or that the trainer must not suppress."""
        self._continues_after_break = False
        self._is_updating_without_boundary = False
        self._reported_at = monotonic()
        self._resumed_step: int = 0 if round.resume is None else round.resume.step
        self.step = self._resumed_step
        first_step = None
        if round.resume is None:
            first_step = 0
        evaluations = scope.kept.setdefault("evaluations", Evaluations(first_step=first_step))
        self._forecast = LoopForecast(evaluations, self._batches, self._resumed_step)

    def _wrapped(self, loader: Iterable[Any]) -> ResumableLoader[Any]:
        if isinstance(loader, ResumableLoader):
            return loader
        if must_catch_up(loader):
            return GeneratorLoader(cast("Iterator[Any]", loader))
        return self._loader_class(loader)

    def _check_arguments(self) -> None:
        loader = self._loader
        if LOOP_ENTRY in self._entries:
            raise TypeError(f"{self._name} adds the entry {LOOP_ENTRY!r} itself: give yours another name")
        if loader is None and (self._epochs is not None or self._accumulate is not None):
            raise TypeError(f"{self._name} needs a loader for epochs and accumulate: pass loader=, such as range(100)")
        if loader is not None and not (hasattr(loader, "__iter__") or hasattr(loader, "__getitem__")):
            raise TypeError(f"{self._name} takes a DataLoader or another iterable as loader, not {loader!r:.80}")
        if is_one_shot(loader) and (self._epochs or 0) > 1:
            raise TypeError(
                f"{self._name} cannot run {self._epochs} epochs over a {type(loader).__name__}, which yields its "
                "batches only once: pass the DataLoader itself, or an object whose __iter__ starts an epoch"
            )

    # ---- for the trainer ------------------------------------------------------------------------------------------

    @property
    def epoch(self) -> int:
        return self._progress.epoch

    @property
    def batch_index(self) -> int:
        if self._batches is None:
            return self.step - 1
        return self._batches.index

    @property
    def starts_epoch(self) -> bool:
        return self._batches is not None and self._batches.starts_epoch

    @property
    def ends_epoch(self) -> bool:
        return self._batches is not None and self._phase is _Phase.IN_STEP and self._batches.ends_epoch()

    def evaluating(self) -> AbstractContextManager[None]:
        if self._phase is _Phase.IN_STEP and self._observer.has_updated:  # before the update, a rescue is possible
            self._forecast.note_evaluation(self._job_step)
        return self._training.phases.evaluating()

    def request_save(self) -> None:
        self._training.framework_saved = True

    def continue_after_break(self) -> None:
        if self._phase is not _Phase.NEW:
            raise RuntimeError("the loop has begun: call continue_after_break before the for statement")
        self._continues_after_break = True

    def finish(self) -> None:
        self._leave(is_step_finished=False)

    def __iter__(self) -> Generator[tuple[int, Any]]:
        # `consumer` must be called from this frame, and its result must not be kept in a variable.
        statements = running_statements(consumer())
        self._begin(statements)
        while True:
            next_item = self._begin_item()
            if not next_item:
                if self._phase is not _Phase.ENDED:
                    self._end()
                return
            try:
                yield next_item.pop()  # so that this frame does not keep the batch alive
            except GeneratorExit:
                break
            self._end_item()
        # The `for` statement has dropped this generator, by `break`, `return` or an exception.
        try:
            if not self._round.over and works(Feature.FOR_STATEMENTS) and is_breaking(consumer(), statements):
                self._leave(is_step_finished=skips_no_code(consumer(), statements))
        except BaseException as error:  # also the round's interrupt, which often follows an exception
            self._error = error

    # ---- the start ------------------------------------------------------------------------------------------------

    def _begin(self, statements: list[ForStatement]) -> None:
        self._enter_scope()
        self._refuse_used_iterator()
        self._refuse_unreachable_variables()
        self._training.keeps_global_batch = self._accumulation.keeps_global_batch
        self._training.begin_loop()
        self._training.patches.enter_context(self._counter)
        self._build_state(statements)
        self._ranks = Alignment(self._training, self._state, self._progress, self._observer, self._hooks)
        self._advance_generators()
        self._bars.find()
        self._restore_and_start()
        if works(Feature.ASSIGNMENTS):
            continue_wrapping_bars(statements, self._skipped_items())

    def _skipped_items(self) -> int:
        """Return how many items the loop had yielded before the one with which this round begins."""
        return self.step

    def _restore_and_start(self) -> None:
        if self._training.saves:
            self._restore()
        self._start()

    def _restore(self) -> None:
        with self._side_loaders.restoring():
            restored_step = self._state.restore(self._round)
        self._resumed_step = restored_step - self._progress.step_offset
        self._variables.write()
        self._bars.restore(self._progress.bars)
        self.step = self._resumed_step

    def _start(self) -> None:
        """Begin to train from the restored state."""
        if self._training.saves:
            self._accumulation.log(self._global_batch)
            self._training.save_hooks.watch(self._contents.of_type(object).values())
        self._resume_after_break()
        if self.step == 0:
            self._refuse_trained_state()
        self._training.begin_steps(self._finished_steps)
        if (doubt := self._progress.doubt) is not None and not self._is_complete():
            self._doubt_start(doubt)
        self._progress.doubt = None
        self._observe_body()

    def _refuse_trained_state(self) -> None:
        """Refuse to begin step 1 with a state that an earlier round has trained."""
        checksums: list[str] = []
        for module in self._contents.modules.values():
            checksums += self._initial.check(module)
        if self._round in SCRIPT_TRAININGS and self._training.saves:
            optimizers = self._contents.optimizers.values()
            check_start(checksums, optimizers, self._round.world_size, refuse=self._refuse, doubt=self._doubt_start)

    def _doubt_start(self, problem: str) -> None:
        if refuses_doubts(self._round.settings):
            self._refuse(problem)
        self._warn(problem)
        current_check().note_doubt(lambda: Doubt(problem))

    def _enter_scope(self) -> None:
        """Register this loop as the only one of the training function."""
        scope = self._scope
        if problem := self._training.check_loop():
            self._refuse(problem)
        if scope.has_loop or self._training.has_trained:
            self._refuse(f"a second loop begins with {self._name}, but {ONE_LOOP}")
        scope.on_loop()
        scope.has_loop = True
        self._phase = _Phase.BETWEEN_STEPS
        scope.push(self._at_exit)
        self._hooks.callback(self._leave_scope)
        scope.is_in_step = self._is_in_step

    def _leave_scope(self) -> None:
        self._scope.is_in_step = lambda: False

    def _is_in_step(self) -> bool:
        return self._phase is _Phase.IN_STEP

    def _refuse_used_iterator(self) -> None:
        loader = self._loader
        if not is_one_shot(loader) or hasattr(loader, "load_state_dict"):
            return
        kept = self._scope.kept
        if "iterator" in kept and kept["iterator"]() is loader:
            self._refuse("the loader is an iterator that an earlier round has advanced: create it inside the function")
        if type(loader).__weakrefoffset__:
            kept["iterator"] = weakref.ref(loader)
        else:
            kept["iterator"] = lambda: loader

    def _refuse_unreachable_variables(self) -> None:
        unreachable = self._variables.unreachable
        if unreachable and self._training.saves:
            if not works(Feature.ASSIGNMENTS):
                self._refuse(
                    f"{self._name} cannot assign to {unreachable[0]}: with this Python, {Feature.ASSIGNMENTS.value}"
                )
            self._refuse(
                f"{self._name} cannot assign to the variable {unreachable[0]}, because its function has returned: call "
                f"{self._name} in the function that has the for statement"
            )

    @collection_paused()
    def _build_state(self, statements: list[ForStatement]) -> None:
        self._variables.read()
        if self._training.saves:
            used = self._scope.kept.setdefault("generators", weakref.WeakSet[Any]())
            self._generators.wrap(self._entries, self._variables, used, self._refuse)
        entries = self._entries
        loader = None
        if self._batches is not None:
            loader = self._batches.loader
            entries = {**entries, "loader": loader}
        self._contents = StateContents(self._entries)
        self._side_loaders = SideLoaders(self._contents, self._iterated, loader)
        self._observer = StepObserver(self._contents, self._name)
        self._global_batch = self._accumulation.global_batch(loader, divides_by_length=uses_length(statements))
        carryover = Carryover(self._contents, self._observer)
        self._state = LoopState(entries, self._variables, self._progress, self._global_batch, carryover, self._forecast)
        if self._batches is not None and self._training.saves:
            self._state.add_look_ahead(self._batches.look_ahead)
        if self._training.saves:
            self._follow_own_variables(statements[-1])

    @STATE_SEARCH.tolerant()
    def _follow_own_variables(self, statement: ForStatement) -> None:
        """This runs even if the search is off, because an earlier checkpoint may have such variables."""
        passed = self._variables.keywords.keys()
        self._state.add_own(OwnVariables(self._round, statement, passed, self._state.changes.graph))

    def _advance_generators(self) -> None:
        """After the last step, a generator advances only if the code after the loop reads it."""
        self._generators.refuse_saved_sources(self._is_saved, self._refuse)
        if not self._training.saves or self._round.resume is None or self._is_complete():
            return
        self._generators.catch_up()
        if self._batches is not None and isinstance(self._batches.loader, GeneratorLoader):
            self._batches.loader.catch_up("loader")

    def _is_saved(self, value: object) -> bool:
        return value is self._loader or value in self._contents

    def _resume_after_break(self) -> None:
        """Run no step after a restored `break`, unless `continue_after_break` overrules that of an earlier launch."""
        if self._progress.was_left and self._continues_after_break and is_later_job():
            self._progress.was_left = False
            if self._state.own is not None and (labels := self._state.own.counter_labels):
                self._warn(
                    f"restore: {named(labels)}: continues from the job that has left the loop, and may end this one at "
                    "once. To start over, reset it at the top of the loop's body, in this job's first step"
                )
        if self._progress.was_left:
            self._training.log(
                f"the training has ended with a break at step {self.step}, so the loop runs no step; to train on, "
                f"call continue_after_break() on the result of {self._name}"
            )

    def _observe_body(self) -> None:
        """Install the hooks that mark the body's updates, and that report its progress."""
        if self._training.saves:
            self._observer.attach(self._hooks, self._before_update, self._refuse)
        if self._round.supervised:
            report = uncompiled(self._report_progress)
            self._training.patches.after(vars(dataloader)["_BaseDataLoaderIter"], "__next__", report)
            if self._accumulate is not None:
                self._hooks.after(torch.autograd, "backward", report)

    # ---- a step ---------------------------------------------------------------------------------------------------

    def _is_complete(self) -> bool:
        progress = self._progress
        if progress.was_left:
            return True
        if self._total is not None and self.step >= self._total:
            return True
        return self._epochs is not None and progress.ended_last_epoch and progress.epoch + 1 >= self._epochs

    def _later_epochs(self) -> int | None:
        if self._epochs is None:
            return None
        return self._epochs - self.epoch - 1

    def _expected_last_step(self) -> int | None:
        later_epochs = self._later_epochs()
        if self._total is not None or later_epochs is None or self._batches is None:
            return self._total
        steps = self._batches.expected_steps(later_epochs)
        if steps is None:
            return None
        return self.step + steps

    def _has_ended(self) -> bool:
        return self._phase is _Phase.ENDED

    @property
    def _job_step(self) -> int:
        """The number of the latest step in checkpoints and in the log. `step` is the script's own count."""
        return self.step + self._progress.step_offset

    def _finished_steps(self) -> int:
        """Return the job's number of the latest step whose optimizer has run."""
        if self._phase is _Phase.IN_STEP and not self._observer.has_updated:
            return self._job_step - 1
        return self._job_step

    def _begin_item(self) -> list[tuple[int, Any]]:
        """Return a list with the next item of the `for` statement, or an empty list if there is none."""
        if self._phase is _Phase.ENDED or self._is_complete():
            return []
        batches: list[Any] = [None]
        self._reported_at = monotonic()
        if self._batches is not None:
            batches = self._batches.take(self._global_batch.accumulation)
            if not batches:
                self._training.log(f"the loop ends after step {self.step}, because its loader has no more batches")
                return []
            self._counter.note_batches(len(batches))
            for batch in batches:
                self._training.note_batch(batch)
            self._progress.epoch = self._batches.epoch
            self._progress.ended_last_epoch = False
        self._begin_step()
        self._introduce()
        if self._accumulate is None:
            return [(self.step, batches[0])]
        return [(self.step, batches)]

    def _begin_step(self) -> None:
        self.step += 1
        self._phase = _Phase.IN_STEP
        self._observer.begin_step(self.step)
        self._ranks.begin_step(self.step)

    def _introduce(self) -> None:
        """Send this rank's set-up to the other ranks, once."""
        if not self._ranks.is_introduced:
            self._ranks.introduce(self._contents)

    def _before_update(self) -> None:
        is_captured = torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()
        if self._is_updating_without_boundary:
            return
        if is_main_thread() and not is_captured and self._phase is _Phase.IN_STEP:
            self._introduce()
            self._ranks.begin_update()

    def _report_progress(self) -> None:
        if monotonic() - self._reported_at > PROGRESS_EVERY_S and is_main_thread():
            self._reported_at = monotonic()
            self._training.phases.progress()

    def _end_item(self) -> None:
        """Note that the `for` statement asks for the next item."""
        if self._error is not None:
            raise self._error
        if self._phase is _Phase.ENDED:  # the body has called `finish`
            return
        is_last_epoch = self.epoch + 1 == self._epochs
        self._progress.ended_last_epoch = is_last_epoch and self.ends_epoch
        compares_ends = self._ranks.is_in_join and self._ranks.may_end_apart()
        if compares_ends and self._is_complete():
            self._ranks.compare_ends(steps_left=0)
        self._pass_boundary(self._ranks.end_step, compares_ends=compares_ends)

    def _pass_boundary(self, is_boundary: Callable[[], bool], *, compares_ends: bool = False) -> None:
        """Pass the step boundary, or postpone it.

        is_boundary: finds out with the other ranks whether the step has one.
        compares_ends: this rank has further batches, but the step may be another rank's last one.
        """
        self._phase = _Phase.BETWEEN_STEPS
        self._is_updating_without_boundary = False
        if self._counter.read > self._counter.skipped and not self._observer.has_computed:
            self._counter.skipped += self._global_batch.accumulation
        self._generators.refuse_bypassed(self._refuse)
        if self._observer.early_optimizer is not None:
            cause = f"each step trains on after the update of {self._observer.early_optimizer!r}"
            self._training.risk.note_gap(Gap.SEVERAL_UPDATES, cause)
        self._side_loaders.end_dropped_epochs()
        if self.step == self._resumed_step + 1:
            self._training.plan_steps(self._expected_last_step())
        if self._is_complete():
            self._end()
            return
        can_save = is_boundary()
        if can_save:
            self._read_variables()
        if can_save and compares_ends:
            can_save = self._ranks.compare_ends(self._steps_left())
        if can_save:
            self._training.end_step(self._job_step, self._state)
        else:
            self._postpone_boundary()

    def _steps_left(self) -> int | None:
        """Return the number of further steps until the end of this rank's data, if that is certain."""
        return None

    def _read_variables(self) -> None:
        self._progress.bars = self._bars.counts()
        self._variables.read()
        if self._state.own is not None:
            self._state.own.read_at_boundary()
        if self._training.saves and (problem := self._unset.take_problem()):
            if refuses_doubts(self._round.settings):
                self._refuse(problem)
            self._warn(problem)
            doubt_earlier_resume(problem)

    def _skip_boundary(self) -> None:
        """End a step after which the state cannot be saved. No step is rescued until the next boundary."""
        self._phase = _Phase.BETWEEN_STEPS
        self._is_updating_without_boundary |= self._observer.has_updated
        self._ranks.skip_boundary()

    def _postpone_boundary(self) -> None:
        self._ranks.postpone_boundary()
        last_boundary = self._training.step
        if self._job_step - last_boundary == LONG_ACCUMULATION and self._observer.is_accumulating:
            self._warn(
                f"no optimizer has applied the gradients since step {last_boundary}, so {self._name} can neither "
                "save nor stop: pass only optimizers that step"
            )

    # ---- the end --------------------------------------------------------------------------------------------------

    def _leave(self, *, is_step_finished: bool) -> None:
        """End the loop from within its body. is_step_finished: the trainer skips no code of the body."""
        if self._phase is not _Phase.IN_STEP or self._error is not None:
            return
        if not self._scope.is_leaving():
            self._progress.was_left = True
            self._end()
        elif is_step_finished and not self._observer.is_accumulating:
            self._end(is_stop=True)
        else:
            self._phase = _Phase.ENDED
            self._ranks.leave()
            if self._training.saves:
                self._warn(
                    f"step {self.step} is not saved, because the trainer leaves its loop for a stop in mid-step: "
                    f"let {self._name} stop by itself"
                )

    def _end(self, *, is_stop: bool = False) -> None:
        """Save the last step. is_stop: the trainer is following a stop, so the next launch continues."""
        self._phase = _Phase.BETWEEN_STEPS
        self._introduce()
        self._hooks.close()
        if self._ranks.is_in_join:
            self._counter.phase = DataPhase.JOINED
        elif not self._progress.was_left:
            self._counter.phase = DataPhase.LOOP_ENDED
        self._ranks.end_loop(self.step, is_planned=self.step in (self._resumed_step, self._total))
        self._read_variables()
        self._training.end_last_step(self._job_step, self._state, is_stop=is_stop)
        self._phase = _Phase.ENDED
        if self._batches is not None:
            self._batches.loader.close()
        self._scope.after_loop()

    def _at_exit(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """Remove the hooks when the training function exits, and fail if it hides that the loop has not ended."""
        with self._training.patches, self._hooks:
            self._training.phases.leave_step()
        if error is not None and not isinstance(error, SystemExit):
            self._variables.put_back()
        has_returned = error is None
        exits_with_0 = isinstance(error, SystemExit) and not error.code
        try:
            if self._error is not None and (has_returned or exits_with_0):
                raise self._error
        finally:
            self._error = None
        if self._phase is _Phase.ENDED:
            if isinstance(error, NameError) and self.step == self._resumed_step > 0:
                error.add_note(
                    f"The training had ended at step {self.step}, so the loop has set no variable in this round. After "
                    f"the loop, use only the state and the variables that you pass to {self._name}."
                )
            return
        if self._scope.is_leaving() and (has_returned or exits_with_0) and self._phase is _Phase.IN_STEP:
            self._ranks.leave()
        if not self._training.saves or self._scope.is_leaving():
            return
        if has_returned or (exits_with_0 and self._phase is _Phase.IN_STEP):
            raise RuntimeError(
                f"the training has ended, but step {self.step} of {self._name} is neither finished nor saved. If your "
                "code catches errors, raise them again. To end the training, use break in `for step, batch in "
                "loop`, or call loop.finish() where an exception, sys.exit, zip or a stored iterator ends the loop"
            )

    def _warn(self, text: str) -> None:
        log_once(text, "warning")

    def _refuse(self, text: str) -> NoReturn:
        """End the job, because a restart could resume beyond the place of the error."""
        self._error = refuse_script(text)
        raise self._error


def _count(loop: str, name: str, value: Any, *, least: int) -> int | None:
    """Return the argument `name` of the function `loop` as an integer or None. Raises TypeError."""
    if value is None:
        return None
    if not hasattr(value, "__index__") or index(value) < least:
        raise TypeError(f"{loop} takes an integer of at least {least} as {name}, not {value!r:.80}")
    return index(value)
