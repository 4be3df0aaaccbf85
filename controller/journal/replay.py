"""The core and its journal: that is replayed at the start, and every event is written before the core gets it."""

from collections.abc import Sequence
from pathlib import Path

import msgspec
import trio

from ...protocol.exit_codes import ExitCode
from ...protocol.host.text import counted
from ...protocol.verdict import JobEnd
from ..core.job import Job
from ..core.state.commands import Command
from ..core.state.events import Event, JournalEntry
from ..core.state.retries import Past
from ..log.logbook import Logbook
from .format import JournalError
from .journal import Journal, read_records
from .run_directory import RunDirectory

SYNC_TIMEOUT_S = 5.0
"""The job does not wait longer for the disk; the log then says what is not on it."""

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(JournalEntry)


def decode_entry(payload: bytes) -> JournalEntry:
    """One record of a journal."""
    return _decoder.decode(payload)


def replay(path: Path, job: Job) -> int:
    """Tell a new `job` all events of a journal; how many they were. Raises JournalError."""
    count = 0
    for offset, payload in read_records(path):
        try:
            entry = decode_entry(payload)
        except msgspec.MsgspecError as error:
            text = f"{path}: the record at offset {offset} is no event of this version: {error}"
            mend = "go on with the perdure that wrote it, or move it away to start the job without its past"
            raise JournalError(f"{text}; {mend}") from None
        job.on(entry.event, entry.now)
        count += 1
    return count


QUEUED_AGAIN = (ExitCode.REQUEUE, ExitCode.CONTROLLER_LOST)
"""How an attempt ended that the next one continues: it asked for that, or all of it was killed at once. Any other end
is final: whoever starts the job again has mended something, and the count begins anew."""

OF_RESULTS = (ExitCode.RESUME_TO_DISAMBIGUATE, ExitCode.FAILED_VALIDATION)
"""And how one ended by a result that was rejected: the next one knows the case, and nothing else of it."""


def past_of(directory: RunDirectory, logbook: Logbook) -> Past:
    """What the attempts before this one hand on to it."""
    folder = directory.last_attempt()
    try:
        end = JobEnd.read(folder / directory.verdict.name) if folder is not None else None
        if folder is None or end is None or end.code not in (*QUEUED_AGAIN, *OF_RESULTS):
            return Past()
        before = Job()
        replay(folder / directory.journal.name, before)
    except (
        Exception
    ) as error:  # also of the core's own: a defect that has ended that attempt must not end each further one
        why = f"{type(error).__name__}: {error}"
        text = f"retries are counted anew, since the journal of the attempt before cannot be replayed: {why}"
        logbook.line("journal", text, level="warning")
        return Past()
    past = before.state.past
    return Past(cases=past.cases) if end.code in OF_RESULTS else past


class ReplayedJob:
    """The core of a job, with its journal. Raises JournalError."""

    def __init__(self, directory: RunDirectory, job_id: str, attempt: int, logbook: Logbook) -> None:
        self.job = Job()
        self._log = logbook
        self._trouble = False
        self.journal = Journal.open(directory.journal, job_id, attempt)
        if self.journal.cut:
            logbook.line(
                "journal",
                f"cut {counted(self.journal.cut, 'byte')} of a half-written record at the end",
                level="warning",
            )
        self.recovered = replay(directory.journal, self.job)

    def take(self, events: Sequence[Event], now: float) -> list[Command]:
        """Write events to the journal and pass them to the core. Its commands may be sent after `make_safe`."""
        if not events:
            return []
        try:
            self.journal.append(*[_encoder.encode(JournalEntry(now, event)) for event in events])
        except JournalError as error:
            self._complain(str(error))
        return [command for event in events for command in self.job.on(event, now)]

    @property
    def is_safe(self) -> bool:
        """Whether the last `make_safe` has brought all events to the disk."""
        return not self._trouble

    async def make_safe(self) -> None:
        """Bring all events to the disk, for at most SYNC_TIMEOUT_S; log an error if that fails."""
        safe = False
        if not self.journal.busy:  # else an earlier sync hangs: a further one would only take a thread, and wait
            with trio.move_on_after(SYNC_TIMEOUT_S):
                safe = await trio.to_thread.run_sync(self.journal.sync, abandon_on_cancel=True)
        if not safe:
            why = self.journal.trouble or f"no sync has finished within {SYNC_TIMEOUT_S:g} s"
            self._complain(f"the journal is {counted(self.journal.behind, 'byte')} behind: {why}")
        elif self._trouble:
            self._trouble = False
            self._log.line("journal", "the journal is complete on disk again", level="warning")

    def _complain(self, text: str) -> None:
        if not self._trouble:
            self._trouble = True
            lost = "the job goes on, but a controller that dies now forgets what is not on disk"
            self._log.line("journal", f"{text}; {lost}", level="error")
