"""Releases the GPU memory that a rank has shared with a checkpoint worker, after that worker has been killed.

torch sends a CUDA tensor to another process as an IPC handle, with a counter in shared memory. The sender keeps the
tensor's memory until the receiver has lowered the counter, which a killed receiver never does. Megatron's worker may
hold all weights and the optimizer's state in this way.

An orderly exit of the worker is no remedy: it may be in a write of minutes, or may not have received the handles yet.
So the rank records the counters, and lowers them in the place of the dead worker. They are recorded by the thread that
sends them, because a `multiprocessing.Queue` has a thread of its own. Tensors that the script shares with other
processes are therefore left alone.
"""

import functools
import os
import sys
import threading
from array import array
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from importlib import import_module
from typing import Any
from weakref import WeakKeyDictionary

from .....protocol.patching.patches import PERMANENT

OPTIONAL_INTERNALS = ("_share_cuda_", "_release_ipc_counter_cuda", "_thread")
SHARED_MEMORY = b"/dev/shm"
HEADER_BYTES = 64
"""The bytes before the first counter of a file: `map_alloc_alignment` in torch's MapAllocator.cpp."""
COUNTER_BYTES = 8
COUNTER_IN_HANDLE = slice(4, 6)
"""Where the result of `_share_cuda_` has the counter's file and its index in that file."""


@dataclass(slots=True)
class _SentCounters:
    """The counters of the tensors that one thread has sent."""

    indices: "dict[bytes, array[int]]" = field(default_factory=dict[bytes, Any])
    """By file. Each save adds an entry for each tensor, so they are stored compactly."""
    has_receiver: bool = True


_sent: WeakKeyDictionary[threading.Thread, _SentCounters] = WeakKeyDictionary()
_lock = threading.Lock()


@functools.cache
def record_shared_tensors() -> None:
    """Record the counter of each CUDA tensor that this process sends from now on.

    The patch is permanent, because a queue's thread may still be sending when the round has ended.
    """
    storage = import_module("torch").UntypedStorage
    if hasattr(storage, "_share_cuda_") and hasattr(storage, "_release_ipc_counter_cuda"):
        PERMANENT.wrap(storage, "_share_cuda_", _share)


def _share(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    handle = original(*args, **kwargs)
    file, index = handle[COUNTER_IN_HANDLE]
    if file is None:  # an empty tensor
        return handle
    with _lock:
        sent = _sent.setdefault(threading.current_thread(), _SentCounters())
        if sent.has_receiver:
            sent.indices.setdefault(file, array("I")).append(index)
        else:
            _lower_counters(file, [index])
    return handle


def release_shared_tensors(channel: Any) -> None:
    """Release the tensors that were put into the `multiprocessing.Queue` `channel`, whose receiver must be dead."""
    if (thread := getattr(channel, "_thread", None)) is None:
        return
    with _lock:
        sent = _sent.setdefault(thread, _SentCounters())
        sent.has_receiver = False
        for file, indices in sent.indices.items():
            _lower_counters(file, indices)
        has_shared = bool(sent.indices)
        sent.indices.clear()
    if has_shared:
        import_module("torch").cuda.ipc_collect()  # frees the tensors that this process has dropped already


def _lower_counters(file: bytes, indices: Iterable[int]) -> None:
    """Lower the counters that are still 1. They are unsigned, so one that is lowered twice keeps its memory forever."""
    storage = import_module("torch").UntypedStorage
    # torch deletes a file once all its tensors are freed.
    with suppress(FileNotFoundError), open(SHARED_MEMORY + file, "rb") as counters:
        for index in indices:
            value = os.pread(counters.fileno(), COUNTER_BYTES, HEADER_BYTES + index * COUNTER_BYTES)
            if int.from_bytes(value, sys.byteorder) == 1:
                storage._release_ipc_counter_cuda(file, index)
