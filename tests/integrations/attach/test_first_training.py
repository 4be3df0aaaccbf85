"""Which call of a trainer gets the job's checkpoints."""

from pathlib import Path
from unittest.mock import MagicMock

import pytest

from perdure.integrations.attach.first_training import Call, FirstTraining, call_with

A, B, LATER_A = Call("/a", [1]), Call("/b", [1]), Call("/a", [2])


def is_first(folder, call, process=None):
    return (process or FirstTraining()).is_same(MagicMock(rank=0, settings=MagicMock(save=str(folder))), call)


def after(folder, *calls):
    first = FirstTraining()
    assert is_first(folder, A, first)
    for number, call in enumerate(calls):
        first.note(number, call)
    return first


@pytest.mark.parametrize(
    ("earlier", "call", "is_same"),
    [
        ((), B, True),
        ((A,), LATER_A, True),
        ((A, B), A, True),
        ((A, B), B, False),
        ((A, LATER_A), A, True),
        ((A, LATER_A), LATER_A, False),
        ((A, A), A, False),
    ],
)
def test_a_later_training_is_never_taken_for_the_first(tmp_path, earlier, call, is_same):
    after(tmp_path, *earlier)
    assert is_first(tmp_path, call) == is_same


def test_another_directory_is_refused_unless_the_script_has_finished_without_a_second_training(tmp_path):
    first = after(tmp_path, A)
    with pytest.raises(ValueError, match="finished training in /a, but the script now trains in /b"):
        is_first(tmp_path, B)
    first.end_script()
    assert is_first(tmp_path, B)


def test_only_a_new_process_needs_the_storage(tmp_path):
    first = after(tmp_path)
    (tmp_path / "first-training.json").mkdir()
    assert is_first(tmp_path, A, first)
    with pytest.raises(IsADirectoryError):
        is_first(tmp_path, A)


def test_a_time_in_the_directory_is_ignored_but_a_fold_is_not():
    names = ["out/2031-01-02_10-00-01/fold0", "out/2031-01-02_11-30-59/fold0", "out/2031-01-02_11-30-59/fold1"]
    first, again, other = (call_with(name) for name in names)
    assert first == again != other


def test_a_stored_file_opens():
    assert not is_first(Path(__file__).parents[2] / "stored/framework-1", B)
