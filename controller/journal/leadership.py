"""Keeps an older controller from writing into the run directory, without relying on file locks.

A file server drops the locks of a node that is cut off, and a mount may have local locks or none. So each controller
also creates a *ticket*, the directory `leaders/ATTEMPT.INCARNATION`. This needs only an atomic mkdir and rename:

1. A new controller creates its ticket, deletes all older tickets, and only then reads the journal.
2. A controller replaces a file by writing it inside its ticket and renaming it into place. Once the ticket is deleted,
   the file server refuses that rename, however long the controller was suspended just before it.
3. A new controller replaces the journal too, so its predecessor can append only to a file without a name.
4. A controller lists the tickets after each sync, before it acts, and once per second. If it finds a newer one, it
   steps down. Either the new controller reads an event, or the old one sees the new ticket and does not act on that
   event.

A ticket that is missing while there is no newer one was purged, and is created again.

The file `holder` in the ticket has a heartbeat counter. No controller takes over while the counter advances. Otherwise
the two halves of a partitioned job, whose locks do not exclude each other, would take the job from each other in turns.
"""

import contextlib
import os
import re
import time
from pathlib import Path

import msgspec

from ...protocol.host.files import FULL, delete_tree, new_file, sync_directory
from ...protocol.host.limited_reads import read_limited
from ...protocol.host.lookup import refresh_lookup
from ...protocol.host.process_id import ProcessId, boot_id, is_alive, this_process
from ...protocol.run_files.versions import decode_versioned

NAME = "leaders"

BEAT_S = 1.0
"""The interval of the leader's heartbeat, and of its checks of the run directory."""
STALE_S = 3.0
"""A leader whose heartbeat has not changed for this long may be replaced."""
POLL_S = 0.1
"""The interval between reads of a heartbeat. A watch counts them, so that a pause of the file server is no evidence."""

Term = tuple[int, int]
"""A controller's attempt and incarnation. Greater is newer."""


class Superseded(Exception):
    """A newer controller leads the job, so this one must stop at once."""


class TicketHolder(msgspec.Struct, frozen=True):
    """The content of a ticket's `holder` file."""

    process: ProcessId
    pid_namespace: int
    beats: int
    version: int = 1

    @property
    def is_dead(self) -> bool:
        """Whether the process is certainly gone, which is known only on its host."""
        here = (self.process.boot, self.pid_namespace) == (boot_id(), _pid_namespace())
        return here and not is_alive(self.process)


def _pid_namespace() -> int:
    return os.stat("/proc/self/ns/pid").st_ino


def _read_holder(ticket: Path) -> TicketHolder | None:
    try:
        return decode_versioned(read_limited(ticket / "holder"), TicketHolder, ticket)
    except (OSError, msgspec.MsgspecError):
        return None


def _list_tickets(directory: Path) -> dict[str, Term]:
    """Return the term of each entry by its name. The remains of an interrupted deletion count as the oldest."""
    try:
        names = os.listdir(directory)
    except FileNotFoundError:
        refresh_lookup(directory)
        return {}
    return {name: (int(m[1]), int(m[2])) if (m := re.fullmatch(r"(\d+)\.(\d+)", name)) else (0, 0) for name in names}


def read_heartbeats(run_dir: Path) -> dict[str, TicketHolder | None]:
    """Return the holder of each ticket by the ticket's name. The result changes with every heartbeat of a leader."""
    directory = run_dir / NAME
    return {name: _read_holder(directory / name) for name in _list_tickets(directory)}


def live_leader(run_dir: Path, attempt: int, watch_s: float = STALE_S, now: float = 0.0) -> Term | None:
    """Return the term of another controller that leads `attempt` or a later one and whose heartbeat advances.

    Args:
        watch_s: How long to wait for a heartbeat. There is no wait if the holder is known to be dead.
        now: The file system's current time, if known. A heartbeat that is much older needs no wait either.
    """
    directory = run_dir / NAME
    polls_left = watch_s / POLL_S
    first: tuple[str, TicketHolder | None] | None = None
    while tickets := {name: term for name, term in _list_tickets(directory).items() if term[0] >= attempt}:
        name = max(tickets, key=tickets.__getitem__)
        holder = _read_holder(directory / name)
        is_gone = holder is not None and (holder.is_dead or holder.process == this_process())
        if is_gone or (run_dir / "verdict.json").exists():
            break
        first = first or (name, holder)
        if first != (name, holder):
            return tickets[name]
        with contextlib.suppress(OSError):
            if now - (directory / name / "holder").stat().st_mtime > 2 * watch_s:  # allows for cached attributes
                break
        if polls_left <= 0:
            break
        polls_left -= 1
        time.sleep(POLL_S)
    return None


