"""Frees the GPU memory of a round that is over, and decides whether the process keeps too much for another round.

The allocator's own figure is judged, so it does not matter what holds the memory: a variable, a cycle through autograd,
a queue in C++, or another process through CUDA IPC. The rules are:

1. What was allocated before the first round does not count, nor does a model that was built before it and moved later.
2. What is left after the first round that has trained may be a cache, which later rounds reuse. It is accepted if the
   next round is known to fit beside it.
3. Anything more is a leak, which would grow with every fault.

A wrong judgement costs a new process, and never a wrong result. This module never imports torch.
"""

import gc
import operator
import sys
import traceback
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from itertools import compress, repeat
from types import CodeType, FrameType
from typing import Any, NamedTuple

from ....protocol.host.text import size
from ....protocol.host.versions import numbers
from ...collectives.devices import has_memory_statistics, used_devices, uses_cuda
from .frozen_heap import FROZEN_HEAP

OPTIONAL_INTERNALS = ("_cuda_clearCublasWorkspaces", "_get_work_registry_size", "_c10d_functional")

WORKSPACES_FREED_SINCE = (2, 15)
"""From this version on, torch frees the workspace of cuBLAS after each operation."""

IGNORED_SHARE = 0.001
"""The share of a GPU's memory that is not worth a new process."""
HEADROOM_SHARE = 0.5
"""How much of the memory that a round leaves unused may be kept. The rest is for NCCL and for fragmentation."""
USED_SHARE = 0.9
"""The share of the peak reserved memory that a round is assumed to need. Trainers reset the peak of allocated memory
to log it, whereas the reserved memory stays."""


class Usage(NamedTuple):
    """One GPU's memory after a round, in bytes. No figure includes what was allocated before the first round.

    Attributes:
        kept: What is still allocated.
        cached: What was left after the first round that has trained, or None up to that round.
        needed: The most that a round has used, or None if no round has finished a step.
        capacity: The most that a round can get.
    """

    kept: int
    cached: int | None
    needed: int | None
    capacity: int

    @property
    def has_grown(self) -> bool:
        """Whether notably more is kept than the known caches."""
        return self.kept > (self.cached or 0) + IGNORED_SHARE * self.capacity


def judge(usage: Usage) -> str:
    """Return why a process with this `usage` must be replaced, or an empty string."""
    ignored = IGNORED_SHARE * usage.capacity
    if usage.kept <= ignored:
        return ""
    kept = f"it keeps {size(usage.kept)} of GPU memory from earlier rounds"
    if usage.cached is not None:
        return f"{kept}, and that has grown from {size(usage.cached)}" if usage.has_grown else ""
    if usage.needed is None:
        return f"{kept}, and how much the next round needs is not known"
    if usage.kept > HEADROOM_SHARE * (usage.capacity - usage.needed):
        return f"{kept}, beside which the next round might not fit"
    return ""


