"""The controller passes long work on to all agents, and does not let `completion_timeout` expire during it."""

from perdure.controller.core.state.events import Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.faults import DYING, ExpiredTimeout, Fault, FaultKind
from perdure.protocol.messages.controller_agent import Activity, SlotPhase
from perdure.protocol.names import Slot
from perdure.protocol.reports.position import Operation, Position
from perdure.protocol.settings import Settings

from ..harness import CoreHarness


def test_all_agents_learn_of_waiting_ranks_and_long_work():
    core = CoreHarness((2, 2)).form()
    core.report("n1/0", activity=Activity.WAITING)
    assert core.order("n0").waiting
    core.report("n0/0", activity=Activity.DECLARED)
    core.report("n0/1", activity=Activity.SETUP)
    assert core.order("n1").work is Activity.DECLARED
    core.report("n0/0", activity=Activity.NONE)
    assert core.order("n1").work is Activity.SETUP
    core.report("n1/0", activity=Activity.NONE)
    assert not core.order("n0").waiting


def test_the_completion_timeout_counts_from_the_end_of_declared_work():
    core = CoreHarness((2,)).form()
    core.returns("n0/1")
    core.report("n0/0", activity=Activity.DECLARED)
    core.wait()
    assert not core.state.round.faults.reports
    assert core.phase is JobPhase.COMPLETING
    core.now += 100
    core.report("n0/0", activity=Activity.NONE)
    ended = core.now
    core.wait()
    assert core.state.round.faults.reports
    assert core.now - ended >= core.settings.completion_timeout


def test_agents_learn_that_the_out_of_section_timeout_was_set_even_to_its_default():
    core = CoreHarness((2,)).form()
    assert not core.order("n0").given
    core.do(Opened("job", 1, 2, 1, core.settings, sources={"rank_out_of_section_timeout": "perdure.toml"}))
    core.attach()
    assert core.order("n0").given == ("rank_out_of_section_timeout",)
    core.do(Opened("job", 1, 3, 1, core.settings, sources={"section_warmup_timeout": "perdure.toml"}))
    core.attach()
    assert core.order("n0").given == ("section_warmup_timeout",)


def test_a_rank_that_loops_in_setup_is_blamed_with_the_timeout_and_the_wait_is_no_work():
    core = CoreHarness((2,)).form()
    message = "in setup, before the first step, for 600.00 s (rank_section_timeouts: setup=600)"
    timeout = ExpiredTimeout("rank_section_timeouts", "setup")
    fault = Fault(Slot("n0/1"), 1, core.index, FaultKind.SOFT_HANG, message, stale_s=600.0, timeout=timeout)
    core.report("n0/1", fault=fault)
    barrier = Operation("0", "", "barrier", 1, ((0, 1, 1),))
    core.locate({0: Position("train.py:8"), 1: Position("train.py:9", begun=(barrier,), entered=(("0", 1),))})
    cause = core.state.round.faults.attribute().cause
    assert (cause.rank, cause.fault.stale_s, cause.fault.timeout) == (0, 600.0, timeout)
    assert cause.fault.message.endswith(f"rank 1 timed out: {message}")
    assert core.logged("hang")[0].endswith(f"rank 1 timed out: {message}")


def test_a_hang_that_ends_the_job_stays_the_cause_when_the_ranks_exit():
    core = CoreHarness((2,), Settings(max_iterations=1)).form()
    core.fault("n0/0", FaultKind.SOFT_HANG)
    core.locate()
    core.reach_barrier("n0/0", "n0/1")
    assert core.phase is JobPhase.STOPPING
    core.report("n0/1", phase=SlotPhase.DYING, fault=Fault(Slot("n0/1"), 1, core.index, FaultKind.SIGNAL, DYING))
    assert core.state.round.faults.attribute().cause.rank == 0
