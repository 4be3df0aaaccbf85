"""Records a trainer's state at a step boundary, without copying its large tensors.

Parameters and optimizer moments change only in an update, so they stay valid until the next one and are kept by
reference. Everything else may change during the next forward pass, and is pickled: random number generators, the
loader's position, small buffers, the optimizer's hyperparameters, and other values.

A NumPy array that is too large for a backup is kept by reference too. It has no version counter, and a sample would
miss a new row of a replay buffer, so it is hashed whole.
"""

import io
import pickle
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple, cast

import msgspec
import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from xxhash import xxh3_64_intdigest

from ....checkpoint_io.format.sidecar import SMALL_BYTES
from ....checkpoint_io.state.attribute_objects import AttributeAdapter
from ....checkpoint_io.state.entry_errors import naming_entry, refusing_broken_entries
from ....checkpoint_io.state.garbage import collection_paused
from ....checkpoint_io.state.kinds import LateState, UnsavableState, is_ordinary
from ....checkpoint_io.state.statefuls import map_statefuls, with_late_entries, without_side_effects
from ....checkpoint_io.state.subclasses import address_of
from ....protocol.errors import deliberate
from .backup_links import BACKUP_LIMIT
from .sampling import representatives
from .transfers import Reader, read_bytes


class Saved(NamedTuple):
    """Stands in for an object with `state_dict`, and returns the state dict that the object had."""

    value: Any

    def state_dict(self) -> Any:
        return self.value

    def load_state_dict(self, state: Any) -> None:
        raise NotImplementedError


class Live(NamedTuple):
    """Stands in for the module or optimizer `Snapshot.objects[number]`. `value` holds its small state."""

    number: int
    value: Any


class ArrayHash(int):
    """Stands in for a large NumPy array, as the hash of its bytes."""


class ModuleParts(NamedTuple):
    """The contents of a module.

    sampled: the parameters that each step samples.
    buffers: the owner and the name of each persistent buffer, by its qualified name.
    has_custom_state: its state dict has more than parameters and buffers.
    """

    module: nn.Module
    submodules: list[nn.Module]
    parameters: list[Tensor]
    sampled: list[Tensor]
    buffers: dict[str, tuple[Any, str]]
    has_custom_state: bool


class Snapshot(msgspec.Struct):
    """A trainer's state at one moment.

    pickled: refers to `small`, `objects`, `large` and `arrays` by index.
    small: the bytes of the copied tensors, which may still be on their way (`transfers.py`).
    objects: the ordinary modules, as `ModuleParts`, and the ordinary optimizers.
    modules, optimizers: all modules and optimizers.
    large: the other tensors that are kept by reference.
    arrays: the NumPy arrays that are kept by reference, and `array_hashes` their hashes.
    copied: the addresses of the tensors in `small`.
    wrappers: the other objects with a state dict, by name. They may hold parameters.
    schedules: each learning rate scheduler with its `last_epoch`, by name.
    late: the entries that record what the others leave out.
    entries: what was pickled, in which messages look up names.
    """

    pickled: bytes = b""
    small: list[bytes] = []
    objects: list[ModuleParts | Optimizer] = []
    modules: list[ModuleParts] = []
    optimizers: list[Optimizer] = []
    large: list[Tensor] = []
    arrays: list[Any] = []
    array_hashes: list[int] = []
    copied: list[int] = []
    wrappers: dict[str, Any] = {}
    schedules: dict[str, tuple[Any, int]] = {}
    late: list[LateState] = []
    entries: dict[str, Any] = {}

    @property
    def data(self) -> bytes:
        """All that is not kept by reference."""
        return pickle.dumps((self.pickled, self.small), pickle.HIGHEST_PROTOCOL)

    def changed_schedule(self) -> str | None:
        """Return the name of a scheduler that has stepped since this snapshot, or None."""
        return next((name for name, (each, then) in self.schedules.items() if each.last_epoch != then), None)

    def has_other_structure(self) -> bool:
        """Whether an ordinary module has other parameters, buffers or hooks than this snapshot assumes."""
        for then in self.objects:
            if isinstance(then, ModuleParts) and _structure(then) != _structure(_parts(then.module)):
                then.module.state_dict()  # makes FSDP put back the shards that it has replaced for a forward pass
                if _structure(then) != _structure(_parts(then.module)):
                    return True
        return False

    def tree(self, data: bytes | None = None) -> Any:
        """Unpickle this snapshot, or the `data` of a replica's snapshot with this rank's large tensors."""
        return _SnapshotReader(self.data if data is None else data, self).load()


def small_tree(data: bytes) -> Any:
    """Unpickle the `data` of any snapshot, with None for each large tensor and an `ArrayHash` for each large array."""
    return _SnapshotReader(data, None).load()


