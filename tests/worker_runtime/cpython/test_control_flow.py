"""Distinguishing `break` and `return` from every other way in which a loop drops its iterator."""

import sys
import textwrap
from contextlib import nullcontext, suppress

import pytest
from tqdm import tqdm

from perdure.worker_runtime.cpython.control_flow import is_breaking, running_statements, skips_no_code, uses_length


class Probe:
    def __init__(self):
        self.exits = []
        self.is_step_finished = None

    def steps(self):
        statements = running_statements(sys._getframe(1))
        try:
            yield from range(3)
        except GeneratorExit:
            self.exits.append(is_breaking(sys._getframe(1), statements))
            self.is_step_finished = skips_no_code(sys._getframe(1), statements)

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


@pytest.mark.parametrize("items", ["round", "enumerate(round)", "tqdm(round, disable=True)"])
@pytest.mark.parametrize(
    ("end", "is_finished"),
    [
        ("if round: break", True),
        ("if round: return str(each)", True),
        ("if round and str(each):\n  print(each)\n  break", True),
        ("if round or each == 7: break", True),
        ("if not round:\n  str(each)\n  continue\n if round: break", True),
        ("if round:\n  if round: break\n else: str(each)", True),
        ("with nullcontext():\n  if round: break", True),
        ("if round: break\n str(each)", False),
        ("if not round: str(each)\n else: break", False),
        ("if round or str(each): break", False),
        ("if not round: str(each); continue\n break", False),
        ("if round: break\n if each: break", False),
        ("try:\n  [][0]\n  str(each)\n except IndexError: break", False),
    ],
)
def test_a_break_finishes_its_step_only_if_no_other_code_would_have_run(items, end, is_finished):
    probe = run(f"for each in {items}:\n str(each)\n {end}\nstr(round)")
    assert probe.exits == [True]
    assert probe.is_step_finished == is_finished


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("for each in batches: each / len(batches)", True),
        ("step /= len(batches)", True),
        ("count = len(batches); step / count", True),
        ("count = len(batches); scale = 1 / count", True),
        ("count = len(batches); str(count); step / 4", False),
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
