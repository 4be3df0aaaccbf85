"""The oracle on the history of a real Bridge job, and on variants of it."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from .. import oracle
from ..history import Action, Exit, History, Logged, Note, Point
from ..schedule import Kind
from .schedule import STEPS

RANK_0 = 88
"""The process that has trained as rank 0 in the last round."""
SPARE = 591


def rules(history):
    return [violation.rule for violation in oracle.violations(history)]


def add_note(history, pid, point):
    last = history.notes[-1]
    history.notes.append(Note(last.at, last.round, 0, "n0", pid, point, STEPS))


def add_action(history, kind, at):
    history.actions.append(Action(number=9, kind=kind, start=at, end=at + 0.001, settled=at + 100))


@pytest.fixture
def recorded():
    """The spare has taken rank 0 after step 4, with the RANK that it had read. The new spare has returned too."""
    return History.load(Path(__file__).parents[1] / "recorded" / "bridge_without_rank_0.json")


@pytest.fixture
def correct(recorded):
    """The same job with the right end."""
    notes = [note for note in recorded.notes if note.pid != SPARE]
    recorded.notes = [replace(note, rank=0) if note.pid == RANK_0 else note for note in notes]
    add_note(recorded, RANK_0, Point.EXPORT)
    recorded.trainings[0].exported_bits[RANK_0] = recorded.reference_saves[STEPS]
    return recorded


def test_a_job_without_a_rank_0_after_pretrain_is_found(recorded):
    assert rules(recorded) == ["after pretrain", "export"]


def test_the_right_end_is_no_violation(correct):
    assert rules(correct) == []


@pytest.mark.parametrize("pid", [RANK_0, SPARE])
def test_a_second_export_is_found(correct, pid):
    add_note(correct, pid, Point.EXPORT)
    assert set(rules(correct)) == {"export"}


def test_an_export_of_another_step_is_found(correct):
    correct.trainings[0].exported_bits[RANK_0] = correct.reference_saves[12]
    assert rules(correct) == ["export"]


def test_an_unfinished_checkpoint_is_found_although_no_commit_names_it(correct):
    correct.trainings[0].saved_bits[6] = "FileNotFoundError: metadata.json"
    assert rules(correct) == ["stored checkpoint"]


@pytest.mark.parametrize("step", [8, STEPS])
def test_a_missing_checkpoint_is_found(correct, step):
    del correct.trainings[0].saved_bits[step]
    assert rules(correct) == ["stored checkpoint"]


def test_other_bits_than_plain_bridges_are_found(correct):
    correct.reference[-1] = replace(correct.reference[-1], bits="00000000")
    assert rules(correct) == ["wrong bits"]


def test_a_resume_before_a_commit_is_found(correct):
    correct.commits.insert(0, Logged(correct.rounds()[0].entered, 4))
    assert set(rules(correct)) == {"lost steps"}


def test_a_preemption_must_save_unless_a_fault_has_come_with_it(correct):
    at = correct.rounds()[0].notes[-1].at + 0.001
    faults = correct.actions
    correct.actions = []
    del correct.exits[0]
    add_action(correct, Kind.PREEMPT, at)
    assert set(rules(correct)) == {"lost steps"}
    correct.actions += [replace(action, start=at) for action in faults]
    assert rules(correct) == []


def test_a_full_disk_is_no_reason_for_a_restart(correct):
    del correct.exits[0]
    correct.actions = [replace(action, kind=Kind.FILL_DURABLE) for action in correct.actions]
    assert rules(correct) == ["restart"]


def test_only_the_death_of_a_rank_after_pretrain_may_fail_the_job(correct):
    last = correct.exits[-1]
    correct.exits[-1] = Exit(last.at, last.node, 137)
    add_action(correct, Kind.KILL_SPARE, correct.notes[-1].at)
    assert rules(correct) == ["exit code"]
    add_action(correct, Kind.KILL_RANK, correct.notes[-1].at)
    assert rules(correct) == []