def largest_entry(snapshot: Snapshot) -> str:
    """Return the name of the entry that adds the most to a snapshot's `data`. This pickles the state again."""
    sizes: dict[str, int] = {}
    for name, entry in snapshot.entries.items():
        file = io.BytesIO()
        pickler = _SnapshotWriter(file, Snapshot(), BACKUP_LIMIT)
        with suppress(Exception):  # the trainer may have changed the entry since, and a message must not fail it
            pickler.dump(entry)
        sizes[name] = file.tell() + sum(tensor.nbytes for tensor in pickler.small)
    return max(sizes, key=sizes.__getitem__, default="")


def is_copied(tensor: Tensor) -> bool:
    """Whether a snapshot copies the tensor, as opposed to keeping a reference."""
    is_simple = type(tensor) is Tensor and tensor.layout is torch.strided and not tensor.requires_grad
    return is_simple and tensor.nbytes <= SMALL_BYTES


class Snapshots:
    """Takes the snapshots of one round."""

    def __init__(self, *, small_array_bytes: int = BACKUP_LIMIT, is_new_training: bool = False) -> None:
        self._small_array_bytes = small_array_bytes
        self._modules: dict[int, ModuleParts] = {}
        self._is_first = is_new_training

    def forget_modules(self) -> None:
        """Look for the modules' parameters and buffers again in the next snapshot."""
        self._modules = {}

    def take(self, state: Mapping[str, Any], read: Reader = read_bytes) -> Snapshot:
        """Raises UnsavableState if `state` cannot be pickled."""
        snapshot = Snapshot()
        with refusing_broken_entries(is_first=self._is_first):
            tree = dict(map_statefuls(state, lambda name, each: self._stateful(each, name, snapshot)))
        self._is_first = False
        if snapshot.late:
            with_late_entries(state, tree, lambda late: Saved(late.state_dict_beside(tree, is_quick=True)))
        snapshot.entries = tree
        file = io.BytesIO()
        pickler = _SnapshotWriter(file, snapshot, self._small_array_bytes)
        try:
            pickler.dump(tree)
        except (pickle.PicklingError, TypeError, AttributeError) as error:
            raise UnsavableState(f"values in the state must be picklable: {error}") from deliberate(error)
        snapshot.pickled = file.getvalue()
        snapshot.small = read(pickler.small)
        snapshot.copied = [each.data_ptr() for each in pickler.small]
        return snapshot

    def _stateful(self, value: Any, name: str, snapshot: Snapshot) -> Saved | Live:
        if isinstance(value, LateState):
            snapshot.late.append(value)
            return Saved({})
        number = len(snapshot.objects)
        if isinstance(value, nn.Module):
            snapshot.modules.append(self.parts_of(value))
        if isinstance(value, nn.Module) and not (parts := snapshot.modules[-1]).has_custom_state:
            snapshot.objects.append(parts)
            buffers = {key: owner._buffers.get(inner) for key, (owner, inner) in parts.buffers.items()}
            return Live(number, {key: each for key, each in buffers.items() if each is None or is_copied(each)})
        if isinstance(value, Optimizer):
            snapshot.optimizers.append(value)
        if isinstance(value, Optimizer) and is_ordinary(value):
            snapshot.objects.append(value)
            groups = enumerate(value.param_groups)
            return Live(number, {at: {key: v for key, v in group.items() if key != "params"} for at, group in groups})
        with naming_entry(name):
            saved = Saved(_state_dict_of(value))
        if isinstance(value, LRScheduler) and hasattr(value, "last_epoch"):
            snapshot.schedules[name] = value, value.last_epoch
        else:
            snapshot.wrappers[name] = value
        return saved

    def parts_of(self, module: nn.Module) -> ModuleParts:
        if id(module) not in self._modules:
            self._modules[id(module)] = _parts(module)
        return self._modules[id(module)]


@collection_paused()
def _parts(module: nn.Module) -> ModuleParts:
    inside: dict[str, Any] = dict(cast("Any", module).named_modules())
    # TorchScript keeps its buffers in C++, so only the state dict reaches them.
    scripted = {prefix for prefix, owner in inside.items() if isinstance(owner, torch.jit.ScriptModule)}
    buffers = {
        f"{prefix}.{name}".removeprefix("."): (owner, name)
        for prefix, owner in inside.items()
        if prefix not in scripted
        for name in owner._buffers
        if name not in owner._non_persistent_buffers_set
    }
    is_deferred = (is_ordinary(module) and not scripted) or has_fsdp1(inside.values())
    parameters: list[Tensor] = list(module.parameters())
    return ModuleParts(module, list(inside.values()), parameters, representatives(parameters), buffers, not is_deferred)


def has_fsdp1(modules: Iterable[nn.Module]) -> bool:
    """Its state dict gathers the parameters, which must not happen in every step, and depends on a context manager."""
    return any(type(each).__name__ == "FullyShardedDataParallel" for each in modules)


def _structure(parts: ModuleParts) -> object:
    owners = {name: id(owner) for name, (owner, _) in parts.buffers.items()}
    # By address, because `parameters` may return new views, as it does behind Megatron Bridge.
    return list(map(address_of, parts.parameters)), owners, parts.has_custom_state


