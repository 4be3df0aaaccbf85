"""Device tensors: CPU tensors whose storage has an `Allocation`. A dispatch mode queues their kernels on streams.

Python sees `cuda` as their device; C++ sees the CPU. So a buffer that C++ allocates (a bucket of DDP) moves to the
device when a kernel first writes to it.

Rules:
1. A kernel runs on the current stream of its tensors' device, and the host does not wait (c10/cuda/CUDAStream.h).
   While that stream is idle, the simulator runs the kernel at once, as an infinitely fast GPU would.
2. The host waits for that stream when it needs a value or a shape that depends on data (torch.Tag), and after a copy
   between host and device, unless the copy is non-blocking and the host memory is pinned (torch/_tensor_docs.py,
   `to` and `copy_`; c10/cuda/CUDAFunctions.h, `memcpy_and_sync`).
3. Each device has a generator of a seed and an offset, which the launch advances (ATen/cuda/CUDAGeneratorImpl.h).
"""

import contextlib
import functools
import threading
import weakref

import torch
from torch.utils import _device
from torch.utils._python_dispatch import TorchDispatchMode

from . import runtime
from .runtime import NoDispatch, current_stream, local, state

aten = torch.ops.aten
Base = torch._C.TensorBase
_WAITING = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}
_HIDDEN_WRITES = {aten.native_batch_norm.default}
_NO_KERNEL = {aten.set_, aten.resize_, aten._unsafe_view, aten.empty_like, aten.new_empty, aten.new_empty_strided}
_ASSERTS = ("out of bounds", "out of range in self", "Expected Tensor with single nonzero value", "Assertion is failed")
_swapping = threading.RLock()
_pinned_storages = weakref.WeakValueDictionary()


def without_modes():
    """torch._C._DisableTorchDispatch. It hides operators from the trainer's modes, but not from the device."""
    only_device = state.pid and torch._C._len_torch_dispatch_stack() == 1
    return contextlib.nullcontext() if only_device else NoDispatch()


def allocation_of(tensor):
    if not state.pid or not torch._C._has_storage(tensor):
        return None
    with torch._C.DisableTorchFunction():
        return getattr(Base.untyped_storage(tensor), "allocation", None)


def place(tensor, context):
    """Move the storage of a tensor to a device, if it is on none."""
    if torch._C._has_storage(tensor) and Base.is_cpu.__get__(tensor) and allocation_of(tensor) is None:
        storage = Base.untyped_storage(tensor)
        storage.allocation = context.allocate(storage.nbytes())
    return tensor


def tensors_in(value):
    if isinstance(value, torch.Tensor):
        return [value]
    return [tensor for each in value for tensor in tensors_in(each)] if isinstance(value, list | tuple) else []


def stream_for(tensors):
    """Return the stream for a kernel on these tensors; None if all are on the host."""
    allocations = [*filter(None, map(allocation_of, tensors))]
    if not allocations:
        return None
    stream = current_stream(allocations[0].context.index)
    for each in allocations:
        if each.ready is not None:
            stream.wait_event(each.ready)
            each.ready = None
    return stream


def raw(tensor):
    """Return an alias that keeps today's memory and shape, and is unknown to autograd."""
    with NoDispatch(), torch._C._AutoDispatchBelowADInplaceOrView():
        return aten.alias.default(tensor)


def is_pinned(tensor):
    address = tensor.data_ptr()
    registered = any(start <= address < start + nbytes for start, nbytes in list(runtime.pinned.items()))
    return registered or Base.untyped_storage(tensor).data_ptr() in _pinned_storages


def pin_memory(tensor, device=None):
    runtime.initialize()
    copy = tensor.clone()
    _pinned_storages[copy.untyped_storage().data_ptr()] = copy.untyped_storage()
    return copy


def _operand(value, written):
    """Return an argument for a queued kernel. Host tensors are read at the launch."""
    if isinstance(value, torch.Tensor):
        return raw(value) if written or allocation_of(value) else value.clone()
    return [_operand(each, written) for each in value] if isinstance(value, list | tuple) else value


