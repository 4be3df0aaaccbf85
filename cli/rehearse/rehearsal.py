"""Decides which runs a rehearsal needs, and what they prove. The caller supplies the function that runs the script.

The result is "exact" only if the training has changed its state, and has resumed from a checkpoint with equal
fingerprints after each kind of fault.
"""

import linecache
import os
from collections.abc import Callable, Iterable
from statistics import median

from ...protocol.exit_codes import ExitCode
from ...protocol.host.text import counted
from ...worker_runtime.rehearsal.records import (
    EndRecord,
    LeakRecord,
    LoopRecord,
    PlannedFault,
    RestoreRecord,
    SaveRecord,
    SourceLine,
    StepRecord,
    Way,
    WayRecord,
)
from .advice import FOR_MISSING_CALL, Advice, Advisor, listed
from .comparison import Mismatch, StateEntry, UndisturbedState
from .planning import FaultPlanner, lines_of
from .report import FAULT_NAMES, RehearsalReport, ReportedDifference, ReportedFault
from .runs import FaultOutcome, ScriptRun

RunScript = Callable[[str, tuple[PlannedFault, ...], int | None], ScriptRun]
"""Runs the script, given a title, the faults, and the last step if that is known."""

MIN_STEPS = 3


def rehearse(run_script: RunScript, sweeps: int) -> RehearsalReport:
    """Rehearse a script with at most `sweeps` runs with faults, or more if it is too short for all kinds of fault."""
    run = run_script("undisturbed run", (), None)
    return _unusable(run) or _Rehearsal(run_script, run).report(sweeps)


def _unusable(run: ScriptRun) -> RehearsalReport | None:
    """Return the report for an undisturbed run with which no other can be compared."""
    if problem := next((end.problem for end in run.of(EndRecord) if end.problem), None):
        return RehearsalReport("inconclusive", problem.text, fix=FOR_MISSING_CALL[problem.missing])
    if run.code == ExitCode.STATE_MISMATCH:
        return RehearsalReport("refused", run.reason)
    if run.code:
        text = f"without any injected fault, the job failed: {run.reason}"
        return RehearsalReport("inconclusive", text, output=run.output)
    if (steps := len(run.steps())) < MIN_STEPS:
        text = f"the script reported {counted(steps, 'step')}, and a rehearsal needs at least {MIN_STEPS}"
        return RehearsalReport("inconclusive", text, fix=_fix_for_few_steps(run))
    return None


def _fix_for_few_steps(run: ScriptRun) -> str:
    ways = {record.way for record in run.of(WayRecord)}
    if not ways:
        return Advice.USE_LOOP
    if run.steps() or Way.LOOP in ways:
        return Advice.TRAIN_LONGER
    if Way.HAND_WRITTEN in ways:
        return Advice.PING
    return ""  # a framework has trained without perdure's integration, which may have many reasons


def _unusable_again(run: ScriptRun) -> RehearsalReport | None:
    """Like `_unusable`, for a later run that has had no fault. Only the script's own files can make it differ."""
    report = _unusable(run)
    if report is not None and report.result == "inconclusive":
        report.summary = f"only the script's first run has worked; {report.summary}"
        report.fix = Advice.MAKE_REPEATABLE
    return report


