"""Records a rank's state at each reported step, and has the planned faults injected.

The probe is the observer of the `Round` and of the checkpointer, so a rehearsal runs the same code as a job. Every kind
of loop calls `Round.ping` at a fixed place in each step, so two runs can be compared there.
"""

import functools
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from inspect import CO_GENERATOR
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, NoReturn, cast

import msgspec

from ...checkpoint_io.saving.handle import Saving
from ...checkpoint_io.state.class_cache import cache_by_class
from ...protocol.patching.patches import PERMANENT
from ...protocol.rehearsal import CheckpointRedirect, activate_redirect
from . import PLAN_VARIABLE
from .faults import WAIT_S, FaultInjector
from .fingerprints import Fingerprinter
from .frameworks import RehearsedFrameworks
from .leaks import ModelLeaks
from .records import (
    EndRecord,
    LeakRecord,
    LoopRecord,
    MissingCall,
    Problem,
    RehearsalPlan,
    RestoreRecord,
    SaveRecord,
    SourceLine,
    StepRecord,
    Way,
    WayRecord,
    append_record,
)
from .source import loop_lines
from .tracing import OURS, LineTracer, running_frames
from .variables import LoopCall, add_variables

NO_RESTORE = Problem(
    "the script does not restore its state through perdure, and its own checkpoints cannot be redirected",
    MissingCall.RESTORE,
)
NO_PING = Problem("the loop reports no steps", MissingCall.PING)


@dataclass
class _RoundProgress:
    """What the probe knows about the running round."""

    round: Any
    faults: FaultInjector
    given: Mapping[str, Any] | None = None
    """The state that the script has passed to perdure."""
    is_current: bool = False
    """Whether `given` is up to date in every step; see `Fingerprinter.add_state`."""
    loop: LoopCall | None = None
    """The script's call of perdure's loop, if it uses that."""
    step: int | None = None
    """The latest step that was recorded."""
    steps: int = 0
    """How many steps were recorded."""
    unreported: set[int] = field(default_factory=set[int])
    """The steps that were passed to `due` before the first ping."""
    entered: float = field(default_factory=time.monotonic)
    began: float = 0.0
    """When the running step began, moved forward by the time of its saves."""
    is_saving: bool = False
    first_save: Saving | None = None
    """The first checkpoint of a round that began without one."""


