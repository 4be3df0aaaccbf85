"""Copies CPU tensors while training waits. One core does not use up the memory's bandwidth, so two threads share them.

Who copies a tensor depends on torch's own threads. With one, as where a node has several ranks, torch copies, a batch
at a call: measured at 7 % faster than memcpy. With more, torch would start them for each tensor and wait for all of
them. That is a third faster on idle cores, but many times slower where other processes use them, as a writer does. So
then memcpy copies, but for tensors that are too small for torch's threads, or large enough to be worth them.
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
"""Bytes. A second thread is not started for less than LARGE in all."""
BATCH = 2 << 20
"""Bytes after which a batch is full. One thread waits for the other's last one."""

_inner: Any = torch._C  # pyright: ignore[reportPrivateUsage]
copy_all: Any = torch._foreach_copy_  # pyright: ignore[reportPrivateUsage, reportPrivateImportUsage]
"""One call for many tensors: targets, sources."""

_memcpy = ctypes.CDLL(None).memcpy
_memcpy.argtypes = (ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)
_memcpy.restype = ctypes.c_void_p

Copy = Callable[[], object]


@contextmanager
def as_plain_data() -> Generator[None]:
    """For `copy_all`, in this thread: neither autograd, nor a tensor's class, nor a mode of the trainer's has a say."""
    with torch.inference_mode(), _inner.DisableTorchFunction(), _inner._DisableTorchDispatch():
        yield


@contextmanager
def copying(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> Generator[None]:
    """By the end of the block each target, which is contiguous, has the elements of its source, of the same shape and
    dtype. The block itself runs meanwhile."""
    sizes = [target.nbytes for target in targets]
    if torch.get_num_threads() == 1:
        with _shared_out([*_batches(targets, sources, sizes)], sum(sizes)):
            yield
        return
    copies: list[Copy] = []
    for_torch: list[int] = []
    for number, (target, source, nbytes) in enumerate(zip(targets, sources, sizes, strict=True)):
        if SMALL <= nbytes < LARGE and lies_plainly(source):
            copies.append(partial(_memcpy, target.data_ptr(), source.data_ptr(), nbytes))
        else:
            for_torch.append(number)
    with _shared_out(copies, sum(sizes) - sum(sizes[number] for number in for_torch)):
        yield
        if for_torch:
            with as_plain_data():
                copy_all([targets[number] for number in for_torch], [sources[number] for number in for_torch])


def _batches(targets: Sequence[Tensor], sources: Sequence[Tensor], sizes: Sequence[int]) -> Iterator[Copy]:
    begin = nbytes = 0
    for end, size in enumerate(sizes, 1):
        nbytes += size
        if nbytes >= BATCH or end == len(sizes):
            yield partial(copy_all, targets[begin:end], sources[begin:end])
            begin, nbytes = end, 0


def lies_plainly(source: Tensor) -> bool:
    """Whether its memory is, byte for byte, what is to be saved."""
    return source.is_contiguous() and not source.is_conj() and not source.is_neg()


@contextmanager
def _shared_out(copies: list[Copy], nbytes: int) -> Generator[None]:
    """Have all of these made by the end of the block, or raise what one of them has raised.

    The second thread has no share of its own: both take the next copy that is left, and where no core is spare the
    caller makes most of them, and waits for one at most.
    """
    left, helping, errors = deque(copies), threading.Lock(), list[BaseException]()

    def copy() -> None:
        with as_plain_data():
            while (each := _next(left)) is not None:
                each()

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
        # No deadline: the thread is in its last copy, and neither memory may be let go before that ends.
        try:
            left.clear()
            if second.is_alive():
                second.join()
        finally:
            with helping:  # a signal's handler may raise in `join`, after which Python 3.11 takes the thread for ended
                pass
    if errors:
        raise errors.pop()


def _start_if_possible(thread: threading.Thread) -> None:
    try:
        thread.start()
    except RuntimeError as error:
        # Python has no class for a thread that cannot be had, and the trainer's handler of a signal may raise here too.
        if "new thread" not in str(error):
            raise


def _next(left: deque[Copy]) -> Copy | None:
    try:
        return left.popleft()
    except IndexError:
        return None
