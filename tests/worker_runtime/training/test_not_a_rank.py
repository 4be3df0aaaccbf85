"""A rank recognizes the refusal of its child's loop by the exception's class."""

import traceback

from perdure.worker_runtime.training.script_loops import NotARank


def passed_on(error):
    return RuntimeError("Process 0 terminated with the following error:\n" + "".join(traceback.format_exception(error)))


def test_a_refusal_is_found_in_any_words():
    error = NotARank("other words: a fix")
    assert NotARank.message_in(error) == NotARank.message_in(passed_on(error)) == "other words: a fix"


def test_the_same_words_in_another_error_are_no_refusal():
    assert NotARank.message_in(passed_on(ValueError("cannot save or restart this process"))) is None
