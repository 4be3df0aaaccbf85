"""Hands each stateful object its saved state dict, and checks that the object then reports that state.

A `load_state_dict` may round, skip or reset a tensor without an error. So `state_dict` is called again, and each tensor
is compared with the one that was read. That needs no copy: most tensors are the same memory, and others are compared
block by block. A sample that is taken beforehand shows whether the tensor that was read has itself been modified.

A tensor that differs is, in this order:

1. repaired, if an optimizer has cast it (`optimizer_casts.py`);
2. accepted and logged, if it is a deliberate conversion: the object adapts to another world size, or a later job has
   built it with another dtype, another shape or other entries. If the load has left those other entries as they were,
   it has dropped the tensor instead, which is accepted too, but makes the resume not exact;
3. repaired, if the object reports its own memory;
4. accepted, if the object has kept the saved tensor to apply it later, or if it is a clock;
5. refused.

Other values may differ, and are only listed. Data loaders and samplers are not asked again, because their `state_dict`
may start an epoch.
"""

import re
from collections.abc import Generator, Iterable, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from ..collective_errors import check_collectives
from ..format.names import named
from ..format.structure import TensorNode
from ..state.attribute_objects import AttributeAdapter
from ..state.comparing import memory_of, overlaps_itself, same_bits, same_value, sample_of
from ..state.dtensors import local_of
from ..state.garbage import collection_resumed
from ..state.in_place import CannotUpdate, reused
from ..state.kinds import (
    OptionalState,
    entries_of,
    is_attribute_object,
    is_ordinary,
    loads_by_default,
    nested_entries,
    objects_in,
    only_copies,
)
from ..state.statefuls import without_side_effects
from ..state.subclasses import PLAIN_TENSOR_TYPES, address_of, is_wrapper
from .allocate import tensors_held_by
from .locate import dtype_of
from .optimizer_casts import Cast, recorded_casts
from .plan import Conversion, MismatchReasons

_STATE_ERRORS = (RuntimeError, ValueError, KeyError, IndexError, TypeError, AssertionError)
_FIX = "make load_state_dict restore all that state_dict returns, or leave the entry out of state_dict"


@dataclass
class Loading:
    """One stateful object in a restore.

    is_reshaped: its fresh state dict had another structure than the saved one.
    shadowed: its tensors that would have fitted, each with the new tensor that was read instead.
    saved, samples: the leaves of the saved state dict, and a sample of each tensor from before the object had it.
    unsaved: a sample of each tensor that only its fresh state dict had.
    """

    name: str
    stateful: Any
    is_reshaped: bool = False
    shadowed: list[tuple[Tensor, Tensor]] = field(default_factory=list[tuple[Tensor, Tensor]])
    saved: dict[str, Any] = field(default_factory=dict[str, Any])
    samples: dict[str, bytes] = field(default_factory=dict[str, bytes])
    unsaved: dict[str, bytes] = field(default_factory=dict[str, bytes])

    def note_reshaped(self, fresh: Any, saved: Any) -> None:
        """Note that the state dict `fresh` has another structure than `saved`, which need not be filled yet."""
        self.is_reshaped = True
        names = _leaves(saved, self.name, {})
        leaves = _leaves(fresh, self.name, {})
        self.unsaved = {name: sample_of(each) for name, each in leaves.items() if name not in names and _is_dense(each)}

    def ignored(self, wrong: Iterable[str], added: Mapping[str, Tensor]) -> list[str]:
        """Return the saved tensors among `wrong` that have not gone into `added`, the tensors with new names."""
        if not added or any(sample_of(each) != self.unsaved.get(name) for name, each in added.items()):
            return []
        # A tensor that still had its initial value changes nothing when it is renamed.
        present = set(self.unsaved.values())
        return [name for name in wrong if sample_of(self.saved[name]) not in present and not _is_deferred(self, name)]

    @cached_property
    def held(self) -> dict[object, Tensor]:
        """The tensors that the object holds after it was loaded, by `memory_of`."""
        return {memory_of(each): each for each in tensors_held_by(self.stateful) if address_of(each)}

    def is_intact(self, name: str) -> bool:
        return name not in self.samples or sample_of(self.saved[name]) == self.samples[name]

    def matches(self, name: str, reported: Any) -> bool:
        """Whether `reported` is what was saved as the tensor `name`."""
        saved = self.saved[name]
        if not _is_dense(reported):
            return isinstance(reported, int | float) and saved.numel() == 1 and saved.item() == reported
        return same_bits(saved, reported) if self.is_intact(name) else sample_of(reported) == self.samples[name]

    def report(self) -> dict[str, Any] | None:
        """Return the leaves of the object's present state dict, or None if it cannot be asked."""
        if isinstance(self.stateful, OptionalState):
            return None
        kinds = [each.__class__ for _, each in objects_in(self.stateful)]
        has_model = any(issubclass(kind, nn.Module | Optimizer) for kind in kinds)
        is_sampler = issubclass(self.stateful.__class__, Iterable) and not has_model
        if is_sampler or any(hasattr(kind, "state_dict") and issubclass(kind, DataLoader) for kind in kinds):
            return None
        try:
            with without_side_effects():
                return _leaves(self.stateful.state_dict(), self.name, {})
        except (*_STATE_ERRORS, AttributeError) as error:
            check_collectives()
            if type(error).__module__ != "builtins":
                raise
            return None  # the object needs a step, or a preparation that the trainer does only before a save


