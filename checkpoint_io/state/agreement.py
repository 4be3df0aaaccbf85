"""Which plain tensors and values do all ranks hold? Asked once for each new layout, of the round's store.

Only those may be shared out over the ranks. Every rank counts itself twice: among those whose list has the same digest,
then among all. Who completes the second count knows that the first one is complete too, and writes the answer down for
everybody. If all lists are the same, which is the rule, that makes a handful of store operations for each rank,
whatever the size of the world. If they are not, since a rank has something of its own (the state of its generator),
one rank lays down its list, as short digests, each adds what of it it lacks, and who comes last says that all have.

The answer is always the same on every rank that gets one. A rank that gets none, because another is late or the store
is gone, takes it that nothing is shared: its own plain tensors are then written twice, which is safe. If others had an
answer meanwhile, the rank still writes all that it holds, so nothing is missing.

The store is asked from a thread: torch's client waits in C++, where neither an interrupt of the round nor a deadline
reaches it. It also lets one call at a time through, so the connection should be one that nobody else uses.

The thread ends with its round (`Asking.end`): an interpreter that exits while a thread is in the client's C++ may be
aborted, and a job that has completed would end with the code of that. So it never waits there: it asks, and waits here.
A store that stands still in the middle of an answer would keep it there: then its connection is shut down.
A try to connect cannot be ended at all, and lasts for seconds if the store has died. The next round does not wait for
that: such a thread asks nothing afterwards, and is waited for before the process exits (`await_tries`).
"""

import hashlib
import os
import re
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from time import monotonic
from typing import Any

from torch.distributed import Store  # pyright: ignore[reportPrivateImportUsage]

from ...protocol.host.forking import BetweenForks
from .flatten import Flat

_PREFIX = "perdure/layout"
FIRST_PAUSE_S = 0.005
LONGEST_PAUSE_S = 0.5
"""Between two looks at the store."""
HANG_UP_S = 1.5
END_S = 6.0
"""How long the end of a round waits for the threads before it shuts their connection down, and after that. The second
is longer than one try to connect may take."""
OVER = "the round is over"
_BYTES = 12
"""Of the digest of one entry: enough for no two of a million entries to be taken for each other."""


@dataclass(frozen=True, slots=True)
class Agreement:
    """shared: the names of what all ranks hold.
    why: for the log, why that is not known; then it is empty.
    """

    shared: frozenset[str]
    why: str = ""


def digests_of_plain(flat: Flat, but: frozenset[str] = frozenset()) -> dict[bytes, str]:
    """Names by a digest of name, size, dtype and shape, of what is neither sharded nor replicated by a mesh, nor in
    `but`."""
    plain = [
        (fqn, tensor.numel() * tensor.itemsize, str(tensor.dtype), tuple(tensor.shape))
        for fqn, tensor in flat.tensors.items()
        if fqn not in flat.local and fqn not in but
    ]
    values = [(fqn, 0, "", ()) for fqn in flat.values if fqn not in but]
    return {hashlib.blake2b(repr(entry).encode(), digest_size=_BYTES).digest(): entry[0] for entry in plain + values}


