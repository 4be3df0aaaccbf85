"""An unmodified script that makes no progress is diagnosed, and restarted only on a timeout or on proof."""

import pytest

from perdure.controller.core.state.events import Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.reports.observation import StallPositions, StallReport
from perdure.protocol.reports.position import Operation, Position

from ..started_job import started

WAITING = Position("train.py:9", begun=(Operation("0", "", "all_reduce", 5, ((0, 1, 1),)),), entered=(("0", 5),))
WORKING = Position("train.py:3", "export", entered=(("0", 4),))


def stall(core, agents=("n0", "n1"), **fields):
    for agent in agents:
        core.do(StallReport(agent, 0, **{"level": 1, "idle_s": 30.0, "step": 7, **fields}))


def answer(core, *positions):
    for index, position in enumerate(positions):
        core.do(StallPositions(f"n{index}", 0, core.order("n0").inquiry, {f"n{index}/0": position}))


def test_a_recovery_claims_only_that_the_command_has_started_again():
    core = started()
    stall(core, is_timed_out=True)
    core.locate({0: WAITING, 1: WORKING})
    core.settle()
    (line,) = core.logged("recovered")
    assert "until the command started again" in line
    assert "must still set up, resume by itself" in line


@pytest.mark.parametrize(
    ("other", "diagnosis"),
    [
        (WORKING, "rank 1 (n1/0) hangs without waiting for another rank"),
        (Position("train.py:3", may_wait_for_gpu=True), "the rank that hangs is unknown"),
    ],
)
def test_a_rank_that_may_wait_for_its_gpu_is_not_suspected_alone(other, diagnosis):
    core = started()
    stall(core)
    answer(core, Position("train.py:9", may_wait_for_gpu=True), other)
    assert diagnosis in core.logged("stall")[0]


def test_a_stall_is_logged_once_and_the_round_continues():
    core = started()
    for level in (1, 2):
        stall(core, level=level)
        answer(core, WAITING, WORKING)
    (text,) = core.logged("stall")
    assert "after step 7: rank 1 (n1/0) never entered all_reduce 5" in text
    assert core.phase is JobPhase.RUNNING
    stall(core, ["n1"], level=0)
    assert (core.logged("stall")[1:], core.state.round.stall.diagnosis) == (["the ranks make progress again"], "")
    assert core.job.deadline() is None


def test_ranks_that_wait_for_an_evaluation_on_another_node_are_not_stalled():
    core = started()
    stall(core, ["n1"], is_timed_out=True)
    assert (core.phase, core.order("n0").inquiry, core.state.round.faults.reports) == (JobPhase.RUNNING, 0, {})


@pytest.mark.parametrize(("first", "lines"), [(WORKING, 0), (WAITING, 1)])
def test_a_script_without_steps_is_logged_only_if_a_rank_waits(first, lines):
    core = started()
    stall(core, step=-1)
    answer(core, first, WORKING)
    assert len(core.logged("stall")) == lines


def test_an_inquiry_has_a_deadline_that_survives_a_failover():
    core = started()
    stall(core)
    answer(core, WAITING)
    core.do(Opened("job", 1, 2, 2, core.settings))
    core.attach()
    core.wait()
    assert "no answer from n1" in core.logged("stall")[0]


@pytest.mark.parametrize("positions", [(WAITING, WORKING), (WORKING, WAITING)])
def test_the_users_timeout_ends_the_round_and_blames_the_rank_that_others_wait_for(positions):
    core = started()
    stall(core, is_timed_out=True)
    core.locate(dict(enumerate(positions)))
    assert core.phase is JobPhase.ABORTING
    (finding,) = core.state.round.faults.reports.values()
    assert (finding.rank, finding.fault.of_job) == (positions.index(WORKING), False)


@pytest.mark.parametrize("is_observe_only", [True, False])
def test_no_timeout_applies_with_observe_only_or_after_a_rank_has_finished(is_observe_only):
    core = started(observe_only=is_observe_only)
    if not is_observe_only:
        core.returns("n1/0")
    stall(core, is_timed_out=True)
    assert (core.state.round.faults.reports, core.order("n0").inquiry) == ({}, 1)


@pytest.mark.parametrize(("others", "blamed"), [((), [1]), (("n0/0",), [])])
def test_a_stopped_rank_is_blamed_unless_the_whole_job_is_paused(others, blamed):
    core = started()
    stall(core, ["n0"], level=0, stopped=others)
    stall(core, ["n1"], level=0, stopped=("n1/0",), overdue=("n1/0",))
    assert [each.rank for each in core.state.round.faults.reports.values()] == blamed
