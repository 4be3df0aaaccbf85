"""The oracle on histories of real runs, and on variants of them.

Each file in recorded/ is an excerpt with the notes around a restart. All but stop_and_finish show a defect.
"""

from pathlib import Path

import pytest
from msgspec.structs import replace

from ..mentions import Mentions
from . import figures, oracle
from .history import Action, End, Exit, History, Logged, LostWork, Note, Point, Resumed
from .schedule import Kind


def recorded(name):
    return History.load(Path(__file__).with_name("recorded") / f"{name}.json")


def rules(history):
    return [violation.rule for violation in oracle.violations(history)]


def add_action(history, kind, *, after_s=0.0, lasts_s=0.0, **details):
    """Add an action to the episode of the last one."""
    last = history.actions[-1]
    start = last.start + after_s
    history.actions.append(
        Action(number=last.number + 1, kind=kind, start=start, end=start + lasts_s, settled=last.settled, **details)
    )


def add_note(history, rank, point, step):
    """Add a note to the first round, just before the last action."""
    first = history.rounds()[0].last_notes[rank]
    history.notes.append(Note(history.actions[-1].start - 0.001, first.round, rank, first.node, first.pid, point, step))
    history.notes.sort(key=lambda note: note.at)


def resume_last_round_from(history, step):
    last = history.rounds()[-1].name
    for index, note in enumerate(history.notes):
        if note.round == last and note.point is Point.ENTER:
            history.notes[index] = replace(note, step=step)


@pytest.mark.parametrize(
    ("name", "rule", "detail"),
    [
        ("node_replaced_at_once", "lost steps", "from step 8, not 10: all ranks had finished it, and replicas"),
        ("read_only_local_disk", "lost steps", "from step 43, not 44: all ranks had finished it, and have survived"),
        ("reader_with_read_only_disk", "lost steps", "from step 16, not 20: the previous round had resumed from it"),
        ("rollback_to_damaged", "rollback", "no round trains from step 24"),
    ],
)
def test_recorded_defects_are_found(name, rule, detail):
    (violation,) = oracle.violations(recorded(name))
    assert violation.rule == rule
    assert detail in violation.detail


def test_the_report_has_the_seed_and_the_actions():
    report = oracle.report(recorded("node_replaced_at_once"))
    assert "VIOLATION in seed 6536: lost steps" in report
    assert "#1 lose_node n0 with the controller" in report
    assert oracle.report(recorded("stop_and_finish")) == ""


# ---- the state in memory ------------------------------------------------------------------------------------------


@pytest.fixture
def node_lost():
    """Three DDP ranks have finished step 10 when n0 is lost. Step 8 is committed, and the job resumes from it."""
    return recorded("node_replaced_at_once")


@pytest.fixture
def rank_killed(node_lost):
    """The same, but only the process of rank 0 dies, and no local checkpoint is known."""
    action = node_lost.actions[-1]
    node_lost.actions[-1] = replace(action, kind=Kind.KILL_RANK, pid=96, end=action.start, hits_controller=False)
    node_lost.exits.clear()
    node_lost.local_saves.clear()
    return node_lost


def test_a_rescue_is_no_violation(node_lost):
    resume_last_round_from(node_lost, 10)
    assert rules(node_lost) == []


def test_a_rank_without_a_replica_takes_its_state_with_it(node_lost):
    node_lost.setup = replace(node_lost.setup, model="fsdp")
    assert rules(node_lost) == []
    resume_last_round_from(node_lost, 4)
    assert rules(node_lost) == ["lost steps"], "step 8 is committed"


@pytest.mark.parametrize(
    ("ranks", "second_fault", "expected"),
    [
        (3, Kind.GPU_ERROR, ["lost steps"]),
        (3, Kind.KILL_CONTROLLER, ["lost steps"]),
        (3, Kind.KILL_WRITER, []),
        (3, Kind.LOSE_NODE, []),
        (2, Kind.GPU_ERROR, []),
    ],
)
def test_a_standby_of_all_ranks_lives_as_long_as_their_writers(rank_killed, ranks, second_fault, expected):
    rank_killed.setup = replace(rank_killed.setup, model="fsdp")
    for rank in range(ranks):
        add_note(rank_killed, rank, Point.STANDBY, 9)
    add_action(rank_killed, second_fault, after_s=0.01)
    assert rules(rank_killed) == expected


