"""Hashes a trainer's objects entry by entry.

This deliberately shares no code with saving, so that it also sees what a checkpoint omits. Modules and optimizers are
read directly, because their `state_dict` may run collectives or hooks, which would change the run that is examined.
"""

import random
import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader
from xxhash import xxh3_64_hexdigest

from ...checkpoint_io.state.objects.nodes import class_of, is_a
from ...checkpoint_io.state.subclasses import is_autograd_leaf
from ...protocol.patching.patches import fields_of
from ..results.fsdp import optimized_by
from ..results.signature import local_part, signature
from .records import Digests, Fingerprint, is_array

MAX_DEPTH = 8
MAX_ITEMS = 256
"""The number of items that are read from a container outside the state, which may be a whole dataset."""
MAX_NODES = 4096
"""The number of values that are read from one variable outside the state, not counting those of models."""
MAX_ELEMENTS = 1 << 20
"""Of a larger tensor or array outside the state, only the first rows are read."""
LOGGED_ELEMENTS = 8
"""A tensor outside the state with at most this many elements is taken for a statistic, such as a sum of losses."""

OPTIONAL_INTERNALS = ("_non_persistent_buffers_set",)
_MODULE_FIELDS = fields_of(nn.Module()).keys() - {"training"}
_SCALARS = (bool, int, float, complex, str, bytes, type(None), np.generic)
_GENERATORS = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)
_OURS = ("perdure.integrations.", "perdure.worker_runtime.", "perdure.checkpoint_io.", "perdure.protocol.")

Items = Iterable[tuple[Any, Any]]


