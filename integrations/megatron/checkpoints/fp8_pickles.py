"""Lets Transformer Engine load the state of FP8's delayed scaling from a training's own checkpoints.

That state is a pickle. From version 2.18 on, Transformer Engine refuses it unless `ALLOW_PICKLES` is set, because a
pickle can run any code. Setting that variable for a resume would trust whatever lies in `save`, although Megatron
itself runs no code from there. So perdure accepts only a pickle that consists of a recipe, tensors and plain values.
A load from another directory, such as `pretrained_checkpoint`, is left to Transformer Engine.
"""

import io
import os
import pickle
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

from ....protocol.patching.patches import Patches, ignored, imported_value

ALLOW_PICKLES = "NVTE_ALLOW_UNSAFE_PICKLE_EXTRA_STATE"
EXTRA_STATE = "transformer_engine.pytorch._extra_state"
PICKLE_CHECK = "should_load_extra_state_pickle"
OPTIONAL_INTERNALS = ("_extra_state", "_load_from_bytes", "_rebuild_tensor_v2", "_utils")
RECIPES = "transformer_engine.common.recipe"
"""The classes of this module only describe a recipe. They differ between versions."""
DATA_GLOBALS = {
    ("collections", "OrderedDict"),
    ("megatron.core.extensions.transformer_engine", "TEDelayedScaling"),
}
TENSOR_BUILDER = ("torch._utils", "_rebuild_tensor_v2")
STORAGE_LOADERS = {("torch.storage", "_load_from_bytes"), ("megatron.core.safe_globals", "safe_load_from_bytes")}
"""torch's function unpickles its argument without limits. Megatron puts its own in that place."""
STORAGE_MAGIC = pickle.dumps(0x1950A86A20F9469CFC6C, protocol=2)
"""Begins their argument, which has the format of `torch.save` from before its zip files."""
_STORAGE = object()
"""Stands for a storage during the check."""


@contextmanager
def accepting_delayed_scaling() -> Generator[None]:
    """Accept that state within the block, unless the user has given `ALLOW_PICKLES` a value."""
    extra_state = sys.modules.get(EXTRA_STATE)
    with Patches() as patches:
        if ALLOW_PICKLES not in os.environ and hasattr(extra_state, PICKLE_CHECK):
            patches.wrap(extra_state, PICKLE_CHECK, _should_load, also_in=("transformer_engine",))
        yield


def is_refused_by_user() -> bool:
    """Whether the user's value of `ALLOW_PICKLES` keeps Transformer Engine from loading that state."""
    is_allowed = imported_value(EXTRA_STATE, "unsafe_pickle_extra_state_enabled")
    return ALLOW_PICKLES in os.environ and is_allowed is not None and not is_allowed()


def _should_load(original: Callable[..., bool], data: bytes, *args: Any, **kwargs: Any) -> bool:
    try:
        return original(data, *args, **kwargs)
    except RuntimeError:  # the refusal, which names the variable
        if _is_only_data(data):
            return True
        raise


def _is_only_data(data: bytes) -> bool:
    try:
        _DataUnpickler(io.BytesIO(data)).load()
    except (pickle.UnpicklingError, EOFError):
        return False
    return True


class _DataUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if (module, name) in STORAGE_LOADERS:
            return _check_storage
        if (module, name) == TENSOR_BUILDER:
            return ignored
        if (module, name) in DATA_GLOBALS or (module == RECIPES and _is_class_of_recipes(name)):
            return super().find_class(module, name)
        raise pickle.UnpicklingError(f"{module}.{name} is no part of the state of delayed scaling")


def _is_class_of_recipes(name: str) -> bool:
    found = imported_value(RECIPES, name)
    return isinstance(found, type) and found.__module__ == RECIPES


def _check_storage(data: bytes) -> object:
    """Raise UnpicklingError if loading this storage could run code. From torch 2.16 on, `weights_only` refuses all."""
    file = io.BytesIO(data)
    if file.read(len(STORAGE_MAGIC)) != STORAGE_MAGIC:
        raise pickle.UnpicklingError("a storage has an unknown format")
    _version, _system, loaded, _keys = (_StorageUnpickler(file).load() for _ in range(4))
    # The real load would return any other value too, such as a name or a pickle that this check has never seen.
    if loaded is not _STORAGE:
        raise pickle.UnpicklingError("a storage holds another kind of value")
    return _STORAGE


class _StorageUnpickler(pickle.Unpickler):
    """Accepts only plain values and references to storages, and builds no object of torch."""

    def find_class(self, module: str, name: str) -> Any:
        if module in ("torch", "torch.storage") and name.endswith("Storage") and name.isidentifier():
            return name
        raise pickle.UnpicklingError(f"{module}.{name} is no part of a storage")

    def persistent_load(self, pid: Any) -> object:
        if pid[0] != "storage":
            raise pickle.UnpicklingError("a storage refers to another kind of object")
        return _STORAGE
