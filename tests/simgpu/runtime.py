"""The simulated CUDA runtime of one process. A stream is a thread that runs queued functions in order.

Rules:
1. The current device and the current streams belong to a thread; a new thread has device 0 and the default streams.
   Streams are unordered against each other unless one waits for another (c10/cuda/CUDAStream.h).
2. A launch returns at once. A host that waits for the device is in C++, where Python runs no signal handler
   (c10/cuda/CUDAFunctions.h, `stream_synchronize`).
3. An event is complete when its stream has reached it, and belongs to the device on which it was first recorded
   (c10/cuda/CUDAEvent.h).
4. The first use of a device makes a context on it. A forked child of a process that has used CUDA cannot use it
   (torch/cuda/__init__.py, `_lazy_init`). `is_available` counts as a use, unless PYTORCH_NVML_BASED_CUDA_CHECK is 1.
5. After a device-side assert every call fails until the process ends (torch/_torch_docs.py, `_assert_async`).
6. Freed memory stays reserved until `empty_cache` (torch/cuda/memory.py). Running out of it is not sticky.
7. During a capture, work is recorded and not run. In the default mode, "global", unsafe calls of other threads fail and
   invalidate the capture (torch/cuda/graphs.py, `capture_error_mode`; for cudaHostRegister, vLLM issue 46933).
8. A failed call of `cudart()` leaves an error in its thread, which the next kernel launch of that thread raises
   (c10/cuda/CUDAException.h, `C10_CUDA_KERNEL_LAUNCH_CHECK`).
"""

import _signal
import os
import signal
import threading
import time
import weakref
from queue import SimpleQueue
from types import SimpleNamespace

import torch

from .machine import Machine

machine = Machine.current()
local = threading.local()
state = SimpleNamespace(pid=0, driver_pid=0, error="", capture=None, seed=67280421310721)
contexts = {}
pinned = {}
"""Bytes of each registered range of host memory, by address."""
_making = threading.RLock()
_REAL_TIME = set(range(signal.SIGRTMIN, signal.SIGRTMAX + 1))
NoDispatch = torch._C._DisableTorchDispatch
AcceleratorError = getattr(torch, "AcceleratorError", RuntimeError)


class Deaf:
    """A block that stands for C++ code: perdure's interrupt is handled only after it (rule 2)."""

    def __enter__(self):
        self._mask = _signal.pthread_sigmask(signal.SIG_BLOCK, _REAL_TIME)

    def __exit__(self, *_):
        _signal.pthread_sigmask(signal.SIG_SETMASK, self._mask)


def poll(condition):
    """Wait for a condition, with pauses that grow with the time waited."""
    began = time.monotonic()
    while not condition():
        time.sleep(min(0.0005 + (time.monotonic() - began) / 20, 0.02))


def is_available():
    if os.environ.get("PYTORCH_NVML_BASED_CUDA_CHECK") != "1":
        state.driver_pid = state.driver_pid or os.getpid()
    return bool(machine.visible())


def is_in_bad_fork():
    return not {state.pid, state.driver_pid} <= {0, os.getpid()}


def initialize():
    if is_in_bad_fork():
        raise RuntimeError("Cannot re-initialize CUDA in forked subprocess.")
    if not state.pid and not machine.visible():
        raise RuntimeError("No CUDA GPUs are available")
    state.pid = os.getpid()


def index_of(device=None):
    """Return the index of a device as torch.cuda accepts it; the current one if it names none."""
    index = device if device is None or isinstance(device, int) else torch.device(device).index
    return getattr(local, "device", 0) if index is None else index


def context(device=None):
    """Return the context on a device, which is made on first use. Raises the sticky error."""
    initialize()
    index = index_of(device)
    if index not in contexts:
        if not 0 <= index < len(machine.visible()):
            raise AcceleratorError("CUDA error: invalid device ordinal")
        with Deaf(), _making:
            contexts[index] = contexts.get(index) or Context(index)
    contexts[index].check()
    return contexts[index]


class Allocation:
    """The device memory of one storage. ready: an event that the next kernel on this memory waits for."""

    def __init__(self, context, nbytes):
        self.context, self.nbytes, self.ready = context, nbytes, None
        self.streams = set()