def _state_dict_of(value: Any) -> Any:
    """The number of calls differs after a resume, so the trainer's code in them must not draw random numbers."""
    is_known = value.__class__.__module__.startswith(("perdure.", "torch.optim.lr_scheduler", "torch.amp."))
    if is_known and not isinstance(value, AttributeAdapter):
        return value.state_dict()
    with without_side_effects():
        return value.state_dict()


def rewound(tree: Any, snapshot: Snapshot) -> Any:
    """Return a state for `save` from an unpickled snapshot. Writes the small state into its modules and optimizers."""
    if isinstance(tree, Live):
        owner = snapshot.objects[tree.number]
        if isinstance(owner, Optimizer):
            for number, group in tree.value.items():
                live = cast("Any", owner).param_groups[number]
                for key in live.keys() - group.keys() - {"params"}:
                    del live[key]
                live.update(group)
            return owner
        for name, saved in tree.value.items():
            _set_buffer(*owner.buffers[name], saved)
        return owner.module
    if type(tree) is dict:
        return {key: rewound(each, snapshot) for key, each in cast("dict[Any, Any]", tree).items()}
    return [rewound(each, snapshot) for each in cast("list[Any]", tree)] if type(tree) is list else tree


def _set_buffer(owner: Any, name: str, saved: Tensor | None) -> None:
    """Keep the buffer's memory if possible, because the module may outlive the round."""
    buffer = owner._buffers.get(name)
    if buffer is None or saved is None or (buffer.shape, buffer.dtype) != (saved.shape, saved.dtype):
        owner._buffers[name] = saved
    else:
        with torch.inference_mode():
            buffer.copy_(saved)


# ---- pickling ---------------------------------------------------------------------------------------------------


def _small(number: int, dtype: torch.dtype, shape: tuple[int, ...], device: str) -> Tensor:
    raise NotImplementedError  # a name for the pickle; `_SnapshotReader` resolves it


def _large(number: int) -> Tensor:
    raise NotImplementedError


def _array(number: int, digest: int) -> Any:
    raise NotImplementedError


def hash_array(array: Any) -> int:
    return xxh3_64_intdigest(array.ravel().view(np.uint8))


class _SnapshotWriter(pickle.Pickler):
    """Leaves tensors out of the pickle: those to copy go to `small`, and the others to the snapshot."""

    def __init__(self, file: io.BytesIO, snapshot: Snapshot, small_array_bytes: int) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.small: list[Tensor] = []
        self._snapshot = snapshot
        self._small_array_bytes = small_array_bytes

    def reducer_override(self, obj: Any, /) -> Any:
        snapshot = self._snapshot
        if obj.__class__ is np.ndarray and obj.nbytes > self._small_array_bytes and not obj.dtype.hasobject:
            return _array, self._add_array(obj)
        if not isinstance(obj, Tensor):
            return NotImplemented
        if is_copied(obj):
            self.small.append(obj)
            return _small, (len(self.small) - 1, obj.dtype, tuple(obj.shape), obj.device.type)
        if _is_view_of_array(obj):
            self._add_array(obj.numpy())
        snapshot.large.append(obj)
        return _large, (len(snapshot.large) - 1,)

    def _add_array(self, array: Any) -> tuple[int, int]:
        digest = hash_array(array)
        self._snapshot.arrays.append(array)
        self._snapshot.array_hashes.append(digest)
        return len(self._snapshot.arrays) - 1, digest


def _is_view_of_array(tensor: Tensor) -> bool:
    """The search for changes presents an array as a vector of bytes, whose version counter misses NumPy's writes."""
    is_bytes = type(tensor) is Tensor and tensor.layout is torch.strided and tensor.type() == "torch.ByteTensor"
    return is_bytes and tensor.ndim == 1 and not tensor.untyped_storage().resizable()


class _SnapshotReader(pickle.Unpickler):
    def __init__(self, data: bytes, snapshot: Snapshot | None) -> None:
        pickled, self._copies = pickle.loads(data)
        super().__init__(io.BytesIO(pickled))
        self._snapshot = snapshot

    def load(self) -> Any:
        reader: Any = self
        try:
            return super().load()
        finally:
            # The memo holds this reader's methods. That cycle would keep the model and the loader's workers alive.
            reader.memo.clear()

    def find_class(self, module: str, name: str, /) -> Any:
        if module == __name__ and hasattr(self, name):
            return getattr(self, name)
        return super().find_class(module, name)

    def _large(self, number: int) -> Tensor | None:
        return self._snapshot and self._snapshot.large[number]

    def _array(self, number: int, digest: int) -> Any:
        if self._snapshot is None:
            return ArrayHash(digest)
        return self._snapshot.arrays[number]

    def _small(self, number: int, dtype: torch.dtype, shape: tuple[int, ...], device: str) -> Tensor:
        data = self._copies[number]
        flat = torch.frombuffer(bytearray(data), dtype=dtype) if data else torch.empty(0, dtype=dtype)
        return flat.reshape(shape).to(device, copy=True)
