"""Tries this directory's code on small examples, so that an untested Python costs features instead of exactness."""

import enum
import platform
from collections.abc import Callable, Iterator
from functools import cache
from types import FrameType

from ...protocol.host.versions import untested_python
from .control_flow import assignments_in, consumer, is_breaking, is_for_statement, running_statements
from .frames import assign
from .handlers import finishes, waits_for_try
from .line_events import report_lines
from .loops import loops_around
from .wrappers import Wrappers


class Feature(enum.Enum):
    """What perdure takes from CPython's internals. Each value says what happens without the feature."""

    HANDLERS = "an interrupt may leak a lock, and its process is then replaced"
    ASSIGNMENTS = "a loop's state cannot have numbers in local variables, so pass a dict that holds them"
    FOR_STATEMENTS = "perdure.epochs saves only at the end of an epoch, and a break needs loop.finish()"
    LINES = "a hand-written loop gets no rescue, and its save does not wait for the end of the step"


@cache
def works(feature: Feature) -> bool:
    """Return whether this Python has the feature. The test suite runs the trials for the tested versions."""
    if not untested_python(platform.python_version()):
        return True
    try:
        return TRIALS[feature]()
    except Exception:  # unknown bytecode can break a reader in any way
        return False


def _frame() -> FrameType:
    """Return the caller's frame."""
    frame = consumer()
    assert frame is not None
    return frame


def _try_handlers() -> bool:
    def place() -> tuple[bool, bool]:
        caller = consumer()
        return waits_for_try(caller, edge), finishes(caller, edge)

    def example() -> list[tuple[bool, bool]]:
        places: list[tuple[bool, bool]] = []
        before = place()
        try:
            places.append(place())
        finally:
            places.append(place())
        return [before, *places]

    edge = _try_handlers.__code__
    return example() == [(True, False), (False, False), (False, True)]


def _try_assignments() -> bool:
    is_assigned = False
    assign(_frame(), {"is_assigned": True})
    return is_assigned


def _try_for_statements() -> bool:
    wrappers = Wrappers()
    results: list[bool] = []

    def items() -> Iterator[None]:
        statements = running_statements(consumer())
        wrappers.find(iterators.pop(), statements)
        wrappers.set_counts([7])
        results.append(is_for_statement(statements[0]))
        results.append("total" in assignments_in(statements[0]).carried)
        try:
            yield
        finally:
            results.append(is_breaking(consumer(), statements))

    iterators = [items()]
    total = 0
    for count, _ in enumerate(iterators[0]):
        total += count
        wrappers.release()  # so that the `break` drops the last reference to the generator
        break
    return results == [True, True, True] and total == 7 and not wrappers.obstacle


def _try_lines() -> bool:
    offsets: list[int] = []
    stop = report_lines(_frame(), offsets.append)
    try:
        for _ in range(2):
            pass
    finally:
        stop()
    return {len(loops_around(_try_lines.__code__, offset)) for offset in offsets} == {0, 1}


TRIALS: dict[Feature, Callable[[], bool]] = {
    Feature.HANDLERS: _try_handlers,
    Feature.ASSIGNMENTS: _try_assignments,
    Feature.FOR_STATEMENTS: _try_for_statements,
    Feature.LINES: _try_lines,
}