class Context:
    """One device in this process."""

    def __init__(self, index):
        self.index, self.gpu = index, machine.visible()[index]
        self.device = torch.device("cuda", index)
        self.seed, self.offset = state.seed, 0
        self.streams = weakref.WeakSet()
        self.default = Stream(self)
        self.reserved = self.peak = 0
        self._allocations = []
        self._bound = 0
        """No less than the allocated bytes."""
        machine.record("context", gpu=self.gpu)

    def check(self):
        if not state.error and machine.has(f"lost-{self.gpu}"):
            state.error = "unspecified launch failure"
        if state.error:
            raise AcceleratorError(f"CUDA error: {state.error}")

    def synchronize(self):
        for stream in list(self.streams):
            stream.synchronize()

    def allocated(self):
        alive = [each for reference in list(self._allocations) if (each := reference())]
        self._allocations = [*map(weakref.ref, alive)]
        self._bound = sum(each.nbytes for each in alive)
        return self._bound

    def allocate(self, nbytes):
        if self._bound + nbytes > self.reserved:
            if self.allocated() + nbytes > machine.memory:
                raise self.out_of_memory()
            self.reserved = max(self.reserved, -(-(self._bound + nbytes) >> 21) << 21)
            self.peak = max(self.peak, self.reserved)
        allocation = Allocation(self, nbytes)
        self._allocations.append(weakref.ref(allocation))
        self._bound += nbytes
        return allocation

    def out_of_memory(self):
        return torch.OutOfMemoryError(f"CUDA out of memory. GPU {self.index} has a capacity of {machine.memory} bytes.")


def _run_queue(queue, count):
    with NoDispatch(), torch._C._AutoDispatchBelowADInplaceOrView(), torch.no_grad():
        while (item := queue.get()) is not None:
            _run_kernel(*item)
            del item
            count.pop()


def _run_kernel(kernel, after_error):
    try:
        if after_error or not state.error:
            kernel()
    except Exception as error:
        state.error = f"device-side assert triggered ({error})"


class Stream:
    """torch.cuda.Stream."""

    def __init__(self, device=None, priority=0):
        self.context = device if isinstance(device, Context) else context(device)
        self.device, self.device_index, self.priority = self.context.device, self.context.index, priority
        self.graph = None
        self._queue, self._count = None, []
        self.context.streams.add(self)

    def launch(self, kernel, after_error=False):
        """Queue a function. after_error: run it even after a sticky error."""
        if self.graph is not None:
            self.graph.kernels.append(kernel)
            return
        with Deaf(), _making:
            if self._queue is None:
                self._queue = SimpleQueue()
                threading.Thread(target=_run_queue, args=(self._queue, self._count), name="gpu", daemon=True).start()
                weakref.finalize(self, self._queue.put, None).atexit = False
            self._count.append(None)
            self._queue.put((kernel, after_error))

    @property
    def idle(self):
        return not self._count and self.graph is None

    def is_capturing(self):
        return self.graph is not None

    def query(self):
        self.context.check()
        return self.idle

    def record_event(self, event=None):
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event):
        mark = event.mark
        if event.graph is not None and event.graph is state.capture:
            self.graph = event.graph  # this stream joins the capture
            event.graph.streams.append(self)
        elif mark is not None and not mark.is_set():
            self.launch(mark.wait)

    def wait_stream(self, other):
        self.wait_event(other.record_event())

    def synchronize(self):
        if self.graph is not None:
            self.graph.invalid = True
            raise AcceleratorError("CUDA error: operation not permitted when stream is capturing")
        self.record_event().synchronize()

    def __enter__(self):
        self._outer = StreamContext(self)
        self._outer.__enter__()
        return self

    def __exit__(self, *_):
        outer, self._outer = self._outer, None
        outer.__exit__()


