"""Lets Megatron Bridge run on CPUs; import this module first. It finds Bridge in build/bridge, where bin/test puts it.

Bridge's imports of packages that need a GPU or a service get empty stand-ins.
"""

import builtins
import functools
import importlib
import importlib.util
import os
import sys
import types
from pathlib import Path

TESTS = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(TESTS.parent / "build" / "bridge"), str(TESTS / "faults")]
os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1", WANDB_MODE="disabled")

on_cpu = importlib.import_module("megatron_on_cpu")
torch = on_cpu.torch

ABSENT = ("transformer_engine", "modelopt", "datasets", "wandb", "timm", "open_clip", "mlflow", "PIL", "torchvision")
ABSENT += ("accelerate", "qwen_vl_utils", "tensorboard", "triton", "peft", "diffusers", "mistral_common")
NEED_GPU = ("torch.utils.tensorboard", "megatron.core.ssm", "megatron.core.models.mamba", "megatron.core.post_training")
NEED_GPU += ("megatron.core.extensions",)


class Anything(type):
    def __getattr__(cls, name):
        if name.startswith("__"):
            raise AttributeError(name)
        setattr(cls, name, Anything(name, (), {"__init__": on_cpu.nothing}))
        return getattr(cls, name)


def import_with_stand_ins(name, globals=None, locals=None, fromlist=(), level=0):
    by_bridge = (globals or {}).get("__name__", "").startswith("megatron.bridge")
    if not level and by_bridge and (name.split(".")[0] in ABSENT or name.startswith(NEED_GPU)):
        return functools.reduce(getattr, name.split(".") if fromlist else name.split(".")[:1], absent)
    return real_import(name, globals, locals, fromlist, level)


absent, real_import = Anything("absent", (), {}), builtins.__import__
builtins.__import__ = import_with_stand_ins
# To save time, the `__init__` modules that import Bridge's whole model zoo do not run.
for name in ("megatron.bridge", "megatron.bridge.models"):
    sys.modules[name] = importlib.util.module_from_spec(importlib.util.find_spec(name))
    setattr(sys.modules[name.rpartition(".")[0]], name.rpartition(".")[2], sys.modules[name])
models = sys.modules["megatron.bridge.models"]
models.GPTModelProvider = importlib.import_module("megatron.bridge.models.gpt_provider").GPTModelProvider
models.T5ModelProvider = importlib.import_module("megatron.bridge.models.t5_provider").T5ModelProvider
for name in ("pretrain", "gpt_step", "inprocess_restart"):
    importlib.import_module(f"megatron.bridge.training.{name}")
builtins.__import__ = real_import
importlib.import_module("megatron.core.datasets.gpt_dataset").MockGPTLowLevelDataset.size = 60

initialize, train = (sys.modules[f"megatron.bridge.training.{name}"] for name in ("initialize", "train"))
initialize.compile_helpers = initialize.set_jit_fusion_options = initialize.force_nccl_backend_init = on_cpu.nothing
train.get_tensor_shapes_adjust_fn_for_distillation = on_cpu.nothing
torch.cuda.is_available = on_cpu.for_megatron(torch.cuda.is_available, lambda: True)
torch.cuda.device_count = on_cpu.for_megatron(torch.cuda.device_count, lambda: 1)
barrier = torch.distributed.barrier
torch.distributed.barrier = lambda *args, device_ids=None, **kwargs: barrier(*args, **kwargs)

# A new DataLoader iterator draws from the CPU's generator. With a GPU, that does not change dropout.
loaders = importlib.import_module("megatron.bridge.data.samplers")
loaders.DataLoader = functools.partial(loaders.DataLoader, generator=torch.Generator())

# Megatron's checkpoint workers are forked, because a spawned one would import everything again.
forking = types.SimpleNamespace(**vars(torch.multiprocessing))
forking.get_context = lambda method=None: torch.multiprocessing.get_context("fork")
if not os.environ.get("SPAWN_CHECKPOINT_WORKERS"):
    for name in ("async_utils", "filesystem_async"):
        importlib.import_module(f"megatron.core.dist_checkpointing.strategies.{name}").mp = forking

# With torch's Adam instead of Transformer Engine's, the distributed optimizer cannot load a checkpoint by itself: it
# needs a step count before its first step, and then gives all parameters one tensor for it.
Distributed = importlib.import_module("megatron.core.optimizer.distrib_optimizer").DistributedOptimizer
real_state_dict, real_load_state_dict = Distributed.state_dict, Distributed.load_state_dict


def state_dict(self):
    for each in (each for group in self.optimizer.param_groups for each in group["params"]):
        moments = {name: torch.zeros_like(each) for name in ("exp_avg", "exp_avg_sq")}
        self.optimizer.state[each] = self.optimizer.state[each] or {"step": torch.zeros(()), **moments}
    return real_state_dict(self)


def load_state_dict(self, state):
    real_load_state_dict(self, state)
    for each in self.optimizer.state.values():
        each["step"] = torch.tensor(float(state["optimizer"]["param_groups"][0]["step"]))


Distributed.state_dict, Distributed.load_state_dict = state_dict, load_state_dict
