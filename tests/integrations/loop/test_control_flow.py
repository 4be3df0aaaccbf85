"""Distinguishing `break` and `return` from every other way in which a loop drops its iterator."""

import sys
import textwrap
from contextlib import nullcontext, suppress

import pytest
from tqdm import tqdm

from perdure.integrations.loop.control_flow import is_breaking, later_loop, running_statements, uses_length


class Probe:
    def __init__(self):
        self.exits, self.later = [], []

    def steps(self):
        statements = running_statements(sys._getframe(1))
        self.later.append(later_loop(sys._getframe(1)))
        try:
            yield from range(3)
        except GeneratorExit:
            self.exits.append(is_breaking(sys._getframe(1), statements))

    __iter__ = steps


def run(body, trace=None):
    names, probe, previous = {"tqdm": tqdm, "nullcontext": nullcontext}, Probe(), sys.gettrace()
    exec("def train(round):\n" + textwrap.indent(body, " "), names)
    sys.settrace(trace or previous)
    try:
        with suppress(ZeroDivisionError):
            names["train"](probe)
    finally:
        sys.settrace(previous)
    return probe


@pytest.mark.parametrize("items", ["round", "enumerate(round)", "tqdm(round, disable=True)", "(x for x in round)"])
@pytest.mark.parametrize(
    "place",
    [
        "{}",
        "with nullcontext(): {}",
        "try: {}\n finally: str(each)",
        "try: [][0]\n except IndexError: {}",
        pytest.param("str(each)\n " * 100 + "{}", id="long"),
    ],
)
def test_only_break_and_return_are_deliberate(items, place):
    for statement in ("break", "return", "return [each]", "1 / 0", "return 1 / 0", "raise ZeroDivisionError"):
        probe = run(f"for each in {items}:\n {place.format(statement)}")
        assert probe.exits == ["/" not in statement and "raise" not in statement], statement


def test_a_stored_iterator_is_never_left_deliberately():
    assert run("kept = iter(round)\nfor each in kept: break").exits == [False]


def test_an_exception_from_a_debugger_at_an_inner_break_is_no_break():
    def trace(frame, event, argument):
        if (frame.f_code.co_name, frame.f_lineno, event) == ("train", 4, "line"):
            raise ZeroDivisionError
        return trace

    assert run("for each in round:\n for inner in 'ab':\n  break", trace).exits == [False]


@pytest.mark.parametrize(
    ("body", "line"),
    [
        ("for each in round.steps(): pass\nfor each in round.steps(): pass", (3, True)),
        ("for each in round.steps(): pass\nif round:\n for each in round.steps(): pass", (4, False)),
        ("for each in round.steps(): round or exit()\nfor each in round.steps(): pass", (3, False)),
        ("for epoch in 'ab':\n for each in round.steps(): pass", (3, False)),
        ("if round:\n for each in round.steps(): pass\nelse:\n for each in round.steps(): pass", None),
    ],
)
def test_a_later_loop_is_found_when_the_first_begins(body, line):
    assert run(body).later[0] == line


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("for each in batches: each / len(batches)", True),
        ("step /= len(batches)", True),
        ("count = len(batches)", True),
        ("step / 4", False),
        ("is_last = step == len(batches) - 1", False),
        ("step / len(found)", False),
    ],
)
def test_only_a_body_that_scales_by_its_batches_uses_their_length(body, expected):
    def steps():
        names["found"].append(uses_length(running_statements(sys._getframe(1))))
        yield 1, [1]

    names = {"steps": steps, "found": []}
    exec(f"def train():\n for step, batches in steps():\n  {body}\ntrain()", names)
    assert names["found"] == [expected]
