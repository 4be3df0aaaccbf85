"""Exchanges checksums between the ranks of one node, through the round's store.

Each rank stores its checksums under their own digest, and adds itself to the arrivals. The rank that completes them, or
the first one whose wait expires, fixes the *members* with `compare_set`. All ranks therefore see the same members, also
a rank that arrives later and is not one of them.

A wait limits the time without progress: it restarts when another rank arrives, or reports that it is still hashing.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence, Set
from contextlib import suppress
from itertools import chain
from queue import Empty, SimpleQueue
from time import monotonic
from typing import Any, Literal, NamedTuple

import msgspec
from torch.distributed import Store  # pyright: ignore[reportPrivateImportUsage]

from ..format.sidecar import digest_of
from ..state.round_context import RoundContext
from ..state.store_threads import StoreThreads
from .replicas import FIRST_PAUSE_S, PAUSE_S_PER_RANK

STORE_S = 5.0
"""The time allowed for the store's replies, in addition to the wait for other ranks."""
KEPT = 8
"""The keys of an exchange are deleted after this many later ones."""
PROGRESS_S = 1.0
"""How often a rank reports its progress, and a waiting rank looks for that of the others."""


class NodeChecksums(NamedTuple):
    """The outcome of an exchange.

    members: the checksums of each member. Empty if the store has failed.
    is_complete: all expected ranks are members.
    is_skipped: a member skips the checkpoint.
    """

    members: dict[int, frozenset[bytes]]
    is_complete: bool = False
    is_skipped: bool = False


class Contribution(NamedTuple):
    """One rank's part in the exchange called `topic`.

    checksums: None if the rank skips the checkpoint.
    expected: the ranks to wait for, up to `wait_s` seconds without progress; None for all that take part on this node.
    unique: further checksums, which are stored separately because no other rank has the same ones.
    """

    topic: str
    checksums: Iterable[bytes] | None
    wait_s: float
    expected: Set[int] | None = None
    unique: Sequence[bytes] = ()


OnChecksums = Callable[[NodeChecksums], object]