def _copy(target, source, non_blocking=False):
    stream = stream_for([source, target])
    if stream is None or stream.idle:
        return aten.copy_.default(target, source)
    hosts = [each for each in (target, source) if allocation_of(each) is None]
    if hosts and (not non_blocking or (hosts[0] is target and not is_pinned(target))):
        stream.synchronize()
        return aten.copy_.default(target, source)
    origin = _operand(source, bool(hosts) and is_pinned(hosts[0]))
    stream.launch(functools.partial(aten.copy_.default, raw(target), origin))
    return target


@functools.cache
def _describe(func):
    """Return the names of the operator's arguments, those that it writes, and whether it only handles metadata."""
    arguments = func._schema.arguments
    written = [each.name for each in arguments if each.alias_info and each.alias_info.is_write]
    no_kernel = torch.Tag.inplace_view in func.tags or func.overloadpacket in _NO_KERNEL
    return [each.name for each in arguments], written, no_kernel


def _draw(context):
    context.offset += 4
    return torch.Generator().manual_seed(hash((context.seed, context.offset)) % (1 << 32))


def _with_generator(context, function):
    """Run an operator that takes no generator with the random numbers of a device."""
    with runtime.Deaf(), _swapping:
        former = torch.get_rng_state()
        torch.set_rng_state(_draw(context).get_state())
        try:
            return function()
        finally:
            torch.set_rng_state(former)


def _run_now(func, given):
    try:
        return func(**given)
    except (IndexError, RuntimeError) as error:
        if not any(words in str(error) for words in _ASSERTS):
            raise
        state.error = "device-side assert triggered"
    if func._schema.returns:
        raise runtime.AcceleratorError(f"CUDA error: {state.error}")
    return None


def _queue(stream, func, given, written):
    """Queue a kernel and return its outputs, or NotImplemented if the host has to wait for them."""
    returns = func._schema.returns
    operands = {name: _operand(value, name in written) for name, value in given.items()}
    if written:
        if len(returns) > 1 or not all(each.alias_info for each in returns) or not _sized(given[written[0]]):
            return NotImplemented
        stream.launch(lambda: func(**operands))
        return given[written[0]] if returns else None
    try:
        # Whatever the inputs hold now gives the shapes of the outputs.
        result = func(**(given | {"generator": torch.Generator()} if "generator" in given else given))
    except (IndexError, RuntimeError):
        return NotImplemented
    outputs = [*map(raw, tensors_in(result))]

    def kernel():
        for output, value in zip(outputs, tensors_in(func(**operands)), strict=True):
            aten.copy_.default(output, value)

    stream.launch(kernel)
    return result


def _sized(value):
    return all(each.numel() for each in tensors_in(value))


def _kernel(stream, func, given):
    names, written, no_kernel = _describe(func)
    if no_kernel:
        return func(**given)
    if error := vars(local).pop("last_error", None):
        raise runtime.AcceleratorError(f"CUDA error: {error}")
    if torch.Tag.nondeterministic_seeded in func.tags and given.get("generator") is None:
        if "generator" not in names:
            if tensors_in([*given.values()]):
                stream.synchronize()
            return _with_generator(stream.context, lambda: func(**given))
        given["generator"] = _draw(stream.context)
    if not stream.idle and not _waits(func, given):
        result = _queue(stream, func, given, written)
        if result is not NotImplemented:
            return result
    if not stream.idle:
        stream.synchronize()
    return _run_now(func, given)


def _waits(func, given):
    if func is aten.index.Tensor:
        return any(each.dtype == torch.bool for each in tensors_in(given["indices"]))
    return func.namespace != "aten" or func in _HIDDEN_WRITES or not _WAITING.isdisjoint(func.tags)


