"""A simulated ProcessGroupNCCL. It is a process group and its own backend, since Python cannot subclass a backend.

Rules (torch/csrc/distributed/c10d/ProcessGroupNCCL.cpp and .hpp):
1. The communicator connects in the first operation, or with `device_id=` before torch registers the group. The host
   waits for that. Rank 0 hands out its name through the store (`broadcastUniqueNCCLID`). `abort` misses
   a blocking communicator that is connecting (`abortComms`), and waits for a non-blocking one, because
   `NCCLComm::waitReady` holds the mutex that it needs (NCCLUtils.cpp).
2. A synchronous collective runs on the current stream and returns no Work. An asynchronous one runs on the group's
   stream, and `Work.wait` only makes the current stream wait (`collective`).
3. After an asynchronous error or a timeout the watchdog sets the error that `get_error` returns, and sleeps for four
   times TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC with the lock that new operations need. Then, by
   TORCH_NCCL_ASYNC_ERROR_HANDLING, it aborts the communicator (1, 2) and throws (1, 3), which ends the process unless
   TORCH_NCCL_RETHROW_CUDA_ERRORS is 0 (`Watchdog::runLoop`, `Watchdog::run`).
4. `shutdown` waits for queued operations and for the watchdog. With TORCH_NCCL_DUMP_ON_TIMEOUT=1, an error makes the
   monitor thread sleep for TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC. torch joins it in the destructor, the simulator here.
5. Operations are recorded in the Flight Recorder for CUDA, which `_dump_nccl_trace_json` returns (`initWork`).
"""

import functools
import itertools
import json
import os
import sys
import threading
import time
import uuid
from collections import deque
from datetime import timedelta
from traceback import walk_stack
from types import SimpleNamespace

import torch
import torch.distributed as dist

from . import runtime
from .communicator import Communicator
from .runtime import Deaf, machine
from .tensors import allocation_of, raw, stream_for, tensors_in

ErrorType = torch._C._distributed_c10d.ErrorType
WATCHDOG_S = 0.1
_recorder = deque(maxlen=int(os.environ.get("TORCH_FR_BUFFER_SIZE", 2000)))
_REDUCTIONS = {
    "SUM": torch.add,
    "AVG": torch.add,
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
}


def dump_trace_json(includeCollectives=True, onlyActive=False):
    entries = [dict(entry) for entry in list(_recorder) if not (onlyActive and entry["retired"])]
    return json.dumps({"entries": entries} if includeCollectives and entries else {}).encode()


class Work(dist.Work):
    """WorkNCCL. `patches` routes `dist.Work.wait` to `order`, so that a wrapper around that method sees the call."""

    def __init__(self, end, outputs, blocks):
        super().__init__()
        self._end, self._outputs, self._blocks = end, outputs, blocks

    def order(self, timeout=None):
        runtime.current_stream(self._end.context.index).wait_event(self._end)
        if self._blocks:
            self._end.synchronize()
        return True

    def is_completed(self):
        return self._end.query()

    def result(self):
        return self._outputs

    def get_future(self):
        """Return a future that is complete at once. The stream of the next kernel on its value waits."""
        if self._blocks:
            self.order()
        for allocation in filter(None, map(allocation_of, self._outputs)):
            allocation.ready = self._end
        future = torch.futures.Future()
        future.set_result(self._outputs)
        return future


def _reduced(op):
    name = next(name for name in _REDUCTIONS if op == getattr(dist.ReduceOp, name))

    def combine(received):
        totals = [functools.reduce(_REDUCTIONS[name], each) for each in zip(*received, strict=True)]
        return [total / len(received) for total in totals] if name == "AVG" else totals

    return combine


def _listed(received):
    return [*itertools.chain(*received)]


def _joined(received):
    return [torch.cat(_listed(received))]


def _operation(method):
    """Mark an operation, which `patches` routes through `dist.ProcessGroup` so that wrappers of that class see it.

    CPU tensors of Python callers go to the group's gloo backend. C++ callers cannot allocate device tensors.
    """

    @functools.wraps(method)
    def call(self, *args, **kwargs):
        on_host = not all(map(allocation_of, tensors_in(args)))
        if on_host and _called_by_python():
            if torch.device("cpu") not in self._host._device_types:
                raise RuntimeError("No backend type associated with device type cpu")
            return getattr(self._host, method.__name__)(*args, **kwargs)
        return method(self, *args, **kwargs)

    return call


def _called_by_python():
    """Return whether a function of torch.distributed has called the present operation, through any wrappers."""
    frame = sys._getframe()
    while frame is not None and not frame.f_globals.get("__name__", "").startswith("torch."):
        frame = frame.f_back
    return frame is not None and frame.f_globals is vars(dist.distributed_c10d)