def test_a_step_is_safe_until_all_ranks_have_begun_the_next_update(node_lost):
    add_note(node_lost, 0, Point.UPDATE, 11)
    add_note(node_lost, 1, Point.UPDATE, 11)
    assert rules(node_lost) == ["lost steps"]
    add_note(node_lost, 2, Point.UPDATE, 11)
    assert rules(node_lost) == []


def test_a_state_that_was_sent_after_the_cut_may_not_have_arrived(node_lost):
    node_lost.actions[-1].start = 5.51
    assert rules(node_lost) == []


@pytest.mark.parametrize(
    ("kind", "details", "is_excused"),
    [
        (Kind.KILL_CONTROLLER, {"hits_controller": True}, False),
        (Kind.KILL_DAEMON, {}, False),
        (Kind.READ_ONLY_LOCAL, {"lasts_s": 3}, False),
        (Kind.FILL_DURABLE, {"lasts_s": 3}, False),
        (Kind.FILL_RUN_DIR, {"lasts_s": 3}, False),
        (Kind.FREEZE_RANK, {"pid": 89, "lasts_s": 2}, False),
        (Kind.KILL_SPARE, {"pid": 1000}, False),
        (Kind.LOSE_NODE, {"nodes": ("spare",)}, False),
        (Kind.RAISE, {"pid": 89}, False),
        (Kind.FREEZE_RANK, {"pid": 89, "lasts_s": 16}, True),
        (Kind.KILL_WRITER, {}, True),
        (Kind.PARTITION, {"nodes": ("n1",), "lasts_s": 1}, True),
        (Kind.GPU_ERROR, {"pid": 89}, True),
        (Kind.DAMAGE, {"step": 10}, True),
    ],
)
def test_only_a_second_fault_that_can_reach_the_rescue_excuses_its_loss(rank_killed, kind, details, is_excused):
    add_action(rank_killed, kind, **details)
    assert (rules(rank_killed) == []) == is_excused


def test_a_replica_stands_in_for_two_dead_ranks(rank_killed):
    rank_killed.notes = [note for note in rank_killed.notes if note.pid != 89 or note.at < 5.8]
    add_action(rank_killed, Kind.KILL_RANK, pid=89)
    (violation,) = oracle.violations(rank_killed)
    assert "replicas of the ranks [0, 1]" in violation.detail


def test_a_rescue_needs_one_tier_that_works(rank_killed):
    add_action(rank_killed, Kind.FILL_LOCAL, lasts_s=3)
    add_action(rank_killed, Kind.FILL_DURABLE, lasts_s=3)
    assert rules(rank_killed) == []


def test_a_job_that_has_measured_slow_writes_may_give_up_the_step(rank_killed):
    rank_killed.slow_writes.append(Logged(6.0, 10))
    assert rules(rank_killed) == []


def test_a_frozen_rank_has_survived_if_the_trace_shows_it_again(rank_killed):
    rank_killed.setup = replace(rank_killed.setup, model="fsdp")
    freeze = replace(rank_killed.actions[-1], kind=Kind.FREEZE_RANK, end=11.0)
    rank_killed.actions[-1] = freeze
    assert rules(rank_killed) == []
    freeze.pid = 89
    assert rules(rank_killed) == ["lost steps"]


# ---- checkpoints and rollbacks ------------------------------------------------------------------------------------


def test_a_local_checkpoint_counts_unless_a_node_has_failed(rank_killed):
    rank_killed.setup = replace(rank_killed.setup, model="fsdp")
    rank_killed.local_saves.append(Logged(5.0, 9))
    assert rules(rank_killed) == ["lost steps"]
    add_action(rank_killed, Kind.LOSE_NODE, nodes=("n2",))
    assert rules(rank_killed) == []


def test_damage_leaves_the_checkpoint_that_is_to_be_kept(rank_killed):
    rank_killed.setup = replace(rank_killed.setup, model="fsdp")
    add_action(rank_killed, Kind.DAMAGE, step=8)
    resume_last_round_from(rank_killed, 4)
    assert rules(rank_killed) == []
    resume_last_round_from(rank_killed, 0)
    assert rules(rank_killed) == ["lost steps"]