class Loader:
    """Loads and checks the stateful objects of one restore.

    differing: the names of values other than tensors that an object reports differently than it saved them.
    dropping: the names of the objects that have dropped saved tensors.
    """

    def __init__(self, *, same_world: bool, same_job: bool, kept: tuple[type, ...]) -> None:
        """kept: the classes of attribute objects to replace instead of updating. For the rest, see `SavedState`."""
        self._kept = kept
        self._updated: dict[int, Any] = {}
        self.differing: list[str] = []
        self.dropping: list[str] = []
        self._same_world = same_world
        self._same_job = same_job
        self._converted: list[str] = []
        self._saved_dtypes: dict[int, torch.dtype] = {}
        self._fresh: dict[str, tuple[torch.Size, torch.dtype]] = {}
        self._watched: Mapping[str, Tensor] = {}
        self._doubts: list[tuple[Loading, dict[str, bytes | None]]] = []
        """Objects with tensors that differ, and a sample of what each has reported instead."""

    def notes(self) -> tuple[str, ...]:
        """Return log lines about what is not as it was saved."""
        return (f"{named(self._converted)}: converted or dropped by load_state_dict",) if self._converted else ()

    def note_fresh(self, name: str, fresh: Tensor, saved: TensorNode) -> None:
        """Record how the trainer has built a saved tensor, which shows whether a conversion is deliberate."""
        if _is_dense(fresh):
            self._fresh[name] = fresh.shape, fresh.dtype
            if address := address_of(fresh):
                self._saved_dtypes.setdefault(address, dtype_of(saved.dtype))

    def update_value(self, given: object, saved: object) -> object:
        """Return the pickled value `saved`, if possible as the trainer's object `given`."""
        if isinstance(given, self._kept) and is_attribute_object(given):
            return saved
        return reused(given, saved, self._updated)

    @contextmanager
    def checking(self, filled: Mapping[str, Tensor]) -> Generator[None]:
        """Wrap all calls of `load`. Raises MismatchReasons at the end.

        filled: the trainer's tensors that were read into directly. No object may change them when it is loaded.
        """
        self._watched = filled
        samples = {name: sample_of(each) for name, each in filled.items()} if self._same_world else {}
        yield
        problems = [problem for loading, doubts in self._doubts for problem in self._check_again(loading, doubts)]
        accepted = set(self._converted)
        kept = (name for name in samples if name not in accepted and _has_storage(filled[name]))
        if changed := [name for name in kept if sample_of(filled[name]) != samples[name]]:
            problems.append(
                f"{named(changed)}: restored, and then changed by a load_state_dict method or hook; make that change"
                " after the restore if it is intended"
            )
        if problems:
            raise MismatchReasons(problems)

    def load(self, loading: Loading, state_dict: Any) -> None:
        """Load one object, and repair what it gets wrong. Raises MismatchReasons if it rejects the state dict."""
        stateful = loading.stateful
        if isinstance(stateful, nn.Module) and _is_loaded(stateful, state_dict):
            # Each tensor would be copied onto itself, which is slow for DTensors. FSDP2's hooks still need the call.
            stateful.load_state_dict({}, strict=False)
            torch.autograd.graph.increment_version(list(state_dict.values()))
            return
        loading.saved = _leaves(state_dict, loading.name, {})
        tensors = {name: each for name, each in loading.saved.items() if _is_checked(name, each)}
        if not (isinstance(stateful, Optimizer) and is_ordinary(stateful) and loads_by_default(stateful)):
            loading.samples = {name: sample_of(each) for name, each in tensors.items() if name not in self._watched}
        with recorded_casts(self._saved_dtypes, stateful) as casts:
            _load(loading, state_dict)
        _fill_shadowed(loading)
        reported = loading.report()
        if reported is None:
            for each in casts:
                each.undo()
            return
        values = (name for name in loading.saved if name not in tensors)
        differing = [name for name in values if not same_value(loading.saved[name], reported.get(name))]
        self.differing += differing
        wrong = [name for name in tensors if not loading.matches(name, reported.get(name))]
        wrong = self._undo_casts(loading, wrong, reported, casts)
        added = {name: each for name, each in reported.items() if name not in loading.saved and _is_dense(each)}
        ignored = set(loading.ignored(wrong, added)) if wrong else set[str]()
        has_adapted = bool(added) or any(reported.get(name) is not None for name in (*differing, *wrong))
        collections = {
            key for name, each in reported.items() if wrong and _is_dense(each) for key in _collections(name, loading)
        }
        doubts: dict[str, bytes | None] = {}
        for name in wrong:
            now = reported.get(name)
            is_cast = _is_dense(now) and same_bits(tensors[name], cast("Tensor", now), cast("Tensor", now).dtype)
            is_lost = not has_adapted and collections.isdisjoint(_collections(name, loading))
            is_resharded = not (self._same_world or is_cast or is_lost)
            is_converted = is_resharded
            if not is_resharded and not self._same_job:
                is_converted = bool(added) or self._is_built_so(loading, name, now)
            if is_converted:
                self._converted.append(name)
                is_adapted = (is_resharded and _is_dense(now)) or self._is_built_so(loading, name, now)
                if name in ignored and not is_adapted and loading.name not in self.dropping:
                    self.dropping.append(loading.name)
            elif not self._repair(loading, name, now) and not _is_deferred(loading, name):
                doubts[name] = sample_of(cast("Tensor", now)) if _is_dense(now) else None
        if doubts:
            self._doubts.append((loading, doubts))

    def _undo_casts(self, loading: Loading, wrong: list[str], reported: dict[str, Any], casts: list[Cast]) -> list[str]:
        """Undo the casts that explain a difference, and return the names that still differ.

        Other casts stay, because an object may save a tensor in another dtype and rely on torch to convert it back.
        """
        kinds: dict[Conversion, list[Cast]] = {}
        for each in casts:
            kinds.setdefault((each.saved.dtype, each.parameter.dtype), []).append(each)
        intended = {kind for kind, same in kinds.items() if any(each.is_intended for each in same)}
        explained: dict[str, Conversion] = {}
        sizes = {(each.saved.numel(), each.saved.dtype) for each in casts}
        for name in wrong:
            saved = loading.saved[name]
            now = reported.get(name)
            if not isinstance(now, Tensor) or (
                memory_of(now) in loading.held and (now.numel(), saved.dtype) not in sizes
            ):
                continue
            for kind in kinds:
                if kind[0] == saved.dtype and same_bits(saved, now, kind[1], now.dtype):
                    explained[name] = kind
        for kind in set(explained.values()):
            for each in kinds[kind]:
                each.undo()
        self._converted += [name for name, kind in explained.items() if kind in intended]
        return [name for name in wrong if name not in explained]

    def _is_built_so(self, loading: Loading, name: str, now: Any) -> bool:
        """Whether the trainer has built the object so that it cannot take the saved tensor as it is."""
        saved = loading.saved[name]
        if not _is_dense(now):
            # A strict load rejects unknown entries, so a hook of the module has removed this one on purpose.
            is_strict = getattr(loading.stateful.__class__, "load_state_dict", None) is nn.Module.load_state_dict
            return is_strict and name not in self._fresh and "extra_state" not in name
        if now.shape == saved.shape and name not in self._fresh:  # state that is created lazily may follow the model
            converted = (each for each in loading.held.values() if each.dtype == now.dtype != saved.dtype)
            return any(self._saved_dtypes.get(address_of(each)) == saved.dtype for each in converted)
        return now.numel() > 0 and self._fresh.get(name) == (now.shape, now.dtype) != (saved.shape, saved.dtype)

    def _repair(self, loading: Loading, name: str, now: Any) -> bool:
        """Write the saved tensor into the one that the object holds. Returns False if it reports only a copy."""
        saved = loading.saved[name]
        own = loading.held.get(memory_of(now)) if _is_dense(now) else None
        if own is None or own.shape != saved.shape or is_wrapper(own) or not loading.is_intact(name):
            return False
        if own.dtype == saved.dtype and not overlaps_itself(local_of(own)):
            with torch.inference_mode():
                local_of(own).copy_(local_of(saved))
        elif type(own) is Tensor:
            own.data = saved.to(own.device)
        else:
            return False
        return True

    def _check_again(self, loading: Loading, doubts: Mapping[str, bytes | None]) -> Iterable[str]:
        """Yield what is still wrong now that all objects are loaded, because one may report the tensors of another."""
        reported = loading.report() or {}
        for name, before in doubts.items():
            saved = loading.saved[name]
            now = reported.get(name)
            if loading.matches(name, now):
                continue
            if not isinstance(now, Tensor):
                yield f"{name!r} is in the checkpoint, but load_state_dict has dropped it; {_FIX}"
            elif now.numel() == 1 and sample_of(now) != before:
                self.differing.append(name)
            else:
                forms = [f"{each.dtype} of shape {list(each.shape)}" for each in (saved, now)]
                what = "has other values" if forms[0] == forms[1] else f"was saved as {forms[0]}, and is {forms[1]}"
                yield f"{name!r} {what} after load_state_dict; {_FIX}"


