"""Puts the simulator in the place of `torch.cuda`, of the methods that move tensors, and of torch's NCCL backend."""

import atexit
import functools
import os
import struct
import threading
import time
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch.utils import _device

from . import nccl, runtime, tensors
from .runtime import context, contexts, current_stream, index_of, machine, state
from .tensors import Base, allocation_of

FACTORIES = (
    *("arange", "as_tensor", "asarray", "empty", "empty_strided", "eye", "full", "linspace", "ones", "rand", "randint"),
    *("randn", "randperm", "scalar_tensor", "tensor", "zeros"),
    *(f"{name}_like" for name in ("empty", "full", "ones", "rand", "randint", "randn", "zeros")),
)
METHOD_FACTORIES = ("new_empty", "new_full", "new_ones", "new_tensor", "new_zeros")
CYCLES_PER_S = 1e9


def install():
    _patch_cuda()
    _patch_tensors()
    _patch_distributed()
    _enter_mode_in_all_threads()


def _set(owner, **values):
    for name, value in values.items():
        setattr(owner, name, value)


def _set_device(device):
    runtime.local.device = context(device).index


def _current_device():
    runtime.initialize()
    return index_of()


def _properties(device=None):
    runtime.initialize()
    uuid = machine.uuid(machine.visible()[index_of(device)])
    return SimpleNamespace(name="Simulated GPU", uuid=uuid, total_memory=machine.memory, major=9, minor=0)


def _empty_cache():
    for each in list(contexts.values()):
        if each.reserved > each.allocated():
            each.synchronize()  # cudaFree waits for the device
        each.reserved = each.allocated()
        machine.record("empty_cache", gpu=each.gpu, allocated=each.reserved)


def _get_rng_state(device="cuda"):
    found = context(device)
    return torch.tensor([*struct.pack("QQ", found.seed, found.offset)], dtype=torch.uint8)


def _set_rng_state(new_state, device="cuda"):
    found = context(device)
    found.seed, found.offset = struct.unpack("QQ", bytes(new_state.tolist()))


def _manual_seed(seed):
    _set(context(), seed=int(seed) % (1 << 64), offset=0)


def _manual_seed_all(seed):
    state.seed = int(seed) % (1 << 64)
    for each in contexts.values():
        _set(each, seed=state.seed, offset=0)


def _is_capturing():
    return bool(contexts) and state.capture is not None and current_stream().graph is not None


def _memory(read):
    return lambda device=None: read(contexts[index_of(device)]) if index_of(device) in contexts else 0


def _patch_cuda():
    shared = {
        "is_available": runtime.is_available,
        "device_count": lambda: len(machine.visible()),
        "current_stream": current_stream,
        "set_stream": runtime.set_stream,
        "synchronize": lambda device=None: context(device).synchronize(),
        "empty_cache": _empty_cache,
        "memory_allocated": _memory(runtime.Context.allocated),
        "memory_reserved": _memory(lambda each: each.reserved),
        "max_memory_reserved": _memory(lambda each: each.peak),
    }
    _set(
        torch.cuda,
        **shared,
        init=runtime.initialize,
        _is_in_bad_fork=runtime.is_in_bad_fork,
        is_initialized=lambda: state.pid == os.getpid(),
        is_bf16_supported=lambda including_emulation=True: True,
        set_device=_set_device,
        current_device=_current_device,
        device=runtime.DeviceContext,
        get_device_properties=_properties,
        get_device_name=lambda device=None: _properties(device).name,
        get_device_capability=lambda device=None: (9, 0),
        mem_get_info=lambda device=None: (machine.memory - context(device).reserved, machine.memory),
        Stream=runtime.Stream,
        Event=runtime.Event,
        stream=runtime.StreamContext,
        default_stream=lambda device=None: context(device).default,
        CUDAGraph=runtime.CUDAGraph,
        graph=runtime.GraphContext,
        is_current_stream_capturing=_is_capturing,
        cudart=runtime.Cudart,
        get_rng_state=_get_rng_state,
        set_rng_state=_set_rng_state,
        get_rng_state_all=lambda: [*map(_get_rng_state, range(len(machine.visible())))],
        set_rng_state_all=lambda states: [*map(_set_rng_state, states, range(len(states)))],
        initial_seed=lambda: context().seed,
        manual_seed=_manual_seed,
        manual_seed_all=_manual_seed_all,
        _sleep=lambda cycles: current_stream().launch(functools.partial(time.sleep, cycles / CYCLES_PER_S)),
    )
    _set(
        torch.accelerator,
        **shared,
        current_accelerator=lambda check_available=False: torch.device("cuda"),
        current_device_index=_current_device,
        set_device_index=_set_device,
    )
    torch.cuda.nccl.version = lambda: (2, 30, 0)
    torch._C._cuda_hasPrimaryContext = contexts.__contains__
    torch._C._get_accelerator = lambda: torch.device("cuda")


