"""Connects the core to its journal: restore the state at startup, and store each event before its commands are sent.

Recovery loads the journal's snapshot and replays the short tail after it. That gives the predecessor's state only under
the predecessor's rules. Two checks ensure this: the header must name the same code (`snapshot.RULES`), and each batch
of events must have the outcome that was stored with it. Otherwise recovery raises `OtherRules`, and the job continues
as a new attempt (`counts.py`).
"""

import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from pathlib import Path

import msgspec
import trio

from ...protocol.blocking import wait_for
from ...protocol.host.text import counted
from ...protocol.log_events.processes import JournalEvent
from ...protocol.run_files.endpoint import Endpoint, EndpointError
from ..core.job import Job
from ..core.state.commands import Command
from ..core.state.events import Event, JournalEntry, Outcome
from ..core.state.phase import JobPhase
from ..log.logbook import Logbook
from .counts import encode_counts
from .format import JournalError, JournalHeader
from .journal import PRIVATE, Journal, new_header, read_header, reading, require_job
from .leadership import Leadership
from .run_directory import RunDirectory, RunDirectoryError
from .snapshot import RULES, SnapshotError, decode_state, take_snapshot
from .writer import JournalWriter

SYNC_TIMEOUT_S = 5.0
"""How long the job waits for one operation in the run directory. Afterwards it continues without the disk."""
CLOSE_TIMEOUT_S = 30.0
"""How long a controller that has ended the job waits for a frozen run directory."""

TAIL_BYTES = 2 << 20
TAIL_BYTES_PER_SLOT = 512
"""A snapshot is due when the events after the last one exceed both sizes, and that snapshot's. Replaying 2 MiB takes
under a second."""
POSTPONE_FACTOR = 4
"""During a recovery, a snapshot waits until the tail is this many times too long, because encoding blocks the loop."""
SNAPSHOT_RETRY_S = 2.0

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(JournalEntry)


class OtherRules(JournalError):
    """Another version of perdure wrote the journal, so this one cannot restore its state."""


def decode_entry(payload: bytes) -> JournalEntry:
    """Decode the payload of one journal record."""
    return _decoder.decode(payload)


def require_own_journal(path: Path, job_id: str) -> JournalHeader | None:
    """Return the journal's header, or None without a journal. Raise JournalError if `job_id` cannot continue it."""
    if not path.exists() or (path.is_file() and path.stat().st_size == 0):
        return None
    header = read_header(path)
    require_job(path, header, job_id)
    _require_rules(header)
    return header


def _require_rules(header: JournalHeader) -> None:
    if header.rules != RULES:
        raise OtherRules(f"another version of perdure left attempt {header.attempt} unfinished")


def _outcome(job: Job, commands: int) -> Outcome:
    return job.state.phase.value, job.state.round.index, commands, job.deadline()


def replay(path: Path, job: Job) -> int:
    """Bring a new `job` to the state of the journal at `path`. Return the number of events. Raises JournalError."""
    count = commands = 0
    with reading(path) as reader:
        _require_rules(reader.header)
        other = f"attempt {reader.header.attempt} was left unfinished by a perdure with other rules"
        try:
            if reader.snapshot:
                job.state = decode_state(reader.snapshot).state
        except SnapshotError as error:
            raise OtherRules(f"{other}: its snapshot cannot be loaded ({error})") from None
        for offset, payload in reader:
            try:
                entry = decode_entry(payload)
            except msgspec.MsgspecError as error:
                raise OtherRules(f"{other}: the record at offset {offset} cannot be decoded ({error})") from None
            commands = len(job.on(entry.event, entry.now))
            count += 1
            if entry.outcome is not None and entry.outcome != _outcome(job, commands):
                raise OtherRules(f"{other}: the event at offset {offset} of its journal now has another outcome")
    return count