class NodeExchange:
    """The exchanges of one rank in one round. Its thread starts on first use."""

    def __init__(self, context: RoundContext, connect: Callable[[], Store], node: str) -> None:
        self._context = context
        self._connect = connect
        self._prefix = f"perdure/node/{context.attempt_id:x}-{context.round}/{node}"
        self._threads = StoreThreads()
        self._requests: SimpleQueue[tuple[Contribution, OnChecksums] | Literal["progress"] | None] = SimpleQueue()
        self._reported_at = self._progress_at = 0.0
        """When this rank last showed progress, and when it last saw that of another."""
        self.is_used = False
        self._store: Any = None
        self._is_enrolled = self._has_missed_ranks = self._has_failed = False
        self._reports = 0
        """The node's count of progress reports, when this rank last looked."""
        self._keys: deque[list[str]] = deque()

    def start(self, own: Contribution, then: OnChecksums = lambda _: None) -> None:
        """Begin an exchange, and stop waiting for the previous one. `then` is called in a background thread."""
        with self._context.atomic():
            self._requests.put((own, then))
            if not self.is_used:
                self.is_used = True
                self._threads.start(threading.Thread(target=self._run, name="perdure-node", daemon=True))

    def gather(self, own: Contribution) -> NodeChecksums:
        """Run an exchange and wait for it. The end of the round can interrupt the wait."""
        answers = SimpleQueue[NodeChecksums]()
        began = monotonic()
        self.start(own, answers.put)
        while (left_s := max(began, self._progress_at) + own.wait_s + STORE_S - monotonic()) > 0:
            with self._context.pause(left_s), suppress(Empty):
                return answers.get(timeout=left_s)
        return NodeChecksums({})

    def report_progress(self) -> None:
        """Keep the other ranks waiting for this rank's next exchange. Call it between exchanges, in any thread."""
        if monotonic() - self._reported_at >= PROGRESS_S:
            self._reported_at = monotonic()
            self._requests.put("progress")

    def end(self) -> bool:
        """Stop the thread. Return False if it is stuck."""
        self._requests.put(None)
        return self._threads.end()

    # ---- in the thread ----------------------------------------------------------------------------------------

    def _run(self) -> None:
        while (request := self._requests.get()) is not None and not self._threads.over.is_set():
            if request == "progress":
                with suppress(RuntimeError):  # the next exchange handles a failed store
                    self._reports = self._store.add(f"{self._prefix}/progress", 1) if self._store else 0
                continue
            (own, then) = request
            found = NodeChecksums({})
            until = monotonic() + own.wait_s
            try:
                self._store = self._store or self._threads.connect(self._connect, until)
                if self._store is not None:
                    found = self._exchange(own, until)
            except RuntimeError:  # the base class of all store errors
                # Most likely the store's rank has died. Let the round end before every rank allocates the whole state.
                self._threads.over.wait(0.0 if self._has_failed else min(until - monotonic(), STORE_S))
                self._store = None
                self._has_failed = True
            self._reported_at = monotonic()
            then(found)
        self._store = None

    def _exchange(self, own: Contribution, until: float) -> NodeChecksums:
        store = self._store
        key = f"{self._prefix}/{own.topic}"
        while len(self._keys) >= KEPT:
            for old in self._keys.popleft():
                store.delete_key(old)
        lists: dict[str, list[bytes]] = {}
        parts: list[Iterable[bytes]] = [] if own.checksums is None else [own.checksums]
        if own.unique:
            parts.append(own.unique)
        for part in parts:
            checksums = sorted(part)
            name = digest_of(data := msgspec.msgpack.encode(checksums)).hex()
            lists[name] = checksums
            # Replicas have equal lists, so most ranks need not send theirs.
            if not store.check([f"{key}/{name}"]):
                store.set(f"{key}/{name}", data)
        self._keys.append([f"{key}/{name}" for name in ("arrivals", "members", *lists)])
        count = self._expected_count()

        def is_complete(ranks: Set[int]) -> bool:
            if own.expected is None:
                return len(ranks) >= count
            return own.expected <= ranks

        store.append(f"{key}/arrivals", ":".join((str(self._context.rank), *lists)) + " ")
        arrivals = store.get(f"{key}/arrivals")
        if not is_complete(_parse(arrivals).keys()) and not self._await(key, arrivals, until, own.wait_s):
            return NodeChecksums({})
        names = _parse(store.compare_set(f"{key}/members", "", store.get(f"{key}/arrivals").decode()))
        if [] in names.values():
            return NodeChecksums({}, is_skipped=True)
        for other in set(chain(*names.values())) - lists.keys():
            lists[other] = msgspec.msgpack.decode(store.get(f"{key}/{other}"), type=list[bytes])
        self._has_missed_ranks |= not is_complete(names.keys())
        members = {rank: frozenset(chain(*(lists[name] for name in held))) for rank, held in names.items()}
        return NodeChecksums(members, is_complete(names.keys()))

    def _expected_count(self) -> int:
        """Return how many ranks to wait for. A rank with a small state never takes part, and is awaited only once."""
        enrolled = self._store.add(f"{self._prefix}/enrolled", int(not self._is_enrolled))
        self._is_enrolled = True
        return enrolled if self._has_missed_ranks else self._context.node_ranks

    def _await(self, key: str, arrivals: bytes, until: float, stall_s: float) -> bool:
        """Wait for the members, or the time `until`, which progress moves. False if the exchange is obsolete."""
        store = self._store
        least_s = max(FIRST_PAUSE_S, PAUSE_S_PER_RANK * self._context.world_size)
        began = looked_at = monotonic()
        seen = arrivals, self._reports
        while monotonic() < until and not store.check([f"{key}/members"]):
            # A queued request means that this rank has moved on; see `start`.
            if self._threads.over.wait(max(least_s, min((monotonic() - began) / 16, 0.1))) or self._requests.qsize():
                return False
            if monotonic() - looked_at >= PROGRESS_S:
                self._reports, looked_at = store.add(f"{self._prefix}/progress", 0), monotonic()
                if (found := (store.get(f"{key}/arrivals"), self._reports)) != seen:
                    seen = found
                    self._progress_at = looked_at
                    until = looked_at + stall_s
        return True


def _parse(entries: bytes) -> dict[int, list[str]]:
    """Return the names of each rank's lists. A rank that skips the checkpoint has none."""
    return {int(rank): names for rank, *names in (entry.split(":") for entry in entries.decode().split())}
