"""How a failed round ends, which ranks it waits for, and when the next round begins."""

import msgspec
import pytest

from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.faults import Fault, FaultKind
from perdure.protocol.messages.controller_agent import Phase, SlotPhase
from perdure.protocol.names import Slot
from perdure.protocol.reports.position import Operation, Position, runs_of
from perdure.protocol.settings import Settings

from ....mentions import Mentions
from ..harness import RANK, CoreHarness


def with_(**changes: object) -> Settings:
    return msgspec.structs.replace(RANK, **changes)


def test_a_job_forms_when_all_agents_and_ranks_are_ready() -> None:
    core = CoreHarness((2, 2))
    core.attach("n0")
    core.reach_barrier("n0/0", "n0/1")
    assert core.phase is JobPhase.FORMING, "an agent is missing"
    core.attach("n1")
    core.reach_barrier("n1/0")
    assert core.phase is JobPhase.FORMING, "a rank is missing"
    core.reach_barrier("n1/1")
    assert core.phase is JobPhase.RUNNING
    assert core.assigned == ["n0/0", "n0/1", "n1/0", "n1/1"]
    order = core.order("n1")
    assert (order.phase, order.round, order.world_size) == (Phase.RUN, 0, 4)
    assert [assignment.rank for assignment in order.assignments] == [2, 3]
    assert (order.master_addr, order.master_port) == ("10.0.0.1", 9000)


def test_an_exception_restarts_all_ranks_with_the_same_assignment() -> None:
    core = CoreHarness().form()
    core.fault("n0/1")
    assert core.phase is JobPhase.ABORTING
    assert all(core.order(agent).phase is Phase.ABORT for agent in ("n0", "n1"))
    core.reach_barrier("n0/1", "n0/0", "n1/0")
    assert core.phase is JobPhase.ABORTING, "rank 3 is awaited"
    core.reach_barrier("n1/1")
    assert core.phase is JobPhase.RUNNING
    assert core.index == 1
    assert core.assigned == ["n0/0", "n0/1", "n1/0", "n1/1"]
    core.enter(*core.assigned)
    [recovery] = core.logged("recovered")
    assert "rank 1 (n0/1): exception in n0/1" in recovery
    assert "4 ranks, 0 hot spares" in recovery


def test_a_spare_takes_the_dead_rank() -> None:
    core = CoreHarness((3, 3), with_(active_world_size=4)).form()
    assert core.assigned == ["n0/0", "n0/1", "n0/2", "n1/0"]
    core.gone("n0/0")
    core.settle()
    assert core.assigned == ["n1/1", "n0/1", "n0/2", "n1/0"]
    assert core.order("n1").master_addr == "10.0.0.2", "rank 0 moved, and the store with it"
    assert "n1/1 takes rank 0" in core.logged("recovered")[0]


def test_without_spares_the_world_shrinks() -> None:
    core = CoreHarness((2, 2), with_(world_size_multiple_of=2)).form()
    core.gone("n1/0")
    core.settle()
    assert core.assigned == ["n0/0", "n0/1"]
    assert "2 ranks instead of 4, 1 hot spare;" in core.logged("recovered")[0]


def test_a_dead_rank_takes_its_node_out_under_granularity_node() -> None:
    core = CoreHarness((2, 2, 2), with_(granularity="node", active_world_size=4)).form()
    core.gone("n0/1")
    core.settle()
    assert core.assigned == ["n2/0", "n2/1", "n1/0", "n1/1"]


def test_the_ranks_of_a_lost_agent_are_not_listed_as_running() -> None:
    core = CoreHarness((2, 2), with_(min_world_size=3)).form()
    core.silent("n1")
    core.settle()
    assert "dead: n1/0 (lost with its agent), n1/1 (lost with its agent)" in core.ending[1]


def test_too_few_ranks_end_the_job_with_advice() -> None:
    core = CoreHarness((2, 2), with_(granularity="node", min_world_size=3)).form()
    core.gone("n1/0")
    core.settle()
    code, reason = core.ending
    assert code == 91
    assert "2 healthy ranks are left, at least 3 needed (min_world_size=3" in reason
    assert "dead: n1/0 (exit code 137)" in reason
    assert "healthy but excluded with their node (granularity=node): n1/1;" in reason


def test_four_reports_of_one_fault_cause_one_restart() -> None:
    core = CoreHarness((4,)).form()
    for slot in ("n0/0", "n0/2", "n0/3"):
        core.fault(slot, peer_error=True)
    core.gone("n0/1")
    core.settle()
    assert core.index == 1
    [recovery] = core.logged("recovered")
    assert "rank 1 (n0/1): killed by SIGKILL" in recovery
    assert "victims: ranks 0, 2-3" in recovery
    assert core.state.budget.rank_faults == 1, "victims cost nothing"


