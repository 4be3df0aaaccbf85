"""Implements `Round.epochs`: the loop of `steps.py`, for a script with an epoch loop around a batch loop.

The steps are the batches, as in that loop. An epoch's first step includes the code before the batch loop, and its last
step the code after it. So a step boundary is where either `for` statement asks for its next item. The batch
loop may also be a `while` statement, whose boundary is its call of `next` (`while_loops.py`).

A boundary within an epoch is useful only if a resume can continue the batch loop there. `training/state/epoch_state.py`
describes how that works. If there is no evidence for it, the epoch's saves and stops wait for its end.

A batch loop may take several batches before its first backward pass. A step then lasts until the next batch in which
the script computes. Such a loop either collects the batches of one update, or reads ahead of its updates.
"""

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from math import ceil
from operator import index
from types import CodeType, FrameType, ModuleType
from typing import Any, NamedTuple, SupportsIndex, cast
from weakref import WeakMethod

import torch

from ....protocol.patching.patches import Patches
from ....protocol.reports.position import DataPhase
from ...cpython.control_flow import ForStatement, assignments_in, consumer, is_for_statement, running_statements
from ...cpython.frames import FrameId
from ...cpython.self_test import Feature, works
from ...rank.round import Round
from ...rank.steps import FunctionScope
from ...resume_check.lost_changes import LostChange
from ...shared.threads import is_main_thread
from ..data.loader import EpochsLoader
from ..data.resizing import is_resized
from ..state.doubts import note_lost_change
from ..state.epoch_state import EPOCH, EpochEntry, Place
from ..state.epoch_variables import EpochVariables
from .progress_bars import continue_wrapping_bars
from .steps import TrainingLoop
from .while_loops import WhileLoop, count_autograd_nodes

_READ_TOO_LATE = "an iterator over an epoch's loader is read after the end of that epoch: create one in each epoch"

_UNKNOWN_PYTHON = "runs on an unknown Python"


class LoaderView:
    """The loader that an epoch loop yields. Its attributes and its class are those of the script's loader."""

    __slots__ = ("_iterate", "_loader")
    _loader: Any

    def __init__(self, loader: Any, iterate: Callable[[], Iterator[Any]]) -> None:
        """iterate: a method of the loop. A variable that outlives the round must not keep the loop's state alive, nor
        leave the loader's workers to a garbage collection, which waits 5 s for each.
        """
        object.__setattr__(self, "_loader", loader)
        object.__setattr__(self, "_iterate", WeakMethod(iterate))

    def __iter__(self) -> Iterator[Any]:
        iterate = cast("Callable[[], Iterator[Any]] | None", self._iterate())
        if iterate is None:
            return iter(cast("Iterable[Any]", self._loader))
        return iterate()

    def __getitem__(self, key: Any) -> Any:
        return self._loader[key]

    def __setitem__(self, key: Any, value: object) -> None:
        self._loader[key] = value

    def __getattribute__(self, name: str) -> Any:
        """This also passes on `__class__` for `isinstance`, and `__reduce_ex__` for copies and pickles."""
        if name in ("_iterate", "_loader", "__iter__"):
            return object.__getattribute__(self, name)
        return getattr(self._loader, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._loader, name, value)


class _SizedLoaderView(LoaderView):
    __slots__ = ()

    def __len__(self) -> int:
        return len(self._loader)