def test_a_rollback_may_lose_only_the_steps_after_its_own(rank_killed):
    add_action(rank_killed, Kind.ROLLBACK, step=8, code=0, lasts_s=8)
    assert rules(rank_killed) == []
    resume_last_round_from(rank_killed, 4)
    assert rules(rank_killed) == ["lost steps", "rollback"]


def test_a_rollback_that_fails_has_either_happened_or_lost_nothing(rank_killed):
    add_action(rank_killed, Kind.ROLLBACK, step=8, code=1, lasts_s=8)
    assert rules(rank_killed) == []
    resume_last_round_from(rank_killed, 9)
    assert rules(rank_killed) == ["lost steps"]


def test_a_rollback_may_fail_if_its_checkpoint_is_damaged_meanwhile():
    history = recorded("rollback_to_damaged")
    add_action(history, Kind.DAMAGE, step=24, after_s=0.5)
    assert rules(history) == []


def test_no_round_returns_to_abandoned_steps(rank_killed):
    add_action(rank_killed, Kind.ROLLBACK, step=8, code=0, lasts_s=8)
    rank_killed.notes.append(Note(20.0, "later", 0, "n0", 232, Point.ENTER, 10))
    assert rules(rank_killed) == ["rollback"]


# ---- jobs that end, and continue on empty nodes -------------------------------------------------------------------


def test_a_rescue_must_reach_save_before_the_end(node_lost):
    node_lost.ends.append(End(10.0))
    assert rules(node_lost) == ["work left behind"]
    resume_last_round_from(node_lost, 10)
    assert rules(node_lost) == []


@pytest.mark.parametrize(
    ("kind", "details", "is_excused"),
    [
        (Kind.KILL_CONTROLLER, {}, False),
        (Kind.KILL_WRITER, {}, False),
        (Kind.PREEMPT, {}, False),
        (Kind.KILL_DAEMON, {}, False),
        (Kind.FILL_DURABLE, {"lasts_s": 1}, False),
        (Kind.FILL_DURABLE, {"lasts_s": 3}, True),
        (Kind.DAMAGE, {"step": 9}, True),
    ],
)
def test_a_replicated_checkpoint_must_reach_save_unless_its_copy_fails(node_lost, kind, details, is_excused):
    node_lost.setup = replace(node_lost.setup, model="fsdp")
    node_lost.ends.append(End(10.0, on_nodes=[Logged(5.0, 9)]))
    add_action(node_lost, kind, **details)
    assert (rules(node_lost) == []) == is_excused


def test_the_last_step_survives_a_kill_after_the_training(rank_killed):
    rank_killed.setup = replace(rank_killed.setup, model="fsdp")
    rank_killed.ends.append(End(10.0))
    for rank in range(3):
        assert rules(rank_killed) == []
        add_note(rank_killed, rank, Point.END, 11)
    assert rules(rank_killed) == ["work left behind"]


def test_a_job_gives_up_a_node_only_after_waiting_for_it(node_lost):
    resume_last_round_from(node_lost, 10)
    node_lost.actions[-1].settled = 60.0
    node_lost.exits.append(Exit(40.0, "n1", 91))
    assert rules(node_lost) == []
    node_lost.exits.append(Exit(10.0, "n2", 91))
    assert rules(node_lost) == ["exit code"]


# ---- the stated risk ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("reason", "cause"),
    [
        ("second_fault", Kind.KILL_RANK),
        ("abrupt_end", Kind.PREEMPT),
        ("suspect_state", Kind.GPU_ERROR),
        ("damaged_checkpoint", Kind.DAMAGE),
        ("failing_storage", Kind.FILL_LOCAL),
        ("missing_checkpoint", Kind.LOSE_NODE),
    ],
)
def test_a_loss_beyond_the_stated_risk_needs_a_cause(rank_killed, reason, cause):
    resume_last_round_from(rank_killed, 10)
    rank_killed.lost_work.append(LostWork(11.0, reason, "", resume_step=10))
    assert rules(rank_killed) == ["stated risk"]
    add_action(rank_killed, cause, step=11)
    assert rules(rank_killed) == []
    rank_killed.lost_work.append(LostWork(11.0, "unexplained", ""))
    assert rules(rank_killed) == ["stated risk"]


