"""Restores what the checkpoints of earlier releases hold in another form.

The entries `modules` and `groups` had a part of what `Changes` now holds. They are saved empty. What they restore
differs from the set-up, so the next checkpoint has it among its changes.

A loader's position of format 1 has no evidence about its data. What it lacks is taken from the present loader.
"""

from collections.abc import Mapping
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ...checkpoint_io.random_state import streams_of
from ...checkpoint_io.state.comparing import overlaps_itself
from ...checkpoint_io.state.kinds import OptionalState, objects_in
from ...protocol.formats import require_format
from ..rank.process_hooks import current_round
from .data.loader_parts import LoaderParts, samplers_of
from .data.positions import Position
from .data.replay import Recording

MODULES_FORMAT = 1


class _ReleasedEntry(OptionalState):
    def __init__(self, entries: Mapping[str, Any]) -> None:
        self._objects = lambda: dict(objects_in(entries))  # a closure, so that `objects_in` does not search it

    def state_dict(self) -> dict[str, Any]:
        return {}

    def _models(self) -> dict[str, Any]:
        return {name: found for name, found in self._objects().items() if isinstance(found, nn.Module)}


class ReleasedModules(_ReleasedEntry):
    """Training modes, `requires_grad`, and non-persistent buffers with the numbers of their layers."""

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if not state:
            return
        version, changes = state["changes"]
        require_format("the state of the modules", version, MODULES_FORMAT)
        seen = set[nn.Module]()
        for name, model in self._models().items():
            for path, layer in model.named_modules(seen, name):
                if path in changes:
                    _apply(changes[path], layer, model)


def _apply(changes: Mapping[str, Any], layer: Any, model: nn.Module) -> None:
    layer.training = changes.get("training", layer.training)
    layer.__dict__.update(changes.get("numbers", {}))
    for name, is_trained in changes.get("requires_grad", {}).items():
        getattr(layer, name).requires_grad_(is_trained)
    for name, saved in changes.get("buffers", {}).items():
        if name not in layer._buffers:
            layer._non_persistent_buffers_set.add(name)
        layer._buffers[name] = _restored(layer._buffers.get(name), saved, model)


def _restored(own: Tensor | None, saved: Tensor | None, model: nn.Module) -> Tensor | None:
    if saved is None:
        return None
    if own is None:
        return saved.to(next(model.parameters(), saved).device)
    if (own.shape, own.dtype) != (saved.shape, saved.dtype) or overlaps_itself(own):
        return saved.to(own.device)
    with torch.inference_mode():
        return own.copy_(saved)


class ReleasedGroups(_ReleasedEntry):
    """The parameter groups that training has added to optimizers, as the names of their parameters."""

    loads_first = True

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if not state:
            return
        (saved,) = state["names_v1"]
        for key, found in self._objects().items():
            if key in saved and isinstance(found, Optimizer):
                self._add_groups(cast("Any", found), saved[key])

    def _add_groups(self, optimizer: Any, groups: list[list[str]]) -> None:
        parameters = dict(pair for key, model in self._models().items() for pair in model.named_parameters(key))
        for names in groups[len(optimizer.param_groups) :]:
            if not parameters.keys() >= set(names):
                break  # the optimizer then rejects its state dict
            added: list[Any] = [parameters[name] for name in names]
            if "param_names" in optimizer.param_groups[0]:
                added = list(zip(names, added, strict=True))
            optimizer.add_param_group({"params": added})


def position_of_format_1(
    saved: dict[str, Any], now: Position, loader: object, parts: LoaderParts, readers: int | None
) -> Position:
    """Convert a saved position of `loader`, whose present one is `now`.

    readers: the number of data-parallel ranks, if the loader knows it.
    """
    round = current_round()
    world_size = round.resume.world_size if round and round.resume else now.shape.world_size
    found = (getattr(each, "generator", None) for each in (loader, *samplers_of(loader)))
    names = [parts.name_of(each) for each in found if isinstance(each, torch.Generator)]
    shape = now.shape
    division = now.division
    if division is not None and saved["length"] != shape.length:
        replicas = max(division.replicas * world_size // shape.world_size, 1)
        division = division._replace(replicas=replicas, is_sharded=True)
        division = division if division.batches(0) == saved["length"] else None
    starts = [streams_of(random) | dict(zip(names, own, strict=False)) for random, own in saved["starts"]]
    first = starts[1] if len(starts) > 1 and saved["position"] and not getattr(loader, "num_workers", 0) else {}
    return Position(
        shape._replace(world_size=world_size, length=saved["length"], selection=None, readers=readers or world_size),
        division,
        **{name: saved[name] for name in ("epoch", "position", "running", "exhausted", "seeding", "own_state")},
        method=now.method if saved["own_state"] is None else "own",
        start=starts[0] if starts else {},
        recording=Recording(saved["position"], None, tuple((0, name, each) for name, each in first.items())),
        generators=dict(zip(names, saved["generators"], strict=False)),
        workers={worker: (streams_of(each), {}) for worker, each in saved["workers"].items()},
        refetch=tuple(map(streams_of, saved["refetch"])),
    )
