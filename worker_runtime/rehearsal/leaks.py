"""Finds models whose memory outlives their round."""

import gc
import weakref
from collections import Counter
from collections.abc import Mapping
from typing import Any

import torch

from ..results.signature import local_part

LEAKED_COPIES = 2
"""One old copy may be held by a variable that each round overwrites. More copies grow with every fault."""


class ModelLeaks:
    """Watches the memory of one parameter of each model, which an optimizer or a stored loss also keeps alive."""

    def __init__(self) -> None:
        self._watched: list[tuple[int, str, weakref.ref[Any]]] = []

    def watch(self, round: int, models: Mapping[str, torch.nn.Module]) -> None:
        """Record the models of a round. A model that the script reuses in all rounds is recorded once."""
        known = [memory() for _, _, memory in self._watched]
        for name, model in models.items():
            parameters = (local_part(each) for each in model.parameters() if not torch.nn.parameter.is_lazy(each))
            memory = next((each.untyped_storage() for each in parameters if type(each) is torch.Tensor), None)
            if memory is not None and not any(memory is each for each in known):
                known.append(memory)
                self._watched.append((round, name, weakref.ref(memory)))

    def find(self, round: int) -> dict[str, int]:
        """Return the number of copies from before `round` of each model that leaks."""
        if self._copies(round):
            gc.collect()
        return self._copies(round)

    def _copies(self, round: int) -> dict[str, int]:
        alive = Counter(name for made, name, memory in self._watched if made < round and memory() is not None)
        return {name: copies for name, copies in alive.items() if copies >= LEAKED_COPIES}
