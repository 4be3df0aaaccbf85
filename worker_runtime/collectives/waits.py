"""Records in the beat page how long the main thread waits for other ranks, for data, and for the garbage collector.

These functions of torch are wrapped to measure that:

- `Work.wait`: gloo's collectives end there, as do asynchronous ones of NCCL, and each `send` and `recv`.
- `Work.get_future`: with `ProcessGroupNCCL2` of torch 2.14 and 2.15 it makes the current stream wait.
- The collectives of `ProcessGroup`: NCCL runs a synchronous one on the current stream and returns no `Work`.
- `Stream.wait_event` and `Stream.wait_stream`, when FSDP calls them: it communicates on streams of its own.
- `_broadcast_coalesced`: DistributedDataParallel begins each step with it if the model has buffers, and waits in C++.
- `_verify_params_across_processes`: its constructor waits there for the rank with the longest set-up.
- `AsyncCollectiveTensor`: a collective of DTensors is waited for at the first use of its result.
- `_engine_run_backward`: DistributedDataParallel waits in C++ for its last buckets, in a callback that autograd runs
  when all gradients are computed. perdure queues a callback before it, to record that time.
- The data loader's `__next__`.

On a GPU it is the device that waits for other ranks, not the host (`device_waits.py`).

DistributedDataParallel calls `get_future` from C++, where no wrapper sees it (`bucket_waits.py`).
"""

import gc
import sys
from collections.abc import Callable, Sequence
from functools import partial
from itertools import repeat
from operator import add, getitem, sub
from threading import get_ident, main_thread
from time import monotonic_ns
from types import MethodType
from typing import Any, Protocol

from ...protocol.optional.switches import STRAGGLER_TIMING
from ...protocol.patching.patches import Makers
from ..shared.beat_page import W_COLLECTING, W_LOADING, W_WAITED, BeatPage
from . import recorder
from .backends import C10D
from .bucket_waits import BucketWaits
from .device_waits import DeviceWaits

FUNCTIONAL = "torch.distributed._functional_collectives"
COMPILED_AUTOGRAD = "torch._dynamo.compiled_autograd"
FSDP = "torch.distributed.fsdp."

RENAMED = (
    *("_allgather_base", "all_gather_single", "allgather_into_tensor_coalesced", "all_gather_single_coalesced"),
    *("_reduce_scatter_base", "reduce_scatter_single", "reduce_scatter_tensor_coalesced"),
    *("reduce_scatter_single_coalesced", "alltoall_base", "all_to_all_single"),
)
"""The collectives that have two names."""
COLLECTIVES = (
    *("allreduce", "allreduce_coalesced", "broadcast", "reduce", "gather", "scatter", "alltoall", "barrier"),
    *("allgather", "reduce_scatter", *RENAMED),
)
"""Methods of `ProcessGroup`. Each version of torch has only some of these names."""


class TrainingListener(Protocol):
    """Receives what passes through the wrappers; see `RoundCheck`."""

    def note_loaded(self, batch: object) -> None: ...
    def note_backward(self, roots: Sequence[Any]) -> None: ...


