"""Has a fork of the trainer's wait while a thread of ours is in torch's C++.

A child inherits the locks that other threads hold, and nobody gives them back there. torch takes some of libc's
whenever it does something for the first time. So the worker of a DataLoader, which is forked right after `restore` has
begun to lay out buffers, would now and then hang for ever.
"""

import os
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from time import monotonic
from typing import Any

LIMIT_S = 5.0
"""A block that has lasted so long holds up no fork any more: it waits for something else."""

_forking = threading.RLock()
_blocks: dict[threading.Event, float] = {}
"""The end of each block that is open, and until when it is waited for."""


@contextmanager
def no_fork() -> Generator[None]:
    """For short work of a background thread. Not to be nested."""
    done = threading.Event()
    try:
        with _forking:
            _blocks[done] = monotonic() + LIMIT_S
        yield
    finally:
        _blocks.pop(done, None)
        done.set()


class BetweenForks:
    """Stands for an object that is made, and each of whose methods is called, inside `no_fork`."""

    def __init__(self, make: Callable[[], object]) -> None:
        with no_fork():
            self.inner = make()

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return no_fork()(getattr(self.inner, name))


def wait_for_blocks() -> None:
    """Before each fork."""
    for done, until in _blocks.copy().items():
        done.wait(max(until - monotonic(), 0.0))


# The later one is called first. The lock's own methods, which leave no place for an interrupt once it is taken.
os.register_at_fork(before=wait_for_blocks, after_in_child=_blocks.clear)
os.register_at_fork(before=_forking.acquire, after_in_parent=_forking.release, after_in_child=_forking.release)
