"""Continues the generators that a script passes to a loop by name, and from which its steps take data with `next`.

The variable gets a stand-in, which counts the items. A resume reads them again *before* it restores the state, because
a generator may use or change that state, such as a random generator or a count of epochs. The generator then finds the
values that it found the first time, and the restore replaces its changes.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from inspect import GEN_CREATED, getgeneratorstate
from types import GeneratorType
from typing import Any, NoReturn
from weakref import WeakSet

from torch import nn

from ..data.loader import EpochsLoader
from ..data.loader_parts import parts_of
from ..data.own_state import has_own_state
from ..data.resizing import read_entry
from ..job_requests import refuse_script
from ..runtime_notes import is_iterator
from ..state.variables import LoopVariables, attributes_in
from .batches import is_one_shot


class GeneratorLoader(EpochsLoader[Any]):
    """The entry of the state that saves the position of a generator, also of one that is passed as `loader`."""

    def __init__(self, generator: Iterator[Any]) -> None:
        super().__init__(generator)
        self._has_caught_up = False

    def catch_up(self, keyword: str) -> None:
        """Advance to the position in the round's checkpoint. Raises DataMismatch."""
        read_entry(keyword, self)
        if self._restored is not None:
            self._advance()
            self._has_caught_up = True

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if not self._has_caught_up:
            super().load_state_dict(state)


class ResumableGenerator(Iterator[Any]):
    """Takes the place of a generator.

    Attributes:
        reads: The number of calls of `next` in this round.
    """

    def __init__(self, generator: "GeneratorType[Any, Any, Any]", keyword: str) -> None:
        self.generator = generator
        self._keyword = keyword
        self.loader = GeneratorLoader(generator)
        self.reads = 0
        self._items: Iterator[Any] | None = None

    def __next__(self) -> Any:
        self.reads += 1
        if self._items is None:
            self._items = iter(self.loader)
        return next(self._items)

    def send(self, value: object) -> NoReturn:
        """Refuse even None, so that the job ends in its first step and not at the first real value, hours later."""
        raise refuse_script(
            f"the script calls {self._keyword}.send, but a resume cannot repeat the values that were sent to a "
            "generator: pass an object in its place, with a method that returns the next batch, and with state_dict "
            "and load_state_dict for its position and those values"
        )

    def close(self) -> None:
        self.generator.close()


class PassedGenerators:
    """The generators among the entries of a loop."""

    def __init__(self, loop: str) -> None:
        """loop: the name of the loop in messages."""
        self._loop = loop
        self._stand_ins: dict[str, ResumableGenerator] = {}

    @property
    def reads(self) -> int:
        return sum(stand_in.reads for stand_in in self._stand_ins.values())

    def wrap(
        self, entries: dict[str, Any], variables: LoopVariables, used: WeakSet[Any], refuse: Callable[[str], NoReturn]
    ) -> None:
        """Replace each generator in `entries` and in `variables`.

        used: the generators and stand-ins of earlier rounds, to which those of this round are added.
        """
        for keyword, entry in list(entries.items()):
            if type(entry) in (GeneratorType, ResumableGenerator):
                if entry in used:
                    refuse(f"an earlier round has advanced the generator {keyword}: create it inside the function")
                used.add(entry)
            elif is_iterator(entry):
                refuse(
                    f"{self._loop} cannot continue the iterator {keyword}, a {type(entry).__name__}: wrap its source "
                    "before the call of iter, as in `loader = perdure.ResumableLoader(loader)`. In place of "
                    "itertools.cycle, write a generator with the body `while True: yield from loader`"
                )
            if type(entry) is GeneratorType and keyword in variables.keywords.values():
                stand_in = ResumableGenerator(entries[keyword], keyword)
                used.add(stand_in)
                self._stand_ins[keyword] = stand_in
                entries[keyword] = stand_in.loader
                variables.replace(keyword, stand_in)

    def refuse_saved_sources(self, is_saved: Callable[[object], bool], refuse: Callable[[str], NoReturn]) -> None:
        """A source that is restored too would skip the items that the resume has already read again."""
        for keyword, stand_in in self._stand_ins.items():
            for source in parts_of(*filter(_is_source, _values_in(stand_in.generator))):
                if _is_source(source) and hasattr(source, "load_state_dict") and is_saved(source):
                    refuse(
                        f"the generator {keyword} reads a {type(source).__name__} that is passed to {self._loop} too, "
                        "so a resume would advance it twice: pass only one of them"
                    )

    def catch_up(self) -> None:
        for keyword, stand_in in self._stand_ins.items():
            stand_in.loader.catch_up(keyword)

    def refuse_bypassed(self, refuse: Callable[[str], NoReturn]) -> None:
        """Refuse a generator that has started, although its stand-in has never been read."""
        for keyword, stand_in in self._stand_ins.items():
            is_counted = stand_in.loader.running or stand_in.loader.epoch > 0
            if not is_counted and getgeneratorstate(stand_in.generator) != GEN_CREATED:
                refuse(
                    f"the generator {keyword} has started, but no step has called next({keyword}), so {self._loop} "
                    "cannot count its items: take them from the variable that you pass, or pass the generator as loader"
                )


def must_catch_up(loader: object) -> bool:
    """Whether to read `loader` again before the restore, which would otherwise advance its source a second time."""
    if type(loader) is GeneratorType:
        return True
    return is_one_shot(loader) and not has_own_state(loader) and any(map(has_own_state, parts_of(loader)))


def _is_source(value: object) -> bool:
    return isinstance(value, Iterable) and not isinstance(value, nn.Module)


def _values_in(generator: "GeneratorType[Any, Any, Any]") -> Iterator[object]:
    """Yield the variables of a generator, and the globals and attributes that its code names."""
    frame = generator.gi_frame
    if frame is None:
        return
    names = frame.f_code.co_names
    for value in (*frame.f_locals.values(), *map(frame.f_globals.get, names)):
        yield value
        yield from map(attributes_in(value).get, names)