class Device(TorchDispatchMode):
    """Sees every operator of a thread."""

    @classmethod
    def _should_skip_dynamo(cls):
        return False

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.FAKE):
            return func(*args, **kwargs)
        if any(kind.__torch_dispatch__ is not torch.Tensor.__torch_dispatch__ for kind in types):
            return NotImplemented
        if not state.pid or func.namespace not in ("aten", "fsdp") or func.is_view:
            return func(*args, **kwargs)
        if func is aten.copy_.default:
            return _copy(*args, **kwargs)
        if func is aten._foreach_copy_.default:
            for target, source in zip(args[0], args[1], strict=True):
                _copy(target, source, *args[2:], **kwargs)
            return None
        target = getattr(local, "target", None)
        stream = stream_for(tensors_in([*args, *kwargs.values()])) or (target and current_stream(target.index))
        if not stream:
            return func(*args, **kwargs)
        names, written, _ = _describe(func)
        given = dict(zip(names, args, strict=False)) | kwargs
        result = _kernel(stream, func, given)
        for tensor in tensors_in([result, *map(given.get, written)]):
            place(tensor, stream.context)
        return result


def cuda_context(device):
    """Return the context for a `device` argument; None if it does not name a GPU."""
    if isinstance(device, int) or (device is not None and torch.device(device).type == "cuda"):
        return runtime.context(device)
    return None


def factory(original):
    """Wrap a function that makes a tensor on the device that its argument `device` names."""
    from_host = original.__name__ in ("tensor", "as_tensor", "asarray", "new_tensor")

    @functools.wraps(original)
    def make(*args, **kwargs):
        source = args[0] if args and isinstance(args[0], torch.Tensor) else None
        device = kwargs.get("device")
        if device is None:
            device = _device.CURRENT_DEVICE if source is None else source.device
        context, pin = cuda_context(device), kwargs.pop("pin_memory", False)
        if context is None:
            made = original(*args, **kwargs)
            made = to(made, "cpu") if allocation_of(made) else made
            return pin_memory(made) if pin else made
        if from_host:
            requires_grad = kwargs.pop("requires_grad", False)
            made = to(original(*args, **kwargs | {"device": "cpu"}), context.device)
            return made.requires_grad_() if requires_grad else made
        return _make_on(context, lambda: original(*args, **kwargs | {"device": "cpu"}))

    return make


def _make_on(context, function):
    local.target = context
    try:
        return function()
    except RuntimeError as error:
        if "can't allocate memory" in str(error):
            raise context.out_of_memory() from None
        raise
    finally:
        local.target = None


def to(tensor, *args, copy=False, **kwargs):
    """Tensor.to."""
    if args and isinstance(args[0], torch.Tensor):
        args = (args[0].device, args[0].dtype, *args[1:])
    device, dtype, non_blocking, memory_format = parse_to(*args, **kwargs)
    here = allocation_of(getattr(tensor, "_local_tensor", tensor))
    there = cuda_context(device) if device is not None else here and here.context
    if there is (here and here.context) or (device is not None and device.type == "meta"):
        options = {"memory_format": memory_format or torch.preserve_format, "copy": copy}
        return Base.to(tensor, None if there else device, dtype, non_blocking, **options)
    with NoDispatch():
        moved = aten.empty_like.default(tensor, dtype=dtype, memory_format=memory_format)
    return (place(moved, there) if there else moved).copy_(tensor, non_blocking)


def parse_to(*args, _original=torch._C._nn._parse_to, **kwargs):
    """Accept an index for a device, which the CPU build of torch does not."""
    if args and type(args[0]) is int:
        args = (torch.device("cuda", args[0]), *args[1:])
    if type(kwargs.get("device")) is int:
        kwargs["device"] = torch.device("cuda", kwargs["device"])
    return _original(*args, **kwargs)


def on_host(original):
    """Wrap a method that reads the memory of a tensor without an operator."""

    @functools.wraps(original)
    def read(tensor, *args, **kwargs):
        if stream := stream_for([tensor]):
            stream.synchronize()
        with NoDispatch():
            return original(tensor, *args, **kwargs)

    return read


def numpy(tensor, *, force=False):
    if allocation_of(tensor) and not force:
        raise TypeError(f"can't convert {tensor.device} device type tensor to numpy. Use Tensor.cpu() first.")
    return on_host(Base.numpy)(tensor, force=force)