class Asking:
    """What one round asks of its store. `end` is for the main thread; after it nothing is asked any more."""

    def __init__(self) -> None:
        self.over = threading.Event()
        self.until = inf
        """When the training thread waits for an answer: whoever has not come by then is not waited for, whatever the
        deadline of the question was."""
        self._threads: list[threading.Thread] = []
        self._connections: list[tuple[int, int]] = []
        """Descriptors of stores, and the inodes of their sockets: a descriptor may be another file's by and by."""
        self._connecting: set[threading.Thread] = set()
        self._wakeups: list[threading.Event] = []

    def start(self, thread: threading.Thread) -> None:
        # Listed first: an interrupt may come at any time, and one that runs must not be missed at the end.
        self._threads.append(thread)
        thread.start()

    def set_at_the_end(self, event: threading.Event) -> None:
        self._wakeups.append(event)
        if self.over.is_set():
            event.set()

    def connect(self, connect: Callable[[], Store], until: float = inf) -> BetweenForks | None:
        """The store; None if the round is over first. A try is short, and the store may come late: it is repeated.

        Raises RuntimeError if a try fails after `until`.
        """
        store = None
        # The thread looks at `over` after it is noted here and after it is not any more; `end` does it the other way
        # round. So one that is not waited for never uses the store.
        self._connecting.add(threading.current_thread())
        try:
            while store is None and not self.over.is_set():
                try:
                    store = BetweenForks(connect)
                except RuntimeError:
                    if monotonic() >= until:
                        raise
                    self.over.wait(LONGEST_PAUSE_S)
        finally:
            self._connecting.discard(threading.current_thread())
        if store is None or self.over.is_set():
            return None
        self._note_connection(store.inner)
        return store

    def _note_connection(self, store: object) -> None:
        """Torch has no way to close a store's connection, but says which it is."""
        for descriptor in map(int, re.findall(r"\bfd=(\d+)", repr(store))):
            with suppress(OSError):
                self._connections.append((descriptor, os.fstat(descriptor).st_ino))

    def end(self, hang_up_s: float = HANG_UP_S) -> bool:
        """Let the threads end, and wait for that; False if one is stuck in the client.

        hang_up_s: after so long the connections are shut down.
        """
        self.over.set()
        for event in self._wakeups:
            event.set()
        connecting = self._connecting.copy()
        _left_to_try[:] = filter(threading.Thread.is_alive, {*_left_to_try, *connecting})
        self._threads = [thread for thread in self._threads if thread not in connecting]
        ended = _join(self._threads, hang_up_s)
        if not ended:
            for descriptor, inode in self._connections:
                _hang_up(descriptor, inode)
            ended = _join(self._threads, END_S)
        self._connections.clear()
        return ended


def _join(threads: list[threading.Thread], within_s: float) -> bool:
    """Whether all have ended by then. One that has not begun to run is not waited for, and cannot be: it sees first of
    all that the round is over."""
    until = monotonic() + within_s
    for thread in threads:
        if thread is not threading.current_thread() and thread.is_alive():
            thread.join(max(until - monotonic(), 0.0))
    return not any(thread.is_alive() for thread in threads)


_left_to_try: list[threading.Thread] = []
"""Threads of rounds that are over."""


def await_tries() -> bool:
    """Wait for the threads that were connecting when their rounds ended; False if one is stuck in the client."""
    return _join(_left_to_try, END_S)


def _hang_up(descriptor: int, inode: int) -> None:
    with suppress(OSError):
        copy = os.dup(descriptor)
        if os.fstat(copy).st_ino != inode:
            os.close(copy)
            return
        with socket.socket(fileno=copy) as connection:
            connection.shutdown(socket.SHUT_RDWR)


class _Over(Exception):
    """The round is over."""


class _Late(Exception):
    """Other ranks have not come in time."""