class _Pass(Iterator[Any]):
    """One iteration over the loader that may be an epoch's batch loop."""

    def __init__(
        self, take: Callable[["_Pass", FrameType | None], Any], loader: Any, batches: Iterator[Any] | None
    ) -> None:
        """take: a method of the loop, which is referenced weakly as in `LoaderView`.
        batches: None if a restore has to come first, and after the epoch.
        """
        self._take = WeakMethod(take)
        self._sized = loader
        self.batches = batches
        self.taken = 0
        self.steps = 0
        """The number of steps that have ended within the pass."""
        self.is_exhausted = False
        self.statements: list[ForStatement] = []
        self.while_loop: WhileLoop | None = None
        self.autograd_nodes = count_autograd_nodes()
        self.obstacle: str | None = None
        """Why the pass has no step boundaries. None if it has them."""
        self.lead = 0
        """The number of batches that had been taken at the first backward pass or update. 0 before that."""
        self.may_read_ahead = False
        self.computations = 0
        """The observer's count when the latest batch was taken."""

    def note_computation(self) -> None:
        """Note that the script has computed since it took the latest batch.

        A generator around the loader may keep batches where no checkpoint has them. It shows that it reads ahead by
        taking more batches for the first step than for the second.
        """
        if not self.lead:
            self.lead = self.taken
            self.may_read_ahead = self.lead > 1 and len(self.statements) > 1
        elif self.may_read_ahead:
            self.may_read_ahead = False
            if self.taken != 2 * self.lead:
                self.obstacle = self.obstacle or "takes its batches through a generator that reads ahead"

    def is_at_boundary(self, statements: list[ForStatement]) -> bool:
        """Return whether these statements have also taken the first batch."""
        if self.while_loop is None:
            return statements == self.statements
        # A helper that calls `next` has a new frame each time. Its address must not decide how steps are counted.
        return _instructions_of(statements) == _instructions_of(self.statements)

    def check_while_loop(self) -> None:
        if self.while_loop is None or self.obstacle:
            return
        if obstacle := self.while_loop.find_obstacle():
            self.obstacle = obstacle

    def __len__(self) -> int:
        """A DataLoader's iterator has the length of its loader."""
        return len(self._sized)

    def __bool__(self) -> bool:
        return True

    def __next__(self) -> Any:
        if self.is_exhausted:
            raise StopIteration
        take = self._take()
        if take is None:
            raise RuntimeError(_READ_TOO_LATE)
        return take(self, consumer())


class _Tracking(NamedTuple):
    """What the checkpoints within one epoch need."""

    entry: EpochEntry
    variables: EpochVariables


@dataclass
class _Epoch:
    """The running epoch.

    tracking: None if the job saves nothing.
    first_computations: the observer's count when the epoch began.
    first_reads: the number of items that had then been taken from the passed generators.
    resumed: where the checkpoint was saved, until the batch loop has been reached again.
    passes: the number of iterations over the loader before `batch_loop`.
    batch_loop: the first pass that has trained, or else the latest one.
    computations: the observer's count when a pass after the batch loop began.
    """

    tracking: _Tracking | None
    first_computations: int
    first_reads: int
    resumed: Place | None = None
    passes: int = 0
    batch_loop: _Pass | None = None
    computations: int | None = None


