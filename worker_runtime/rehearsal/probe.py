"""Records a rank's state at each reported step, and injects the planned faults.

Every kind of loop calls `Round.ping` at a fixed place in each step, so two runs can be compared there.
"""

import functools
import os
import signal
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from inspect import CO_GENERATOR
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, NoReturn, cast

import msgspec

from ...checkpoint_io.api.checkpointer import Checkpointer
from ...checkpoint_io.saving.handle import Saving
from ...protocol.patching.patches import Patches
from . import PLAN_VARIABLE
from .fingerprints import Fingerprinter
from .frameworks import RehearsedFrameworks
from .leaks import ModelLeaks
from .records import (
    AnyRecord,
    EndRecord,
    FaultRecord,
    LeakRecord,
    LoopRecord,
    PlannedFault,
    RehearsalPlan,
    RestoreRecord,
    SaveRecord,
    SourceLine,
    StepRecord,
)
from .source import loop_lines, loop_variables
from .tracing import OURS, LineTracer, running_frames

WAIT_S = 60.0
"""How long a rank waits for the planned stop request, or for the first checkpoint."""
NO_RESTORE = (
    "the script does not restore its state through perdure, and its own checkpoints cannot be redirected: use "
    "round.steps, or call round.checkpointer.restore(state) before the loop in every round"
)
NO_PING = "the loop reports no steps: use round.steps, or call round.ping(step) on all ranks in every step"


class RehearsalFault(Exception):
    """The exception that a rehearsal injects."""


@dataclass
class _RoundProgress:
    """What the probe knows about the running round."""

    round: Any
    is_stopping: Callable[[], bool]
    given: Mapping[str, Any] | None = None
    is_current: bool = False
    """Whether `given` is up to date in every step; see `Fingerprinter.add_state`."""
    has_loop: bool = False
    step: int | None = None
    steps: int = 0
    unreported: set[int] = field(default_factory=set[int])
    """The steps that were passed to `due` before the first ping."""
    entered: float = field(default_factory=time.monotonic)
    began: float = 0.0
    """When the running step began, moved forward by the time of its saves."""
    is_saving: bool = False
    first_save: Saving | None = None
    """The first checkpoint of a round that began without one."""