class Fingerprinter:
    """Builds one `Fingerprint`. An object is recorded under the first name by which it is reached.

    Attributes:
        models: The outermost modules that were reached, by name.
    """

    def __init__(self, is_user_class: Callable[[type], bool]) -> None:
        self.result = Fingerprint()
        self.models: dict[str, nn.Module] = {}
        self._is_user_class = is_user_class
        self._seen: dict[object, object] = {}
        """Keeps each object alive, so that its ID is not reused."""
        self._nodes_left = 0

    def add_state(self, name: str, value: Any, *, is_current: bool = True) -> None:
        """Add an entry of the state.

        is_current: False for a state that was only passed to `restore`. The script need not keep its plain values and
            tensors up to date, because it may build another state for each save.
        """
        self._nodes_left = MAX_NODES
        self._walk(name, value, self.result.state, is_state=is_current, depth=0)

    def add_variable(self, name: str, value: Any) -> None:
        self._nodes_left = MAX_NODES
        self._walk(name, value, self.result.outside, is_state=False, depth=0)

    def add_batch(self, name: str, value: Any) -> None:
        """Add the tensors in `value`, but not its counters, which may begin at 0 in each round."""
        if is_a(value, Tensor):
            self.result.state[name] = _tensor_digest(value)
        elif is_a(value, Mapping | list | tuple):
            for key, each in islice(self._items(value), MAX_ITEMS):
                self.add_batch(f"{name}.{key}", each)

    def add_generators(self) -> None:
        state = self.result.state
        state["random.torch"] = _generator_digest(torch.default_generator)
        state["random.python"] = _hashed(str(hash(random.getstate()[1])))
        _, key, *position = cast("Any", np.random.get_state())
        state["random.numpy"] = _hashed(repr((np.asarray(key).tobytes(), position)))
        if torch.cuda.is_initialized():
            state["random.cuda"] = _tensor_digest(torch.cuda.get_rng_state())

    def skip(self, value: object) -> None:
        self._seen[id(value)] = value

    def _walk(self, name: str, value: Any, into: Digests, *, is_state: bool, depth: int) -> None:
        """Add `value`. Objects with a state go `into` that group, as does everything if it `is_state`."""
        kind = class_of(value)
        self._nodes_left -= not is_state
        if is_a(value, _SCALARS):
            (into if is_state else self.result.values)[name] = _value_digest(value)
            return
        # A restore may turn one list of the state into two equal ones.
        is_repeated = id(value) in self._seen and not (is_state and kind is list and _has_only_scalars(value))
        if is_repeated or depth > MAX_DEPTH:
            return
        if kind is not tuple:  # equal tuples may be one object before a restore, and two after it
            self.skip(value)
        if is_a(value, Tensor | np.ndarray):
            self._add_array(name, value, into, is_state)
        elif is_a(value, _GENERATORS):
            into[name] = _generator_digest(value)
        elif is_a(value, nn.Module):
            self._add_module(name, value, into, depth)
        else:
            self._add_contents(name, value, into, is_state=is_state, depth=depth)

    def _add_contents(self, name: str, value: Any, into: Digests, *, is_state: bool, depth: int) -> None:
        if (items := _state_items(value, is_given=into is self.result.state)) is not None:
            known = len(into)
            for key, each in items:
                self._walk(f"{name}.{key}", each, into, is_state=True, depth=depth + 1)
            if is_a(value, Optimizer):
                self.result.trained.update(added for added in islice(into, known, None) if is_array(into[added]))
                return
            if not self._is_user_class(class_of(value)):
                return
            # the attributes that its state dict omits
            into = self.result.outside
            is_state = False
        if is_a(value, list | deque | set):
            (into if is_state else self.result.values)[f"{name}.length"] = str(len(value))
        for key, each in islice(self._items(value), None if is_state else MAX_ITEMS):
            if is_state or self._nodes_left > 0:
                self._walk(f"{name}.{key}", each, into, is_state=is_state, depth=depth + 1)

    def _items(self, value: Any) -> Items:
        kind = class_of(value)
        if is_a(value, dict) or (is_a(value, Mapping) and "data" in getattr(value, "__dict__", ())):
            return ((key if isinstance(key, str | int) else at, each) for at, (key, each) in enumerate(value.items()))
        if is_a(value, list | tuple | deque):
            return enumerate(cast("Iterable[Any]", value))
        if kind is SimpleNamespace or self._is_user_class(kind) or _has_state_dict(kind):
            return list(getattr(value, "__dict__", {}).items())
        return ()

    def _add_array(self, name: str, value: Any, into: Digests, is_state: bool) -> None:
        is_tensor = is_a(value, Tensor)
        if is_tensor and torch.nn.parameter.is_lazy(value):
            return
        if is_a(value, nn.Parameter) or (is_tensor and value.requires_grad and is_autograd_leaf(value)):
            self.result.trained.add(name)
        value = cast("Any", local_part(value)) if is_tensor else value
        elements: int = value.numel() if is_tensor else value.size
        if class_of(value) is Tensor and value.layout is torch.strided:
            memory = value.data_ptr(), elements
            if memory in self._seen and into is not self.result.state:
                return  # such as an entry of a model's state dict
            self._seen[memory] = value
        if not is_state:
            into = self.result.outside if elements > LOGGED_ELEMENTS else self.result.values
            if elements > MAX_ELEMENTS and not getattr(value, "is_sparse", False):
                value = value[: max(1, len(value) * MAX_ELEMENTS // elements)]
        if is_tensor:
            into[name] = _tensor_digest(value)
        elif not value.dtype.hasobject:
            into[name] = f"#{xxh3_64_hexdigest(value.tobytes())} ({value.dtype})"

    def _add_module(self, name: str, model: nn.Module, into: Digests, depth: int) -> None:
        self.models[name] = model
        modules = cast("list[tuple[str, Any]]", list(model.named_modules(prefix=name)))  # pyright: ignore[reportUnknownMemberType, reportUnknownArgumentType]
        others: list[tuple[str, Any]] = []
        for path, module in modules:
            self.skip(module)
            attributes = fields_of(module)
            for key, each in (*module.named_parameters(recurse=False), *module.named_buffers(recurse=False)):
                if key in attributes.get("_non_persistent_buffers_set", ()):
                    others.append((f"{path}.{key}", each))
                else:
                    self._walk(f"{path}.{key}", each, into, is_state=True, depth=depth)
            if self._is_user_class(class_of(module)) or module is model:
                keys = attributes if self._is_user_class(class_of(module)) else attributes.keys() & {"training"}
                others += [(f"{path}.{key}", attributes[key]) for key in keys if key not in _MODULE_FIELDS]
        for path, each in others:
            self._walk(path, each, self.result.outside, is_state=False, depth=depth + 1)


def _has_only_scalars(values: list[Any]) -> bool:
    return all(is_a(each, _SCALARS) for each in values)


def _has_state_dict(kind: Any) -> bool:
    return hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict")


def _state_items(value: Any, *, is_given: bool) -> Items | None:
    """Return the entries of an object that has a state of its own, or None for any other value."""
    kind = class_of(value)
    if is_a(value, Optimizer):
        return _optimizer_items(value)
    if str(kind.__module__).startswith(_OURS) or is_a(value, DataLoader):
        return ()  # their records depend on prefetching and on earlier resumes; the batches show their effect
    if not _has_state_dict(kind):
        return None
    if isinstance(value, DataLoader):  # a proxy, such as Accelerate's
        return ()
    is_torch = any(each.__module__.startswith(("torch.optim", "torch.amp")) for each in kind.__mro__)
    if not is_given and not is_torch:
        return None  # a run without the rehearsal may never call this `state_dict`
    try:
        state = value.state_dict()
    except Exception:
        # A wrapper may have the method whether or not the wrapped object does. If a save needs it, that save fails.
        return ()
    return state.items() if is_a(state, Mapping) else [("state", state)]


def _optimizer_items(optimizer: Any) -> Items:
    for name in ("optim", "optimizer", "optimizers"):  # ZeroRedundancyOptimizer, accelerate and torchtitan
        if (inner := fields_of(optimizer).get(name)) is not None:
            yield name, inner
            return
    for number, group in enumerate(optimizer.param_groups):
        yield f"param_groups.{number}", {key: each for key, each in group.items() if key != "params"}
    for number, parameter in enumerate(optimized_by(optimizer)):
        yield f"state.{number}", getattr(optimizer, "state", {}).get(parameter, {})
        yield f"params.{number}", parameter  # has an entry only if no model has it


def _tensor_digest(tensor: Any) -> str:
    tensor = local_part(tensor)
    if hasattr(tensor, "__tensor_flatten__"):
        return _hashed(" ".join(_tensor_digest(getattr(tensor, name)) for name in tensor.__tensor_flatten__()[0]))
    if tensor.is_meta or (tensor.layout is torch.strided and not tensor.untyped_storage().nbytes()):
        return "empty"  # FSDP frees the memory of gathered parameters
    dtype = str(tensor.dtype).removeprefix("torch.")
    if tensor.numel() == 1:
        return f"{tensor.item()!r} ({dtype})"
    return f"#{int(signature(tensor.int_repr() if tensor.is_quantized else tensor)) % (1 << 64):016x} ({dtype})"


def _generator_digest(generator: Any) -> str:
    if isinstance(generator, torch.Generator):
        return _tensor_digest(generator.get_state())
    if isinstance(generator, random.Random):
        return "unseeded" if isinstance(generator, random.SystemRandom) else _hashed(repr(generator.getstate()))
    if isinstance(generator, np.random.Generator):
        state = generator.bit_generator.state
    else:
        state = generator.get_state(legacy=False)
    with np.printoptions(threshold=sys.maxsize):
        return _hashed(repr(state))


def _value_digest(value: Any) -> str:
    text = repr(value.item() if is_a(value, np.generic) else value)
    return text if len(text) <= 40 else _hashed(text)


def _hashed(text: str) -> str:
    return "#" + xxh3_64_hexdigest(text.encode(errors="replace"))
