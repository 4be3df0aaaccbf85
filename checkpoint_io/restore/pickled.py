"""Fills the tensors and generators inside values that were pickled whole, such as a tuple of parameters.

Replacing such a value in the state would leave the object that the trainer uses unchanged.
"""

from typing import Any

import torch
from torch import Tensor

from ..state.comparing import overlaps_itself
from ..state.in_place import with_entries
from ..state.kinds import entries_of
from .plan import MismatchReasons


def contains_tensors(value: Any) -> bool:
    return isinstance(value, Tensor | torch.Generator) or any(map(contains_tensors, entries_of(value).values()))


def merged(name: str, given: Any, saved: Any, filled: set[int] | None) -> Any:
    """Fill the tensors and generators of `given` from `saved`, and return `saved` with them in place of its own.

    filled: the addresses of the tensors that are already filled, which must keep their contents. None: only check.

    Raises MismatchReasons.
    """
    if not contains_tensors(given):
        return saved
    if isinstance(given, torch.Generator) and isinstance(saved, torch.Generator):
        return given if filled is None else given.set_state(saved.get_state())
    if isinstance(given, Tensor) and isinstance(saved, Tensor) and _alike(given, saved):
        return given if filled is None else _filled(given, saved, filled)
    own = entries_of(given)
    entries = entries_of(saved)
    if not own or any(key not in entries and contains_tensors(each) for key, each in own.items()):
        raise MismatchReasons([f"{name!r} contains tensors that do not fit the saved ones in number, shape or dtype"])
    entries = {key: merged(name, own.get(key), each, filled) for key, each in entries.items()}
    return saved if filled is None else with_entries(saved, entries)


def _filled(given: Tensor, saved: Tensor, filled: set[int]) -> Tensor:
    """Fill and return `given`, unless its memory is shared and must hold other data, as in a fresh `(zeros, zeros)`."""
    if given.is_sparse:
        with torch.no_grad():
            return given.copy_(saved)
    if given.data_ptr() in filled or overlaps_itself(given):
        saved = saved.to(given.device)
        return given if torch.equal(given, saved) else saved
    filled.add(given.data_ptr())
    with torch.inference_mode():
        return given.copy_(saved)


def _alike(one: Tensor, other: Tensor) -> bool:
    return one.shape == other.shape and one.dtype == other.dtype and one.layout == other.layout