def _device_of(tensor):
    allocation = allocation_of(getattr(tensor, "_local_tensor", tensor))  # a DTensor has no memory of its own
    return allocation.context.device if allocation else Base.device.__get__(tensor)


def _resize(storage, nbytes, _original=torch.UntypedStorage.resize_):
    """FSDP frees parameters in this way. CUDA's allocator would keep the memory for the queued kernels."""
    if allocation := getattr(storage, "allocation", None):
        for stream in (current_stream(allocation.context.index), *allocation.streams):
            stream.synchronize()
        storage.allocation = allocation.context.allocate(nbytes)
    return _original(storage, nbytes)


def _record_stream(tensor, stream):
    """The allocator knows the kernels of another stream only by this call (torch/_tensor_docs.py)."""
    if allocation := allocation_of(tensor):
        allocation.streams.add(stream)


def _deepcopy(tensor, memo, _original=torch.Tensor.__deepcopy__):
    if not allocation_of(tensor):
        return _original(tensor, memo)
    return memo.setdefault(id(tensor), tensor.detach().clone().requires_grad_(tensor.requires_grad))


def _patch_tensors():
    _device._device_constructors()  # `with torch.device(...)` remembers the original functions
    _set(torch, **{name: tensors.factory(getattr(torch, name)) for name in FACTORIES})
    _set(torch.Tensor, **{name: tensors.factory(getattr(Base, name)) for name in METHOD_FACTORIES})
    _set(
        torch.Tensor,
        device=property(_device_of),
        is_cuda=property(lambda tensor: _device_of(tensor).type == "cuda"),
        is_cpu=property(lambda tensor: _device_of(tensor).type == "cpu"),
        get_device=lambda tensor: tensor.device.index if tensor.is_cuda else -1,
        to=tensors.to,
        cpu=lambda tensor, **options: tensors.to(tensor, "cpu", **options),
        cuda=lambda tensor, device=None, non_blocking=False: tensors.to(
            tensor, index_of(device), non_blocking=non_blocking
        ),
        numpy=tensors.numpy,
        tolist=tensors.on_host(Base.tolist),
        __reduce_ex__=tensors.on_host(torch.Tensor.__reduce_ex__),
        __repr__=tensors.on_host(torch.Tensor.__repr__),
        __deepcopy__=_deepcopy,
        pin_memory=tensors.pin_memory,
        is_pinned=tensors.is_pinned,
        record_stream=_record_stream,
    )
    torch.UntypedStorage.resize_ = _resize
    torch._C._nn._parse_to = tensors.parse_to
    torch._C._DisableTorchDispatch = tensors.without_modes


def _route(base, name, simulated, method):
    """Have the method of torch's class call the simulator's, as a virtual call in C++ would."""
    original = getattr(base, name)

    def call(self, *args, **kwargs):
        return (method if isinstance(self, simulated) else original)(self, *args, **kwargs)

    setattr(base, name, call)


def _patch_distributed():
    _route(dist.Work, "wait", nccl.Work, nccl.Work.order)
    for name, method in list(vars(nccl.ProcessGroupNCCL).items()):
        if hasattr(method, "__wrapped__") and callable(method) and hasattr(dist.ProcessGroup, name):
            _route(dist.ProcessGroup, name, nccl.ProcessGroupNCCL, method)
            delattr(nccl.ProcessGroupNCCL, name)
    for module in (dist, dist.distributed_c10d, torch._C._distributed_c10d):
        module.ProcessGroupNCCL = nccl.ProcessGroupNCCL
    dist.distributed_c10d._NCCL_AVAILABLE = True
    dist.distributed_c10d.default_pg_nccl_timeout = nccl.ProcessGroupNCCL.Options()._timeout
    torch._C._distributed_c10d._dump_nccl_trace_json = nccl.dump_trace_json


def _enter_mode_in_all_threads():
    """A dispatch mode belongs to one thread, and has to be gone before that thread ends."""
    mode, bootstrap = tensors.Device(), threading.Thread._bootstrap_inner

    def leave():
        while torch._C._len_torch_dispatch_stack():
            torch._C._pop_torch_dispatch_stack(None)

    def bootstrap_inner(thread):
        run = thread.run

        def run_in_mode():
            del thread.run
            torch._C._push_on_torch_dispatch_stack(mode)
            try:
                run()
            finally:
                leave()

        thread.run = run_in_mode
        bootstrap(thread)

    threading.Thread._bootstrap_inner = bootstrap_inner
    torch._C._push_on_torch_dispatch_stack(mode)
    atexit.register(leave)