def _collections(name: str, loading: Loading) -> tuple[str, str]:
    """Return keys for the numbered series and the entry that a leaf is in. A rank may keep only its share of these."""
    return re.sub(r"\d+", "#", name), name.removeprefix(f"{loading.name}.").partition(".")[0]


def _is_dense(value: Any) -> bool:
    if type(value) not in PLAIN_TENSOR_TYPES and (not isinstance(value, Tensor) or is_lazy(value)):
        return False
    return value.layout is torch.strided and not (value.is_meta or value.is_nested or value.is_quantized)


def _has_storage(tensor: Tensor) -> bool:
    """False for a gathered parameter that FSDP has freed."""
    return local_of(tensor).untyped_storage().nbytes() > 0


def _is_checked(name: str, value: Any) -> bool:
    """Whether a leaf must come back bit for bit. Hyperparameters and pickles count as values, also in a tensor."""
    if not _is_dense(value) or ".param_groups." in name:
        return False
    return not (name.endswith("_extra_state") and value.dtype == torch.uint8)


def _is_deferred(loading: Loading, name: str) -> bool:
    return memory_of(loading.saved[name]) in loading.held and loading.is_intact(name)


def _leaves(value: Any, name: str, found: dict[str, Any]) -> dict[str, Any]:
    """Add the leaves of a state dict to `found` by name. Unlike `flatten`, this also finds tensors in tuples."""
    entries: Mapping[Any, Any] = {} if isinstance(value, Tensor) else nested_entries(value)
    for key, each in entries.items():
        _leaves(each, f"{name}.{key}", found)
    if not entries:
        found[name] = value
    return found