class ReplayedJob:
    """A job's core state machine, restored from its journal, and this controller's ticket to lead the job.

    The constructor blocks, and raises JournalError, RunDirectoryError or Superseded. Afterwards only `close` blocks,
    and the async methods raise Superseded once a newer controller has taken over.
    """

    def __init__(
        self, directory: RunDirectory, job_id: str, attempt: int, logbook: Logbook, *, is_successor: bool = False
    ) -> None:
        """`is_successor` states that the attempt has had a controller, even if no file shows that."""
        self.job = Job()
        self._directory = directory
        self._log = logbook
        self._failing = False
        self._counts = b""
        self._checking: Future[None] | None = None
        header = require_own_journal(directory.journal, job_id)
        above = max(_published_incarnation(directory, attempt), int(is_successor))
        leadership = self._take_ticket(attempt, above, is_first=header is None)
        if header is not None:
            with suppress(OSError):
                directory.journal.chmod(directory.journal.stat().st_mode)  # discards a cached, outdated size
        self.recovered = replay(directory.journal, self.job) if header is not None else 0
        """The number of events that were replayed after the snapshot."""
        if self.job.state.incarnation >= leadership.incarnation:  # the tickets were purged
            leadership = self._take_ticket(attempt, self.job.state.incarnation, is_first=False)
        self.incarnation = leadership.incarnation
        file = None
        if header is None:
            file = Journal.open(directory.journal, job_id, attempt)
        elif leadership.follows_the_dead:  # appending needs no snapshot, and no space beyond what is preallocated
            with suppress(JournalError):
                file = Journal.open(directory.journal, job_id, attempt)
        if file is not None and file.cut:
            self._warn(f"removed a partially written record ({counted(file.cut, 'byte')}) from the end of the journal")
        self._tail_bytes = file.end if file is not None else 0
        self.journal = JournalWriter(directory, leadership, header or new_header(job_id, attempt), file)
        if file is None:  # replace the journal before any agent finds this controller
            self._snapshot()
            wait([self.journal.sync()], CLOSE_TIMEOUT_S)

    def _take_ticket(self, attempt: int, above: int, *, is_first: bool) -> Leadership:
        try:
            return Leadership(self._directory.path, attempt, above, is_first=is_first)
        except OSError as error:
            raise RunDirectoryError(f"cannot write into {self._directory.path}: {error.strerror}") from error

    def take(self, events: Sequence[Event], now: float) -> list[Command]:
        """Apply `events`, queue them for the journal, and return the commands to send after `make_safe`."""
        if not events:
            return []
        job = self.job
        commands = list[Command]()
        outcome = None
        try:
            for event in events[:-1]:
                commands += job.on(event, now)
            last = job.on(events[-1], now)
            commands += last
            outcome = _outcome(job, len(last))
        finally:  # an event that crashes the core is stored too, so that the crash can be reproduced
            payloads = [_encoder.encode(JournalEntry(now, event)) for event in events[:-1]]
            payloads.append(_encoder.encode(JournalEntry(now, events[-1], outcome)))
            size = sum(map(len, payloads))
            self.journal.append(payloads, size)
        self._tail_bytes += size
        if self._tail_bytes > TAIL_BYTES and self._is_tail_too_long():
            self._snapshot()
        return commands

    def _is_tail_too_long(self) -> bool:
        state = self.job.state
        limit = max(TAIL_BYTES, TAIL_BYTES_PER_SLOT * state.roster.size, self.journal.snapshot_bytes)
        is_quiet = state.phase is JobPhase.RUNNING and not state.round.to_enter
        return not self.journal.has_gap and self._tail_bytes > limit * (1 if is_quiet else POSTPONE_FACTOR)

    def _close_gap(self) -> None:
        """Start a snapshot if the journal lacks events, unless the disk is frozen or has just refused one."""
        may_retry = time.monotonic() >= self.journal.snapshot_failed_at + SNAPSHOT_RETRY_S
        if self.journal.has_gap and may_retry and self._patience_s() > 0:
            self._snapshot()

    def _snapshot(self) -> None:
        if self.journal.is_snapshotting:
            return
        self._tail_bytes = 0
        try:
            self.journal.restart_from(take_snapshot(self.job))
        except SnapshotError as error:
            self.journal.snapshot_failed_at = time.monotonic()
            self._warn(f"cannot take a snapshot: {error}; retrying later")

    @property
    def is_safe(self) -> bool:
        """Whether the last `make_safe` synced all events to the journal on disk."""
        return not self._failing

    async def make_safe(self) -> None:
        """Sync the journal and confirm the leadership, waiting at most SYNC_TIMEOUT_S. Log an error if that fails."""
        self._close_gap()
        # While the thread is stuck, further requests would only pile up.
        self._report(self._patience_s() > 0 and await self._finishes(self.journal.sync()))

    async def maintain(self, renew_lease: Callable[[], bool] | None = None) -> None:
        """Check and repair the run directory, and store the retry counts. Call this once per `leadership.BEAT_S`.

        Args:
            renew_lease: If given, the controller renews its lock and its heartbeat, so that no other one takes over.
        """
        if self._checking is None or self._checking.done():
            self._checking = self.journal.check(renew_lease)
            self.store_counts()
        is_done = await self._finishes(self._checking)
        if is_done and (self._failing or self.journal.has_gap):
            await self.make_safe()
        else:
            self._report(is_done)

    def store_counts(self) -> None:
        """Queue `retries.json` for writing, if the counts have changed."""
        if self.job.state.incarnation and (counts := encode_counts(self.job.state)) != self._counts:
            self._counts = counts
            self.journal.keep(self._directory.counts.name, counts, PRIVATE)

    async def publish(self, path: Path, content: bytes) -> None:
        """Write a file of the run directory and keep it there. A failure is logged, and the write is retried."""
        if await self._finishes(self.journal.keep(path.name, content)):
            self._log_notices()
        else:
            self._report(is_done=False)

    def close(self) -> bool:
        """Store everything and close the journal. Return False if the run directory is frozen. Raises Superseded."""
        if self.journal.is_closed:
            return True
        # After losing agents, this controller may be cut off itself. Its exit would then end its successor's job.
        state = self.job.state
        may_be_cut_off = state.code and state.roster.agents_not_lost() < len(state.roster.agents)
        timeout_s = max(CLOSE_TIMEOUT_S, state.settings.controller_timeout if may_be_cut_off else 0.0)
        deadline = time.monotonic() + timeout_s
        self.store_counts()
        if wait([self.journal.sync()], timeout_s).done and self.journal.has_gap:
            self._snapshot()
        is_done = self.journal.close(deadline - time.monotonic())
        self._report(is_done)
        return is_done

    def _patience_s(self) -> float:
        since = self.journal.busy_since
        return SYNC_TIMEOUT_S - (time.monotonic() - since if since is not None else 0.0)

    async def _finishes(self, task: Future[None]) -> bool:
        """Wait for a task of the writer's thread, and return whether it finished in time."""
        done = trio.Event()
        token = trio.lowlevel.current_trio_token()

        def wake(_: object) -> None:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(done.set)

        if (patience_s := self._patience_s()) > 0:
            task.add_done_callback(wake)
            await wait_for(done, patience_s)
        return task.done()

    def _report(self, is_done: bool) -> None:
        """Log changes in the journal's health. `is_done` is whether the last operation finished in time."""
        self._log_notices()
        trouble = self.journal.trouble
        if not is_done:
            trouble = f"the run directory {self._directory.path} has not responded for {SYNC_TIMEOUT_S:g} s"
        elif self.journal.has_gap:
            trouble = trouble or "events are missing from the journal"
        if trouble and not self._failing:
            consequence = "the job continues, but events that are not on disk will be lost if the controller dies"
            self._log.line(JournalEvent(f"{trouble}; {consequence}", level="error"))
        elif self._failing and not trouble:
            self._warn("the journal is fully synced to disk again")
        self._failing = bool(trouble)

    def _log_notices(self) -> None:
        if self.journal.superseded is not None:
            raise self.journal.superseded
        while not self.journal.notices.empty():
            self._log.line(self.journal.notices.get())

    def _warn(self, text: str) -> None:
        self._log.line(JournalEvent(text, level="warning"))


def _published_incarnation(directory: RunDirectory, attempt: int) -> int:
    """Return the incarnation that agents may know from `endpoint.json`, or 0."""
    with suppress(EndpointError):
        if (endpoint := Endpoint.read(directory.endpoint)) is not None and endpoint.attempt == attempt:
            return endpoint.incarnation
    return 0
