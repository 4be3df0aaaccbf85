"""The retry counts that one attempt of a job passes to the next: `retries.json` in the run directory.

The controller rewrites the file within a second of every change. The next attempt therefore replays nothing, and does
not depend on the rules or the length of the previous attempt's journal.

Releases with journal format 1 wrote no such file. Their counts are read from the journal's first event, which holds
what the attempt inherited, and from the decisions in its log.

Up to 0.9.0, a function that returned for a stop counted as complete, and all later attempts passed that count on. Such
a file looks like that of a program with one more function, so the next attempt's steps decide (`stopped_step`).
"""

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path

import msgspec
from msgspec.structs import replace

from ...protocol.exit_codes import ExitCode
from ...protocol.host.limited_reads import limited_lines, read_limited
from ...protocol.host.ownership import in_pod
from ...protocol.log_events.processes import JournalEvent
from ...protocol.run_files.step_files import KILLED, STEP_DIRECTORY
from ...protocol.run_files.verdict import JobEnd
from ...protocol.run_files.versions import decode_versioned, encode_readable
from ..core.policies.results.stored_cases import REJECTED_RESULT_CODES
from ..core.state.editions import Edition
from ..core.state.job_state import JobState
from ..core.state.retries import AttemptCarryover, Retries
from ..core.state.training import CommittedStep
from ..log.logbook import Logbook
from .format import JournalError
from .journal import read_header, read_records
from .run_directory import COUNTS, VERDICT, RunDirectory, scheduled_attempt

REQUEUE_CODES = (ExitCode.REQUEUE, ExitCode.CONTROLLER_LOST)
"""Exit codes after which the next attempt continues the retry count: the attempt asked to be requeued, or all its
processes were killed. Any other code is final, so a new start implies that the user fixed something."""


class StoredCounts(msgspec.Struct, frozen=True):
    """The content of `retries.json`."""

    past: AttemptCarryover
    version: int = 1
    framework_saved: tuple[int, int] = (0, -1)
    """The function and step of the framework's own newest checkpoint. A killed attempt has reported no later step."""
    knows_stops: bool = False
    """Whether `past.function` leaves out a function that has returned for a stop."""


def encode_counts(state: JobState) -> bytes:
    budget = state.budget
    past = replace(state.past, rank_faults=budget.rank_faults, restarts=budget.restarts)
    framework_saved = state.script.framework_function, state.script.framework_step
    return encode_readable(StoredCounts(past, framework_saved=framework_saved, knows_stops=True))


def past_of(directory: RunDirectory, logbook: Logbook, environ: Mapping[str, str] = os.environ) -> AttemptCarryover:
    """Return the state that this attempt inherits from earlier attempts."""
    return replace(_counts_of(directory, logbook), committed=_step_for_requeue(directory, environ))


def _step_for_requeue(directory: RunDirectory, environ: Mapping[str, str]) -> CommittedStep | None:
    """Return the step that the previous attempt has committed, if this one is its requeue."""
    attempt = directory.last_attempt()
    with suppress(OSError, msgspec.MsgspecError):
        if attempt is not None and _is_requeue(attempt, environ):
            counts = attempt / COUNTS
            return decode_versioned(read_limited(counts), StoredCounts, counts).past.committed
    return None


def _is_requeue(previous: Path, environ: Mapping[str, str]) -> bool:
    """Whether this launch must continue the attempt in `previous`, unlike one by which a person may start over."""
    end = JobEnd.read(previous / VERDICT)
    if end is None or end.code in REQUEUE_CODES or os.path.exists(previous / STEP_DIRECTORY / KILLED):
        return True
    if scheduled_attempt(environ.get) > 1:
        return not end.completes_training  # a requeued batch script may run one training after another
    # A pod cannot tell its return after an eviction from a new launch, and only starting over would lose steps.
    return end.code == ExitCode.TERMINATED and in_pod(environ)


def _counts_of(directory: RunDirectory, logbook: Logbook) -> AttemptCarryover:
    last_attempt = directory.last_attempt()
    try:
        end = JobEnd.read(last_attempt / directory.verdict.name) if last_attempt is not None else None
        if last_attempt is None or end is None:
            return AttemptCarryover()
        counts = last_attempt / directory.counts.name
        if os.path.exists(last_attempt / STEP_DIRECTORY / KILLED):
            return _after_kill(decode_versioned(read_limited(counts), StoredCounts, counts), end)
        if end.code == ExitCode.TERMINATED and counts.exists():
            return decode_versioned(read_limited(counts), StoredCounts, counts).past.of_stops
        if end.code not in (*REQUEUE_CODES, *REJECTED_RESULT_CODES):
            return AttemptCarryover()
        journal = last_attempt / directory.journal.name
        if not counts.exists() and read_header(journal).format == 1:
            stored = StoredCounts(_counts_of_format_1(journal, last_attempt / directory.log_json.name))
        else:
            stored = decode_versioned(read_limited(counts), StoredCounts, counts)
        past = _migrated(stored, end)
    except (OSError, JournalError, msgspec.MsgspecError) as error:
        text = f"the retry count is reset, because that of the previous attempt cannot be read: {error}"
        logbook.line(JournalEvent(text, level="warning"))
        return AttemptCarryover()
    if end.unfinished:
        counts = f"job retries {past.retries}, rank faults {past.rank_faults}, restarts {past.restarts}"
        logbook.line(JournalEvent(f"{end.reason}; this attempt continues its counts: {counts}", level="warning"))
        return past
    if end.code in REJECTED_RESULT_CODES:
        return AttemptCarryover(cases=past.cases, skips=past.skips)
    return replace(past, rank_faults=0, restarts=0)


