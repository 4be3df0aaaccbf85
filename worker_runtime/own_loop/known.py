"""The functions and classes that perdure knows, by identity. What a trainer has named its own objects never counts.

They are listed as `module:attribute`, and are looked up only in modules that the trainer has imported.
"""

import sys
from inspect import getattr_static, isdatadescriptor
from io import TextIOBase
from pathlib import PurePath
from types import GetSetDescriptorType, MemberDescriptorType, MethodType
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

UNKNOWN = object()
"""The value of an attribute that cannot be read without running the trainer's code."""

_ROUND = "perdure.worker_runtime.rank.round:Round"
_RESUMABLE_LOADER = "perdure.integrations.pytorch.loader:ResumableLoader"
_LOGGING = "debug info warning error"
_HARMLESS = {
    "builtins:": "print int float str repr format round len min max sum abs dict range",
    "builtins:str": "format join",
    "builtins:dict": "get items keys values",
    "io:TextIOWrapper": "write flush",
    "json:": "dumps",
    "logging:": _LOGGING,
    "logging:Logger": _LOGGING,
    "math:": "exp log sqrt",
    "time:": "sleep time monotonic perf_counter strftime",
    "torch:Tensor": "item tolist",
    "torch.cuda:": "synchronize empty_cache memory_allocated memory_reserved max_memory_allocated",
    "torch.distributed:": "barrier get_rank",
    "torch.nn:Module": "state_dict zero_grad",
    "torch.optim:Optimizer": "state_dict zero_grad",
    "torch.optim.lr_scheduler:LRScheduler": "state_dict get_last_lr",
    "torch.utils.tensorboard:SummaryWriter": "add_scalar add_scalars flush",
    "mlflow:": "log_metric log_metrics",
    "tqdm:tqdm": "set_description set_postfix update write",
    "wandb:": "log",
    _ROUND: "checkpointer settings over ping log should_stop must_save section pause atomic",
    "perdure.checkpoint_io.api.checkpointer:Checkpointer": "due save",
}
"""The functions and properties that change no training state, by their module or class."""
_PASSIVE = (
    *(type(None), int, float, str, bytes, dict, list, tuple, set, range),
    *(np.generic, np.ndarray, Tensor, nn.Module, Optimizer, TextIOBase, PurePath),
)


def is_loader(value: object) -> bool:
    """Return whether `value` is one of torch's or perdure's data loaders."""
    return isinstance(value, DataLoader) or _is_instance(value, _RESUMABLE_LOADER)


def is_passive(value: object) -> bool:
    """Return whether printing `value`, computing with it or iterating over it leaves it unchanged."""
    return isinstance(value, _PASSIVE) or _is_instance(value, _ROUND)


def is_harmless(function: object) -> bool:
    """Return whether `function` is one of the listed functions and properties."""
    if function is UNKNOWN:
        return False
    for place, names in _HARMLESS.items():
        owner = _find(place)
        if any(_unbound(getattr_static(owner, name, UNKNOWN)) is _unbound(function) for name in names.split()):
            return True
    return False


def attribute_of(owner: object, name: str) -> object:
    """Return an attribute without running the trainer's code, or else `UNKNOWN`. A method is not bound."""
    found: Any = getattr_static(owner, name, UNKNOWN)
    if isinstance(owner, type) or not isdatadescriptor(found):
        return found
    if isinstance(found, MemberDescriptorType | GetSetDescriptorType) or is_harmless(found):
        return getattr(owner, name, UNKNOWN)
    return UNKNOWN


def _unbound(function: object) -> object:
    if isinstance(function, MethodType):
        return function.__func__
    return function


def _is_instance(value: object, place: str) -> bool:
    kind = _find(place)
    return isinstance(kind, type) and isinstance(value, kind)


def _find(place: str) -> object:
    """Return a module or a class, or `UNKNOWN` if the module has not been imported."""
    module_name, _, class_name = place.partition(":")
    module = sys.modules.get(module_name, UNKNOWN)
    if class_name:
        return getattr_static(module, class_name, UNKNOWN)
    return module