class Waits:
    """Measures waits for other ranks, data and garbage collection. `TorchHooks` installs the wrappers in `makers`."""

    def __init__(self, page: BeatPage) -> None:
        self.listener: TrainingListener | None = None
        self._page = page
        self._main = main_thread().ident
        self._collects = _collection_timer(page, self._main)
        self._autograd_ends = False
        """Whether autograd's final callbacks are running. That time already counts as waiting, so the `Work.wait` calls
        that FSDP makes there must not count again."""
        self._device = DeviceWaits(self._device_has_waited)
        self._buckets = BucketWaits(self._device)
        self.makers: Makers = {
            **recorder.makers(self._buckets.begin),
            (C10D, "Work.get_future"): self._around_wait,
            (C10D, "Work.wait"): self._around_wait,
            **{(C10D, f"ProcessGroup.{name}"): partial(self._around_collective, name) for name in COLLECTIVES},
            ("torch.cuda", "Stream.wait_event"): self._around_stream_wait,
            ("torch.cuda", "Stream.wait_stream"): self._around_stream_wait,
            ("torch.distributed", "_broadcast_coalesced"): self._around_wait,
            ("torch.distributed", "_verify_params_across_processes"): self._around_wait,
            (FUNCTIONAL, "AsyncCollectiveTensor.wait"): self._around_wait,
            (FUNCTIONAL, "AsyncCollectiveTensor.trigger_wait"): self._around_first_use,
            ("torch.autograd", "_engine_run_backward"): self._around_backward,
            ("torch.utils.data.dataloader", "_BaseDataLoaderIter.__next__"): self._around_next,
        }

    def install(self) -> None:
        gc.callbacks.append(self._collects)

    def remove(self) -> None:
        if self._collects in gc.callbacks:
            gc.callbacks.remove(self._collects)

    def _around_wait(self, original: Callable[..., Any]) -> Callable[..., Any]:
        def wait(*args: Any, **kwargs: Any) -> Any:
            if not self._is_measured():
                return original(*args, **kwargs)
            event = self._device.begin()
            began = monotonic_ns()
            value = original(*args, **kwargs)
            self._waited(event, began)
            return value

        return _untraced(wait, original)

    @STRAGGLER_TIMING.local(default=False)
    def _is_measured(self) -> bool:
        """Whether to measure the calling thread's waits. On a GPU the backward pass runs in autograd's thread."""
        if self._autograd_ends or self._buckets.is_measuring:
            return False
        return get_ident() == self._main or sys.modules["torch"]._C._current_graph_task_id() != -1

    def _around_collective(self, name: str, original: Callable[..., Any]) -> Callable[..., Any]:
        def collective(group: Any, /, *args: Any, **kwargs: Any) -> Any:
            options = kwargs.get("opts", args[-1] if args else None)
            synchronous = not getattr(options, "asyncOp", True)
            event = self._device.begin() if synchronous and self._is_measured() else None
            value = original(group, *args, **kwargs)
            if event is not None:
                self._device.end(event)
            return value

        # For a subclass in Python, pybind11 calls the Python method again unless the calling frame has its name.
        collective.__code__ = collective.__code__.replace(co_name=name)
        ours = _untraced(collective, original)
        return _HiddenFromSubclasses(ours, original) if name in RENAMED else ours

    def _around_stream_wait(self, original: Callable[..., Any]) -> Callable[..., Any]:
        def stream_wait(stream: Any, /, *args: Any, **kwargs: Any) -> Any:
            caller: str = sys._getframe(1).f_globals.get("__name__", "")  # pyright: ignore[reportPrivateUsage]
            event = self._device.begin(stream) if caller.startswith(FSDP) and self._is_measured() else None
            value = original(stream, *args, **kwargs)
            if event is not None:
                self._device.end(event)
            return value

        return _untraced(stream_wait, original)

    def _around_first_use(self, original: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap `AsyncCollectiveTensor.trigger_wait`, which every use of the tensor calls. Only the first waits."""
        wait = self._around_wait(original)

        def trigger_wait(tensor: Any) -> Any:
            return original(tensor) if tensor.completed else wait(tensor)

        return _untraced(trigger_wait, original)

    def _around_next(self, original: Callable[..., Any]) -> Callable[..., Any]:
        def following(loader: Any) -> Any:
            began = monotonic_ns()
            value = original(loader)
            self._add(W_LOADING, began)
            if self.listener is not None and get_ident() == self._main:
                self.listener.note_loaded(value)
            return value

        return _untraced(following, original)

    def _around_backward(self, original: Callable[..., Any]) -> Callable[..., Any]:
        def backward(outputs: Sequence[Any], *args: Any, **kwargs: Any) -> Any:
            if self.listener is not None and kwargs.get("accumulate_grad"):  # not for `autograd.grad`
                self.listener.note_backward(outputs)
            node = next((each.grad_fn for each in outputs if getattr(each, "grad_fn", None) is not None), None)
            if node is None or self._autograd_ends or get_ident() != self._main or not _backward_may_wait():
                return original(outputs, *args, **kwargs)
            self._device.note_compute_stream()
            self._buckets.start_pass()
            event = None
            computed = 0

            def note() -> None:
                nonlocal event, computed
                event, computed = self._device.begin(), monotonic_ns()
                self._autograd_ends = True

            engine: Any = sys.modules["torch"].autograd.Variable._execution_engine
            handle = node.register_prehook(lambda gradients: engine.queue_callback(note))  # pyright: ignore[reportUnknownLambdaType]
            try:
                value = original(outputs, *args, **kwargs)
                if computed:
                    self._waited(event, computed)
                return value
            finally:
                self._autograd_ends = False
                handle.remove()
                self._buckets.finish_pass()

        return _untraced(backward, original)

    @STRAGGLER_TIMING.local()
    def _waited(self, event: Any, began: int) -> None:
        """Finish measuring a wait: on the GPU if `event` was recorded before it, or else on the host, from `began`."""
        if event is None:
            self._add(W_WAITED, began)
        else:
            self._device.end(event)

    def _device_has_waited(self, nanoseconds: int) -> None:
        self._page.words[W_WAITED] += nanoseconds

    @STRAGGLER_TIMING.local()
    def _add(self, total: int, began: int) -> None:
        if get_ident() == self._main:
            self._page.words[total] += monotonic_ns() - began


class _HiddenFromSubclasses:
    """A method of `ProcessGroup` that is `ours`, except on the instances of a subclass in Python.

    For those, torch looks for an override under both names of a collective. It would call the two wrappers in turn.
    """

    def __init__(self, ours: Any, original: Any) -> None:
        self._ours = ours
        self._original = original

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._ours(*args, **kwargs)

    def __get__(self, group: object, kind: type) -> Any:
        if kind is sys.modules[C10D].ProcessGroup:
            return self._ours.__get__(group, kind)
        return self._original if group is None else MethodType(self._original, group)


def _collection_timer(page: BeatPage, main: int | None) -> Callable[[str, Any], object]:
    """Return a callback for the garbage collector that adds the collections of the thread `main` to W_COLLECTING.

    A pending signal's handler would run within a Python function, and the collector discards what a callback raises,
    such as the SystemExit of a SIGTERM handler. So the callback consists of built-in functions that run no handler,
    which also rules out a multiplication. It is equal to:

        now = monotonic_ns() if get_ident() == main else 0
        page.words[W_COLLECTING] += -now if phase == "start" else now
    """

    def applying(operation: Callable[[int, int], int]) -> property:
        clocks = map({main: iter(monotonic_ns, None)}.get, iter(get_ident, None), repeat(repeat(0)))
        totals = map(operation, map(getitem, repeat(page.words), repeat(W_COLLECTING)), map(next, clocks))
        return property(partial(next, map(page.words.__setitem__, repeat(W_COLLECTING), totals)))

    return partial(getattr, type("Phases", (), {"start": applying(sub), "stop": applying(add)})())


@STRAGGLER_TIMING.local(default=False)
def _backward_may_wait() -> bool:
    """Return whether to measure the end of a backward pass: groups exist, and compiled autograd is off, which must not
    see perdure's callback."""
    c10d: Any = sys.modules.get(C10D)
    if c10d is None or c10d.GroupMember.WORLD is None:
        return False
    return not getattr(sys.modules.get(COMPILED_AUTOGRAD), "compiled_autograd_enabled", False)


def _untraced(ours: Callable[..., Any], original: Callable[..., Any]) -> Callable[..., Any]:
    """Name `ours` after `original`, and make `torch.compile` skip it as it skipped the original."""
    for name in ("__name__", "__qualname__", "__doc__"):
        setattr(ours, name, getattr(original, name, None) or ours.__name__)
    ours._torchdynamo_disable = True  # pyright: ignore[reportFunctionMemberAccess]
    return ours