class RankProbe:
    """The rehearsal in one process. It follows the script's calls of its `Round` and its checkpointer."""

    def __init__(self, is_user_code: Callable[[CodeType], bool], await_backup: Callable[[], None]) -> None:
        self._plan = msgspec.json.decode(Path(os.environ[PLAN_VARIABLE]).read_bytes(), type=RehearsalPlan)
        self._is_user_code = is_user_code
        self._await_backup = await_backup
        self._is_user_class = cache_by_class(self._is_defined_by_user)
        self._tracer = LineTracer(is_user_code)
        self._leaks = ModelLeaks()
        paths = CheckpointRedirect(self._plan.redirected)
        activate_redirect(paths)
        self._frameworks = RehearsedFrameworks(paths, self.run_save)
        self._frameworks.install(PERMANENT)
        self._trained_function: int | None = None
        self._now: _RoundProgress

    @property
    def _is_reference(self) -> bool:
        """Whether this is the first undisturbed run, with which the others are compared."""
        return self._plan.last_step is None

    def run(self, function: Callable[[Any], Any], number: int, is_stopping: Callable[[], bool], round: Any) -> Any:
        """Call the script's resilient function number `number` for one round."""
        injector = FaultInjector(self._plan, round, self._tracer, is_stopping, self._await_backup)
        self._now = _RoundProgress(round, injector)
        if self._trained_function not in (None, number):
            self._end(note="Only the first resilient function that trains was rehearsed.")
        if Path(self._plan.records, "ended").exists():  # a rank that reports no steps has failed without the others
            raise SystemExit(0)
        self._tracer.take_visits(set())
        try:
            return function(round)
        finally:
            self._tracer.stop()
            if not self._now.steps:
                self._record_way()
            self._now.given = None
            self._now.loop = None
            self._frameworks.end_round()
            if self._now.steps:
                self._trained_function = number

    # ---- the script's calls of the checkpointer ---------------------------------------------------------------

    def on_restore(self, state: Mapping[str, Any], differing: Sequence[str]) -> None:
        """See `TrainerCalls.note_restore`."""
        now = self._now
        if differing:
            append_record(self._plan, RestoreRecord(time.monotonic(), now.round.rank, sorted(differing)))
        if now.loop is not None:
            now.loop.note_state(state)
        if now.loop is not None or self._frameworks.is_training:
            return
        if now.given is None:
            now.given = state
        else:
            now.given = {**now.given, **state}
        self._tracer.start()  # before the first `round.update`, which may chain to it

    def on_due(self, step: int) -> None:
        now = self._now
        if now.step is None and self._is_reference:
            now.unreported.add(step)
            if len(now.unreported) > self._plan.steps:
                self._end(problem=NO_PING)

    def run_save[T](self, save: Callable[[], T]) -> T:
        """Call `save`, which saves or defers one checkpoint, and return its result."""
        now = self._now
        if now.is_saving:  # a framework's save calls the checkpointer
            return save()
        began = time.monotonic()
        tracer = sys.gettrace()
        now.is_saving = True
        sys.settrace(None)
        try:
            result = save()
        finally:
            sys.settrace(tracer)
            now.is_saving = False
        seconds = time.monotonic() - began
        append_record(self._plan, SaveRecord(began, now.round.rank, seconds))
        if self._plan.faults and now.round.resume is None and now.first_save is None and isinstance(result, Saving):
            now.first_save = result
        now.began += seconds
        return result

    # ---- the script's calls of the round ----------------------------------------------------------------------

    def on_loop(self, name: str, state: Mapping[str, Any]) -> None:
        """Note that the script has called the loop `name`, such as `perdure.steps`. `state` includes the loader."""
        self._now.given = state
        self._now.is_current = True
        self._now.loop = LoopCall(name, state)

    def on_update(self, state: object) -> None:
        now = self._now
        if isinstance(state, Mapping) and now.given is not None and now.loop is None:
            now.given = cast("Mapping[str, Any]", state)
            now.is_current = True

    def on_ping(self, step: int) -> None:
        """Note that `Round.ping` has reported `step`. An exception from here is raised by `ping`."""
        now = self._now
        resume = now.round.resume
        if step == now.step or (resume is not None and step <= resume.step):
            return
        if now.given is None and not self._frameworks.is_training:
            if step > 0:  # a script may ping with 0 during its setup
                self._end(problem=NO_RESTORE)
            return
        if now.step is not None and step < now.step:
            text = f"round.ping({step}) follows round.ping({now.step}), but steps must increase"
            self._end(problem=Problem(text, MissingCall.PING))
        if self._is_beyond_plan(step):
            self._end()
        self._tracer.start()
        tracer = sys.gettrace()
        sys.settrace(None)
        try:
            self._record_step(step)
            self._await_first_save(step)
            self._prepare_fault(step)
        finally:
            sys.settrace(tracer)
        now.began = time.monotonic()

    def _is_beyond_plan(self, step: int) -> bool:
        if self._plan.last_step is None:
            return self._now.steps >= self._plan.steps
        return step > self._plan.last_step

    def _end(self, *, problem: Problem | None = None, note: str = "") -> NoReturn:
        """End the script, so that the code after its loop does not take the model for a finished one."""
        Path(self._plan.records, "ended").touch()
        append_record(self._plan, EndRecord(time.monotonic(), self._now.round.rank, problem, note))
        raise SystemExit(0)

    # ---- records ----------------------------------------------------------------------------------------------

    def _record_way(self) -> None:
        now = self._now
        record = WayRecord(time.monotonic(), now.round.rank, Way.FRAMEWORK)
        if not self._frameworks.is_training:
            if now.given is None:
                return
            record.entries = {str(name) for name in now.given}
            record.has_generators = "perdure" in now.given  # the entry that `exact_state` adds
            if now.loop is None:
                record.way = Way.HAND_WRITTEN
                record.has_loader = any(type(entry).__name__ == "ResumableLoader" for entry in now.given.values())
            else:
                record.way = Way.LOOP
                record.has_loader = "loader" in now.given
                record.call = now.loop.name
                record.variables = now.loop.variables
                record.entries |= now.loop.saved_variables()
        append_record(self._plan, record)

    def _record_step(self, step: int) -> None:
        now = self._now
        reported = time.monotonic()
        frames = self._frames_of_loop()
        visits = self._tracer.take_visits({frame.f_code for frame in frames})
        reader = self._read_state(frames)
        seconds = None
        if now.steps:
            seconds = reported - now.began
        else:  # the round's first step, which includes the setup
            visits = []
            self._leaks.watch(now.round.index, reader.models)
            if self._is_reference:
                append_record(self._plan, LoopRecord(reported, now.round.rank, _lines_of_loops(frames)))
        if self._is_reference:
            self._record_way()  # at each step, because the loop saves a variable only once it has changed
        else:
            visits = []
        now.step = step
        now.steps += 1
        record = StepRecord(reported, now.round.rank, step, reader.result, now.entered, seconds, visits)
        append_record(self._plan, record)

    def _frames_of_loop(self) -> list[FrameType]:
        """Return the running frames that may hold the loop, innermost first, and trace them."""
        frames = [frame for frame in running_frames() if not frame.f_code.co_filename.startswith(OURS)]
        # The loop may be in an installed package. A generator, such as tqdm's, only passes the steps on to it.
        caller = None
        if not self._frameworks.is_training:
            caller = next((frame for frame in frames if not frame.f_code.co_flags & CO_GENERATOR), None)
        if caller is not None:
            self._tracer.include(caller)
        return [frame for frame in frames if frame is caller or self._is_user_code(frame.f_code)]

    def _read_state(self, frames: list[FrameType]) -> Fingerprinter:
        if self._frameworks.trained_objects is None:
            state = self._now.given or {}
            is_current = self._now.is_current
            if self._now.loop is not None:
                state = {**state, **self._now.loop.passed_values()}
        else:
            state = self._frameworks.trained_objects()
            is_current = True
        reader = Fingerprinter(self._is_user_class)
        reader.skip(state)
        for name, value in sorted(state.items(), key=_models_first):
            reader.add_state(str(name), value, is_current=is_current)
        reader.add_generators()
        reader.add_batch("batch", self._frameworks.batch)
        add_variables(reader, frames, self._now.loop)
        return reader

    def _is_defined_by_user(self, kind: type) -> bool:
        file = getattr(sys.modules.get(str(kind.__module__)), "__file__", None)
        return isinstance(file, str) and self._is_user_code(compile("", file, "exec"))

    # ---- faults -----------------------------------------------------------------------------------------------

    def _await_first_save(self, step: int) -> None:
        """Keep a fast script from having all its faults before any checkpoint is complete.

        A wait within the saved step would make the checkpointer copy the state earlier than in a real job.
        """
        now = self._now
        if now.first_save is not None and now.first_save.save.step < step:
            with now.round.pause(max=WAIT_S):
                now.first_save.wait(WAIT_S)

    def _prepare_fault(self, step: int) -> None:
        fault = next((fault for fault in self._plan.faults if fault.step == step), None)
        ends_process = fault is not None and fault.kind != "exception"
        if ends_process or step == self._plan.last_step:
            self._record_leaks()
        if fault is not None:
            self._now.faults.prepare(fault)

    def _record_leaks(self) -> None:
        round = self._now.round
        for name, copies in self._leaks.find(round.index).items():
            append_record(self._plan, LeakRecord(time.monotonic(), round.rank, name, copies))


def _models_first(entry: tuple[str, object]) -> bool:
    """Sort models before other entries, so that a parameter is named after its model and not after its optimizer."""
    return not hasattr(type(entry[1]), "named_modules")


def _lines_of_loops(frames: list[FrameType]) -> list[SourceLine]:
    lines: list[SourceLine] = []
    for frame in frames:
        file = frame.f_code.co_filename
        lines += [SourceLine(file, number) for number in loop_lines(file, frame.f_lineno)]
    return lines


@functools.cache
def probe_of_process(is_user_code: Callable[[CodeType], bool], await_backup: Callable[[], None]) -> RankProbe:
    return RankProbe(is_user_code, await_backup)
