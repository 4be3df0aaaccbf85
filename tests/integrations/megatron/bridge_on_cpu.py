"""Lets Megatron Bridge run on CPUs; import this module first.

Python 3.12 uses the installed Bridge (build/py312), and Python 3.11 uses release 0.3.1 in build/bridge. Megatron's
imports of packages that need a GPU or a service get empty stand-ins.
"""

import builtins
import functools
import importlib
import importlib.util
import linecache
import os
import sys
import types
from pathlib import Path

IS_OLD = sys.version_info < (3, 12)
TESTS = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(TESTS / "faults"))
if IS_OLD:
    sys.path.insert(0, str(TESTS.parent / "build" / "bridge"))
os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1", WANDB_MODE="disabled")

ABSENT = ("triton", "transformer_engine", "modelopt", "megatron.energon", "webdataset")
ABSENT_FOR_OLD = (
    "transformer_engine", "modelopt", "datasets", "wandb", "timm", "open_clip", "mlflow", "PIL", "torchvision", "peft",
    "accelerate", "qwen_vl_utils", "tensorboard", "triton", "diffusers", "mistral_common", "torch.utils.tensorboard",
    "megatron.core.ssm", "megatron.core.models.mamba", "megatron.core.post_training", "megatron.core.extensions",
)  # fmt: skip


class Anything(type):
    """Every attribute is another class. Its instances accept any call, so that they also serve as decorators."""

    def __getattr__(cls, name):
        if name.startswith("__"):
            raise AttributeError(name)
        members = {"__init__": lambda *args, **kwargs: None, "__call__": lambda self, *args, **kwargs: self}
        setattr(cls, name, Anything(name, (), {**members, "__version__": "3.5.0"}))
        return getattr(cls, name)


def needs_stand_in(name, frame):
    importer = frame.f_globals.get("__name__", "")
    if IS_OLD:
        return importer.startswith("megatron.bridge") and name.startswith(ABSENT_FOR_OLD)
    # An indented import is guarded. It fails as usual, so that Megatron uses its fallback.
    is_absent = importer.startswith("megatron.") and name.startswith(ABSENT)
    return is_absent and not linecache.getline(frame.f_code.co_filename, frame.f_lineno).startswith(" ")


def import_with_stand_ins(name, globals=None, locals=None, fromlist=(), level=0):
    if not level and needs_stand_in(name, sys._getframe(1)):
        return functools.reduce(getattr, name.split(".") if fromlist else name.split(".")[:1], absent)
    return real_import(name, globals, locals, fromlist, level)


absent, real_import = Anything("absent", (), {}), builtins.__import__
builtins.__import__ = import_with_stand_ins
on_cpu = importlib.import_module("megatron_on_cpu")
torch = on_cpu.torch
stream, torch.cuda.Stream = torch.cuda.Stream, torch.cuda.streams.Stream  # annotations need the class
# To save time, the `__init__` modules that import Bridge's whole model zoo do not run.
for name in ("megatron.bridge", "megatron.bridge.models", "megatron.bridge.recipes"):
    sys.modules[name] = importlib.util.module_from_spec(importlib.util.find_spec(name))
    setattr(sys.modules[name.rpartition(".")[0]], name.rpartition(".")[2], sys.modules[name])
models = sys.modules["megatron.bridge.models"]
if not IS_OLD:
    importlib.import_module("megatron.bridge.models.conversion")  # first, because of an import cycle
models.GPTModelProvider = importlib.import_module("megatron.bridge.models.gpt_provider").GPTModelProvider
models.T5ModelProvider = importlib.import_module("megatron.bridge.models.t5_provider").T5ModelProvider
for name in ("finetune", "gpt_step", "inprocess_restart"):
    importlib.import_module(f"megatron.bridge.training.{name}")
if not IS_OLD:
    importlib.import_module("megatron.bridge.recipes.common")
    importlib.import_module("megatron.bridge.peft.utils").HAVE_TE = False
builtins.__import__, torch.cuda.Stream = real_import, stream
importlib.import_module("megatron.core.datasets.gpt_dataset").MockGPTLowLevelDataset.size = 60

initialize = sys.modules["megatron.bridge.training.initialize"]
initialize.compile_helpers = initialize.set_jit_fusion_options = initialize.force_nccl_backend_init = on_cpu.nothing
for name in ("train", "eval"):
    sys.modules[f"megatron.bridge.training.{name}"].get_tensor_shapes_adjust_fn_for_distillation = on_cpu.nothing
on_cpu.Stream.record_event = lambda self: on_cpu.Stream()  # the MoE dispatcher waits for this event


def pretend(name, value, callers=("megatron.", "nvidia_resiliency_ext.checkpointing")):
    real = getattr(torch.cuda, name)

    def pretended():
        return value if sys._getframe(1).f_globals.get("__name__", "").startswith(callers) else real()

    setattr(torch.cuda, name, pretended)


def all_to_all_single(*args, **kwargs):
    sizes = {name: each.tolist() for name, each in kwargs.items() if name.endswith("sizes") and hasattr(each, "tolist")}
    return real_all_to_all(*args, **kwargs | sizes)


pretend("is_available", True, "megatron.")
pretend("device_count", 1)
pretend("is_current_stream_capturing", False)
pretend("current_device", "cpu")
barrier, real_all_to_all = torch.distributed.barrier, torch.distributed.all_to_all_single
torch.distributed.barrier = lambda *args, device_ids=None, **kwargs: barrier(*args, **kwargs)
torch.distributed.all_to_all_single = all_to_all_single

# A new DataLoader iterator draws from the CPU's generator. With a GPU, that does not change dropout.
loaders = importlib.import_module("megatron.bridge.data.samplers")
loaders.DataLoader = functools.partial(loaders.DataLoader, generator=torch.Generator())

# Megatron's checkpoint workers are forked, because a spawned one would import everything again.
forking = types.SimpleNamespace(**vars(torch.multiprocessing))
forking.get_context = lambda method=None: torch.multiprocessing.get_context("fork")
if not os.environ.get("SPAWN_CHECKPOINT_WORKERS"):
    old, new = "megatron.core.dist_checkpointing.strategies", "nvidia_resiliency_ext.checkpointing.async_ckpt"
    for name in ("async_utils" if IS_OLD else "core", "filesystem_async"):
        importlib.import_module(f"{old if IS_OLD else new}.{name}").mp = forking

# With torch's Adam instead of Transformer Engine's, the distributed optimizer cannot load a checkpoint by itself: it
# needs a step count before its first step, and then gives all parameters one tensor for it.
Distributed = importlib.import_module("megatron.core.optimizer.distrib_optimizer").DistributedOptimizer
real_state_dict, real_load_state_dict = Distributed.state_dict, Distributed.load_state_dict


def state_dict(self):
    for each in (each for group in self.optimizer.param_groups for each in group["params"]):
        if not self.optimizer.state[each]:
            moments = {name: torch.zeros_like(each) for name in ("exp_avg", "exp_avg_sq")}
            self.optimizer.state[each] = {"step": torch.zeros(()), **moments}
    return real_state_dict(self)


def load_state_dict(self, state):
    real_load_state_dict(self, state)
    for each in self.optimizer.state.values():
        each["step"] = torch.tensor(float(state["optimizer"]["param_groups"][0]["step"]))


Distributed.state_dict, Distributed.load_state_dict = state_dict, load_state_dict