class RankProbe:
    """The rehearsal in one process."""

    def __init__(self, is_user_code: Callable[[CodeType], bool]) -> None:
        self._plan = msgspec.json.decode(Path(os.environ[PLAN_VARIABLE]).read_bytes(), type=RehearsalPlan)
        self._is_user_code = is_user_code
        self._is_user_class = functools.lru_cache(4096)(self._is_defined_by_user)
        self._tracer, self._leaks = LineTracer(is_user_code), ModelLeaks()
        self._frameworks = RehearsedFrameworks(self._plan.redirected, self._timed_save)
        self._frameworks.install()
        self._trained_function: int | None = None
        self._now = _RoundProgress(None, bool)

    def run(self, function: Callable[[Any], Any], number: int, is_stopping: Callable[[], bool], round: Any) -> Any:
        """Call the script's resilient function number `number` for one round."""
        self._now = _RoundProgress(round, is_stopping)
        if self._trained_function not in (None, number):
            self._end(note="Only the first resilient function that trains was rehearsed.")
        if Path(self._plan.records, "ended").exists():  # a rank that reports no steps has failed without the others
            raise SystemExit(0)
        with Patches() as patches:
            patches.wrap(round.__class__, "ping", self._ping)
            patches.wrap(round.__class__, "update", self._update)
            patches.wrap(round.__class__, "steps", self._steps)
            patches.wrap(Checkpointer, "restore", self._restore)
            patches.wrap(Checkpointer, "due", self._due)
            patches.wrap(Checkpointer, "save", self._timed_save)
            self._tracer.take_visits(set())
            try:
                return function(round)
            finally:
                self._tracer.stop()
                self._now.given = self._frameworks.state = self._frameworks.batch = None
                if self._now.steps:
                    self._trained_function = number

    # ---- the script's calls -----------------------------------------------------------------------------------

    def _steps(self, original: Any, *args: Any, **entries: Any) -> Any:
        now = self._now
        now.given = {name: each for name, each in entries.items() if name not in ("epochs", "accumulate")}
        now.is_current = now.has_loop = True
        return original(*args, **entries)

    def _restore(self, original: Any, checkpointer: Any, state: Any, **options: Any) -> Any:
        step = original(checkpointer, state, **options)
        if differing := sorted(checkpointer.differing_values):
            self._write(RestoreRecord(time.monotonic(), self._now.round.rank, differing))
        if not self._now.has_loop and self._frameworks.state is None:
            self._now.given = state if self._now.given is None else {**self._now.given, **state}
            self._tracer.start()  # before the first `round.update`, which may chain to it
        return step

    def _update(self, original: Any, round: Any, step: Any, state: Any) -> Any:
        if isinstance(state, Mapping) and self._now.given is not None and not self._now.has_loop:
            self._now.given, self._now.is_current = cast("Mapping[str, Any]", state), True
        return original(round, step, state)

    def _due(self, original: Any, checkpointer: Any, step: Any) -> Any:
        is_due = original(checkpointer, step)
        if self._now.step is None and self._plan.last_step is None:
            self._now.unreported.add(int(step))
            if len(self._now.unreported) > self._plan.steps:
                self._end(problem=NO_PING)
        return is_due

    def _timed_save(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        now, began, tracer = self._now, time.monotonic(), sys.gettrace()
        if now.is_saving:
            return original(*args, **kwargs)
        now.is_saving = True
        sys.settrace(tracer and (lambda frame, event, argument: None))  # on Python 3.11, a deferred save needs one
        try:
            result = original(*args, **kwargs)
        finally:
            sys.settrace(tracer)
            now.is_saving = False
        seconds = time.monotonic() - began
        self._write(SaveRecord(began, now.round.rank, seconds))
        if self._plan.faults and now.round.resume is None and isinstance(result, Saving):
            now.first_save = now.first_save or result
        now.began += seconds
        return result

    def _ping(self, original: Any, round: Any, step: Any) -> None:
        original(round, step)
        now, number = self._now, int(step)
        is_restored = round.resume is not None and number <= round.resume.step
        if round is not now.round or number == now.step or is_restored:
            return
        if now.given is None and self._frameworks.state is None:
            if number > 0:  # a script may ping with 0 during its setup
                self._end(problem=NO_RESTORE)
            return
        if now.step is not None and number < now.step:
            fix = "pass the number of the step in the whole training"
            self._end(problem=f"round.ping({number}) follows round.ping({now.step}), but steps must increase: {fix}")
        last = self._plan.last_step
        if now.steps >= self._plan.steps if last is None else number > last:
            self._end()
        self._tracer.start()
        tracer = sys.gettrace()
        sys.settrace(None)
        try:
            self._record_step(number)
            self._await_first_save(number)
            self._prepare_fault(number)
        finally:
            sys.settrace(tracer)
        now.began = time.monotonic()

    # ---- records ----------------------------------------------------------------------------------------------

    def _record_step(self, step: int) -> None:
        now, reported = self._now, time.monotonic()
        frames = [frame for frame in running_frames() if not frame.f_code.co_filename.startswith(OURS)]
        # The loop may be in an installed package. A generator, such as tqdm's, only passes the steps on to it.
        callers = [frame for frame in frames if not frame.f_code.co_flags & CO_GENERATOR]
        installed = callers[:1] if self._frameworks.state is None else []
        frames = [frame for frame in frames if frame in installed or self._is_user_code(frame.f_code)]
        for frame in installed:
            self._tracer.include(frame)
        visits = self._tracer.take_visits({frame.f_code for frame in frames})
        reader = self._read_state(frames)
        if not now.steps:
            self._leaks.watch(now.round.index, reader.models)
        if not now.steps and self._plan.last_step is None:
            places = [(frame.f_code.co_filename, frame.f_lineno) for frame in frames]
            lines = [SourceLine(file, each) for file, line in places for each in loop_lines(file, line)]
            self._write(LoopRecord(reported, now.round.rank, lines))
        seconds = reported - now.began if now.steps else None
        visits = visits if now.steps and self._plan.last_step is None else []
        now.step, now.steps = step, now.steps + 1
        self._write(StepRecord(reported, now.round.rank, step, reader.result, now.entered, seconds, visits))

    def _read_state(self, frames: list[FrameType]) -> Fingerprinter:
        now, framework = self._now, self._frameworks.state
        reader = Fingerprinter(self._is_user_class)
        given = now.given or {} if framework is None else framework()
        reader.skip(given)
        for name, value in sorted(given.items(), key=lambda item: not hasattr(type(item[1]), "named_modules")):  # pyright: ignore[reportUnknownArgumentType]
            reader.add_state(str(name), value, is_current=now.is_current or framework is not None)
        reader.add_generators()
        reader.add_batch("batch", self._frameworks.batch)
        variables: dict[str, Any] = {}
        for frame in reversed(frames):
            loop, local = loop_variables(frame.f_code.co_filename, frame.f_lineno), dict(frame.f_locals)
            carried = local.keys() if loop is None else loop.carried.union(frame.f_code.co_freevars)
            variables |= frame.f_globals | {name: each for name, each in local.items() if name in carried}
            for name in sorted(loop.targets) if loop is not None else ():
                reader.add_batch("batch" if name == "batch" else f"batch.{name}", local.get(name))
        for name, value in variables.items():
            if not name.startswith("__"):
                reader.add_variable(name, value)
        return reader

    def _is_defined_by_user(self, kind: type) -> bool:
        file = getattr(sys.modules.get(str(kind.__module__)), "__file__", None)
        return isinstance(file, str) and self._is_user_code(compile("", file, "exec"))

    def _write(self, record: AnyRecord) -> None:
        with open(Path(self._plan.records, f"{os.getpid()}.jsonl"), "ab", buffering=0) as file:
            file.write(msgspec.json.encode(record) + b"\n")

    def _end(self, *, problem: str = "", note: str = "") -> NoReturn:
        """End the script, so that the code after its loop does not take the model for a finished one."""
        Path(self._plan.records, "ended").touch()
        self._write(EndRecord(time.monotonic(), self._now.round.rank, problem, note))
        raise SystemExit(0)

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
        round = self._now.round
        fault = next((each for each in self._plan.faults if each.step == step), None)
        if step == self._plan.last_step or (fault is not None and fault.kind != "exception"):
            for name, copies in self._leaks.find(round.index).items():
                self._write(LeakRecord(time.monotonic(), round.rank, name, copies))
        if fault is None or self._now.is_stopping() or (fault.kind != "stop" and fault.rank != round.rank):
            return
        if fault.line is None:
            self._inject(fault)
        else:
            self._tracer.call_before(fault.line, fault.visit, functools.partial(self._inject, fault))

    def _inject(self, fault: PlannedFault) -> None:
        round = self._now.round
        try:  # a file, because the step may be repeated by another process
            Path(self._plan.records, f"injected-{fault.step}-{round.rank}").touch(exist_ok=False)
        except FileExistsError:
            return
        if round.rank == fault.rank:
            self._write(FaultRecord(time.monotonic(), round.rank, fault))
        if fault.kind == "exception":
            raise RehearsalFault(f"injected by perdure rehearse after step {fault.step}")
        if fault.kind == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        deadline = time.monotonic() + WAIT_S
        with round.pause(max=WAIT_S):
            while not self._now.is_stopping() and time.monotonic() < deadline:
                time.sleep(0.01)


@functools.cache
def probe_of_process(is_user_code: Callable[[CodeType], bool]) -> RankProbe:
    return RankProbe(is_user_code)
