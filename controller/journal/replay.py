"""Connects the core to its journal: replay the journal at startup, and append each event before the core handles it."""

from collections.abc import Sequence
from pathlib import Path

import msgspec
import trio

from ...protocol.exit_codes import ExitCode
from ...protocol.host.text import counted
from ...protocol.log_events.processes import JournalEvent
from ...protocol.run_files.verdict import JobEnd
from ..core.job import Job
from ..core.state.commands import Command
from ..core.state.events import Event, JournalEntry
from ..core.state.retries import Past
from ..log.logbook import Logbook
from .format import JournalError
from .journal import Journal, read_records
from .run_directory import RunDirectory

SYNC_TIMEOUT_S = 5.0
"""Timeout for a sync. After it, the job continues and the number of unsynced bytes is logged."""

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(JournalEntry)


def decode_entry(payload: bytes) -> JournalEntry:
    """Decode the payload of one journal record."""
    return _decoder.decode(payload)


def replay(path: Path, job: Job) -> int:
    """Apply all events of the journal at `path` to a new `job` and return their number. Raises JournalError."""
    count = 0
    for offset, payload in read_records(path):
        try:
            entry = decode_entry(payload)
        except msgspec.MsgspecError as error:
            text = f"{path}: the record at offset {offset} cannot be decoded by this version of perdure: {error}"
            fix = "use the version that wrote the journal, or move it away to start the job without its history"
            raise JournalError(f"{text}; {fix}") from None
        job.on(entry.event, entry.now)
        count += 1
    return count


REQUEUE_CODES = (ExitCode.REQUEUE, ExitCode.CONTROLLER_LOST)
"""Exit codes after which the next attempt continues the retry count: the attempt asked to be requeued, or all its
processes were killed. Any other code is final, so a new start implies that the user fixed something."""

REJECTED_RESULT_CODES = (ExitCode.RESUME_TO_DISAMBIGUATE, ExitCode.FAILED_VALIDATION)
"""Exit codes for a rejected result. The next attempt inherits only the suspected silent data corruption cases."""


def past_of(directory: RunDirectory, logbook: Logbook) -> Past:
    """Return the state that this attempt inherits from earlier attempts."""
    folder = directory.last_attempt()
    try:
        end = JobEnd.read(folder / directory.verdict.name) if folder is not None else None
        if folder is None or end is None or end.code not in (*REQUEUE_CODES, *REJECTED_RESULT_CODES):
            return Past()
        previous = Job()
        replay(folder / directory.journal.name, previous)
    except Exception as error:  # includes bugs in the core: one that ended that attempt must not end every later one
        why = f"{type(error).__name__}: {error}"
        text = f"the retry count is reset, because the previous attempt's journal cannot be replayed: {why}"
        logbook.line(JournalEvent(text, level="warning"))
        return Past()
    past = previous.state.past
    return Past(cases=past.cases) if end.code in REJECTED_RESULT_CODES else past


class ReplayedJob:
    """A job's core state machine, restored from its journal. The constructor raises JournalError."""

    def __init__(self, directory: RunDirectory, job_id: str, attempt: int, logbook: Logbook) -> None:
        self.job = Job()
        self._log = logbook
        self._failing = False
        self.journal = Journal.open(directory.journal, job_id, attempt)
        if self.journal.cut:
            text = f"removed a partially written record ({counted(self.journal.cut, 'byte')})"
            logbook.line(JournalEvent(f"{text} from the end of the journal", level="warning"))
        self.recovered = replay(directory.journal, self.job)

    def take(self, events: Sequence[Event], now: float) -> list[Command]:
        """Append `events` to the journal, apply them, and return the commands to send after `make_safe`."""
        if not events:
            return []
        try:
            self.journal.append(*[_encoder.encode(JournalEntry(now, event)) for event in events])
        except JournalError as error:
            self._log_failure_once(str(error))
        return [command for event in events for command in self.job.on(event, now)]

    @property
    def is_safe(self) -> bool:
        """Whether the last `make_safe` synced all events to the journal on disk."""
        return not self._failing

    async def make_safe(self) -> None:
        """Sync the journal, waiting at most SYNC_TIMEOUT_S. Log an error if that fails."""
        safe = False
        if not self.journal.busy:  # if an earlier sync hangs, another would only tie up a thread
            with trio.move_on_after(SYNC_TIMEOUT_S):
                safe = await trio.to_thread.run_sync(self.journal.sync, abandon_on_cancel=True)
        if not safe:
            why = self.journal.trouble or f"no sync has finished within {SYNC_TIMEOUT_S:g} s"
            self._log_failure_once(f"the journal has {counted(self.journal.behind, 'unsynced byte')}: {why}")
        elif self._failing:
            self._failing = False
            self._log.line(JournalEvent("the journal is fully synced to disk again", level="warning"))

    def _log_failure_once(self, text: str) -> None:
        if not self._failing:
            self._failing = True
            consequence = "the job continues, but events that are not on disk will be lost if the controller dies"
            self._log.line(JournalEvent(f"{text}; {consequence}", level="error"))
