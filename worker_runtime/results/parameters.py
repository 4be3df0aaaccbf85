"""The model's parameters in 64 bits, which the controller compares with those of the ranks that hold the same ones.

They are read when a step has run, before the optimizer changes them: when it begins, FSDP may have whole parameters in
their place, but it always has shards after a backward pass.
"""

from collections.abc import Iterable
from typing import NamedTuple

from torch import nn
from xxhash import xxh3_64_intdigest

from ...protocol.host.text import shortened
from ...protocol.reports.model_hash import HashedParameters, ModelHash, TellParameters
from .device import compute_device, kind_of, name_of
from .reading import read
from .signature import signature

KEPT = 4
"""Comparisons that a rank remembers parameter by parameter, until the controller asks."""

TOLD_MOST = 512
"""Entries of an answer, which has to fit into one message."""
NAME_WIDTH = 160


class Known(NamedTuple):
    """The parameters with which `step` begins."""

    step: int
    device: str
    names: list[str]
    values: list[int]


class ParameterHashes:
    """Of one round of one rank. every: steps between two comparisons"""

    def __init__(self, round: int, every: int) -> None:
        self._round = round
        self._every = every
        self._first: int | None = None
        self.last = -1
        """The step that was looked at last."""
        self._known: tuple[Known, ...] = ()

    def is_due(self, step: int) -> bool:
        """Whether the parameters with which `step` begins are to be compared. The first two times are close to each
        other: they show which ranks train the same model. Of several models that have their turn in one step, only the
        first is compared."""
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
        self._known = (*self._known, Known(step, name_of(device), [name for name, _ in named], values))[-KEPT:]
        # Only ranks with the same layout hold the same parameters.
        layout = [f"{name} {each.dtype} {tuple(each.shape)}" for name, each in named]
        return ModelHash(self._round, step, _hash(f"{layout} {values}"), kind=kind_of(device))

    def answer(self, question: TellParameters) -> HashedParameters:
        """In any thread."""
        known = next((each for each in self._known if each.step == question.step), None)
        if known is None or question.round != self._round:
            return HashedParameters(question.round, question.step, "")
        many = -(-len(known.values) // TOLD_MOST)
        starts = range(0, len(known.values), many or 1)
        names = tuple(shortened(known.names[start], NAME_WIDTH) for start in starts)
        values = tuple(_hash(str(known.values[start : start + many])) for start in starts)
        return HashedParameters(question.round, question.step, known.device, names, values)


def _hash(text: str) -> int:
    return xxh3_64_intdigest(text.encode("utf-8", "surrogatepass"))