class _Rehearsal:
    def __init__(self, run_script: RunScript, undisturbed: ScriptRun) -> None:
        self._run_script = run_script
        self._undisturbed = undisturbed
        self._steps = undisturbed.steps()
        self._state = UndisturbedState(undisturbed)
        self._planner = FaultPlanner(undisturbed)
        self._advisor = Advisor(undisturbed.of(WayRecord)[-1], self._state)
        self._runs: list[ScriptRun] = []
        self._faults: list[FaultOutcome] = []
        self._repeated: ScriptRun | None = None

    def report(self, sweeps: int) -> RehearsalReport:
        failure = None
        while failure is None and (faults := self._next_faults(sweeps)):
            title = f"run {len(self._runs) + 1} with {counted(len(faults), 'fault')}"
            run = self._run_script(title, faults, self._steps[-1])
            self._runs.append(run)
            self._faults += run.faults()
            failure = self._check(run)
        return self._with_details(failure or self._conclude())

    def _next_faults(self, sweeps: int) -> tuple[PlannedFault, ...]:
        injected = [each.fault for each in self._faults]
        missing = self._missing_kinds()
        wants_lines = len(self._runs) < sweeps and self._planner.loop_lines - lines_of(injected)
        wants_kinds = missing and len(self._runs) < len(FAULT_NAMES)
        return self._planner.plan(injected, missing) if wants_lines or wants_kinds else ()

    def _missing_kinds(self) -> list[str]:
        """Return the kinds of fault after which the training has not yet resumed from a checkpoint."""
        resumed = (each for each in self._faults if each.next is not None and each.next.step > self._steps[0])
        proven = {each.fault.kind for each in resumed if not each.was_caught}
        return [kind for kind in FAULT_NAMES if kind not in proven]

    def _check(self, run: ScriptRun) -> RehearsalReport | None:
        """Return the report if `run` has failed or differs."""
        state = self._state
        faults = run.faults()
        state.learn_variation(run)
        if self._repeated is None and (state.first_mismatch(run) or (not run.code and self._other_end(run))):
            self._repeated = self._run_script("second undisturbed run", (), None)
            if unusable := _unusable_again(self._repeated):
                return unusable
            state.learn_variation(self._repeated)
        if mismatch := state.first_mismatch(run):
            return self._describe(mismatch)
        cause = _reported(faults[-1]) if faults else None
        if run.code == ExitCode.STATE_MISMATCH:
            return RehearsalReport("refused", run.reason, cause=cause)
        if run.code and cause is None:
            return _unusable_again(run)
        if run.code:
            text = f"the job did not recover, and ended with code {run.code}: {run.reason}"
            fix = self._advisor.for_failure(run.reason)
            return RehearsalReport("differs", text, cause=cause, fix=fix, output=run.output)
        if (text := self._other_end(run)) and not state.is_nondeterministic():
            fix = self._advisor.for_other_end(state.unrestored(run))
            return RehearsalReport("differs", text, cause=cause, fix=fix)
        return None

    def _other_end(self, run: ScriptRun) -> str:
        """Describe how the number of steps differs, if it does."""
        last = self._steps[-1]
        reached = max(run.steps(), default=0)
        is_cut, was_cut = (any(not end.note for end in each.of(EndRecord)) for each in (run, self._undisturbed))
        if is_cut and not was_cut:
            return f"the training continued after step {last}, at which it ends without faults"
        # A last step that was rescued is never reported.
        is_rescued = any(each.next is None and each.fault.step == self._steps[-2] for each in run.faults())
        if not is_cut and (was_cut or (reached < last and not is_rescued)):
            return f"the training ended after step {reached}, but continues without faults"
        return ""

    def _describe(self, mismatch: Mismatch) -> RehearsalReport:
        entry, (expected, actual) = next(iter(mismatch.entries.items()))
        step = mismatch.step
        rank = mismatch.rank
        return RehearsalReport(
            "differs",
            f"the first difference is in {entry.name} after step {step}, on rank {rank}",
            ReportedDifference(step, rank, entry.name, expected, actual, _variables(mismatch.entries)),
            mismatch.cause and _reported(mismatch.cause),
            self._advisor.for_mismatch(mismatch),
        )

    def _conclude(self) -> RehearsalReport:
        if missing := self._missing_kinds():
            kinds = " or ".join(FAULT_NAMES[kind] for kind in missing)
            text = f"the training never resumed from a checkpoint after {kinds}"
            if any(outcome.was_caught for outcome in self._faults):
                return RehearsalReport("inconclusive", text, fix=self._advisor.for_caught_exception())
            return RehearsalReport("inconclusive", text, fix=self._advisor.for_no_resume())
        compared = _variables(self._state.compared())
        if self._state.is_nondeterministic():
            rest = f"the deterministic entries of {listed(compared)} are equal" if compared else "nothing was compared"
            text = f"the script differs from itself without faults; {rest}"
            return RehearsalReport("nondeterministic", text, fix=Advice.SEED)
        trained = (each for each in self._state.changing - self._state.varying if each.group != "values")
        if all(each.variable == "batch" or each.name.startswith("random.") for each in trained):
            text = f"no model or other state changed in {len(self._steps)} steps, so there was nothing to compare"
            return RehearsalReport("inconclusive", text, fix=self._advisor.for_no_change())
        text = f"{len(self._steps)} steps with {len(self._faults)} faults are bit-identical to the undisturbed run"
        return RehearsalReport("exact", text)

    def _with_details(self, report: RehearsalReport) -> RehearsalReport:
        state = self._state
        report.steps, report.faults = len(self._steps), [_reported(each) for each in self._faults]
        report.compared = _variables(state.compared())
        report.varying = _variables(state.varying & state.changing)
        if report.result in ("exact", "nondeterministic"):
            unrestored = {entry for run in self._runs for entry in state.unrestored(run)}
            unrestored |= {entry for entry in state.varying & state.changing if entry.group == "outside"}
            names = (each.name if each.variable in report.compared else each.variable for each in unrestored)
            reloaded = {name for run in self._runs for each in run.of(RestoreRecord) for name in each.differing}
            report.not_restored = sorted(reloaded.union(names))
            unreached = {
                line for each in self._undisturbed.of(LoopRecord) for line in each.lines
            } - self._planner.lines.keys()
            report.unreached_lines = _places(unreached)
            if unreached:
                report.summary += f"; these steps did not reach {counted(len(unreached), 'line')} of the loop"
            untested = self._planner.loop_lines - lines_of([each.fault for each in self._faults])
            report.untested_lines = _places(untested)
        leaks = sorted((each.copies, each.name) for run in self._runs for each in run.of(LeakRecord))
        report.leaks = {name: copies for copies, name in leaks}
        notes = {each.note for each in self._undisturbed.of(EndRecord) if each.note}
        if report.result == "differs" and any(run.has_warmed_up for run in self._runs):
            notes.add("the warm-up pass may be the cause: before any other fix, rehearse without --warm-up-stages")
        report.notes = sorted(notes.union(*(run.notes for run in self._runs)))
        times = {
            "step": [each.seconds for each in self._undisturbed.of(StepRecord) if each.seconds is not None],
            "save": [each.seconds for each in self._undisturbed.of(SaveRecord)],
        }
        for kind in FAULT_NAMES:
            times[kind] = [each.next.time - each.time for each in self._faults if each.next and each.fault.kind == kind]
        report.seconds = {name: round(median(each), 6) for name, each in times.items() if each}
        return report


def _variables(entries: Iterable[StateEntry]) -> list[str]:
    return sorted({each.variable for each in entries})


def _places(lines: set[SourceLine]) -> list[str]:
    return [f"{_short(line.file)}:{line.number}" for line in sorted(lines)]


def _short(file: str) -> str:
    return file.removeprefix(os.getcwd() + os.sep)


def _reported(outcome: FaultOutcome) -> ReportedFault:
    fault = outcome.fault
    line = outcome.fault.line
    source = linecache.getline(line.file, line.number).strip() if line else ""
    file, number = (_short(line.file), line.number) if line else (None, None)
    return ReportedFault(fault.kind, fault.rank, fault.step, file, number, source, outcome.next and outcome.next.step)
