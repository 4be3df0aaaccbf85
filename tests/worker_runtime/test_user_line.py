"""Tests that a failure is located at the script's line, and not in a constructor that Python has generated."""

import collections
import dataclasses
import faulthandler
import sys
import traceback
from functools import partial

import pytest

from perdure.worker_runtime.agent.machine.stderr_exception import exception_of
from perdure.worker_runtime.rank.error_origin import worker_error_in
from perdure.worker_runtime.rank.failure import place_of_error, user_place
from perdure.worker_runtime.shared.stacks import main_thread_of

PLACE = "/home/me/train.py:2"


def run_script(function):
    """Run a script that creates a library's dataclass, and return the result of `function` in its `__post_init__`."""

    def post_init(self):
        self.result = function()

    post_init.__code__ = post_init.__code__.replace(co_filename="/env/site-packages/library/arguments.py")
    names = {"Arguments": dataclasses.make_dataclass("Arguments", [], namespace={"__post_init__": post_init})}
    exec(compile("\narguments = Arguments()", "/home/me/train.py", "exec"), names)
    return names["arguments"].result


@pytest.fixture
def error():
    with pytest.raises(ValueError, match="eight") as raised:
        run_script(partial(int, "eight"))
    return raised.value


def test_an_exception(error):
    assert place_of_error(error) == PLACE


def test_an_exception_on_stderr(error):
    assert exception_of("".join(traceback.format_exception(error))).place == PLACE


def test_an_exception_of_a_loaders_worker(error):
    original = "".join(traceback.format_exception(error))
    assert worker_error_in(f"Caught ValueError in DataLoader worker process 0.\nOriginal {original}").place == PLACE


def test_a_running_frame():
    assert run_script(lambda: user_place(sys._getframe(1))) == PLACE


def test_a_signal_in_a_named_tuples_constructor():
    """A profile function gets the frame that a signal handler could get."""
    names = {"Point": collections.namedtuple("Point", "x")}
    script = compile("\nPoint(1)", "/home/me/train.py", "exec")
    places = []

    def on_event(frame, event, argument):
        if frame.f_globals["__name__"] == "namedtuple_Point":
            places.append(user_place(frame))

    sys.setprofile(on_event)
    try:
        exec(script, {"__name__": "__main__", **names})
    finally:
        sys.setprofile(None)
    assert set(places) == {PLACE}


def test_a_stack_dump(tmp_path):
    path = tmp_path / "stacks"
    with path.open("w") as file:
        run_script(partial(faulthandler.dump_traceback, file, all_threads=False))
    assert main_thread_of(f"Current thread 0x1 {path.read_text()}").place == PLACE
