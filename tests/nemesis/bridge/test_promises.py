"""The oracle on the history of a real Bridge job, and on variants of it."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from .. import oracle
from ..history import Action, Exit, History, Incident, Logged, LostWork, Note, Point, StatedRisk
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


def test_a_dead_writer_costs_a_preemption_no_step(correct):
    at = correct.rounds()[0].notes[-1].at + 0.001
    correct.actions = []
    del correct.exits[0]
    add_action(correct, Kind.PREEMPT, at)
    add_action(correct, Kind.KILL_WRITER, at)
    assert set(rules(correct)) == {"lost steps"}


@pytest.mark.parametrize(("kind", "expected"), [(Kind.KILL_RANK, {"lost steps"}), (Kind.LOSE_NODE, set())])
def test_a_local_checkpoint_outlives_a_rank(correct, kind, expected):
    with_only(correct, kind)
    correct.local_saves.append(Logged(12.0, 2))
    assert set(rules(correct)) == expected


@pytest.mark.parametrize(
    ("kind", "process_steps", "node_steps", "expected"),
    [
        (Kind.KILL_RANK, 1, 4, ["stated risk"]),
        (Kind.KILL_RANK, 3, 3, []),
        (Kind.LOSE_NODE, 1, 4, []),
        (Kind.LOSE_NODE, 1, 2, ["stated risk"]),
        (Kind.LOSE_NODE, 1, None, []),
    ],
)
def test_a_fault_loses_no_more_than_the_status_has_stated(correct, kind, process_steps, node_steps, expected):
    with_only(correct, kind)
    correct.stated_risks.append(StatedRisk(13.8, 3, process_steps, node_steps))
    assert rules(correct) == expected
    add_action(correct, Kind.KILL_WRITER, 15.0)
    assert rules(correct) == []


def test_a_warning_about_lost_work_needs_a_cause(correct):
    with_only(correct, Kind.KILL_RANK)
    correct.lost_work.append(LostWork(27.0, "failing_storage", ""))
    assert rules(correct) == ["stated risk"]


def with_only(history, kind, *, end=30.0, **details):
    """Replace the job's faults by one outage, which begins in the first round and covers the restart."""
    del history.exits[0]
    history.actions = [Action(number=1, kind=kind, start=10.0, end=end, settled=end + 5, **details)]
    history.trainings[0].plotted_steps = [4, STEPS]


@pytest.mark.parametrize("kind", [Kind.FILL_DURABLE, Kind.FILL_SITE, Kind.STALL_SITE])
def test_a_full_or_stalled_file_system_is_no_reason_for_a_restart(correct, kind):
    with_only(correct, kind)
    assert rules(correct) == ["restart"]


@pytest.mark.parametrize("event", ["node_lost", "deputy"])
@pytest.mark.parametrize("kind", [Kind.STALL_ONE_NODE, Kind.SILENCE_NODES])
def test_an_outage_may_cost_a_restart_but_neither_a_node_nor_the_controller(correct, kind, event):
    with_only(correct, kind)
    assert rules(correct) == []
    correct.incidents.append(Incident(20.0, event, "no heartbeat"))
    assert rules(correct) == ["lost node"]
    add_action(correct, Kind.PARTITION, 15.0)
    assert rules(correct) == []


def test_a_script_is_not_to_blame_for_silent_nodes(correct):
    with_only(correct, Kind.SILENCE_NODES)
    correct.incidents.append(Incident(20.0, "fault", "all ranks must ask at the same steps"))
    assert rules(correct) == ["wrong blame"]


def test_two_failed_saves_on_a_read_only_node_need_a_verdict(correct):
    with_only(correct, Kind.READ_ONLY_NODE, nodes=("n0",))
    correct.incidents.append(Incident(14.0, "save_failed", "Read-only file system"))
    assert rules(correct) == []
    correct.incidents.append(Incident(15.0, "save_failed", "Read-only file system"))
    assert rules(correct) == ["unwritable node"]
    correct.incidents.append(Incident(16.0, "unwritable_node", "the ranks stay", "n0"))
    assert rules(correct) == []


@pytest.mark.parametrize(
    ("read_only", "blamed", "complaint"),
    [("n0", "n1", "a healthy node is blamed"), ("n1", "n1", "still has a rank"), ("n0", "n0", "has lost all steps")],
)
def test_a_wrong_move_from_a_read_only_node_is_found(correct, read_only, blamed, complaint):
    with_only(correct, Kind.READ_ONLY_NODE, nodes=(read_only,))
    correct.incidents.append(Incident(16.0, "unwritable_node", "a hot spare takes over", blamed))
    assert any(complaint in violation.detail for violation in oracle.violations(correct))


def test_tensorboard_must_have_the_steps_after_a_full_quota(correct):
    with_only(correct, Kind.FILL_SITE, end=40.0)
    add_action(correct, Kind.KILL_RANK, 15.0)
    correct.trainings[0].plotted_steps = [STEPS]
    assert rules(correct) == []
    correct.trainings[0].plotted_steps = [4]
    assert rules(correct) == ["TensorBoard"]


def test_only_the_death_of_a_rank_after_pretrain_may_fail_the_job(correct):
    last = correct.exits[-1]
    correct.exits[-1] = Exit(last.at, last.node, 137)
    add_action(correct, Kind.KILL_SPARE, correct.notes[-1].at)
    assert rules(correct) == ["exit code"]
    add_action(correct, Kind.KILL_RANK, correct.notes[-1].at)
    assert rules(correct) == []
    correct.exits[-1] = Exit(last.at, last.node, 70)
    assert rules(correct) == ["exit code"]