def test_storage_that_has_failed_before_the_lost_steps_explains_no_loss(rank_killed):
    resume_last_round_from(rank_killed, 10)
    rank_killed.lost_work.append(LostWork(11.0, "failing_storage", "", resume_step=10))
    rank_killed.actions.insert(0, Action(number=9, kind=Kind.FILL_DURABLE, start=0.0, end=1.0, settled=2.0))
    assert rules(rank_killed) == ["stated risk"]


@pytest.mark.parametrize("reason", ["no_rescue", "late_checkpoint", "too_costly"])
def test_timing_explains_no_loss_of_a_step_that_the_round_has_had_time_to_store(rank_killed, reason):
    resume_last_round_from(rank_killed, 10)
    first = rank_killed.notes[0]
    rank_killed.notes[0] = replace(first, at=first.at - 60, step=7)
    rank_killed.lost_work = [LostWork(11.0, reason, "", resume_step=7)]
    assert rules(rank_killed) == []
    rank_killed.lost_work = [LostWork(11.0, reason, "", resume_step=4)]
    assert rules(rank_killed) == ["stated risk"]


def test_resumes_from_a_standby_checkpoint_are_counted(rank_killed):
    rank_killed.standbys += [Logged(6.0, 9), Logged(6.0, 10)]
    add_note(rank_killed, 0, Point.UPDATE, 10)
    rank_killed.notes.append(replace(rank_killed.notes[-1], point=Point.FINISH, step=11))
    results = {8: "verified", 9: "verified", 10: "unverified"}
    rank_killed.resumes += [Resumed(13.0, result, "", step) for step, result in results.items()]
    assert figures.describe([rank_killed]) == Mentions("2 of 3", "standby", "1 of 2", "repeat a loss", "1 of 1")


# ---- the end of a run ---------------------------------------------------------------------------------------------


@pytest.fixture
def finished():
    """The job is stopped with SIGTERM after step 24, and then trains to its last step, 27."""
    return recorded("stop_and_finish")


def test_a_stop_loses_no_step(finished):
    resume_last_round_from(finished, 23)
    assert rules(finished) == ["lost steps"]


def test_other_bits_are_found(finished):
    finished.notes[-1] = replace(finished.notes[-1], bits="00000000")
    assert rules(finished) == ["wrong bits"]


def test_a_dead_writer_costs_a_stop_no_step(finished):
    (stop,) = [action for action in finished.actions if action.kind is Kind.TERMINATE]
    finished.actions.append(replace(stop, kind=Kind.KILL_WRITER))
    resume_last_round_from(finished, 23)
    assert rules(finished) == ["lost steps"]


@pytest.mark.parametrize("step", [17, 27])
def test_acknowledged_and_last_checkpoints_must_be_stored(finished, step):
    finished.stored_bits[step] = "RestoreError"
    assert rules(finished) == ["stored checkpoint"]
    del finished.stored_bits[step]
    assert rules(finished) == ["stored checkpoint"]


@pytest.mark.parametrize("code", [-9, 0, 70, 75, 78, 95])
def test_an_exit_code_needs_a_cause(finished, code):
    finished.exits[0] = Exit(finished.exits[0].at, "n0", code)
    assert rules(finished) == ["exit code"]


@pytest.mark.parametrize("change", [{"code": 78}, {"code": 1, "text": "Traceback (most recent call last)"}])
def test_a_command_succeeds_or_is_refused(finished, change):
    finished.actions[2] = replace(finished.actions[2], **change)
    assert rules(finished) == ["command"]


def test_a_checkpoint_may_be_refused_only_during_a_fault(finished):
    finished.actions[2].code = 1
    assert rules(finished) == []
    finished.actions[0].code = 1
    assert rules(finished) == ["command"]


def test_a_deadline_and_leftovers_are_violations(finished):
    finished.stuck = "the next step"
    finished.leftovers = ["n0: process 12"]
    assert rules(finished) == ["leftovers", "no progress"]


@pytest.mark.parametrize("result", ["not_exact", "retried"])
def test_a_false_alarm_about_a_resume_is_a_violation(result):
    history = recorded("stop_and_finish")
    history.resumes = [Resumed(1.0, "verified", ""), Resumed(2.0, "unverified", ""), Resumed(3.0, result, "")]
    assert rules(history) == ["resume differs"]