class GpuMemory:
    """The GPU memory of the rounds of one resilient function. Create it before the first round."""

    def __init__(self) -> None:
        self._before: dict[int, int] = {}
        if uses_cuda() and has_memory_statistics():
            self._before = {device: _cuda().memory_allocated(device) for device in used_devices()}
        self._cached: dict[int, int] | None = None
        self._needed: dict[int, int] = {}
        self._has_trained = False

    def note_round(self, devices: Sequence[int], *, has_trained: bool) -> None:
        """Record how much memory a round has used. Call this before anything is freed."""
        self._has_trained = self._has_trained or has_trained
        for device in devices:
            allocated = _cuda().max_memory_allocated(device)
            reserved = int(USED_SHARE * _cuda().max_memory_reserved(device))
            needed = max(allocated, reserved) - self._before.get(device, 0)
            self._needed[device] = max(needed, self._needed.get(device, 0))

    def release(self, devices: Sequence[int], entry: CodeType, *, empty_cache: bool, has_graphs: bool) -> None:
        """Free what the round has left. The GPUs must be idle.

        Args:
            devices: The result of `used_devices()`, which must not be empty.
            entry: The code that has called the training function.
            empty_cache: Whether to return the allocator's unused memory to the driver.
            has_graphs: Whether a CUDA graph that was captured in a round is alive.
        """
        cuda = _cuda()
        # These calls concern all devices, but should not touch a current device that is another rank's.
        with nullcontext() if cuda.current_device() == devices[0] else cuda.device(devices[0]):
            if self._has_leftovers(devices):
                self._collect(has_graphs=has_graphs)
            if self._has_leftovers(devices):
                _clear_frames(entry)
                self._collect(has_graphs=has_graphs)  # the first has also freed autograd's nodes, which hold cycles
            if FROZEN_HEAP.is_frozen and any(self._usage(device).has_grown for device in devices):
                FROZEN_HEAP.thaw()  # a frozen cycle may hold the memory
                self.release(devices, entry, empty_cache=False, has_graphs=has_graphs)
            if empty_cache:
                cuda.empty_cache()

    def _collect(self, *, has_graphs: bool) -> None:
        gc.collect()
        _cuda().ipc_collect()  # frees the tensors that other processes have stopped using
        if numbers(str(sys.modules["torch"].__version__)) < WORKSPACES_FREED_SINCE:
            self._free_workspaces(has_graphs=has_graphs)

    def _has_leftovers(self, devices: Sequence[int]) -> bool:
        cached = self._cached or {}
        return any(self._kept(device) > cached.get(device, 0) for device in devices)

    def _free_workspaces(self, *, has_graphs: bool) -> None:
        """Free cuBLAS's workspaces, of which torch keeps one for each stream that was ever used.

        They cannot be left in place and discounted: torch does not report which blocks they are, and each round takes
        new streams from a pool of 32, so they would pile up.

        A CUDA graph contains the address of a workspace, so there must be none. One from before the first round would
        have tensors, and one that an extension has captured would have a memory pool of its own, unless the capture
        has allocated nothing. Such a graph is missed, so an `abort` hook has to destroy it (`docs/gpus.md`).
        """
        cuda = _cuda()
        if has_graphs or any(self._before.values()) or cuda.get_allocator_backend() != "native":
            return
        if not any(any(segment["segment_pool_id"]) for segment in cuda.memory_snapshot()):
            with suppress(AttributeError):
                sys.modules["torch"]._C._cuda_clearCublasWorkspaces()

    def find_leak(self, devices: Sequence[int], outside_bytes: Callable[[int], int]) -> str:
        """Return why the process must be replaced, or an empty string. Call this once after each `release`.

        `outside_bytes` returns the size of the parameters on a GPU that no round has created. It is slow.
        """
        reasons: list[str] = []
        for device in devices:
            usage = self._usage(device)
            if usage.cached is None and judge(usage):
                moved = max(outside_bytes(device) - self._before.get(device, 0), 0)
                usage = usage._replace(kept=usage.kept - moved)
            reasons.append(judge(usage))
        if self._cached is None and self._has_trained:
            self._cached = {device: self._kept(device) for device in devices}
        return next(filter(None, reasons), "")

    def _usage(self, device: int) -> Usage:
        cuda = _cuda()
        free, _ = cuda.mem_get_info(device)
        return Usage(
            kept=self._kept(device),
            cached=None if self._cached is None else self._cached.get(device, 0),
            needed=self._needed.get(device, 0) if self._has_trained else None,
            capacity=free + cuda.memory_reserved(device) - self._before.get(device, 0),
        )

    def _kept(self, device: int) -> int:
        return _cuda().memory_allocated(device) - self._before.get(device, 0)


def _clear_frames(entry: CodeType) -> None:
    """Drop the local variables of the finished calls below `entry`.

    A stored exception keeps all the frames that led to it. A trainer may store one for its log, and a package that is
    first imported in a model's constructor may store the ImportError of an optional dependency.
    """
    for frame in _all_frames():
        if any(caller.f_code is entry for caller, _ in traceback.walk_stack(frame)):
            with suppress(RuntimeError):  # it is still running
                frame.clear()


def _all_frames() -> list[FrameType]:
    # No Python code runs while the list exists. It has the unfinished tuples of other threads, whose construction fails
    # if another reference to them exists.
    objects = gc.get_objects()
    return list(compress(objects, map(operator.is_, map(type, objects), repeat(FrameType))))


def drop_unwaited_collectives() -> None:
    """Free the tensors of functional collectives that were never waited for. Call this after the abort.

    torch keeps each such collective in a registry until the first wait for its result, and has no other way to remove
    it. The registry cannot be listed, but it keeps the result's Python object alive, and waiting for any other tensor
    does nothing.
    """
    if not uses_cuda() or not _count_unwaited():
        return
    torch: Any = sys.modules["torch"]
    for each in gc.get_referrers(torch.Tensor):  # an instance refers to its class
        if type(each) is torch.Tensor and each.is_cuda:
            # torch removes the collective before it waits, and the wait for an aborted one may raise.
            with suppress(RuntimeError), torch.no_grad():
                torch.ops._c10d_functional.wait_tensor(each)
            if not _count_unwaited():
                return


def _count_unwaited() -> int:
    try:
        return sys.modules["torch"]._C._distributed_c10d._get_work_registry_size()
    except AttributeError:
        return 0  # this torch has no distributed package


def _cuda() -> Any:
    return sys.modules["torch.cuda"]
