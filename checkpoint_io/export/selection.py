"""Finds the model among a checkpoint's entries, and the names of its tensors without wrappers. Reads nothing."""

import re
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from ..format.names import named
from ..format.sidecar import KeyPath
from ..format.structure import ARRAYS, RECIPE
from ..state.engines import LAYOUT

MODEL = "model"
_USUAL_KEYS = (MODEL, "state_dict", "model_state_dict", "model_state")
"""The keys under which trainers keep their model, the most likely first."""
_OWN_ENTRIES = ("perdure", "perdure_loop", "perdure_variables", "perdure_epoch", "perdure_objects", ARRAYS, RECIPE)
OPTIONAL_INTERNALS = ("_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module")
_WRAPPERS = frozenset(OPTIONAL_INTERNALS)
_DDP_RECORDS = ("perdure", "buckets")
"""Where `exact_state` lists the DistributedDataParallel wrappers, by their paths with slashes."""
_MEGATRON_OPTIMIZER = re.compile(r"(chained_\d+\.)*optimizer\.")


class ExportError(Exception):
    """The model cannot be exported. The message gives the reason and the fix."""


class Contents(NamedTuple):
    """The names in a checkpoint, each with the keys that lead to it. pieces: the keys of Megatron's sharded tensors."""

    tensors: dict[str, KeyPath]
    values: dict[str, KeyPath]
    pieces: set[str]


class Selection(NamedTuple):
    """The tensors to export.

    entry: their common prefix; empty for the top level of the state.
    names: the exported name of each saved name.
    values: the entry's other values, which safetensors cannot hold.
    others: the other entries that may be models.
    """

    entry: str
    names: dict[str, str]
    values: list[str]
    others: list[str]


def select(contents: Contents, entry: str | None) -> Selection:
    """Select the tensors whose names start with `entry`, or for None, those of the model. Raises ExportError."""
    candidates = _candidates(contents)
    if entry is None:
        entry = _guess(contents, candidates)
    if (entry := entry.strip(".")) in map(_dotted, engines(contents)):
        entry = f"{entry}.module".lstrip(".")
    tensors = _inside(contents.tensors, entry)
    if not entry and contents.pieces:
        tensors = {name: path for name, path in tensors.items() if name in contents.pieces}
    if not tensors:
        raise ExportError(f"the checkpoint has no tensors in {entry or '.'!r}; {_choices(candidates)}")
    subclasses = {str(path[-1]) for path in contents.values.values() if path[0] == RECIPE}
    if split := subclasses.intersection(
        _dotted(path[:-1]) for path in (tensors if entry else contents.tensors).values()
    ):
        raise ExportError(
            f"{named(sorted(split))}: saved as the parts of a tensor subclass, such as a quantized weight, which "
            "safetensors cannot hold; restore the model with perdure.checkpoint_io.load, and convert it there"
        )
    values = [name for name, path in _inside(contents.values, entry).items() if entry and path[0] != RECIPE]
    others = [each or "." for each in candidates if not f"{each}.".startswith(f"{entry}.")]
    return Selection(entry, _unwrapped(tensors, entry, contents), values, others)


def _dotted(path: Iterable[str | int]) -> str:
    return ".".join(map(str, path))


def _inside(paths: Mapping[str, KeyPath], entry: str) -> dict[str, KeyPath]:
    if entry:
        return {name: path for name, path in paths.items() if name.startswith(f"{entry}.")}
    return {name: path for name, path in paths.items() if len(path) == 1 and not _MEGATRON_OPTIMIZER.match(name)}


def engines(contents: Contents) -> list[KeyPath]:
    """Return the entries that are DeepSpeed engines. The model is in their entry `module`."""
    return [path[:-1] for path in contents.values.values() if path[-1] == LAYOUT]


def _optimizers(contents: Contents) -> set[KeyPath]:
    paths = (*contents.values.values(), *contents.tensors.values())
    of_torch = {path[:at] for path in paths for at, key in enumerate(path) if str(key).startswith("param_groups")}
    return of_torch | {(*engine, part) for engine in engines(contents) for part in ("optimizer", "scheduler")}


def _candidates(contents: Contents) -> list[str]:
    """Return the containers that hold tensors directly, as a module's state dict does, except those of optimizers."""
    optimizers = _optimizers(contents)
    paths = (path for path in contents.tensors.values() if str(path[0]).partition(".")[0] not in _OWN_ENTRIES)
    parents = dict.fromkeys(path[:-1] for path in paths)
    return [_dotted(path) for path in parents if optimizers.isdisjoint(path[: end + 1] for end in range(len(path)))]


def _guess(contents: Contents, candidates: list[str]) -> str:
    if contents.pieces:
        return ""
    has_no_optimizer = all(path[:1] != (MODEL,) for path in _optimizers(contents))
    if _inside(contents.tensors, MODEL) and (has_no_optimizer or (MODEL,) in engines(contents)):
        return MODEL
    usual = ([each for each in candidates if each.rpartition(".")[2] == key] for key in _USUAL_KEYS)
    found = next(filter(None, usual), candidates)
    if len(found) != 1:
        raise ExportError(f"the checkpoint does not show which entry is the model; {_choices(candidates)}")
    return found[0]


def _choices(candidates: Collection[str]) -> str:
    if not candidates:
        return "it holds no state dict of a model"
    return f"pass --entry with one of {named([each or '.' for each in candidates])}"


def _unwrapped(tensors: Mapping[str, KeyPath], entry: str, contents: Contents) -> dict[str, str]:
    """Return each tensor's name within `entry`, without the attributes by which wrappers hold their modules.

    A model may have a layer of its own that is called `module`. So that name counts as a wrapper's only if all names of
    a state dict start with it, or if the checkpoint records a DistributedDataParallel at that place.
    """
    paths = (*contents.values.values(), *contents.tensors.values())
    recorded = {str(path[2]).replace("/", ".") for path in paths if path[:2] == _DDP_RECORDS and len(path) > 2}
    skipped = len(entry.split(".")) if entry else 0
    dicts: dict[KeyPath, list[list[str]]] = {}
    for name, path in tensors.items():
        dicts.setdefault(path[:-1], []).append(name.split("."))
    names: dict[str, str] = {}
    for parent, split in dicts.items():
        start = max(skipped, len(_dotted(parent).split(".")) if parent else 0)
        end = start
        while all(len(parts) > end + 1 and (parts[end] == "module" or parts[end] in _WRAPPERS) for parts in split):
            end += 1
        for parts in split:
            kept = (
                part
                for at, part in enumerate(parts)
                if at >= skipped and not start <= at < end and part not in _WRAPPERS
                if part != "module" or _dotted(parts[:at]) not in recorded
            )
            names[_dotted(parts)] = _dotted(kept)
    return {name: names[name] for name in tensors}
