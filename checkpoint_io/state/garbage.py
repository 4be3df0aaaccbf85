"""Pauses Python's cyclic garbage collector while perdure builds many objects that are no garbage.

Allocations trigger collections, and a full collection visits every object of the process. For a model with thousands
of tensors, that would take a third to a half of a save or a restore. Reference counting still frees memory in a pause.
"""

import gc
import os
from collections.abc import Generator
from contextlib import contextmanager

_pauses: set[object] = set()
"""A token for each pause that has disabled the collector."""


@contextmanager
def collection_paused() -> Generator[None]:
    """Pause automatic collections in a `with` block, or in a function that `@collection_paused()` decorates.

    Only a pause that finds the collector enabled enables it again. So pauses nest, threads need no lock, and a
    collector that the script has disabled stays disabled. An interrupt is deferred in `__enter__` and `__exit__`.
    """
    if not gc.isenabled():
        yield
        return
    token = object()
    try:
        _pauses.add(token)
        gc.disable()
        yield
    finally:
        _pauses.discard(token)
        gc.enable()


@contextmanager
def collection_resumed() -> Generator[None]:
    """Suspend a pause for code of the script, which may run for long and make any amount of garbage."""
    if not _pauses:
        yield
        return
    gc.enable()
    yield
    gc.disable()
    if not _pauses:  # the pause was another thread's, and has ended
        gc.enable()


def _end_pauses() -> None:
    """Enable the collector in a child that never leaves the block, such as a DataLoader worker that a restore forks."""
    if _pauses:
        _pauses.clear()
        gc.enable()


os.register_at_fork(after_in_child=_end_pauses)
