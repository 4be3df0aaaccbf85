"""Runs the script under `perdure run`, collects the records of its ranks, and ends all processes afterwards."""

import shutil
import subprocess
import sys
import time
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from ...controller.history.reader import HistoryReader
from ...controller.history.records import HistoryError
from ...protocol.exit_codes import ExitCode
from ...protocol.host.text import counted, excerpt
from ...protocol.run_files.verdict import JobEnd
from ...worker_runtime.rehearsal import PLAN_VARIABLE
from ...worker_runtime.rehearsal.records import AnyRecord, FaultRecord, PlannedFault, RehearsalPlan, StepRecord
from ..configuration import Configuration
from ..trial_job import TrialJob
from .isolation import job_environment
from .runs import ScriptRun

POLL_S = 0.05
PROGRESS_S = 10.0
"""The interval between lines of progress, unless stderr is a terminal."""
OUTPUT_LINES = 25
OUTPUT_COLUMNS = 200


class RehearsalInterrupted(Exception):
    """The command has received a termination signal."""


@dataclass
class ScriptLauncher:
    """Starts the runs of one rehearsal.

    timeout_s: The longest time without a record.
    signals: The termination signals that this process has received so far.
    """

    command: Sequence[str]
    environ: Mapping[str, str]
    chosen: Configuration
    scratch: Path
    nproc: int
    steps: int
    timeout_s: float
    signals: Sequence[int]
    _runs: int = 0
    _reported: int = 0
    """The number of steps of the undisturbed run."""

    def run(self, title: str, faults: tuple[PlannedFault, ...], last_step: int | None) -> ScriptRun:
        """Run the script from its first step, and launch it again after a stop. Raises RehearsalInterrupted."""
        self._runs += 1
        # All runs use one path for their checkpoints, because a state may contain it.
        directory = self.scratch / f"run-{self._runs}"
        checkpoints = self.scratch / "checkpoints"
        shutil.rmtree(checkpoints, ignore_errors=True)
        directory.mkdir()
        plan = RehearsalPlan(str(directory), str(checkpoints / "redirected"), self.steps, last_step, faults)
        (directory / "plan.json").write_bytes(msgspec.json.encode(plan))
        environment = job_environment(self.environ, self.chosen, checkpoints, self.nproc, self.steps)
        environment[PLAN_VARIABLE] = str(directory / "plan.json")
        if not faults:
            environment["PERDURE_NUM_IN_JOB_RESTARTS"] = "0"  # a run that has recovered is no reference
        elif self._reported < self.steps:
            environment |= job_environment(self.environ, self.chosen, checkpoints, self.nproc, self._reported)
        watch = _RunWatch(title, directory, len(faults))
        try:
            if self._launch(directory / "launch-1", environment, watch):
                (directory / "ended").unlink(missing_ok=True)
                self._launch(directory / "launch-2", environment, watch)
        finally:
            watch.show(is_last=True)
        self._reported = self._reported or len(watch.run.steps())
        return watch.run

    def _launch(self, run_dir: Path, environment: dict[str, str], watch: "_RunWatch") -> bool:
        """Run one job, and return whether it has ended because of the planned stop."""
        arguments = [f"--nproc={self.nproc}", f"--job={self.scratch.name}", f"--run-dir={run_dir}", "--", *self.command]
        log = run_dir.with_suffix(".log")
        run = watch.run
        with TrialJob(arguments, environment, mark=PLAN_VARIABLE, output=log) as job:
            has_stopped = self._follow(job.agent, watch)
            code = job.exit_code()
        watch.read()
        with open(log, errors="replace") as output:
            run.output = "\n".join(excerpt(line.rstrip(), OUTPUT_COLUMNS) for line in deque(output, OUTPUT_LINES))
        ends = [end for path in run_dir.rglob("verdict.json") if (end := JobEnd.read(path))]
        _read_optional_parts(run, run_dir)
        run.code = code or 0
        run.reason = _reason_of(ends[-1], run_dir) if ends else run.output.rpartition("\n")[2]
        if code is None:
            run.code = ExitCode.NO_PROGRESS
            run.reason = f"no rank reported a step for {self.timeout_s:g} s (--timeout)"
        return has_stopped and code in (ExitCode.COMPLETED, ExitCode.TERMINATED, ExitCode.REQUEUE)

    def _follow(self, agent: "subprocess.Popen[bytes]", watch: "_RunWatch") -> bool:
        """Wait for the agent's exit or the timeout. Return whether a rank has asked for the stop."""
        has_stopped = False
        deadline = time.monotonic() + self.timeout_s
        while agent.poll() is None and time.monotonic() < deadline:
            if self.signals:
                raise RehearsalInterrupted
            time.sleep(POLL_S)
            if records := watch.read():
                deadline = time.monotonic() + self.timeout_s
            if any(isinstance(each, FaultRecord) and each.fault.kind == "stop" for each in records):
                has_stopped = True
                agent.terminate()
            watch.show()
        return has_stopped