class Leadership:
    """This controller's ticket for a run directory. All methods block, and raise Superseded or OSError."""

    def __init__(self, run_dir: Path, attempt: int, above: int = 0, *, is_first: bool = False) -> None:
        """Take the next incarnation of `attempt`. On a full disk the ticket may be incomplete until a later `verify`.

        Args:
            above: The highest incarnation that is known from elsewhere.
            is_first: The attempt has no journal yet, so tickets of other attempts are stale even with a higher number.
        """
        self._run_dir = run_dir
        self._directory = run_dir / NAME
        self._beats = 0
        self._mode = run_dir.stat().st_mode & 0o777
        tickets = _list_tickets(self._directory)
        self.incarnation = 1 + max([above, *(number for of, number in tickets.values() if of == attempt)])
        self._term = attempt, self.incarnation
        self.path = self._directory / f"{attempt}.{self.incarnation}"
        holders = [_read_holder(self._directory / name) for name in tickets]
        self.follows_the_dead = bool(holders) and all(holder is not None and holder.is_dead for holder in holders)
        """Whether all earlier controllers are certainly dead, so that none can append to the journal any more."""
        if is_first:
            self._delete([name for name, term in tickets.items() if term > self._term])
        try:
            self._take_ticket([name for name, term in tickets.items() if term < self._term])
        except OSError as error:
            if error.errno not in FULL:
                raise

    def _take_ticket(self, older: list[str]) -> None:
        self._directory.mkdir(0o755, exist_ok=True)
        try:
            self.path.mkdir(0o755)
        except FileExistsError:
            raise Superseded(f"another controller has claimed incarnation {self.incarnation} first") from None
        except OSError as error:
            if error.errno not in FULL:
                raise
            if self.follows_the_dead and older:  # a dead controller needs no fence, and a rename needs no space
                os.rename(self._directory / older[0], self.path)
                _overwrite(self.path / "holder", b"", 0o644)
            else:
                self._delete(older)  # frees as much space as the ticket needs
        self.verify()
        self.beat()

    def verify(self) -> bool:
        """Check that this controller still leads, and delete older tickets. Return whether its ticket was missing."""
        tickets = self._newest_tickets()
        is_missing = self.path.name not in tickets
        if is_missing:
            self._run_dir.mkdir(self._mode, parents=True, exist_ok=True)
            self._directory.mkdir(0o755, exist_ok=True)
            self.path.mkdir(0o755, exist_ok=True)
            tickets = self._newest_tickets()  # a successor that came in between has not seen the ticket
        self._delete([name for name in tickets if name != self.path.name])
        return is_missing

    def _newest_tickets(self) -> dict[str, Term]:
        tickets = _list_tickets(self._directory)
        attempt, incarnation = newest = max(tickets.values(), default=self._term)
        if newest > self._term:
            of = f" of attempt {attempt}" if attempt != self._term[0] else ""
            raise Superseded(f"controller incarnation {incarnation}{of} took over")
        return tickets

    def _delete(self, names: list[str]) -> None:
        if problems := [problem for name in names for problem in delete_tree(self._directory / name)]:
            raise OSError(0, problems[0])

    def beat(self) -> None:
        """Advance the heartbeat. The file is overwritten in place, which a full disk allows."""
        ours = this_process()
        found = _read_holder(self.path)
        if found is not None and found.process != ours:
            raise Superseded(f"the run directory was removed, and process {found.process.pid} has started a job in it")
        self._beats += 1
        _overwrite(self.path / "holder", msgspec.json.encode(TicketHolder(ours, _pid_namespace(), self._beats)), 0o644)

    def install(self, name: str) -> None:
        """Move the synced file `name` from the ticket into the run directory."""
        os.rename(self.path / name, self._run_dir / name)
        sync_directory(self._run_dir)

    def write(self, name: str, content: bytes, mode: int = 0o644) -> None:
        """Replace the JSON file `name` in the run directory: atomically, or in place if the disk is full."""
        try:
            self.verify()
            with new_file(self.path / name, mode, alone=True) as file:
                file.write(content)
            self.install(name)
        except OSError as error:
            self._newest_tickets()  # raises if the error came from a successor
            if error.errno not in FULL or not (self._run_dir / name).exists():
                raise
            _overwrite(self._run_dir / name, content, mode)


def _overwrite(path: Path, content: bytes, mode: int) -> None:
    """Write JSON over a small file in one call, padded with spaces so that the file keeps its block."""
    fd = os.open(path, os.O_WRONLY | os.O_CREAT, mode)
    try:
        os.pwrite(fd, content.ljust(os.fstat(fd).st_size), 0)
    finally:
        os.close(fd)
