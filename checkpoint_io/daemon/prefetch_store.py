"""Holds the blocks of a prefetch, and decides for each whether the daemon or a rank fetches it.

The first to ask for a chunk fetches it, so the two never transfer the same one. A block stays until all ranks that need
it have released it, because a script may read its checkpoint in several passes.
"""

import threading
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from ..fetch.prefetched import REPLY_S, Block, BlockName

WAITS_LIMIT = 2
"""A transfer ends once ranks have waited for it this often. They have caught up, and run at a higher priority."""


class Unwanted(Exception):
    """The daemon need not fetch anything more for a rank."""


@dataclass(slots=True)
class _Entry:
    """A block that the thread of rank `fetcher` has begun to fetch. `block` stays None if that fails."""

    fetcher: int
    readers: set[int] = field(default_factory=set[int])
    done: threading.Event = field(default_factory=threading.Event)
    block: Block | None = None


class BlockStore:
    """The fetched blocks of one round. Thread-safe.

    Attributes:
        ranks: The ranks that have not released their blocks.
        held_bytes, fetched_bytes: The size of the present blocks, and of all so far.
    """

    def __init__(self, ranks: Collection[int]) -> None:
        self.ranks = frozenset(ranks)
        self.held_bytes = 0
        self.fetched_bytes = 0
        self._lock = threading.Lock()
        self._entries: dict[BlockName, _Entry] = {}
        self._left_to_ranks: set[BlockName] = set()
        self._waits = Counter[int]()

    def check_wanted(self, rank: int) -> None:
        """Raise Unwanted if `rank` has released its blocks."""
        if rank not in self.ranks:
            raise Unwanted

    def add(self, name: BlockName, rank: int, fetch: Callable[[], Block]) -> None:
        """Keep a block for `rank`. Call `fetch` unless another thread or a rank has the task. Raises Unwanted."""
        with self._lock:
            self.check_wanted(rank)
            if self._waits[rank] >= WAITS_LIMIT:
                raise Unwanted
            if name in self._left_to_ranks:
                return
            is_new = name not in self._entries
            entry = self._entries.setdefault(name, _Entry(rank))
            entry.readers.add(rank)
        if not is_new:
            return
        try:
            self._keep(entry, fetch())
        finally:
            entry.done.set()

    def _keep(self, entry: _Entry, block: Block) -> None:
        with self._lock:
            if entry.readers:
                entry.block = block
                self.held_bytes += block.nbytes
                self.fetched_bytes += block.nbytes

    def wait_for(self, name: BlockName, within_s: float) -> Block | None:
        """Return a block that was added, or None if its transfer has failed or takes too long."""
        entry = self._entries.get(name)
        if entry is None:
            return None
        entry.done.wait(within_s)
        return entry.block

    def hand_over(self, name: BlockName) -> Block | None:
        """Return a block that a rank asks for, or None if that rank must fetch it."""
        # The daemon needs a sidecar too, and its source may first have to hash a whole staging buffer.
        if name.file is None:
            return self.wait_for(name, 0.0)
        with self._lock:
            entry = self._entries.get(name)
            if entry is None:
                self._left_to_ranks.add(name)
            elif not entry.done.is_set():
                self._waits[entry.fetcher] += 1
        return self.wait_for(name, REPLY_S)

    def release(self, ranks: Collection[int]) -> None:
        """End the transfers for `ranks`, and drop the blocks that no other rank needs."""
        with self._lock:
            self.ranks = self.ranks.difference(ranks)
            earlier = self._entries
            for entry in earlier.values():
                entry.readers &= self.ranks
            self._entries = {name: entry for name, entry in earlier.items() if entry.readers}
            self.held_bytes = sum(entry.block.nbytes for entry in self._entries.values() if entry.block is not None)
        earlier.clear()  # outside the lock, because freeing many gigabytes takes seconds
