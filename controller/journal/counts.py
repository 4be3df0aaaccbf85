"""The retry counts that one attempt of a job passes to the next: `retries.json` in the run directory.

The controller rewrites the file within a second of every change. The next attempt therefore replays nothing, and does
not depend on the rules or the length of the previous attempt's journal.
"""

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from ...protocol.exit_codes import ExitCode
from ...protocol.host.files import OUTAGE
from ...protocol.host.limited_reads import read_limited
from ...protocol.host.ownership import in_pod
from ...protocol.log_events.processes import JournalEvent
from ...protocol.run_files.step_files import KILLED, STEP_DIRECTORY
from ...protocol.run_files.verdict import JobEnd
from ...protocol.run_files.versions import decode_versioned, encode_readable
from ..core.policies.results.stored_cases import REJECTED_RESULT_CODES
from ..core.state.editions import Edition
from ..core.state.job_state import JobState
from ..core.state.retries import AttemptCarryover
from ..core.state.training import CommittedStep
from ..log.logbook import Logbook
from .format import JournalError
from .journal import read_header
from .migrations import counts_of_format_1, without_miscounted_stop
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
    """Whether `past.function` leaves out a function that has returned for a stop. See `migrations.py`."""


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
            return _after_kill(_read_counts(last_attempt, end))
        if end.code == ExitCode.TERMINATED and counts.exists():
            return _read_counts(last_attempt, end).past.of_stops
        if end.code not in (*REQUEUE_CODES, *REJECTED_RESULT_CODES):
            return AttemptCarryover()
        journal = last_attempt / directory.journal.name
        if not counts.exists() and read_header(journal).format == 1:
            past = counts_of_format_1(journal, last_attempt / directory.log_json.name, end)
        else:
            past = _read_counts(last_attempt, end).past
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
    """Return the edition that a launch with the same command would join or continue. Raises OSError in an outage."""
    end, past = _latest_counts(run_dir)
    if end is not None and end.code not in (*REQUEUE_CODES, ExitCode.TERMINATED):
        return None
    if past.edition is None or not (past.edition.launches or past.edition.requeued_commands):
        return None
    return past.edition


def committed_home(run_dir: Path) -> str | None:
    """Return the directory to which the latest attempt has committed a step."""
    with suppress(OSError):
        _, past = _latest_counts(run_dir)
        return None if past.committed is None else past.committed.home
    return None


def _latest_counts(run_dir: Path) -> tuple[JobEnd | None, AttemptCarryover]:
    """Return the latest attempt's exit status, unless it was killed, and its counts. Raises OSError in an outage.

    Any agent may call this, also while the controller archives that attempt. So this follows the files in the order in
    which `RunDirectory.rotate_finished` moves them, and reads the exit status first, because that moves last.
    """
    end = None
    is_killed = False
    for attempt in _places_of_latest_attempt(run_dir):
        counts = attempt / COUNTS
        try:
            end = end or JobEnd.read(attempt / VERDICT)
            is_killed |= os.path.exists(attempt / STEP_DIRECTORY / KILLED)
            past = decode_versioned(read_limited(counts), StoredCounts, counts).past
        except FileNotFoundError:
            continue
        except (OSError, msgspec.MsgspecError) as error:
            if isinstance(error, OSError) and error.errno in OUTAGE:
                raise
            break
        return None if is_killed else end, past
    return None, AttemptCarryover()


def _places_of_latest_attempt(run_dir: Path) -> Iterator[Path]:
    yield run_dir
    found = (re.fullmatch(r"attempt-([0-9]+)(\.moving)?", path.name) for path in run_dir.glob("attempt-*"))
    if number := max((int(match[1]) for match in found if match), default=0):
        yield run_dir / f"attempt-{number}.moving"
        yield run_dir / f"attempt-{number}"


def _read_counts(attempt: Path, end: JobEnd) -> StoredCounts:
    """Return the counts that the archived `attempt` has left."""
    path = attempt / COUNTS
    data = read_limited(path)
    stored = decode_versioned(data, StoredCounts, path)
    return replace(stored, past=without_miscounted_stop(stored.past, end, data))


def _after_kill(stored: StoredCounts) -> AttemptCarryover:
    """Count the retry that an attempt could not ask for, because srun has killed it."""
    past = stored.past
    if past.is_exceeded_by(stored.framework_saved):
        past = replace(past.advanced_to(stored.framework_saved), retries=0)
    return replace(past, retries=past.retries + 1, was_killed=True, rank_faults=0, restarts=0, carried_restarts=0)