def continued_edition(run_dir: Path) -> Edition | None:
    """Return the edition that a launch with the same command would join or continue. Any agent may call this."""
    with suppress(OSError, msgspec.MsgspecError):
        attempts = [path for path in run_dir.glob("attempt-*") if path.name.removeprefix("attempt-").isdigit()]
        latest = sorted(attempts, key=lambda path: int(path.name.removeprefix("attempt-")))[-1:]
        for attempt in (run_dir, *latest):
            counts = attempt / COUNTS
            if not counts.exists():
                continue
            end = JobEnd.read(attempt / VERDICT)
            is_killed = end is None or (attempt / STEP_DIRECTORY / KILLED).exists()
            if not is_killed and end is not None and end.code not in (*REQUEUE_CODES, ExitCode.TERMINATED):
                return None
            return decode_versioned(read_limited(counts), StoredCounts, counts).past.edition
    return None


def committed_home(directory: RunDirectory) -> str | None:
    """Return the directory to which the latest attempt has committed a step, whether or not it is archived yet."""
    for attempt in filter(None, (directory.path, directory.last_attempt())):
        counts = attempt / directory.counts.name
        with suppress(OSError, JournalError, ValueError, msgspec.MsgspecError):
            committed = decode_versioned(read_limited(counts), StoredCounts, counts).past.committed
            return None if committed is None else committed.home
    return None


def _may_count_stop(stored: StoredCounts) -> bool:
    """Whether the release that wrote the counts may have taken a stop for the completion of a function."""
    return not stored.knows_stops and stored.past.function > 0


def _migrated(stored: StoredCounts, end: JobEnd) -> AttemptCarryover:
    """Return the stored history, with a `stopped_step` if it needs one."""
    past = stored.past
    if not _may_count_stop(stored):
        return past
    # `past.step` is that of the stop's checkpoint, if the checkpoint was completed after the function had returned.
    steps = [past.step, end.safe_step]
    framework_function, framework_step = stored.framework_saved
    if framework_function == past.function - 1:
        steps.append(framework_step)
    if past.function == 1:  # otherwise the failure may have been in a still earlier function
        steps.append(past.failed_at)
    return replace(past, stopped_step=max(steps))


def _after_kill(stored: StoredCounts, end: JobEnd) -> AttemptCarryover:
    """Count the retry that an attempt could not ask for, because srun has killed it."""
    past = _migrated(stored, end)
    if past.is_exceeded_by(stored.framework_saved):
        past = replace(past.advanced_to(stored.framework_saved), retries=0)
    retries = past.retries + 1
    if _may_count_stop(stored):
        # The file cannot show the killed attempt's progress, and a doubt must not keep the next one from training.
        retries = max(past.retries, 1)
    return replace(past, retries=retries, was_killed=True, rank_faults=0, restarts=0, carried_restarts=0)


# ---- attempts with journal format 1 -------------------------------------------------------------------------------


class _FirstEvent(msgspec.Struct):
    past: AttemptCarryover = AttemptCarryover()


class _OldLogLine(msgspec.Struct):
    """The keys of `perdure.jsonl` that bear on the counts."""

    time: datetime
    event: str
    text: str
    step: int | None = None
    faults: int | None = None


class _OldCounts:
    """Accumulates an attempt's counts from its log."""

    def __init__(self, inherited: AttemptCarryover) -> None:
        self._inherited = inherited
        self._retries = Retries()
        self._retries.follow(inherited)
        self._reached: tuple[int, int] = (0, -1)
        """The function and step, as in `AttemptCarryover`."""
        self._reached_at_restart: tuple[int, int] = (0, -1)
        self._running_since: datetime | None = None
        self._rank_faults = self._restarts = 0
        self._has_injected = False

    def take(self, line: _OldLogLine) -> None:
        function = self._reached[0]
        if line.event in ("checkpoint", "local_save") and line.step is not None:
            self._reached = max(self._reached, (function, line.step))
        elif line.event == "complete":
            self._reached = function + 1, -1
        elif line.event in ("fault", "hang"):
            step = int(found[-1]) if (found := re.findall(r", step (\d+)", line.text)) else -1
            self._reached = max(self._reached, (function, step))
            if self._running_since is not None:  # the round's first fault
                self._retries.failed(step, (line.time - self._running_since).total_seconds())
            self._running_since = None
        elif line.event in ("running", "recovered"):
            self._running_since = line.time
            if line.faults is not None and line.faults > self._rank_faults:
                self._restarts = 1 + (self._restarts if self._reached <= self._reached_at_restart else 0)
                self._rank_faults, self._reached_at_restart = line.faults, self._reached
        elif line.event == "ending" and re.search(r": retry \d+.*\(num_job_retries_on_failure\)", line.text):
            self._retries.ask(None, self._reached)
        self._has_injected = self._has_injected or line.event == "chaos"

    def result(self) -> AttemptCarryover:
        return replace(
            self._retries.for_next_attempt(self._reached),
            simulated=self._inherited.simulated or self._has_injected,
            cases=self._inherited.cases,
            rank_faults=self._rank_faults,
            restarts=self._restarts,
        )


def _counts_of_format_1(journal: Path, log: Path) -> AttemptCarryover:
    first = next((payload for _, payload in read_records(journal)), None)
    counts = _OldCounts(
        msgspec.msgpack.decode(first, type=tuple[float, _FirstEvent])[1].past if first else AttemptCarryover()
    )
    if log.exists():
        with log.open("rb") as file:
            for line in filter(None, map(_decode_line, limited_lines(file))):
                counts.take(line)
    return counts.result()


def _decode_line(line: bytes) -> _OldLogLine | None:
    try:
        return msgspec.json.decode(line, type=_OldLogLine)
    except msgspec.MsgspecError:
        return None  # a killed controller may have left half a line
