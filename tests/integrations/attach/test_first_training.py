"""Which call of a trainer gets the job's checkpoints."""

from pathlib import Path
from unittest.mock import MagicMock

import pytest

from perdure.integrations.attach.first_training import Call, FirstTraining, call_with

A, B, LATER_A = Call("/a", [1]), Call("/b", [1]), Call("/a", [2])
FOLD, NEXT_FOLD = Call("/a", [1], loops=1), Call("/b", [1], loops=1)


@pytest.fixture(autouse=True)
def _run_directory(tmp_path_factory, monkeypatch):
    monkeypatch.setenv("PERDURE_RUN_DIR", str(tmp_path_factory.mktemp("run")))


def is_first(folder, call, process=None, index=0):
    round = MagicMock(rank=0, local_rank=0, index=index, settings=MagicMock(save=str(folder)))
    return (process or FirstTraining()).is_same(round, call)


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
        ((), FOLD, True),
        ((A,), A, True),
        ((A, B), A, False),
        ((A, B), B, False),
        ((A, LATER_A), LATER_A, False),
        ((FOLD,), FOLD, False),
        ((FOLD,), NEXT_FOLD, False),
        ((FOLD, NEXT_FOLD), FOLD, False),
    ],
)
def test_a_training_that_has_ended_is_restored_only_for_a_call_that_runs_once(tmp_path, earlier, call, is_same):
    after(tmp_path, *earlier)
    assert is_first(tmp_path, call) == is_same


@pytest.mark.parametrize(("call", "doubt"), [(B, "in /b"), (LATER_A, "from another line"), (FOLD, "in a loop")])
def test_a_call_that_may_be_another_training_is_refused_with_a_fix_that_works(tmp_path, call, doubt):
    after(tmp_path, A)
    with pytest.raises(ValueError, match=f"finished training in /a, but the script now trains {doubt}"):
        is_first(tmp_path, call)
    (tmp_path / "first-training.json").unlink()
    assert is_first(tmp_path, call)


def test_a_script_that_has_ended_may_be_edited_but_not_train_in_another_directory(tmp_path):
    after(tmp_path, A).end_script()
    with pytest.raises(ValueError, match="in /b"):
        is_first(tmp_path, B)
    assert is_first(tmp_path, LATER_A)
    assert is_first(tmp_path, B), "the training continues, so it has not ended"


def test_a_later_job_is_refused_after_a_loop_that_has_trained_once(tmp_path):
    """The loop may have been left after one fold, or a time limit may have paused its only training."""
    after(tmp_path, FOLD).end_script()
    with pytest.raises(ValueError, match="in a loop"):
        is_first(tmp_path, FOLD)


@pytest.mark.parametrize(
    ("source", "loops"),
    [
        ("for fold in [7]: pass\ntrain()", 0),
        ("for fold in [7]:\n train()\n break", 1),
        ("def main():\n for fold in [7]: train()\nmain()", 1),
        ("while not calls: train()", 1),
        ("list(train() for fold in [7])", 1),
        ("train(**{name: 1 for name in ''})", 0),
        ("[train() for fold in [7]][0] if 0 else train()", 0),
    ],
)
def test_a_loop_around_a_call_is_found(tmp_path, source, loops):
    calls, script = [], tmp_path / "script.py"
    script.write_text(f"def train(): calls.append(call_with('out'))\n{source}")
    exec(compile(script.read_text(), script, "exec"), {"__name__": "__main__", "calls": calls, "call_with": call_with})
    assert calls[0].loops == loops


def test_only_the_first_round_needs_the_storage(tmp_path):
    after(tmp_path, A, B)
    (tmp_path / "first-training.json").unlink()
    (tmp_path / "first-training.json").mkdir()
    assert not is_first(tmp_path, A, index=1)
    with pytest.raises(IsADirectoryError):
        is_first(tmp_path, A)


def test_a_restart_during_an_outage_knows_what_an_earlier_job_has_trained(tmp_path, monkeypatch):
    after(tmp_path, A, B)
    monkeypatch.setenv("PERDURE_RUN_DIR", str(tmp_path / "next job"))
    assert not is_first(tmp_path, A)
    (tmp_path / "first-training.json").unlink()
    (tmp_path / "first-training.json").mkdir()
    assert not is_first(tmp_path, A, index=1)
    monkeypatch.setenv("PERDURE_RUN_DIR", str(tmp_path / "another node"))
    with pytest.raises(IsADirectoryError):
        is_first(tmp_path, A, index=1)


def test_directories_that_differ_only_in_a_date_or_a_hash_are_different():
    assert len({call_with(name).directory for name in ("out/20310102", "out/20310103", "out/0123abcd")}) == 3


def test_a_stored_file_opens():
    assert not is_first(Path(__file__).parents[2] / "stored/framework-1", B)
