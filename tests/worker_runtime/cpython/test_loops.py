"""Whether code follows a call in its step."""

import inspect
from contextlib import nullcontext

import pytest

from perdure.worker_runtime.cpython.loops import has_code_after
from perdure.worker_runtime.own_loop.boundary import enclosing_loops

SCRIPT = """
def ask():
    return should_stop()

def train():
    for epoch in range(2):
        for step in range(2):
            with section():
                if {call}:
                    return print(step)
            {trailing}
        {after_loop}
"""


def has_code(trailing="pass", after_loop="pass", call="should_stop()", depth=1):
    def should_stop():
        frame = inspect.currentframe().f_back
        answers.append(has_code_after(frame, enclosing_loops(frame, has_code.__code__)[:depth]))
        return True

    answers = []
    names = {"should_stop": should_stop, "section": nullcontext}
    exec(SCRIPT.format(call=call, trailing=trailing, after_loop=after_loop), names)
    names["train"]()
    return answers[0]


@pytest.mark.parametrize("call", ["should_stop()", "ask()"])
def test_the_way_out_of_the_loop_and_the_end_of_a_block_do_not_count(call):
    assert not has_code(call=call)


@pytest.mark.parametrize("call", ["should_stop()", "ask()"])
@pytest.mark.parametrize("code", ["print(step)", "step += 1", "if step == 1000: scheduler.step()", "import evaluation"])
def test_any_use_of_a_variable_counts(code, call):
    assert has_code(code, call=call)


def test_a_call_that_receives_the_answer_counts():
    assert has_code(call="bool(should_stop())")


def test_the_code_after_an_inner_loop_counts_only_for_the_outer_one():
    assert not has_code(after_loop="scheduler.step()")
    assert has_code(after_loop="scheduler.step()", depth=2)
