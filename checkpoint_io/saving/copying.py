"""Copies CPU tensors while training waits. Two threads share the work, because one cannot saturate memory bandwidth.

If torch uses one thread, as is usual with several ranks per node, torch copies in batches, which measured 7 % faster
than memcpy. With more threads, torch would start and join them for every tensor. That is a third faster on idle cores,
but many times slower on busy ones. So memcpy is used instead, except for tensors that are too small for torch to
parallelize, or large enough to make that worthwhile.
"""

import ctypes
import os
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor

SMALL = 32 << 10
LARGE = 8 << 20
"""Size thresholds in bytes. No second thread is started for less than LARGE in total."""
BATCH = 2 << 20
"""Bytes per batch. Kept small, because one thread waits for the other's last batch."""

_inner: Any = torch._C  # pyright: ignore[reportPrivateUsage]
copy_all: Any = torch._foreach_copy_  # pyright: ignore[reportPrivateUsage, reportPrivateImportUsage]
"""Copies a list of sources to a list of targets in one call."""

_memcpy = ctypes.CDLL(None).memcpy
_memcpy.argtypes = (ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)
_memcpy.restype = ctypes.c_void_p

Copy = Callable[[], object]


@contextmanager
def as_raw_tensors() -> Generator[None]:
    """Disable autograd, tensor subclass overrides and the trainer's modes in this thread, for `copy_all`."""
    with torch.inference_mode(), _inner.DisableTorchFunction(), _inner._DisableTorchDispatch():
        yield


@contextmanager
def copying(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> Generator[None]:
    """Copy each source to its target concurrently with the `with` block, and finish when the block ends.

    Each target must be contiguous, with the shape and dtype of its source.
    """
    sizes = [target.nbytes for target in targets]
    if torch.get_num_threads() == 1:
        with _in_two_threads([*_batches(targets, sources, sizes)], sum(sizes)):
            yield
        return
    copies: list[Copy] = []
    for_torch: list[int] = []
    for number, (target, source, nbytes) in enumerate(zip(targets, sources, sizes, strict=True)):
        if SMALL <= nbytes < LARGE and is_raw_memory(source):
            copies.append(partial(_memcpy, target.data_ptr(), source.data_ptr(), nbytes))
        else:
            for_torch.append(number)
    with _in_two_threads(copies, sum(sizes) - sum(sizes[number] for number in for_torch)):
        yield
        if for_torch:
            with as_raw_tensors():
                copy_all([targets[number] for number in for_torch], [sources[number] for number in for_torch])


def _batches(targets: Sequence[Tensor], sources: Sequence[Tensor], sizes: Sequence[int]) -> Iterator[Copy]:
    begin = nbytes = 0
    for end, size in enumerate(sizes, 1):
        nbytes += size
        if nbytes >= BATCH or end == len(sizes):
            yield partial(copy_all, targets[begin:end], sources[begin:end])
            begin = end
            nbytes = 0


def is_raw_memory(source: Tensor) -> bool:
    """Whether a tensor can be copied as raw bytes: it is contiguous, and not a lazily conjugated or negated view."""
    return source.is_contiguous() and not source.is_conj() and not source.is_neg()


@contextmanager
def _in_two_threads(copies: list[Copy], nbytes: int) -> Generator[None]:
    """Run all copies by the end of the `with` block, and re-raise an error from any of them.

    Both threads take copies from one queue. Without a spare core the caller does most of them, and waits for at most
    one.
    """
    left = deque(copies)
    helping = threading.Lock()
    errors = list[BaseException]()

    def copy() -> None:
        with as_raw_tensors():
            while (next_copy := next_of(left)) is not None:
                next_copy()

    def help_out() -> None:
        with helping:
            try:
                copy()
            except BaseException as error:
                errors.append(error)

    second = threading.Thread(target=help_out, name="perdure-copy", daemon=True)
    try:
        if nbytes >= LARGE and len(os.sched_getaffinity(0)) > 1:
            _start_if_possible(second)
        yield
        copy()
    finally:
        # No timeout: the thread is in its last copy, and neither buffer may be freed before that ends.
        try:
            left.clear()
            if second.is_alive():
                second.join()
        finally:
            with helping:  # if a signal handler raises in `join`, Python 3.12 wrongly considers the thread ended
                pass
    if errors:
        raise errors.pop()


def _start_if_possible(thread: threading.Thread) -> None:
    try:
        thread.start()
    except RuntimeError as error:
        # Match the text: there is no exception class for this failure, and a signal handler may raise here too.
        if "new thread" not in str(error):
            raise


def next_of[T](left: deque[T]) -> T | None:
    try:
        return left.popleft()
    except IndexError:
        return None