def _is_loaded(module: nn.Module, state_dict: Any) -> bool:
    """Whether `state_dict` was read directly into the module's tensors, and loading it would change nothing."""
    if not only_copies(module):
        return False
    own = module.state_dict(keep_vars=True)
    if own.keys() != entries_of(state_dict).keys() or not all(map(_is_dense, (*own.values(), *state_dict.values()))):
        return False
    return all(memory_of(tensor) == memory_of(state_dict[key]) for key, tensor in own.items())


def _load(loading: Loading, state_dict: Any) -> None:
    # Another object may be a reader that skips millions of samples here.
    is_brief = issubclass(loading.stateful.__class__, nn.Module | Optimizer | OptionalState)
    try:
        with nullcontext() if is_brief else collection_resumed():
            loading.stateful.load_state_dict(state_dict)
    except CannotUpdate as error:
        raise MismatchReasons([str(error)]) from None
    except _STATE_ERRORS as error:
        # Errors of devices and collectives are subclasses, and are not about the state.
        if not loading.is_reshaped or type(error).__module__ != "builtins":
            raise
        text = f"{loading.name!r} rejects the state that it saved, which is not like its present one: {error!r}"
        if "parameter group" in str(error):
            text += (
                "; if the training adds parameter groups, add those of the steps up to the resumed one before the"
                " restore, or create all groups at the start"
            )
        raise MismatchReasons([text]) from error


def _fill_shadowed(loading: Loading) -> None:
    """Fill the tensors that an object still holds after `load_state_dict`.

    `torch.distributed.checkpoint` reads into the fresh state dict, so some objects load nothing themselves.
    """
    shadowed = loading.shadowed
    loading.shadowed = []
    sources: dict[int, set[int]] = {}
    for fresh, restored in shadowed:
        sources.setdefault(address_of(fresh), set()).add(id(restored))
    for fresh, restored in () if isinstance(loading.stateful, AttributeAdapter) else shadowed:
        # Memory that stood for several saved tensors cannot hold them all, so the object must have loaded them itself.
        if len(sources[address_of(fresh)]) == 1 and memory_of(fresh) in loading.held:
            with torch.inference_mode():
                local_of(fresh).copy_(local_of(restored))
