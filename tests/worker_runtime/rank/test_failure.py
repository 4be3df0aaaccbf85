"""Tests how an exception from the training function is reported."""

import os

import pytest

from perdure.protocol.faults import ErrorOrigin
from perdure.protocol.names import Slot
from perdure.protocol.patching.patches import Patches
from perdure.worker_runtime.rank.failure import FaultFactory


class StateMismatch(Exception):
    """Stands in for the class in `checkpoint_io`, which needs torch and is recognized by name."""


def caught(how: str) -> BaseException:
    try:
        try:
            raise StateMismatch("'w' has shape [5] in the state, and [4] as it was saved")
        except StateMismatch as error:
            if how == "from":
                raise RuntimeError("cannot load") from error
            if how == "twice":
                try:
                    raise ValueError("loader") from error
                except ValueError as again:
                    raise RuntimeError("cannot load") from again
            raise RuntimeError("the network, in what the trainer does without the checkpoint")  # noqa: B904 - that is the case
    except RuntimeError as error:
        return error


@pytest.mark.parametrize(
    ("how", "name"), [("from", "StateMismatch"), ("twice", "StateMismatch"), ("after", "RuntimeError")]
)
def test_a_state_mismatch_is_reported_even_if_the_trainer_wraps_it(how: str, name: str) -> None:
    fault = FaultFactory(Slot("n0/0"), 1).exception(caught(how), 0, -1)
    assert fault.error == name
    assert fault.message.startswith(name)
    assert ("has shape [5]" in fault.message) == (name == "StateMismatch")
    assert "RuntimeError: " in fault.detail


def test_a_cuda_error_is_reported_even_if_a_library_wraps_it() -> None:
    error = RuntimeError("Failed to run stage backward")
    error.__cause__ = RuntimeError("CUDA error: device-side assert triggered")
    fault = FaultFactory(Slot("n0/0"), 1).exception(error, 0, -1)
    assert fault.message == "RuntimeError: CUDA error: device-side assert triggered"


def test_a_failure_of_destroy_process_group_does_not_hide_the_error_before_it() -> None:
    def destroy_process_group() -> None:
        raise AssertionError("Process group cannot be None")

    def train() -> None:
        try:
            raise OSError("no data")
        finally:
            destroy_process_group()

    with pytest.raises(AssertionError) as raised:
        train()
    assert FaultFactory(Slot("n0/0"), 1).exception(raised.value, 0, -1).message == "OSError: no data"


def test_the_place_of_an_error_without_user_code_is_the_caller_of_perdures_wrapper() -> None:
    with Patches() as patches, pytest.raises(FileNotFoundError) as raised:  # noqa: PT012
        patches.after(os, "rmdir", lambda: None)
        os.removedirs("missing")
    error = raised.value.with_traceback(raised.tb.tb_next)
    assert FaultFactory(Slot("n0/0"), 1).exception(error, 0, -1).place.startswith(os.removedirs.__code__.co_filename)


@pytest.mark.parametrize("filler", ["word ", "7"])
def test_a_huge_text_is_searched_only_at_its_ends(filler):
    def origin_of(text):
        return FaultFactory(Slot("n0/0"), 1).exception(RuntimeError(text), 0, 5).origin

    sign = " No space left on device "
    huge = filler * 1_000_000
    assert origin_of(sign + huge) is origin_of(huge + sign) is ErrorOrigin.WRITE
    assert origin_of(huge + sign + huge) is None
