"""A failed optional part is switched off for the attempt, and its restart is free."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.saves.risk import risk
from perdure.controller.core.state.explanation import deadlocked_part
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.faults import DEVICE_FAULT, Fault, FaultKind
from perdure.protocol.optional.parts import OptionalPart, PartFailure
from perdure.protocol.reports.position import VOTE_GROUP, Operation, Position
from perdure.protocol.reports.risk import Protection, RiskReport
from perdure.protocol.settings import Settings

from .....mentions import Mentions
from ...harness import CoreHarness, last_line

RESCUES = OptionalPart.RESCUES
FAILURE = PartFailure(RESCUES, "rank 1", "KeyError: 7", "Traceback ...")
BOTH = ((0, 1, 1),)

REDUCES = Position("train.py:9", begun=(Operation("0", "default", "all_reduce", 9, BOTH),), entered=(("0", 9),))
IN_VOTE = replace(REDUCES, part=RESCUES)
RECEIVES = Position("train.py:5", begun=(Operation("0", "default", "recv", 0, ((0, 0, 1),)),), entered=(("0", 8),))


def fail_part(core):
    core.do(FAILURE)
    core.fault("n0/1", FaultKind.OPTIONAL_PART, error=RESCUES.value, of_job=True)


def deadlock(core):
    core.report("n0/0", fault=Fault("n0/0", 1, core.index, FaultKind.SOFT_HANG, "no progress", in_collective=True))
    core.locate({0: IN_VOTE, 1: RECEIVES})


def test_one_warning_names_the_part_which_stays_off_with_its_dependents_from_the_next_round_on():
    core = CoreHarness((2,)).form()
    core.do(FAILURE)
    core.do(replace(FAILURE, where="rank 0"))
    assert core.logged("switched_off") == [Mentions("rescues", "rank 1", "KeyError: 7", "a fault loses", "report")]
    assert core.phase is JobPhase.RUNNING
    assert core.state.parts.off_in(core.index) == (), "a late rank must enter the round as the others have"
    core.fault("n0/0")
    core.settle()
    assert core.order("n0").parts_off == (RESCUES, OptionalPart.PRECAUTIONS)
    assert last_line(core) == Mentions("switched off", "rescues")


def test_only_a_parts_first_restart_is_free():
    core = CoreHarness((2,)).form()
    for charged in (0, 1):
        fail_part(core)
        core.settle()
        assert core.phase is JobPhase.RUNNING
        assert core.state.budget.restarts == core.state.budget.rank_faults == charged


def test_a_job_that_allows_no_restart_ends():
    core = CoreHarness((2,), Settings(num_in_job_restarts=0, num_job_retries_on_failure=0)).form()
    fail_part(core)
    core.reach_barrier(*core.assigned)
    assert core.state.code == ExitCode.BUDGET_SPENT


@pytest.mark.parametrize(
    ("first", "second", "part"),
    [
        pytest.param(IN_VOTE, RECEIVES, RESCUES, id="each waits for the other"),
        pytest.param(IN_VOTE, REDUCES, RESCUES, id="the vote meets the script's all-reduce"),
        pytest.param(REDUCES, RECEIVES, None, id="the script's own deadlock"),
        pytest.param(IN_VOTE, IN_VOTE, None, id="a GPU hangs behind the vote"),
        pytest.param(replace(IN_VOTE, entered=(("0", 10),)), REDUCES, None, id="a GPU hangs in the backward pass"),
        pytest.param(IN_VOTE, Position("train.py:3", entered=(("0", 8),)), None, id="a rank hangs by itself"),
        pytest.param(IN_VOTE, Position(may_wait_for_gpu=True), None, id="a rank does not answer"),
    ],
)
def test_only_a_deadlock_with_its_collective_counts_against_a_part(first, second, part):
    assert deadlocked_part({0: first, 1: second}, 2) is part


def test_a_deadlock_blames_no_rank_once_all_have_left_the_round():
    core = CoreHarness((2,)).form()
    deadlock(core)
    assert core.logged("hang") == [Mentions("perdure's own collective", "rank 1", "recv", "train.py:5")]
    core.settle()
    assert RESCUES in core.order("n0").parts_off
    assert core.state.budget.rank_faults == 0


def test_a_deadlock_stays_a_fault_if_a_device_then_does_not_answer():
    core = CoreHarness((2,)).form()
    deadlock(core)
    core.fault("n0/1", FaultKind.HEALTH_CHECK, error=DEVICE_FAULT)
    core.gone("n0/1")
    core.reach_barrier("n0/0")
    assert core.state.budget.rank_faults == 1
    assert not core.logged("switched_off")


def hang_in_a_vote_through_the_store(core, step):
    voting = Position("train.py:9", begun=(Operation(VOTE_GROUP, "default", "perdure's own vote", step, BOTH),))
    generation = core.state.round.generations[0]
    fault = Fault("n0/0", generation, core.index, FaultKind.SOFT_HANG, "no progress", in_collective=True)
    core.report("n0/0", fault=fault)
    core.locate({0: voting, 1: Position("train.py:3")})
    core.settle()


@pytest.mark.parametrize(("steps", "is_off"), [((4,), False), ((4, 5), False), ((4, 4), True), ((4, 5, 5), True)])
def test_only_a_second_hang_at_the_same_step_ends_the_vote_through_the_store(steps, is_off):
    core = CoreHarness((2,)).form()
    for step in steps:
        hang_in_a_vote_through_the_store(core, step)
    assert core.logged("hang")[0] == Mentions("rank 1", "never entered perdure's own vote 4", "train.py:3")
    assert core.order("n0").parts_off == (OptionalPart.STORE_VOTES,) * is_off
    assert core.logged("switched_off") == [Mentions(f"step {steps[-1]}", "file or socket")] * is_off
    assert core.state.budget.rank_faults == len(steps) - is_off


@pytest.mark.switches_off
def test_the_controller_survives_an_error_in_its_own_risk_report(monkeypatch):
    core = CoreHarness((2,)).form()
    monkeypatch.setattr(risk, "_sources", None)
    core.do(RiskReport(core.index, 0, protection=Protection()))
    assert core.logged("switched_off") == [Mentions("the risk report", "the controller", "TypeError")]
    assert risk.assess(core.state) is None