class ProcessGroupNCCL(dist.ProcessGroup):
    """See the module."""

    supports_splitting = True
    supports_coalescing = False

    class Options:
        def __init__(self, is_high_priority_stream=False):
            self.is_high_priority_stream, self._timeout = is_high_priority_stream, timedelta(minutes=10)
            self.config = SimpleNamespace(blocking=None)

    def __init__(self, store, rank, size, options):
        super().__init__(rank, size)
        if not machine.visible():
            raise ValueError("ProcessGroupNCCL is only supported with GPUs, no GPUs found!")
        self.options, self._store = options, store
        self._host = next(each.f_locals["pg"] for each, _ in walk_stack(sys._getframe(1)) if "pg" in each.f_locals)
        """The group that torch has made and now discards. It has the backend for the CPU, if there is one."""
        self.bound_device_id = self._host.bound_device_id
        self._name = self._description = ""
        self._communicator = self._connecting = self._stream = None
        self._collectives = self._pairs = 0
        self._dumps = os.environ.get("TORCH_NCCL_DUMP_ON_TIMEOUT") == "1"
        self._error, self._pending = ErrorType.SUCCESS, deque()
        self._lock, self._ended = threading.Lock(), threading.Event()
        self._watchdog = threading.Thread(target=self._watch, name="pt_nccl_watchdg", daemon=True)
        self._watchdog.start()

    # ---- the group --------------------------------------------------------------------------------------------

    group_name = property(lambda self: self._name)
    group_desc = property(lambda self: self._description)
    _device_types = property(lambda self: [torch.device("cuda"), *self._host._device_types])

    def getBackendName(self):
        return "nccl"

    def getGroupName(self):
        return self._name

    def _set_group_name(self, name):
        self._name = name
        if self._host._device_types:
            self._host._set_group_name(name)

    def _set_group_desc(self, description):
        self._description = description

    def _get_backend(self, device):
        return self if device.type == "cuda" else self._host._get_backend(device)

    def _has_hooks(self):
        return False

    def _set_sequence_number_for_group(self):
        """NCCL's numbers start at 0."""

    def _get_sequence_number_for_group(self):
        return self._collectives

    def _set_default_timeout(self, timeout):
        self.options._timeout = timeout

    def perform_nocolor_split(self, device):
        """The simulator connects each group by itself."""

    # ---- its life ---------------------------------------------------------------------------------------------

    def eager_connect_single_device(self, device):
        self._connect(runtime.context(device))

    def _connect(self, context):
        if self._communicator is None:
            if self.rank() == 0:
                self._store.set("0", f"nccl-{uuid.uuid4().hex}")
            try:
                name = self._store.get("0").decode()
            except RuntimeError as error:
                text = f"[{self.rank()}] is setting up NCCL communicator, but store->get('0') got error: {error}"
                raise dist.DistBackendError(text) from None
            communicator = Communicator(name, self.rank(), self.size(), context)
            if self.options.config.blocking == 0 or os.environ.get("TORCH_NCCL_USE_COMM_NONBLOCKING") == "1":
                self._connecting = communicator
            communicator.connect()
            self._stream, self._communicator = runtime.Stream(context), communicator
        return self._communicator

    def get_error(self):
        return self._error

    def abort(self):
        self._ended.set()
        runtime.poll(lambda: self._communicator or not self._connecting)
        if self._communicator:
            self._communicator.abort()

    def shutdown(self):
        with Deaf():
            runtime.poll(lambda: runtime.state.error or all(each.end.mark.is_set() for each in list(self._pending)))
            runtime.poll(lambda: self._communicator is None or not self._communicator.graphs)
            self._ended.set()
            self._watchdog.join()
            if self._dumps and self._error != ErrorType.SUCCESS:
                time.sleep(int(os.environ.get("TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC", 480)))
        self._host.shutdown()
        self._stream = None

    def _watch(self):
        while not self._ended.wait(WATCHDOG_S):
            with self._lock:
                while self._pending and self._pending[0].end.mark.is_set():
                    self._pending.popleft().entry["retired"] = True
                if self._pending and (error := self._failure(self._pending[0])) and not self._handle(error):
                    return

    def _failure(self, oldest):
        if self._communicator.broken:
            return ErrorType.COMM_ERROR
        return ErrorType.TIMEOUT if time.monotonic() - oldest.at > self.options._timeout.total_seconds() else None

    def _handle(self, error):
        """Rule 3. Return whether the watchdog goes on."""
        mode = int(os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING", 3))
        if self._error == ErrorType.SUCCESS:
            machine.record("watchdog", gpu=self._communicator.context.gpu, mode=mode)
        self._error = error
        time.sleep(4e-3 * int(os.environ.get("TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC", 15_000)))
        if mode in (1, 2):
            self._communicator.abort()
        if mode in (1, 3) and os.environ.get("TORCH_NCCL_RETHROW_CUDA_ERRORS", "1") != "0":
            os.write(2, f"Process group watchdog thread terminated with exception: {error.name}\n".encode())
            os.abort()
        return mode in (0, 2)

    def _launch(self, name, opts, outgoing, sources, outputs, combine, *, blocks=False):
        """Queue one operation; see `Communicator.run`. opts is None for a send or a receive."""
        tensors = tensors_in([*outgoing.values(), outputs])
        current = stream_for(tensors) or runtime.current_stream(self.bound_device_id)
        communicator = self._connect(current.context)
        if communicator.aborted:
            raise dist.DistBackendError(f"NCCL communicator was aborted on rank {self.rank()}.")
        # C++ reads its own buffers without an operator that the simulator could delay.
        blocks = blocks or not all(map(allocation_of, tensors))
        synchronous = opts is not None and not getattr(opts, "asyncOp", True) and _called_by_python()
        stream = current if synchronous else self._stream
        if not synchronous:
            stream.wait_stream(current)
        sent, written = {peer: [*map(raw, each)] for peer, each in outgoing.items()}, [*map(raw, outputs)]
        entry = self._entry(name, opts is None)

        def kernel():
            communicator.run(sent, sources, written, combine, "pair" if opts is None else "all")
            entry["state"] = "completed"

        with Deaf(), self._lock:
            stream.launch(kernel)
            end = stream.record_event()
            if stream.graph is None:
                _recorder.append(entry)
                self._pending.append(SimpleNamespace(end=end, entry=entry, at=time.monotonic()))
            else:
                communicator.graphs.add(stream.graph)
                stream.graph.communicators.append(communicator)
        work = Work(end, outputs, blocks)
        if synchronous:
            work.order()
        return None if synchronous else work

    def _entry(self, name, is_pair):
        self._pairs += is_pair
        self._collectives += not is_pair
        return {
            "process_group": (self._name, self._description),
            "profiling_name": f"nccl:{name}",
            "collective_seq_id": self._collectives,
            "p2p_seq_id": self._pairs,
            "time_created_ns": time.time_ns(),
            "state": "scheduled",
            "retired": False,
            "is_p2p": is_pair,
        }

    # ---- operations -------------------------------------------------------------------------------------------

    @property
    def _all(self):
        return range(self.size())

    def _to_all(self, tensors):
        return dict.fromkeys(self._all, tensors)

    def _one_each(self, tensors):
        return {peer: [tensor] for peer, tensor in enumerate(tensors)}

    @_operation
    def allreduce(self, tensors, opts):
        return self._launch("all_reduce", opts, self._to_all(tensors), self._all, tensors, _reduced(opts.reduceOp))

    allreduce_coalesced = allreduce

    @_operation
    def reduce(self, tensors, opts):
        outputs = tensors if self.rank() == opts.rootRank else []
        return self._launch("reduce", opts, self._to_all(tensors), self._all, outputs, _reduced(opts.reduceOp))

    @_operation
    def broadcast(self, tensors, opts):
        root = opts.rootRank
        return self._launch("broadcast", opts, self._to_all(tensors), self._all, tensors, lambda each: each[root])

    @_operation
    def allgather(self, outputs, inputs, opts):
        return self._launch("all_gather", opts, self._to_all(inputs), self._all, outputs[0], _listed)

    @_operation
    def all_gather_single(self, output, tensor, opts):
        return self._launch("_all_gather_base", opts, self._to_all([tensor]), self._all, [output], _joined)

    _allgather_base = all_gather_single

    @_operation
    def gather(self, outputs, inputs, opts):
        return self._launch("gather", opts, self._to_all(inputs), self._all, tensors_in(outputs), _listed)

    @_operation
    def scatter(self, outputs, inputs, opts):
        return self._launch("scatter", opts, self._one_each(tensors_in(inputs)), [opts.rootRank], outputs, _listed)

    @_operation
    def reduce_scatter(self, outputs, inputs, opts):
        parts = self._one_each(inputs[0])
        return self._launch("reduce_scatter", opts, parts, self._all, outputs, _reduced(opts.reduceOp))

    @_operation
    def reduce_scatter_single(self, output, tensor, opts):
        parts = self._one_each(tensor.view(-1).chunk(self.size()))
        return self._launch("_reduce_scatter_base", opts, parts, self._all, [output], _reduced(opts.reduceOp))

    _reduce_scatter_base = reduce_scatter_single

    @_operation
    def alltoall(self, outputs, inputs, opts):
        return self._launch("all_to_all", opts, self._one_each(inputs), self._all, outputs, _listed)

    @_operation
    def all_to_all_single(self, output, tensor, output_sizes, input_sizes, opts):
        parts = self._one_each(tensor.split(input_sizes or len(tensor) // self.size()))
        return self._launch("all_to_all", opts, parts, self._all, [output], _joined)

    alltoall_base = all_to_all_single

    @_operation
    def barrier(self, opts):
        device = opts.device_ids[0] if opts.device_ids else self.bound_device_id
        flag = [torch.zeros(1, device=runtime.context(device).device)]
        return self._launch("all_reduce_barrier", opts, self._to_all(flag), self._all, [], _listed, blocks=True)

    @_operation
    def send(self, tensors, peer, tag):
        return self._launch(f"send {self.rank()}->{peer}", None, {peer: tensors}, [], [], _listed)

    @_operation
    def recv(self, tensors, peer, tag):
        return self._launch(f"recv {self.rank()}<-{peer}", None, {}, [peer], tensors, _listed)