class Event:
    """torch.cuda.Event."""

    def __init__(self, enable_timing=False, blocking=False, interprocess=False, external=False):
        self._timing, self.mark, self.context, self.graph = enable_timing, None, None, None

    def record(self, stream=None):
        stream = stream or current_stream()
        stream.context.check()
        if self.context not in (None, stream.context):
            raise RuntimeError(f"Event device {self.context.index} does not match recording stream's device")
        self.context, self.graph = stream.context, stream.graph
        mark = self.mark = threading.Event()

        def reach():
            mark.at = time.monotonic()
            mark.set()

        if stream.idle or stream.graph is not None:
            reach()
        else:
            stream.launch(reach, after_error=True)

    def wait(self, stream=None):
        (stream or current_stream()).wait_event(self)

    def query(self):
        if self.mark is None:
            return True
        self.context.check()
        return self.mark.is_set()

    def synchronize(self):
        if self.mark is not None:
            with Deaf():
                self.mark.wait()
            self.context.check()

    def elapsed_time(self, end):
        if not (self._timing and end._timing and self.query() and end.query() and self.context is end.context):
            raise RuntimeError("Both events must be completed, with timing and on one device")
        return 1e3 * (end.mark.at - self.mark.at)


def current_stream(device=None):
    found = context(device)
    return vars(local).get(f"stream{found.index}") or found.default


def set_stream(stream):
    local.device = stream.device_index
    vars(local)[f"stream{stream.device_index}"] = stream


class StreamContext:
    """torch.cuda.stream. As in torch/cuda/__init__.py, it uses the thread's current device, too."""

    def __init__(self, stream):
        self._stream = stream

    def __enter__(self):
        if self._stream is not None:
            self._device, self._former = context().index, current_stream(self._stream.device)
            set_stream(self._stream)

    def __exit__(self, *_):
        if self._stream is not None:
            set_stream(self._former)
            local.device = self._device


class DeviceContext:
    """torch.cuda.device."""

    def __init__(self, device):
        self.idx = index_of(device)

    def __enter__(self):
        self._former = index_of()
        if self.idx >= 0:
            local.device = context(self.idx).index

    def __exit__(self, *_):
        local.device = self._former


class CUDAGraph:
    """torch.cuda.CUDAGraph. communicators: those that its collectives use; see `communicator`."""

    def __init__(self, keep_graph=False):
        self.kernels, self.streams, self.communicators = [], [], []
        self.invalid, self.mode = False, "global"

    def capture_begin(self, pool=None, capture_error_mode="global"):
        self.mode, self.streams, state.capture = capture_error_mode, [current_stream()], self
        current_stream().graph = self

    def capture_end(self):
        for stream in self.streams:
            stream.graph = None
        self.streams, state.capture = [], None
        if self.invalid:
            raise AcceleratorError("CUDA error: operation failed due to a previous error during capture")

    def replay(self):
        for kernel in self.kernels:
            current_stream().launch(kernel)

    def reset(self):
        for communicator in self.communicators:
            communicator.graphs.discard(self)
        self.kernels, self.communicators = [], []


class GraphContext:
    """torch.cuda.graph."""

    def __init__(self, cuda_graph, pool=None, stream=None, capture_error_mode="global"):
        self._graph, self._mode, self._stream = cuda_graph, capture_error_mode, StreamContext(stream or Stream())

    def __enter__(self):
        context().synchronize()
        self._stream.__enter__()
        self._graph.capture_begin(capture_error_mode=self._mode)

    def __exit__(self, *_):
        self._stream.__exit__()
        self._graph.capture_end()


class Cudart:
    """torch.cuda.cudart(). Its functions return an error code and raise nothing (torch/cuda/_pin_memory_utils.py)."""

    cudaError = SimpleNamespace(success=0)
    TEXTS = {
        2: "out of memory",
        710: "device-side assert triggered",
        712: "part or all of the requested memory range is already mapped",
        713: "pointer does not correspond to a registered memory region",
        900: "operation not permitted when stream is capturing",
    }

    def cudaHostRegister(self, address, nbytes, flags):
        code = self._refusal() or 2 * machine.has("pinning-fails") or 712 * (address in pinned)
        if not code:
            pinned[address] = nbytes
        local.last_error = self.TEXTS.get(code)
        machine.record("pin", gpu=machine.visible()[index_of()], nbytes=nbytes, code=code)
        return code

    def cudaHostUnregister(self, address):
        code = self._refusal() or 713 * (pinned.pop(address, None) is None)
        machine.record("unpin", gpu=machine.visible()[index_of()], code=code)
        return code

    def cudaGetErrorString(self, code):
        return self.TEXTS[code]

    def _refusal(self):
        if state.error:
            return 710
        context()
        if state.capture is not None and state.capture.mode == "global":
            state.capture.invalid = True
            return 900
        return 0
