"""Decides which objects and attributes belong to the process and not to the training.

Loggers, locks, profilers, compiled code and the lazy state of DDP or FSDP are rebuilt by every process. A copy from
another process would be useless or harmful, so they are neither saved nor reported. They are recognized by the package
that defines their class. An adapter adds the classes and attributes of its framework.

The walk only watches for changes, and asks `Locality`. An object without a state dict is saved with all its attributes,
except those for which `is_resource` holds. These are the local objects, less the kinds that also hold data.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from enum import Enum
from functools import partial
from io import BufferedWriter, TextIOWrapper
from logging import Logger
from threading import Thread
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import numpy as np
from torch import Event, Generator, Stream, Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, Sampler

from ..class_cache import cache_by_class
from ..kinds import find_definition

OPTIONAL_INTERNALS = (
    *("_composable", "_dynamo", "_functorch", "_inductor", "_io", "_is_protocol", "_thread", "_C"),
    *("_output_capturing_hooks_installed", "_require_grads_hook", "_require_grads_hooks"),
    *("_torchdynamo_orig_callable", "_wrapped_by_lr_sched", "_opt_called"),
)

LocalFields = Mapping[type, Collection[str] | None]
"""For each class, the attributes of its instances that belong to the process. None stands for the whole instance."""
ADAPTER_FIELDS = WeakKeyDictionary[type, Collection[str] | None]()
"""What the adapters have listed so far. A loader may refer to a framework's objects, but does not know the adapter."""

_MANAGERS = ("torch.distributed.fsdp.fully_sharded_data_parallel", "deepspeed", "fairscale", "megatron")
"""These replace the parameters of the layers inside their modules as they see fit."""
_PACKAGES = (
    *(f"perdure.{name}" for name in ("checkpoint_io", "integrations", "protocol", "worker_runtime")),
    *("_io", "_thread", "asyncio", "concurrent", "cProfile", "logging", "mmap", "multiprocessing", "queue", "socket"),
    *("sqlite3", "subprocess", "tarfile", "tempfile", "threading", "weakref", "zipfile"),
    *("torch._C", "torch._dynamo", "torch._functorch", "torch._inductor", "torch.amp", "torch.autograd.profiler"),
    *("torch.cuda", "torch.distributed", "torch.futures", "torch.fx", "torch.jit", "torch.nn.parallel"),
    *("torch.profiler", "torch.utils.data.dataloader", "torch.utils.flop_counter", "torch.utils.hooks"),
    *("torch.utils.module_tracker", "torch.utils.tensorboard", "torchdata", "transformer_engine", "triton"),
    *("aim", "clearml", "comet_ml", "loguru", "mlflow", "neptune", "rich", "tensorboardX", "tqdm", "wandb"),
    *("boto3", "botocore", "fsspec", "h5py", "lmdb", "requests"),
    *("accelerate", "sentencepiece", "tiktoken", "tokenizers", "transformers.tokenization_utils_base"),
    "transformers.utils.output_capturing",
    *("lightning.pytorch.trainer.trainer", "pytorch_lightning.trainer.trainer"),
    *_MANAGERS,
)
_HANDLES = (ModuleType, TextIOWrapper, BufferedWriter, Logger, Thread, Stream, Event)
"""Their instances belong to the process, whatever a subclass adds."""
_LIBRARIES = frozenset(package.partition(".")[0] for package in _PACKAGES)
_PACKAGES_WITH_DATA = (
    *("multiprocessing.managers", "multiprocessing.sharedctypes", "perdure", "queue", "torch.distributed.algorithms"),
    *("torchdata", "transformer_engine", *_MANAGERS),
)
_CLASSES_WITH_DATA = (DataLoader, Dataset, Sampler, Iterator, Mapping, Sequence, Enum)
"""Local objects that may hold progress: a position, a shared counter, or the errors that PowerSGD carries forward."""
_MODULE_FIELDS = frozenset({"_output_capturing_hooks_installed", "_require_grads_hook", "_require_grads_hooks"})
"""In these, the models of transformers note in any loop that they have the hooks of that package."""
_IDEMPOTENT_HOOK = "PreTrainedModel.enable_input_require_grads.<locals>.make_inputs_require_grads"
"""transformers adds it again whenever gradient checkpointing is turned on, which TRL does after each generation."""
_WRAPPER_MARKS = ("_torchdynamo_orig_callable", "_wrapped_by_lr_sched")
"""Those of a compiled function, and of the `step` with which a scheduler notes an optimizer's call for a warning."""


class Traits(NamedTuple):
    """What a class says about its instances.

    is_local: they belong to the process. They may still wrap a model, an optimizer or a dataset of the training.
    is_manager: they are modules that manage the parameters of the layers inside them.
    local_fields: these of their attributes belong to the process.
    """

    is_local: bool
    is_manager: bool
    local_fields: frozenset[str]


