"""Hashes the model's parameters to 64 bits, so that the controller can detect a replica mismatch between ranks.

Parameters are hashed after the backward pass and before the optimizer step. At that point FSDP always holds shards,
whereas at the start of a step it may hold unsharded parameters.
"""

from collections.abc import Iterable
from typing import NamedTuple

from torch import nn
from xxhash import xxh3_64_intdigest

from ...protocol.host.text import shortened
from ...protocol.reports.model_hash import HashedParameters, ModelHash, RequestParameterHashes
from .device import compute_device, kind_of, name_of
from .reading import read
from .signature import signature

KEPT = 4
"""Number of recent comparisons whose per-parameter hashes are kept, in case the controller requests them."""

MAX_REPLY_ENTRIES = 512
"""Maximum number of entries in a reply, which must fit into one message."""
NAME_WIDTH = 160


class _StepHashes(NamedTuple):
    """The hash of each parameter at the start of `step`."""

    step: int
    device: str
    names: list[str]
    values: list[int]


class ParameterHashes:
    """One rank's parameter hashes during one round. `every` is the number of steps between comparisons."""

    def __init__(self, round: int, every: int) -> None:
        self._round = round
        self._every = every
        self._first: int | None = None
        self.last = -1
        """The latest step that was passed to `is_due`."""
        self._known: tuple[_StepHashes, ...] = ()

    def is_due(self, step: int) -> bool:
        """Return whether to compare across ranks the parameters with which `step` began.

        The first two steps of a round are always compared, because they show which ranks train the same model. If
        several models run with the same step number, only the first is compared.
        """
        if self._first is None:
            self._first = step
        if step <= self.last:
            return False
        self.last = step
        return step - self._first < 2 or (step - 1) % self._every == 0

    def read(self, step: int, modules: Iterable[nn.Module]) -> ModelHash:
        named = [each for module in modules for each in module.named_parameters()]
        device = compute_device(each for _, each in named)
        values = read([signature(each) for _, each in named])
        self._known = (*self._known, _StepHashes(step, name_of(device), [name for name, _ in named], values))[-KEPT:]
        # Only ranks with the same layout hold the same parameters.
        layout = [f"{name} {each.dtype} {tuple(each.shape)}" for name, each in named]
        return ModelHash(self._round, step, _hash(f"{layout} {values}"), kind=kind_of(device))

    def answer(self, question: RequestParameterHashes) -> HashedParameters:
        """Return the per-parameter hashes that the controller requests. Safe to call from any thread."""
        known = next((each for each in self._known if each.step == question.step), None)
        if known is None or question.round != self._round:
            return HashedParameters(question.round, question.step, "")
        many = -(-len(known.values) // MAX_REPLY_ENTRIES)
        starts = range(0, len(known.values), many or 1)
        names = tuple(shortened(known.names[start], NAME_WIDTH) for start in starts)
        values = tuple(_hash(str(known.values[start : start + many])) for start in starts)
        return HashedParameters(question.round, question.step, known.device, names, values)


def _hash(text: str) -> int:
    return xxh3_64_intdigest(text.encode("utf-8", "surrogatepass"))
