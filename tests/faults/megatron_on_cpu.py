"""Lets megatron-core run on CPUs; import this module first. Only Megatron's modules see a GPU, not torch or perdure."""

import contextlib
import functools
import importlib
import logging
import os
import sys
import warnings

os.environ.setdefault("TORCHDYNAMO_DISABLE", "1")  # compiling Megatron's small functions takes minutes
warnings.filterwarnings("ignore")

# torch inspects its own functions when these are imported, so they come before the patches.
torch = importlib.import_module("torch")
importlib.import_module("torch._dynamo")
importlib.import_module("torch.distributed.checkpoint")


def for_megatron(real, fake):
    def either(*args, **kwargs):
        caller = sys._getframe(1).f_globals.get("__name__", "")
        return (fake if caller.startswith("megatron.") else real)(*args, **kwargs)

    return either


def on_cpu(make):
    @functools.wraps(make)
    def made(*args, **kwargs):
        if str(kwargs.get("device")).startswith("cuda"):
            kwargs["device"] = "cpu"
        kwargs.pop("pin_memory", None)
        return make(*args, **kwargs)

    return made


def nothing(*args, **kwargs): ...


class Stream:
    __init__ = nothing

    def __getattr__(self, name):
        return nothing


def type_name(self, *args, **kwargs):
    """Megatron's optimizers compare the name of a tensor's type."""
    return real_type(self, *args, **kwargs) if args or kwargs else real_type(self).replace("torch.", "torch.cuda.")


# Tensors that are requested on the GPU are created on the CPU.
for name in ("tensor", "zeros", "ones", "empty", "full", "arange", "rand", "randn", "empty_like", "zeros_like"):
    setattr(torch, name, on_cpu(getattr(torch, name)))
torch.Tensor.cuda = torch.nn.Module.cuda = lambda self, *args, **kwargs: self
torch.cuda.current_device = for_megatron(torch.cuda.current_device, lambda: "cpu")
torch.cuda.synchronize = torch.cuda.set_device = nothing
torch.cuda.current_stream = torch.cuda.default_stream = Stream
torch.cuda.stream = lambda stream: contextlib.nullcontext()
real_type = torch.Tensor.type
torch.Tensor.type = for_megatron(real_type, type_name)

# The GPU's generator is the CPU's.
torch.cuda.get_rng_state = torch.cuda.random.get_rng_state = lambda device=None: torch.get_rng_state()
torch.cuda.set_rng_state = lambda state, device=None: torch.set_rng_state(state)
torch.cuda.manual_seed = torch.default_generator.manual_seed
random = importlib.import_module("megatron.core.tensor_parallel.random")
random._set_cuda_rng_state = lambda state, *args, **kwargs: torch.set_rng_state(state)
logging.getLogger(random.__name__).setLevel(logging.ERROR)  # it warns that the two generators are one
torch.cuda.Stream = for_megatron(torch.cuda.Stream, Stream)