class EpochLoop(TrainingLoop):
    """Implements `perdure.Steps` with the items `(epoch, loader)`."""

    _loader_class = EpochsLoader

    def __init__(
        self,
        round: Round,
        scope: FunctionScope,
        entries: Mapping[str, Any],
        *,
        name: str,
        epochs: int | range | None,
        loader: Iterable[Any] | None,
    ) -> None:
        numbers = _epoch_numbers(name, epochs)
        if loader is None:
            raise TypeError(f"{name} needs what the batch loop iterates over: pass loader=, such as a DataLoader")
        self._source: Any = loader
        if isinstance(loader, LoaderView):  # a variable that has outlived an earlier loop
            self._source = self._source._loader
        super().__init__(round, scope, entries, name=name, epochs=len(numbers), loader=self._source)
        assert self._batches is not None
        self._note_batch = self._batches.note_batch
        self._resumable = self._batches.loader
        self._look_ahead = self._batches.look_ahead
        self._numbers = numbers
        self._progress.epoch = numbers.start
        self._epoch: _Epoch | None = None
        self._entry: EpochEntry | None = None
        self._resumed: Place | None = None
        self._replay = Patches()
        """In place while a resume runs the code before the batch loop again."""
        self._outside_batches = ExitStack()
        """Gives the code around the batch loop the timeout of an evaluation."""
        self._warnings = set[str]()

    @property
    def ends_epoch(self) -> bool:
        return self._epoch is not None and not self._look_ahead.has_next()

    # ---- the start ------------------------------------------------------------------------------------------------

    def _begin(self, statements: list[ForStatement]) -> None:
        self._statement = statements[-1]
        self._outer = FrameId(statements[-1].frame, statements[-1].code)
        self._hooks.enter_context(self._outside_batches)
        self._hooks.enter_context(self._replay)
        self._hooks.callback(self._forget_epoch)
        super()._begin(statements)

    def _restore_and_start(self) -> None:
        if not self._training.saves:
            super()._restore_and_start()
            return
        self._entry = EpochEntry(self._state.changes, self._state.variables, self._state.own)
        self._state.add(EPOCH, self._entry)
        position = None
        if self._round.resume is not None:
            position = self._entry.read_position()
        if position is not None and position[0].epoch < self._numbers.stop:
            start, self._resumed = position
            self._entry.return_to(start, self._round, self._state.expected())
            self._variables.write()
            self._progress.epoch = start.epoch
            self._replay.wrap(torch, "save", self._save_unless_written)
            self._replay.when_imported("safetensors.torch", self._keep_safetensors_files)
            return
        super()._restore_and_start()
        if position is None and self._resumable.running and not self._is_complete():
            self._refuse(
                f"another kind of loop has saved step {self.step} within an epoch, so {self._name} cannot know where "
                "its batch loop continues: resume with the earlier loop, or use another save directory"
            )

    def _keep_safetensors_files(self, module: ModuleType) -> None:
        """`save_file`, which libraries import by name, and thus `save_pretrained` write through this function."""
        if hasattr(module, "serialize_file"):
            self._replay.wrap(module, "serialize_file", self._save_unless_written)

    def _save_unless_written(self, save: Callable[..., None], obj: object, f: Any, *args: Any, **kwargs: Any) -> None:
        """Keep a file that was written at the epoch's start, because the weights of that moment are gone."""
        if isinstance(f, str | os.PathLike) and os.path.isfile(f):  # pyright: ignore[reportUnknownArgumentType]
            self._round.log(f"keeping {f}, because the code before the batch loop has already run in this epoch")
        else:
            save(obj, f, *args, **kwargs)

    # ---- an epoch -------------------------------------------------------------------------------------------------

    def _next_number(self) -> int:
        """The checkpoint decides, even if the script's own resume code has changed the start of the range."""
        return self._progress.epoch + self._progress.ended_last_epoch

    def _skipped_items(self) -> int:
        return self._next_number() - self._numbers.start

    def _later_epochs(self) -> int | None:
        return self._numbers.stop - self.epoch - 1

    def _is_complete(self) -> bool:
        return self._progress.was_left or self._next_number() >= self._numbers.stop

    def _begin_item(self) -> list[tuple[int, Any]]:
        if self._has_ended() or self._is_complete():
            return []
        progress = self._progress
        progress.epoch = self._next_number()
        progress.ended_last_epoch = False
        if self._resumed is None:
            if self._entry is not None:
                self._entry.begin_epoch(progress.epoch)
            self._begin_step()
        self._epoch = _Epoch(self._new_tracking(), self._observer.computations, self._generators.reads, self._resumed)
        self._resumed = None
        self._outside_batches.enter_context(self._training.phases.evaluating())
        if isinstance(self._source, Sized):
            return [(progress.epoch, _SizedLoaderView(self._source, self._iterate))]
        return [(progress.epoch, LoaderView(self._source, self._iterate))]

    def _new_tracking(self) -> _Tracking | None:
        if self._entry is None:
            return None
        outer = self._outer.find()
        if outer is None:
            self._refuse(f"the function that has begun {self._name} has returned: take the epochs in one for statement")
        own = self._state.own
        if own is None:
            return _Tracking(self._entry, EpochVariables(outer, self._variables.names))
        omitted = self._variables.names | own.names_of_one_job
        return _Tracking(self._entry, EpochVariables(outer, omitted, own.is_saved_whole))

    def _end_item(self) -> None:
        if self._error is not None:
            raise self._error
        epoch = self._epoch
        if epoch is None:  # the body has called `finish`
            return
        self._refuse_without_batch_loop(epoch)
        if self._is_cut_short_for_stop():
            super()._leave(is_step_finished=False)
            raise SystemExit(0)
        if epoch.computations not in (None, self._observer.computations):
            self._warn_once(
                f"{self._name} saves only during an epoch's first pass over the loader, but a later pass trains too: "
                "make each pass an epoch"
            )
        has_boundaries = epoch.batch_loop is None or epoch.batch_loop.obstacle is None
        del epoch  # its variables may hold iterators that the script has dropped
        self._end_epoch()
        self._introduce()
        self._pass_boundary(partial(self._ranks.end_epoch, has_boundaries=has_boundaries))
        if not has_boundaries and not self._has_ended() and self._training.step < self._job_step:
            self._warn_once(
                "the epoch's end is not saved either, because it lies between two updates, so the job may get no "
                "checkpoint at all. Update after the epoch's last batch, or change the batch loop as advised above"
            )

    def _refuse_without_batch_loop(self, epoch: _Epoch) -> None:
        """An epoch that trains nothing is accepted, because a script may skip some with `continue`."""
        if epoch.resumed is not None:
            self._refuse(self._describe_skipped_batch_loop())
        if epoch.batch_loop is not None or epoch.first_computations == self._observer.computations:
            return
        self._refuse(
            f"epoch {self.epoch} has not iterated over the loader that {self._name} yields: assign that loader to the "
            "variable or attribute from which the batch loop gets its own, as in `for epoch, data.loader in ...`"
        )

    def _describe_skipped_batch_loop(self) -> str:
        return (
            f"the checkpoint is from within epoch {self.epoch}, but the resumed epoch has not reached its batch loop. "
            "The code before that loop sees the weights of the checkpoint: decide on a break after the batch loop"
        )

    def _is_cut_short_for_stop(self) -> bool:
        """Whether the trainer's own signal handler may have ended the batch loop, so that the epoch is unfinished."""
        batch_loop = self._epoch and self._epoch.batch_loop
        return self._scope.is_leaving() and not (batch_loop and batch_loop.is_exhausted)

    def _forget_epoch(self) -> None:
        """Take the loader away from the epoch's pass, to which the script may still refer."""
        self._release_wrappers()
        if self._epoch is not None and self._epoch.batch_loop is not None:
            self._epoch.batch_loop.batches = None
        self._epoch = None

    def _release_wrappers(self) -> None:
        if self._epoch is not None and self._epoch.tracking is not None:
            self._epoch.tracking.variables.wrappers.release()

    def _end_epoch(self) -> None:
        self._forget_epoch()
        self._outside_batches.close()
        self._resumable.end_epoch()
        self._progress.ended_last_epoch = True
        if self._entry is not None:
            self._entry.end_epoch()

    def _leave(self, *, is_step_finished: bool) -> None:
        epoch = self._epoch
        if epoch is None or self._error is not None:
            return
        if epoch.resumed is not None:
            self._restore()  # the code after the loop must not get a mixture of two steps
            self._refuse(self._describe_skipped_batch_loop())
        is_step_finished = is_step_finished and not self._is_cut_short_for_stop()
        self._end_epoch()
        super()._leave(is_step_finished=is_step_finished)

    # ---- the batch loop -------------------------------------------------------------------------------------------

    def _iterate(self) -> Iterator[Any]:
        """Begin a pass over the loader. The first one that trains is the batch loop, and the others have no steps."""
        epoch = self._epoch
        if epoch is None or self._round.over:
            return self._iterate_without_steps()
        latest = epoch.batch_loop
        if latest is not None and (latest.lead or self._has_computed(latest)):
            if epoch.computations is None and latest.is_exhausted:
                epoch.computations = self._observer.computations
            return self._iterate_without_steps()
        if latest is not None:
            self._release_wrappers()
            epoch.passes += 1
        if epoch.resumed is None:
            epoch.batch_loop = _Pass(self._take, self._loader, iter(self._resumable))
        elif epoch.passes < epoch.resumed.earlier_passes:
            epoch.passes += 1
            return self._iterate_without_steps()
        else:
            epoch.batch_loop = _Pass(self._take, self._loader, None)
        return epoch.batch_loop

    def _iterate_without_steps(self) -> Iterator[Any]:
        """Only the wrapper keeps track of persistent workers, but it must keep the position of a running pass."""
        if self._resumable.running or self._has_ended():
            return iter(self._source)
        return iter(self._resumable)

    def _has_computed(self, batches: _Pass) -> bool:
        return batches.taken > 0 and batches.computations != self._observer.computations

    def _take(self, batches: _Pass, frame: FrameType | None) -> Any:
        """Return the next batch of a pass. frame: the one that asks for it."""
        epoch = self._epoch
        if epoch is not None and epoch.batch_loop is batches and not self._round.over:
            if batches.taken:
                self._end_batch(epoch, batches, frame)
            else:
                self._begin_batches(epoch, batches, frame)
        if batches.batches is None:
            raise RuntimeError(_READ_TOO_LATE)
        batches.taken += 1
        batches.computations = self._observer.computations
        try:
            batch = next(batches.batches)
        except StopIteration:
            self._end_batches(batches)
            raise
        if is_main_thread():
            self._introduce()
        self._counter.note_batches(1)
        self._note_batch()
        self._training.note_batch(batch)
        return batch

    def _begin_batches(self, epoch: _Epoch, batches: _Pass, frame: FrameType | None) -> None:
        if not is_main_thread() or frame is None:
            batches.obstacle = "takes its batches in another thread"
            return
        self._outside_batches.close()
        batches.statements = running_statements(frame)
        if epoch.tracking is None:
            return
        if not _can_read_bytecode(batches.statements[-1]):
            if epoch.resumed is not None:
                self._refuse(
                    "this version of Python cannot continue within an epoch: use the one that saved the checkpoint"
                )
            batches.obstacle = _UNKNOWN_PYTHON
            return
        entry, variables = epoch.tracking
        variables.wrappers.find(batches, batches.statements)
        assignments = {statement.frame: assignments_in(statement) for statement in batches.statements}
        statement = batches.statements[-1]
        if not is_for_statement(statement):
            batches.while_loop = WhileLoop(statement, self._statement, batches.autograd_nodes)
            assignments[statement.frame] = batches.while_loop.assignments
        if self._state.own is not None:
            self._state.own.read()
        variables.find(frame, assignments)
        self._bars.find()
        self._variables.read()
        if epoch.resumed is None:
            entry.begin_batches(variables)
        else:
            self._continue_batches(epoch.tracking, epoch.resumed, batches)
            epoch.resumed = None
        for path in self._side_loaders.take_continued():
            problem = f"the resumed epoch calls iter on {path}, where the saved run may have kept its iterator"
            fix = f"For an exact resume, also create the iterator before {self._name}"
            note_lost_change(LostChange(problem, fix))
            self._warn(f"{problem}. {fix}")
        batches.obstacle = variables.wrappers.obstacle
        for path in entry.iterators():
            batches.obstacle = f"may also advance the iterator {path}"
        if self._generators.reads != epoch.first_reads:
            batches.obstacle = "follows code that reads a passed generator"

    def _continue_batches(self, tracking: _Tracking, place: Place, batches: _Pass) -> None:
        """Restore the checkpoint, now that the resumed epoch has reached its batch loop again."""
        entry, variables = tracking
        self._replay.close()
        entry.continue_batches(variables, self._restore)
        variables.write()
        variables.wrappers.set_counts([self._resumable.position + offset for offset in place.offsets])
        batches.lead = place.lead
        if place.lead == 1:  # otherwise a bar may count groups of batches
            continue_wrapping_bars(batches.statements, self._resumable.position)
        if batches.while_loop is not None and is_resized():
            problem = "the while loop continues with the counters of another world size, and may miss the epoch's end"
            fix = "Resume with the saved world size, or write the batch loop as a for statement"
            note_lost_change(LostChange(problem, fix))
            self._warn(f"{problem}. {fix}")
        self._start()
        self._begin_step()
        batches.batches = self._look_ahead.iterate()

    def _end_batch(self, epoch: _Epoch, batches: _Pass, frame: FrameType | None) -> None:
        """End the step of the previous batch, unless that was the epoch's last one."""
        if self._error is not None:
            raise self._error
        if not is_main_thread():
            return
        if self._has_computed(batches):
            batches.note_computation()
        elif batches.obstacle or (batches.lead != 1 and epoch.tracking is not None):
            return
        is_in_body = not batches.is_at_boundary(running_statements(frame))
        if not is_in_body and not self._look_ahead.has_next():
            if not batches.obstacle and not batches.may_read_ahead and self._ranks.may_end_apart():
                self._ranks.compare_ends(steps_left=0)
            return
        batches.check_while_loop()
        if batches.obstacle:
            self._warn_of_obstacle(batches.obstacle)
        if is_in_body:
            return
        batches.steps += 1
        if epoch.tracking is not None:
            epoch.tracking.variables.forget_earlier_values()
        if batches.obstacle or batches.may_read_ahead:
            self._skip_boundary()
        else:
            self._note_place(epoch, batches)
            self._pass_boundary(self._ranks.end_step, compares_ends=self._ranks.may_end_apart())
        self._begin_step()

    def _read_variables(self) -> None:
        super()._read_variables()
        if self._epoch is not None and self._epoch.tracking is not None:
            self._epoch.tracking.variables.read()

    def _steps_left(self) -> int | None:
        assert self._batches is not None
        length = self._batches.exact_length()
        if length is None or self._epoch is None or self._epoch.batch_loop is None:
            return None
        batches = self._epoch.batch_loop
        batches_per_step = ceil(batches.taken / batches.steps)
        batches_left = max(length - self._resumable.position, 1)  # the look-ahead has found one
        return ceil(batches_left / batches_per_step)

    def _warn_of_obstacle(self, obstacle: str) -> None:
        if obstacle is _UNKNOWN_PYTHON:
            return  # the self-test has warned, and no change of the script would help
        self._warn_once(
            f"nothing is saved until the epoch's end, and a stop waits for it, because the batch loop {obstacle}. "
            "Write it as `for batch in loader`. If a step needs more than that, pass an object whose __iter__ yields "
            f"all data of a step as the loader of {self._name}, with what the script uses of it, such as __len__"
        )

    def _note_place(self, epoch: _Epoch, batches: _Pass) -> None:
        if epoch.tracking is None:
            return
        entry, variables = epoch.tracking
        position = self._resumable.position
        entry.place = Place(
            epoch.passes, tuple(count - position for count in variables.wrappers.counts()), batches.lead
        )

    def _end_batches(self, batches: _Pass) -> None:
        epoch = self._epoch
        if epoch is None or epoch.batch_loop is not batches:
            return
        batches.is_exhausted = True
        if self._ranks.is_in_join:
            self._counter.phase = DataPhase.JOINED
        else:
            self._counter.phase = DataPhase.EPOCH_ENDED
        self._release_wrappers()
        if is_main_thread():
            self._introduce()
            self._outside_batches.enter_context(self._training.phases.evaluating())

    def _warn_once(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            self._warn(text)


def _instructions_of(statements: list[ForStatement]) -> list[tuple[CodeType, int]]:
    return [(statement.code, statement.offset) for statement in statements]


def _can_read_bytecode(batch_loop: ForStatement) -> bool:
    if not (works(Feature.FOR_STATEMENTS) and works(Feature.ASSIGNMENTS)):
        return False
    return is_for_statement(batch_loop) or works(Feature.LINES)


def _epoch_numbers(name: str, epochs: Any) -> range:
    """Return the argument of the loop as a range. Raises TypeError."""
    if epochs is None:
        return range(sys.maxsize)
    if isinstance(epochs, range) and epochs.step == 1:
        return epochs
    if isinstance(epochs, SupportsIndex) and index(epochs) >= 0:
        return range(epochs)
    raise TypeError(f"{name} takes the number of epochs, or a range such as range(1, 91), not {epochs!r:.80}")