class _Exchange:
    """Runs in its thread; `answer` is set once, `counted` is how many ranks had come when it was last known."""

    def __init__(
        self,
        connect: Callable[[], Store],
        names: dict[bytes, str],
        world_size: int,
        prefix: str,
        deadline_s: float,
        asking: Asking,
    ) -> None:
        self._connect = connect
        self._asking = asking
        self._over = asking.over
        self._names = names
        self._world_size = world_size
        self._prefix = prefix
        self._until = monotonic() + deadline_s
        self.answer: Agreement | None = None
        self.counted = 0
        self.done = threading.Event()

    def run(self) -> None:
        try:
            store = self._asking.connect(self._connect, self._until)
            self.answer = Agreement(frozenset(), OVER) if store is None else self._ask(store)
        except _Over:
            self.answer = Agreement(frozenset(), OVER)
        except _Late:
            self.answer = Agreement(frozenset(), self._missing())
        except RuntimeError as error:
            # Every error of a store is one, time-outs included.
            self.answer = Agreement(frozenset(), f"the round's store: {error}")
        finally:
            self.done.set()

    def _ask(self, store: Any) -> Agreement:
        digest = hashlib.blake2b(b"".join(sorted(self._names)), digest_size=16).hexdigest()
        same_key = f"{self._prefix}/{digest}"
        same = int(store.add(same_key, 1))
        if self._count(store, "all"):
            # All have counted themselves by digest before: the count of mine is final.
            same = int(store.add(same_key, 0))
            store.set(f"{self._prefix}/same", str(same))
        else:
            same = int(self._read(store, "same", "all"))
        if same == self._world_size:
            return Agreement(frozenset(self._names.values()))
        return self._compare(store)

    def _compare(self, store: Any) -> Agreement:
        """All have come, and not all hold the same."""
        # Whoever is the first: one list is as good as another.
        if int(store.add(f"{self._prefix}/lists", 1)) == 1:
            store.set(f"{self._prefix}/list", b"".join(sorted(self._names)))
        listed = _split(self._read(store, "list", "all"))
        if lacking := [each for each in listed if each not in self._names]:
            store.append(f"{self._prefix}/lacking", b"".join(lacking))
        if self._count(store, "compared"):
            store.append(f"{self._prefix}/lacking", b"")
            store.set(f"{self._prefix}/done", b"")
        else:
            self._read(store, "done", "compared")
        lacked = set(_split(store.get(f"{self._prefix}/lacking")))
        return Agreement(frozenset(self._names[each] for each in listed if each not in lacked))

    def _count(self, store: Any, key: str) -> bool:
        """Count this rank among those that have come so far; whether it is the last one."""
        self.counted = int(store.add(f"{self._prefix}/{key}", 1))
        return self.counted == self._world_size

    def _read(self, store: Any, key: str, counter: str) -> bytes:
        """What another rank writes down.

        counter: of those who have come so far.
        """
        pause = FIRST_PAUSE_S
        # Asked again and again: the client's own wait cannot be ended, and prints a page each time that it was short.
        while not store.check([f"{self._prefix}/{key}"]):
            left = min(self._until, self._asking.until) - monotonic()
            if left <= 0:
                self.counted = int(store.add(f"{self._prefix}/{counter}", 0))
                raise _Late
            if self._over.wait(min(pause, left)):
                raise _Over
            pause = min(pause * 1.5, LONGEST_PAUSE_S)
        return store.get(f"{self._prefix}/{key}")

    def _missing(self) -> str:
        return f"{self._world_size - self.counted} of {self._world_size} ranks have not come to this save"


def _split(digests: bytes) -> list[bytes]:
    return [digests[at : at + _BYTES] for at in range(0, len(digests), _BYTES)]


def agree(
    connect: Callable[[], Store] | None,
    flat: Flat,
    *,
    world_size: int,
    asked: str,
    deadline_s: float,
    asking: Asking,
    but: frozenset[str] = frozenset(),
) -> Agreement:
    """Which plain tensors and values all ranks hold, of those that are not in `but`. Never raises.

    connect: to the round's store; called in the thread, and again if it fails.
    asked: which layout this is about: the same on all ranks, and never used twice on one store.
    deadline_s: how long the others may take; a second later this returns, whatever the store does, and so it does when
        `asking` ends.
    """
    names = digests_of_plain(flat, but)
    if world_size == 1:
        return Agreement(frozenset(names.values()))
    if connect is None:
        return Agreement(frozenset(), "no store to ask the other ranks through")
    exchange = _Exchange(connect, names, world_size, f"{_PREFIX}/{asked}", deadline_s, asking)
    asking.set_at_the_end(exchange.done)
    asking.start(threading.Thread(target=exchange.run, name="perdure-agreement", daemon=True))
    # A second more: the exchange has the same deadline, and knows better what is missing.
    until = monotonic() + deadline_s + 1.0
    while not exchange.done.wait(LONGEST_PAUSE_S) and monotonic() < min(until, asking.until + 1.0):
        pass
    if exchange.answer is not None:
        return exchange.answer
    if asking.over.is_set():
        return Agreement(frozenset(), OVER)
    return Agreement(frozenset(), f"the round's store has not answered in time ({exchange.counted} ranks counted)")