class _RunWatch:
    """Reads the records of a run as they are written, and shows its progress on stderr."""

    def __init__(self, title: str, directory: Path, planned_faults: int) -> None:
        self.run = ScriptRun()
        self._title = title
        self._directory = directory
        self._offsets: dict[Path, int] = {}
        self._decoder = msgspec.json.Decoder(AnyRecord)
        self._began = self._shown = time.monotonic()
        self._place = "starting"
        self._faults = 0
        self._planned_faults = planned_faults

    def read(self) -> list[AnyRecord]:
        """Return the new records."""
        records: list[AnyRecord] = []
        for path in self._directory.glob("*.jsonl"):
            with open(path, "rb") as file:
                file.seek(self._offsets.setdefault(path, 0))
                lines = [line for line in file.read().splitlines(keepends=True) if line.endswith(b"\n")]
            self._offsets[path] += sum(map(len, lines))
            records += map(self._decoder.decode, lines)
        self.run.records += records
        self._faults += sum(isinstance(each, FaultRecord) for each in records)
        if steps := [each.step for each in records if isinstance(each, StepRecord)]:
            self._place = f"step {max(steps)}"
        return records

    def show(self, *, is_last: bool = False) -> None:
        now = time.monotonic()
        is_terminal = sys.stderr.isatty()
        if is_last or now - self._shown >= (0.2 if is_terminal else PROGRESS_S):
            self._shown = now
            place = self._place
            if self._planned_faults:  # steps are repeated after a fault, so they alone may not show any progress
                place += f", {self._faults} of {counted(self._planned_faults, 'fault')}"
            text = f"{self._title}: {place}, {now - self._began:.0f} s"
            end = "\n" if is_last or not is_terminal else ""
            with suppress(OSError):  # the terminal may have been closed
                print(f"\r\x1b[K{text}" if is_terminal else text, end=end, file=sys.stderr, flush=True)


def _read_optional_parts(run: ScriptRun, run_dir: Path) -> None:
    """Record in `run` which optional parts its job has left out, and whether its stages have warmed up."""
    try:
        rounds = HistoryReader(run_dir).read()[-1].rounds
    except HistoryError:
        return
    for round in rounds:
        for line in round.logged("switched_off", "stage_warm_up"):
            if line.level == "warning":
                run.notes.add(line.text.partition("\n")[0])
            else:
                run.has_warmed_up = True


def _reason_of(end: JobEnd, run_dir: Path) -> str:
    if end.code == ExitCode.STATE_MISMATCH and "Traceback" not in end.cause:
        return end.cause.rstrip().removesuffix(":")  # its further lines list the entries and their fixes
    # The whole reason would name `num_in_job_restarts`, which the rehearsal has set, and not the user.
    with suppress(HistoryError):
        recorded = HistoryReader(run_dir).read()[-1].end
        if recorded is not None and recorded.root_cause is not None:
            return recorded.root_cause.removesuffix(":")
    return end.reason.removesuffix(":")
