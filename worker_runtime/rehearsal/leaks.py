"""Names the models of a rehearsal whose memory outlives their round, however small they are."""

import gc
from collections import Counter
from collections.abc import Mapping
from itertools import islice

import torch

from ..shared.watched_memory import LEAKED_COPIES, WatchedMemory, storages_of


class ModelLeaks:
    """Watches the memory of one parameter of each model."""

    def __init__(self) -> None:
        self._memory = WatchedMemory()

    def watch(self, round: int, models: Mapping[str, torch.nn.Module]) -> None:
        """Record the models of a round. A model that the script reuses in all rounds is recorded once."""
        for name, model in models.items():
            self._memory.add(round, name, islice(storages_of(model.parameters()), 1))

    def find(self, round: int) -> dict[str, int]:
        """Return the number of copies from before `round` of each model that leaks."""
        if self._copies(round):
            gc.collect()
        return self._copies(round)

    def _copies(self, round: int) -> dict[str, int]:
        alive = Counter(each.name for each in self._memory.alive() if each.round < round)
        return {name: copies for name, copies in alive.items() if copies >= LEAKED_COPIES}