class Locality:
    """Classifies values, with the help of what an adapter has listed."""

    def __init__(self, listed: LocalFields | None = None) -> None:
        self._listed = dict(listed or {})
        self._traits: dict[type, Traits] = {}

    def traits(self, kind: type) -> Traits:
        if kind not in self._traits:
            self._traits[kind] = self._find_traits(kind)
        return self._traits[kind]

    def _find_traits(self, kind: type) -> Traits:
        listed = [self._listed[base] for base in kind.__mro__ if base in self._listed]
        homes = [str(base.__module__) for base in kind.__mro__ if _decides(base, kind)]
        is_local = None in listed or issubclass(kind, _HANDLES) or any(map(is_local_module, homes))
        is_manager = any(_is_inside(home, _MANAGERS) for home in homes)
        fields = frozenset(name for names in listed for name in names or ())
        if issubclass(kind, nn.Module):
            fields |= _MODULE_FIELDS
        if issubclass(kind, Optimizer):
            fields |= {"_opt_called"}
        return Traits(is_local, is_manager, fields)

    def effective_hooks(self, hooks: list[Any]) -> list[Any]:
        """Return the hooks that belong to the training, without repetitions that have no effect."""
        copies = [hook for hook in hooks if type(hook) is FunctionType and hook.__qualname__ == _IDEMPOTENT_HOOK]
        repeated = set(map(id, copies[1:]))
        return [hook for hook in hooks if id(hook) not in repeated and not self.is_local(hook)]

    def is_local(self, value: Any) -> bool:
        """Return whether `value` belongs to the process. That includes the functions and methods of such objects."""
        kind: Any = type(value)  # pyright: ignore[reportUnknownVariableType]
        if kind is partial:
            return self.is_local(value.func)
        if kind is MethodType:
            return self.is_local(value.__self__) or self.is_local(value.__func__)
        if kind is FunctionType:
            is_wrapper = any(hasattr(value, mark) for mark in _WRAPPER_MARKS)
            homes = (value.__module__, value.__globals__.get("__name__"))  # `wraps` overwrites the first
            return is_wrapper or any(_is_inside(str(home), _PACKAGES) for home in homes)
        if issubclass(kind, type):
            return _is_inside(str(value.__module__), _MANAGERS)
        if issubclass(kind, np.memmap):  # the file keeps the contents
            return True
        if kind is BuiltinFunctionType:
            return not isinstance(value.__self__, ModuleType | None)
        is_cache = kind.__module__ == "functools"
        return is_cache or issubclass(kind, ModuleType) or self.traits(kind).is_local


def is_resource(value: Any) -> bool:
    """Return whether an attribute belongs to the process and holds no data, so that its owner is saved without it."""
    kind: Any = type(value)  # pyright: ignore[reportUnknownVariableType]
    if issubclass(kind, partial):
        return is_resource(value.func)
    if kind is FunctionType:
        return "<" in value.__qualname__  # any other function is pickled by its name
    return kind is MethodType or _is_resource_class(kind)


@cache_by_class
def _is_resource_class(kind: type) -> bool:
    return Locality().traits(kind).is_local and not _may_hold_data(kind)


def _may_hold_data(kind: type[object]) -> bool:
    """A script's own subclass of a local class may add a counter."""
    if issubclass(kind, _HANDLES):
        return False
    home = str(kind.__module__)
    if _is_inside(home, _PACKAGES_WITH_DATA) or not _is_inside(home, _LIBRARIES):
        return True
    return hasattr(kind, "state_dict") or issubclass(kind, _CLASSES_WITH_DATA)


def _decides(base: type, kind: type) -> bool:
    """Return whether the package of `base` is evidence about its subclass `kind`.

    Trainers inherit from protocols such as `Stateful`. FSDP2 gives their layers a mixin and a generated class.
    """
    if issubclass(kind, Tensor | Generator) or vars(base).get("_is_protocol"):
        return False
    if not issubclass(kind, nn.Module):
        return True
    return issubclass(base, nn.Module) and is_importable(base)


def is_trained(value: Any) -> bool:
    """Return whether `value` is an optimizer or a model. A transform may be a module too, but learns nothing."""
    kind: Any = type(value)  # pyright: ignore[reportUnknownVariableType]
    if issubclass(kind, nn.Module) and "_parameters" in vars(value):
        return any(parameter.requires_grad for parameter in nn.Module.parameters(value))
    return issubclass(kind, Optimizer)


def is_local_module(name: str) -> bool:
    """Return whether the module is in a package whose objects belong to the process, such as tqdm."""
    return _is_inside(name, _PACKAGES)


def _is_inside(module: str, packages: Collection[str]) -> bool:
    return any(module == package or module.startswith(f"{package}.") for package in packages)


def is_importable(definition: Any) -> bool:
    """Return whether pickle finds this class or function by its name."""
    return find_definition(str(definition.__module__), definition.__qualname__) is definition
