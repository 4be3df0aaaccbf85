"""Delays a fork by the training script while one of perdure's threads is inside torch's C++ code.

A forked child inherits the locks that other threads hold, but not the threads that would release them. torch takes libc
locks whenever it initializes something lazily. Without this module, a DataLoader worker that is forked just after
`restore` starts allocating buffers would occasionally deadlock.
"""

import os
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from time import monotonic
from typing import Any

MAX_FORK_DELAY_S = 5.0
"""A `no_fork` block stops delaying forks after this long, because it must be waiting for something else."""

_forking = threading.RLock()
_blocks: dict[threading.Event, float] = {}
"""The completion event and deadline of each open `no_fork` block."""


@contextmanager
def no_fork() -> Generator[None]:
    """Delay forks until the block exits. Use it for short work in a background thread, and do not nest it."""
    done = threading.Event()
    try:
        with _forking:
            _blocks[done] = monotonic() + MAX_FORK_DELAY_S
        yield
    finally:
        _blocks.pop(done, None)
        done.set()


class ForkSafeProxy:
    """A proxy that runs the construction of an object, and every method call on it, inside `no_fork`."""

    def __init__(self, make: Callable[[], object]) -> None:
        with no_fork():
            self.inner = make()

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return no_fork()(getattr(self.inner, name))


def wait_for_blocks() -> None:
    """Wait until every open `no_fork` block has exited or timed out. Runs before each fork."""
    for done, until in _blocks.copy().items():
        done.wait(max(until - monotonic(), 0.0))


# `before` hooks run in reverse order, so the lock is taken first. Registering the lock's own C methods leaves no point
# at which an interrupt could be raised between acquiring the lock and returning.
os.register_at_fork(before=wait_for_blocks, after_in_child=_blocks.clear)
os.register_at_fork(before=_forking.acquire, after_in_parent=_forking.release, after_in_child=_forking.release)