def test_failures_twenty_seconds_apart_cause_one_restart_while_the_abort_waits() -> None:
    """1,000 ranks that time out one after the other must not miss each other (field case Q5)."""
    core = CoreHarness((4,)).form()
    core.fault("n0/0", peer_error=True)
    for slot in ("n0/1", "n0/2"):
        core.now += 10.0
        core.fault(slot, peer_error=True)
    assert core.phase is JobPhase.ABORTING
    core.settle()
    assert core.index == 1


def test_a_report_of_an_earlier_generation_or_round_is_ignored() -> None:
    core = CoreHarness((2, 2), with_(respawn=True)).form()
    old = core.states["n0/0"]
    core.gone("n0/0")
    core.reach_barrier("n0/1", "n1/0", "n1/1")
    core.respawn("n0/0")
    core.enter(*core.assigned)
    assert (core.index, core.phase) == (1, JobPhase.RUNNING)
    new = core.states["n0/0"]
    assert new.generation == 2
    for late in (old, msgspec.structs.replace(old, phase=SlotPhase.AT_BARRIER, change=99)):
        core.states["n0/0"] = late
        core.report("n0/0")
    core.states["n0/0"] = old
    core.fault("n0/0")
    core.gone("n0/0")
    assert (core.index, core.phase) == (1, JobPhase.RUNNING), "a report of a dead process changes nothing"
    core.states["n0/0"] = new
    core.fault("n0/0", round=0)
    assert core.phase is JobPhase.RUNNING, "a fault of an earlier round"
    core.fault("n0/0")
    assert core.phase is JobPhase.ABORTING


def test_a_stale_state_is_ignored() -> None:
    """A Hello carries the newest state, and older reports may arrive after it."""
    core = CoreHarness((2,)).form()
    running = core.states["n0/1"]
    core.fault("n0/0")
    core.settle()
    assert core.index == 1
    back = core.states["n0/1"]
    core.states["n0/1"] = msgspec.structs.replace(running, change=running.change - 1)
    core.report("n0/1")
    core.states["n0/1"] = back
    assert core.state.roster.agents["n0"].slots["n0/1"].state == back


def test_a_fault_while_aborting_is_recorded_and_causes_no_second_restart() -> None:
    core = CoreHarness((4,), with_(active_world_size=2)).form()
    core.fault("n0/0")
    core.gone("n0/1")
    core.settle()
    assert core.index == 1
    assert core.assigned == ["n0/0", "n0/2"]
    assert core.state.budget.rank_faults == 2


def test_a_death_while_planning_is_counted_and_causes_no_second_restart() -> None:
    core = CoreHarness((2, 2), with_(respawn=True)).form()
    core.gone("n0/0")
    core.reach_barrier("n0/1", "n1/0", "n1/1")
    assert core.phase is JobPhase.PLANNING
    core.gone("n1/1")
    core.respawn("n0/0")
    assert core.phase is JobPhase.PLANNING, "the second one is awaited as well"
    core.respawn("n1/1")
    core.enter(*core.assigned)
    assert core.index == 1
    assert core.state.budget.rank_faults == 2


def test_respawn_is_waited_for_only_where_it_is_needed() -> None:
    core = CoreHarness((3,), with_(respawn=True, active_world_size=2)).form()
    core.gone("n0/0")
    assert core.order("n0").generations == {"n0/0": 2}
    core.settle()
    assert core.assigned == ["n0/2", "n0/1"], "a spare was ready"


def test_the_wait_for_a_respawn_times_out() -> None:
    core = CoreHarness((2,), with_(respawn=True, barrier_timeout=20.0)).form()
    core.gone("n0/0")
    core.reach_barrier("n0/1")
    assert core.phase is JobPhase.PLANNING
    began = core.now
    core.wait()
    assert core.now - began == pytest.approx(20.0)
    assert core.assigned == ["n0/1"]


def test_a_slot_whose_processes_never_become_ready_stays_empty() -> None:
    core = CoreHarness((2,), with_(respawn=True)).form()
    core.gone("n0/0")
    core.reach_barrier("n0/1")
    for generation in (2, 3, 4):
        state = core.states["n0/0"]
        core.states["n0/0"] = msgspec.structs.replace(
            state, generation=generation, phase=SlotPhase.STARTING, exit=None, round=-1
        )
        core.report("n0/0")
        core.gone("n0/0")
    assert "3 processes in a row died" in core.logged("slot_empty")[0]
    assert core.assigned == ["n0/1"]


def test_a_rank_that_dies_before_entering_ends_the_round_at_once() -> None:
    """The job does not wait for the kernel to tear the process down."""
    core = CoreHarness((2, 2))
    core.attach()
    core.reach_barrier(*core.states)
    core.fault("n0/0", FaultKind.SIGNAL, round=-1)
    core.report("n0/0", phase=SlotPhase.DYING)
    assert core.phase is JobPhase.ABORTING


