"""The random generators that the set-up has left in a loop's own variables.

A generator that the data advances during a resume is left to the data. That is so if a passed generator function draws
from it, if a `load_state_dict` sets it, or if a loader reads its earlier batches again (`data/unheld_generators.py`).
"""

import random
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from ....checkpoint_io.random_state import digest_of, get_state, is_generator, set_state
from ....checkpoint_io.state.objects.nodes import class_of, is_a
from .holdings import PassedState
from .scope import Path

States = dict[Path, tuple[int, Any]]
"""For each generator that training has advanced, the hash of its state after the set-up, and its present state."""


class OwnGenerators:
    """Follows the generators from the loop's beginning.

    Attributes:
        present: The result of the latest `read`.
    """

    def __init__(self, values: Mapping[Path, Any], state: PassedState) -> None:
        found = {path: value for path, value in values.items() if is_generator(value)}
        self._followed = {path: each for path, each in found.items() if not state.has(each) and not _is_global(each)}
        self._first = {path: digest_of(get_state(generator)) for path, generator in self._followed.items()}
        self._changed = set[Path]()
        self._before_restore: dict[Any, Any] | None = None
        self.present: States = {}

    def read(self, values: Mapping[Path, Any]) -> None:
        self.present = {}
        for path, generator in self._followed.items():
            if values.get(path) is not generator:
                continue
            state = get_state(generator)
            if path in self._changed or digest_of(state) != self._first[path]:
                self._changed.add(path)
                self.present[path] = self._first[path], state

    def begin_restore(self) -> None:
        """Call this before each part of the restore."""
        if self._before_restore is None:
            followed = self._followed.items()
            self._followed = {path: each for path, each in followed if digest_of(get_state(each)) == self._first[path]}
        self._before_restore = {generator: get_state(generator) for generator in self._followed.values()}

    def write(self, saved: States, *, is_new_rank: bool) -> dict[Any, Any]:
        """Set the saved states, and return the replaced ones by their generator.

        is_new_rank: `saved` is from another rank, so it applies only to the generators that both have seeded alike.
        """
        assert self._before_restore is not None
        earlier_states: dict[Any, Any] = {}
        for path, (first, state) in saved.items():
            generator = self._followed.get(path)
            if generator is None or (is_new_rank and first != self._first[path]):
                continue
            self._changed.add(path)
            earlier = self._before_restore[generator]
            is_untouched = digest_of(get_state(generator)) == digest_of(earlier)
            if is_untouched and _kind_of(state) == _kind_of(earlier):
                earlier_states[generator] = earlier
                set_state(generator, state)
        return earlier_states


def _is_global(generator: object) -> bool:
    """The loop restores these anyway. `torch.manual_seed` returns one of them."""
    methods: tuple[Any, ...] = (random.random, np.random.random)
    shared = (torch.default_generator, *torch.cuda.default_generators, *(method.__self__ for method in methods))
    return any(generator is each for each in shared)


def _kind_of(state: Any) -> object:
    """Return what must be equal if a generator is to accept another one's state."""
    if isinstance(state, bytes):
        return len(state)
    if is_a(state, dict):
        return state.get("bit_generator"), "has_gauss" in state
    return class_of(state)
