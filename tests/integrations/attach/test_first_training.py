"""Which call of a trainer gets the job's checkpoints."""

from pathlib import Path
from unittest.mock import MagicMock

import pytest

from perdure.integrations.attach.first_training import Call, FirstTraining, call_with

A, B, LATER_A = Call("/a", [1]), Call("/b", [1]), Call("/a", [2])
FOLD, NEXT_FOLD, NEXT_DIRECTORY = Call("/a", [1], ["[0]"]), Call("/a", [1], ["[1]"]), Call("/b", [1], ["[1]"])
UNKNOWN_FOLD = Call("/a", [1], [None])


def is_first(folder, call, process=None, **options):
    round = MagicMock(rank=0, settings=MagicMock(save=str(folder)))
    return (process or FirstTraining()).is_same(round, call, **options)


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
        ((A,), A, True),
        ((A, B), A, True),
        ((A, B), B, False),
        ((A, LATER_A), A, False),
        ((A, LATER_A), LATER_A, False),
        ((A, A), A, False),
        ((FOLD,), FOLD, True),
        ((FOLD,), NEXT_FOLD, False),
        ((FOLD, NEXT_FOLD), FOLD, False),
        ((FOLD, NEXT_DIRECTORY), FOLD, True),
        ((FOLD, Call("/b", [2], ["[0]"])), FOLD, False),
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


def test_a_call_that_may_be_another_training_in_the_same_directory_is_refused(tmp_path):
    after(tmp_path / "loop", UNKNOWN_FOLD)
    with pytest.raises(ValueError, match="in a loop whose iterations perdure cannot distinguish"):
        is_first(tmp_path / "loop", UNKNOWN_FOLD, resumes=True)
    after(tmp_path, A)
    with pytest.raises(ValueError, match="from another line"):
        is_first(tmp_path, LATER_A)
    assert is_first(tmp_path, LATER_A, resumes=True)


def test_a_second_stage_is_refused_if_both_stages_ask_for_a_resume(tmp_path):
    first = FirstTraining()
    assert is_first(tmp_path, A, first, resumes=True)
    first.note(0, A)
    assert is_first(tmp_path, A, resumes=True)
    with pytest.raises(ValueError, match="from another line"):
        is_first(tmp_path, LATER_A, resumes=True)


def test_a_comprehension_around_the_call_is_a_loop(tmp_path):
    calls, script = [], tmp_path / "script.py"
    script.write_text("[calls.append(call_with('out')) for fold in [7]]")
    exec(compile(script.read_text(), script, "exec"), {"__name__": "__main__", "calls": calls, "call_with": call_with})
    assert None in calls[0].loops


def test_a_later_job_recognizes_the_next_fold_of_a_loop_that_was_left_early(tmp_path):
    after(tmp_path, FOLD).end_script()
    assert is_first(tmp_path, FOLD)
    assert not is_first(tmp_path, NEXT_FOLD)


@pytest.mark.parametrize(
    ("source", "loops"),
    [
        ("for fold in [7]: pass\ntrain()", []),
        ("for fold in [7]:\n for rate in [{'a': 0.5}]: train()", ["[7]", "[{'a': 0.5}]"]),
        ("def main():\n for fold, rows in enumerate([numpy.ones(2)]): train()\nmain()", ["[0]"]),
        ("for fold, data in enumerate([object()]): train()", [None]),
        ("for index in range(len([7])): train()", [None]),
        ("while not calls: train()", [None]),
        ("for name, fold in zip(['a'], numpy.arange(5)): train()", ["['a', 0]"]),
        ("train(**{name: 1 for name in ''})", []),
        ("[train() for fold in [7]][0] if 0 else train()", []),
    ],
)
def test_a_call_has_the_iterations_of_its_loops(tmp_path, source, loops):
    calls, script = [], tmp_path / "script.py"
    script.write_text(f"import numpy\ndef train(): calls.append(call_with('out'))\n{source}")
    exec(compile(script.read_text(), script, "exec"), {"__name__": "__main__", "calls": calls, "call_with": call_with})
    assert calls[0].loops == loops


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
