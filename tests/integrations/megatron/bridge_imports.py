"""Imports Megatron Bridge without its optional packages; import this module before Megatron.

The tests' environment lacks Transformer Engine, Apex, ModelOpt and Energon. The patches here replace only what is
missing for that reason, so they are needed on real GPUs as well as on the stub drivers. Nothing in torch is patched.
A job that has `engine_kernels` in its PYTHONPATH (fp8_jobs.py) gets Transformer Engine's layers and optimizer.

With a checkout of the unified Megatron-LM in PYTHONPATH, this module imports that in place of Bridge.
"""

import builtins
import functools
import importlib.util
import linecache
import os
import sys
from importlib import import_module
from unittest import mock

import torch

HAS_ENGINE = importlib.util.find_spec("transformer_engine_torch") is not None
IS_UNIFIED = os.path.exists(
    os.path.join(os.path.dirname(importlib.util.find_spec("megatron.training").origin), "api.py")
)

ABSENT = ("modelopt", "megatron.energon", "webdataset", "nvidia_resiliency_ext.inprocess")
"""Bridge 0.6 imports the last one, which the environment's newer nvidia-resiliency-ext no longer has."""
if not HAS_ENGINE:
    ABSENT += ("transformer_engine",)


class Anything(type):
    """Every attribute is another class. Its instances accept any call, so that they also serve as decorators."""

    def __getattr__(cls, name):
        if name.startswith("__"):
            raise AttributeError(name)
        members = {"__init__": nothing, "__call__": lambda self, *args, **kwargs: self, "__version__": "3.5.0"}
        setattr(cls, name, Anything(name, (), members))
        return getattr(cls, name)


def nothing(*args, **kwargs): ...


def needs_stand_in(name, frame):
    importer = frame.f_globals.get("__name__", "")
    # An indented import is guarded. It fails as usual, so that Megatron uses its fallback.
    is_absent = importer.startswith("megatron.") and name.startswith(ABSENT)
    return is_absent and not linecache.getline(frame.f_code.co_filename, frame.f_lineno).startswith(" ")


def stand_ins():
    """Return a context in which Megatron's unguarded imports of absent packages get empty stand-ins."""
    real_import = builtins.__import__
    absent = Anything("absent", (), {})

    def import_with_stand_ins(name, globals=None, locals=None, fromlist=(), level=0):
        if level or not needs_stand_in(name, sys._getframe(1)):
            return real_import(name, globals, locals, fromlist, level)
        parts = name.split(".")
        if not fromlist:
            return getattr(absent, parts[0])
        return functools.reduce(getattr, parts, absent)

    return mock.patch("builtins.__import__", import_with_stand_ins)


def enter_package(name):
    """Make a package's modules importable without running its `__init__`."""
    parent, _, child = name.rpartition(".")
    sys.modules[name] = importlib.util.module_from_spec(importlib.util.find_spec(name))
    setattr(sys.modules[parent], child, sys.modules[name])


def import_bridge():
    """Import Bridge's training code, but not the `__init__` modules that import all of its model families."""
    for name in ("megatron.bridge", "megatron.bridge.models", "megatron.bridge.recipes"):
        enter_package(name)
    models = sys.modules["megatron.bridge.models"]
    import_module("megatron.bridge.models.conversion")  # first, because of an import cycle
    models.GPTModelProvider = import_module("megatron.bridge.models.gpt_provider").GPTModelProvider
    models.T5ModelProvider = import_module("megatron.bridge.models.t5_provider").T5ModelProvider
    for name in ("finetune", "gpt_step", "inprocess_restart"):
        import_module(f"megatron.bridge.training.{name}")
    import_module("megatron.bridge.recipes.common")
    import_module("megatron.bridge.peft.utils").HAVE_TE = HAS_ENGINE
    for name in ("train", "eval"):  # ModelOpt's function returns None unless the model is distilled
        sys.modules[f"megatron.bridge.training.{name}"].get_tensor_shapes_adjust_fn_for_distillation = nothing


def import_unified():
    for name in ("api", "forward_steps.llm_step", "forward_steps.vlm_step"):
        import_module(f"megatron.training.{name}")
    for name in ("checkpointing", "training"):  # the stand-in has passed for ModelOpt
        sys.modules[f"megatron.training.{name}"].has_nvidia_modelopt = False


def skip_compiling_helpers():
    """The wheel has the compiled helpers for data sets, but not the Makefile that Megatron runs."""
    import_module("megatron.core.datasets.utils").compile_helpers = nothing
    if not IS_UNIFIED:
        import_module("megatron.bridge.training.initialize").compile_helpers = nothing


def state_dict(self):
    """Give torch's Adam the step count that the distributed optimizer reads before its first step."""
    for each in (each for group in self.optimizer.param_groups for each in group["params"]):
        if not self.optimizer.state[each]:
            moments = {name: torch.zeros_like(each) for name in ("exp_avg", "exp_avg_sq")}
            self.optimizer.state[each] = {"step": torch.zeros(()), **moments}
    return real_state_dict(self)


def load_state_dict(self, state):
    """Give each parameter of torch's Adam a step count of its own. The distributed optimizer shares one tensor."""
    real_load_state_dict(self, state)
    for each in self.optimizer.state.values():
        each["step"] = torch.tensor(float(state["optimizer"]["param_groups"][0]["step"]))


os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1", WANDB_MODE="disabled")
os.environ.setdefault("TORCHDYNAMO_DISABLE", "1")  # compiling takes minutes, and the stub cannot run Triton's kernels
if HAS_ENGINE:
    import_module("transformer_engine.pytorch")
with stand_ins():
    if IS_UNIFIED:
        import_unified()
    else:
        import_bridge()
skip_compiling_helpers()

Distributed = import_module("megatron.core.optimizer.distrib_optimizer").DistributedOptimizer
real_state_dict = Distributed.state_dict
real_load_state_dict = Distributed.load_state_dict
if not HAS_ENGINE:
    Distributed.state_dict = state_dict
    Distributed.load_state_dict = load_state_dict