def test_a_rank_that_does_not_leave_is_logged_killed_and_excluded() -> None:
    core = CoreHarness((2, 2), with_(barrier_timeout=20.0, respawn=True, active_world_size=3)).form()
    core.fault("n0/0")
    core.reach_barrier("n0/0", "n1/0")
    core.wait()
    assert "rank 1 (n0/1): did not leave the training code within 20 s (barrier_timeout)" in core.logged("fault")[1]
    assert [(kill.slot, kill.generation) for kill in core.order("n0").kill] == [("n0/1", 1)]
    assert core.order("n0").generations == {"n0/1": 2}
    assert core.assigned == ["n0/0", "n1/1", "n1/0"]


def test_a_rank_that_does_not_enter_is_logged() -> None:
    core = CoreHarness((2, 2), with_(barrier_timeout=20.0))
    core.attach()
    core.reach_barrier(*core.states)
    core.enter("n0/0", "n0/1", "n1/0")
    core.wait()
    core.locate()
    assert core.logged("hang") == [Mentions("rank 3 (n1/1)", "20 s (barrier_timeout)", "did not report")]
    assert core.order("n1").kill[0].slot == "n1/1"
    core.settle()
    assert core.assigned == ["n0/0", "n0/1", "n1/0"]


def test_a_rank_that_does_not_return_is_logged_and_not_killed() -> None:
    core = CoreHarness((4,), with_(completion_timeout=10.0)).form()
    core.returns("n0/0", "n0/1")
    assert core.phase is JobPhase.COMPLETING
    core.wait()
    core.locate()
    limit = "did not return within 10 s of the first rank (completion_timeout)"
    assert core.logged("hang") == [f"ranks 2-3 hang: {limit}; rank 2 is blocked at train.py:1"]
    assert core.order("n0").kill == ()
    core.settle()
    assert core.index == 1


@pytest.mark.parametrize(
    ("members", "said"),
    [
        pytest.param((0, 1, 2), "rank 2 (n0/2) never entered all_reduce 7 of group all", id="of the job"),
        pytest.param((0, 1, 2, 3), "ranks 0-2 hang: no progress", id="with a process that is not the job's"),
        pytest.param((0, 2), "ranks 0-2 hang: no progress", id="numbered in another way"),
        pytest.param((0, 1, 1 << 60), "ranks 0-2 hang: no progress", id="nonsense"),
    ],
)
def test_only_groups_with_the_jobs_rank_numbers_identify_a_culprit(members: tuple[int, ...], said: str) -> None:
    core = CoreHarness((3,)).form()
    for slot in core.assigned:
        fault = Fault(Slot(slot), 1, 0, FaultKind.SOFT_HANG, "no progress")
        core.report(slot, fault=fault)
    inside = Position("train.py:1", begun=(Operation("0", "all", "all_reduce", 7, runs_of(members)),))
    core.locate({0: inside if 1 in members else Position(), 1: inside, 2: Position()})
    assert core.logged("hang")[0].startswith(said)
    assert core.phase is JobPhase.ABORTING


def test_a_fault_at_the_completion_barrier_restarts_all_ranks() -> None:
    core = CoreHarness((3,), with_(active_world_size=2)).form()
    core.returns("n0/0")
    core.gone("n0/1")
    assert core.phase is JobPhase.ABORTING
    core.settle()
    assert core.assigned == ["n0/0", "n0/2"]


def test_a_round_that_fails_before_all_entered_leaves_no_gap_in_the_log() -> None:
    core = CoreHarness((4,), with_(active_world_size=2)).form()
    core.fault("n0/0")
    core.reach_barrier("n0/0", "n0/1")
    core.gone("n0/1")  # in round 1, before it entered
    core.settle()
    assert core.index == 2
    first, second = core.logged("recovered")
    assert "rank 0 (n0/0): exception" in first
    assert "ended before all ranks had entered" in first
    assert "rank 1 (n0/1): killed by SIGKILL" in second


def test_a_process_that_failed_its_health_check_gets_no_rank() -> None:
    core = CoreHarness((3,), with_(active_world_size=2)).form()
    core.fault("n0/0")
    core.reach_barrier("n0/1")
    core.fault("n0/0", FaultKind.HEALTH_CHECK)
    core.reach_barrier("n0/0")
    assert core.assigned == ["n0/2", "n0/1"]


def test_a_rank_that_returns_before_all_have_entered_leaves_no_timer_behind() -> None:
    core = CoreHarness((2,))
    core.attach()
    core.reach_barrier(*core.states)
    core.enter("n0/0")
    core.returns("n0/0")
    assert core.phase is JobPhase.COMPLETING
    assert set(core.state.timers) == {"completion"}
    core.enter("n0/1")
    core.returns("n0/1")
    assert core.state.timers == {}
