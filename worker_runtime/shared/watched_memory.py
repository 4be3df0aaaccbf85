"""Watches the storages of parameters, for the leak checks of a rank and of a rehearsal. Never imports torch."""

import sys
import weakref
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

OPTIONAL_INTERNALS = ("_local_tensor",)

LEAKED_COPIES = 2
"""One old copy of a model may be a cache. This many grow with every fault."""


class KeptMemory(NamedTuple):
    """A storage that is still alive."""

    round: int
    name: str
    nbytes: int
    is_on_host: bool


class WatchedMemory:
    """Weak references to the storages of parameters. A storage that several rounds use counts for the first."""

    def __init__(self) -> None:
        self._watched = weakref.WeakKeyDictionary[Any, tuple[int, str]]()

    def add(self, round: int, name: str, storages: Iterable[Any]) -> None:
        for storage in storages:
            self._watched.setdefault(storage, (round, name))

    def has(self, storage: Any) -> bool:
        return storage in self._watched

    def alive(self) -> list[KeptMemory]:
        return [
            KeptMemory(round, name, storage.nbytes(), storage.device.type == "cpu")
            for storage, (round, name) in self._watched.items()
        ]


def storages_of(parameters: Iterable[Any]) -> Iterator[Any]:
    """Yield the storages that hold this rank's part of the parameters. This runs no operation on any device."""
    torch: Any = sys.modules["torch"]
    for each in parameters:
        local = getattr(each, "_local_tensor", getattr(each, "ds_tensor", each))  # a DTensor, or ZeRO-3
        if isinstance(local, torch.Tensor) and not torch.nn.parameter.is_lazy(local) and not local.is_meta:
            with suppress(RuntimeError):  # a sparse tensor has no storage
                yield local.untyped_storage()
