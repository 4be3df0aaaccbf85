"""A bounded queue in front of a writer thread, so that a slow disk or reader never blocks the producer.

The queue only refuses what does not fit. Each output has its own rule for that case: the log counts lines, the history
records a gap, the ranks' files log a warning, and the console spills to disk first.
"""

import threading
from collections import deque
from collections.abc import Callable


class WriteQueue[T]:
    """Items with their sizes in bytes, and the thread that writes them. Any thread may call the methods."""

    def __init__(self, name: str, capacity: int, write_all: Callable[[], None]) -> None:
        """`write_all` runs in the thread `name` after `start`. It should return once the queue is closed and empty."""
        self.changed = threading.Condition()
        """Reentrant, so the owner can protect its own state with it, and hold it across several calls."""
        self.size = 0
        self.closed = False
        self._capacity = capacity
        self._items: deque[tuple[T, int]] = deque()
        # A daemon thread, so that a hung file system cannot keep the process from exiting.
        self._thread = threading.Thread(target=write_all, name=name, daemon=True)

    def __len__(self) -> int:
        return len(self._items)

    def start(self) -> None:
        self._thread.start()

    def fits(self, size: int) -> bool:
        """Return whether the queue is open and has room for `size` more bytes."""
        return not self.closed and self.size + size <= self._capacity

    def offer(self, item: T, size: int) -> bool:
        """Queue `item` and return True, or return False if it does not fit."""
        with self.changed:
            if fits := self.fits(size):
                self.append(item, size)
            return fits

    def append(self, item: T, size: int, *, wake: bool = True) -> None:
        """Queue `item` regardless of the capacity. Without `wake`, the writer sees it when its wait times out."""
        with self.changed:
            self._items.append((item, size))
            self.size += size
            if wake:
                self.changed.notify_all()

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait for an item, up to the timeout. Return False if the queue is closed and empty."""
        with self.changed:
            self.changed.wait_for(lambda: self._items or self.closed, timeout_s)
            return bool(self._items) or not self.closed

    def peek(self) -> T:
        """Return the oldest item. It occupies the queue until `pop`."""
        with self.changed:
            return self._items[0][0]

    def pop(self) -> T:
        with self.changed:
            item, size = self._items.popleft()
            self.size -= size
            if not self._items:
                self.changed.notify_all()
            return item

    def pop_all(self) -> list[T]:
        with self.changed:
            items = [item for item, _ in self._items]
            self._items.clear()
            self.size = 0
            return items

    def close(self, timeout_s: float) -> bool:
        """Refuse further items, and return whether the writer has ended within `timeout_s`. May be called again."""
        with self.changed:
            self.closed = True
            self.changed.notify_all()
        self._thread.join(max(0.0, timeout_s))
        return not self._thread.is_alive()
