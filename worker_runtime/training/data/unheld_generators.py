"""Gives a loader that reads its earlier batches again the generators that those batches have found.

A stream may draw from a generator that it does not hold, such as a global. If the loop has restored that generator, it
is already past these batches.
"""

from collections.abc import Generator, Mapping
from contextlib import contextmanager
from typing import Any

from ....checkpoint_io.random_state import digest_of, get_state, set_state

_EARLIER_STATES: dict[Any, Any] = {}


@contextmanager
def restored(earlier_states: Mapping[Any, Any]) -> Generator[None]:
    """Enter this for the rest of the round. earlier_states: the state of each generator before the loop restored it."""
    _EARLIER_STATES.update(earlier_states)
    try:
        yield
    finally:
        _EARLIER_STATES.clear()


@contextmanager
def as_before_restore() -> Generator[None]:
    """Run a block with the earlier states. A generator from which it draws keeps the state that the block leaves."""
    earlier_states = dict(_EARLIER_STATES)
    present = {generator: get_state(generator) for generator in earlier_states}
    for generator, state in earlier_states.items():
        set_state(generator, state)
    try:
        yield
    finally:
        for generator, state in present.items():
            if digest_of(get_state(generator)) == digest_of(earlier_states[generator]):
                set_state(generator, state)
            else:
                _EARLIER_STATES.pop(generator, None)
