"""Orderly stops: all ranks stop after one step, unless something ends the job at once."""

from itertools import permutations

import msgspec
import pytest

from perdure.controller.core.job import Job
from perdure.controller.core.state.commands import Log
from perdure.controller.core.state.events import AllocationEnds, Attached, Opened, StopAsked, Tick
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent, Tier
from perdure.protocol.faults import FaultKind
from perdure.protocol.messages.controller_agent import Phase, SlotPhase
from perdure.protocol.settings import Settings

from .....mentions import Mentions
from ...harness import LATER_S, RANK, CoreHarness
from ...harness_with_saves import SavingHarness

SETTINGS = msgspec.structs.replace(RANK, termination_grace_time=5.0, preempt_time=20.0)
LEAD_S = 18.0
"""Nine tenths of `preempt_time`: the rest is for the end of the processes."""


def held(*passed: int, spares: int = 0) -> CoreHarness:
    """Return a job with one slot per node that was asked to stop, and whose first ranks have replied."""
    size = 3
    active = size if spares else None
    core = CoreHarness((1,) * (size + spares), msgspec.structs.replace(SETTINGS, active_world_size=active)).form()
    core.stop()
    for rank, step in enumerate(passed):
        core.passed(core.assigned[rank], step)
    return core


def leave(core: CoreHarness) -> None:
    """Let all ranks return and continue with the rest of the script."""
    core.returns(*core.assigned)
    for slot in core.states:
        core.report(slot, phase=SlotPhase.OUTSIDE, functions=1)


@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_answers_in_any_order_give_the_step_after_the_furthest(order: tuple[int, ...]) -> None:
    core = held()
    assert all(core.order(agent).hold for agent in core.nodes)
    for rank in order:
        assert core.logged("stop_step") == []
        assert core.order("n0").stop_step == -1
        core.passed(core.assigned[rank], (7, 9, 8)[rank])
    assert [core.order(agent).stop_step for agent in core.nodes] == [10, 10, 10]
    assert core.phase is JobPhase.RUNNING


def test_ranks_that_have_passed_no_step_leave_after_their_first() -> None:
    core = held(-1, -1, -1)
    assert core.order("n0").stop_step == 0
    assert core.logged("stop_step") == [Mentions("no rank", "5 s (termination_grace_time)")]


def test_a_rank_that_reaches_its_first_stop_check_in_time_gets_the_full_time_to_save() -> None:
    core = held(-1, -1, -1)
    core.report("n0/0", awaits_stop=21)
    while core.phase is JobPhase.RUNNING:
        core.wait()
    assert core.now == pytest.approx(LEAD_S, abs=0.1)
    assert core.logged("stop_late") == [Mentions("18 s (preempt_time=20)")]


def test_the_job_exits_with_the_requests_code_after_all_processes() -> None:
    core = held(3, 4, 4)
    leave(core)
    assert core.phase is JobPhase.RELEASED
    for slot in core.states:
        core.gone(slot, 0)
    assert core.ending == (143, "SIGTERM")
    assert core.finished is not None
    assert core.finished.code == 143


def test_a_trainers_requeue_code_overrides_the_request() -> None:
    core = held(3, 4, 4)
    leave(core)
    for slot in core.states:
        core.gone(slot, 75)
    assert core.ending == (75, "SIGTERM; a process exited with code 75 afterwards")


def test_a_trainer_that_fails_afterwards_does_not_change_the_code() -> None:
    core = held(3, 4, 4)
    leave(core)
    for slot in core.states:
        core.gone(slot, 1)
    assert core.ending[0] == 143


@pytest.mark.parametrize("answers", [(), (5,), (5, 5), (5, 5, 5)])
def test_a_rank_that_dies_meanwhile_ends_the_job_at_once(answers: tuple[int, ...]) -> None:
    core = held(*answers, spares=1)
    core.gone(core.assigned[2])
    assert core.ending == (143, "SIGTERM")
    assert core.order("n0").phase is Phase.END


@pytest.mark.parametrize("returned", [0, 1])
def test_a_fault_meanwhile_ends_the_job_at_once(returned: int) -> None:
    core = held(5, 5, 5)
    core.returns(*core.assigned[:returned])
    core.fault(core.assigned[2], FaultKind.EXCEPTION)
    assert core.ending == (143, "SIGTERM")


def test_a_lost_agent_meanwhile_ends_the_job_at_once() -> None:
    core = held(5)
    core.silent("n2")
    assert core.ending == (143, "SIGTERM")


def test_a_spare_that_dies_meanwhile_is_not_replaced() -> None:
    core = CoreHarness((1, 1, 1, 1), msgspec.structs.replace(SETTINGS, active_world_size=3, respawn=True)).form()
    core.stop()
    reserve = next(slot for slot in core.states if slot not in core.assigned)
    core.gone(reserve)
    assert core.phase is JobPhase.RUNNING
    assert all(not core.order(agent).generations for agent in core.nodes)


@pytest.mark.parametrize("answers", [(), (5, 5, 5)])
def test_a_second_request_ends_at_once(answers: tuple[int, ...]) -> None:
    core = held(*answers)
    core.stop(after_s=LATER_S)
    assert core.ending == (143, "SIGTERM")


def test_a_signal_that_arrives_twice_within_moments_is_one_request() -> None:
    """Slurm sends some signals twice."""
    core = held(5)
    core.stop()
    assert core.phase is JobPhase.RUNNING


def test_cancelling_a_preempted_job_prevents_the_requeue() -> None:
    core = CoreHarness((1, 1), SETTINGS).form()
    core.stop(75, "SIGTERM to agent n0")
    core.stop(143, "SIGTERM to the controller")
    core.stop(75, "SIGTERM to agent n1")
    for slot in core.assigned:
        core.passed(slot, 4)
    leave(core)
    for slot in core.states:
        core.gone(slot, 0)
    assert core.ending == (143, "SIGTERM to the controller")


def test_the_same_request_from_another_agent_changes_nothing() -> None:
    """A scheduler signals every agent."""
    core = held(5)
    core.stop(143, "SIGTERM to agent n1")
    assert core.phase is JobPhase.RUNNING
    core.stop(143, "SIGTERM to agent n1", LATER_S)
    assert core.ending == (143, "SIGTERM")


def test_a_request_that_an_agent_resends_after_a_failover_is_not_a_second_one() -> None:
    core = held(5)
    for _ in range(2):
        core.do(StopAsked(143, "SIGTERM to agent n1", "n1"))
    assert core.phase is JobPhase.RUNNING


@pytest.mark.parametrize("answers", [(), (5,), (5, 5, 5)])
def test_when_the_grace_has_passed_the_job_ends(answers: tuple[int, ...]) -> None:
    core = held(*answers)
    core.returns(*core.assigned[: len(answers) // 2])
    began = core.now
    core.wait()
    assert core.now - began == pytest.approx(LEAD_S, abs=0.01)
    assert core.ending == (143, "SIGTERM")
    late = "0-2" if len(answers) < 3 else "1-2"
    assert core.logged("stop_late") == [f"did not leave the training code within 18 s (preempt_time=20): ranks {late}"]


def test_ranks_that_never_call_should_stop_are_not_waited_for() -> None:
    core = held(-1, -1, -1)
    began = core.now
    core.wait()
    assert core.now - began <= 5.0
    assert core.ending == (143, "SIGTERM")


def test_the_grace_also_covers_the_code_after_the_function() -> None:
    core = held(5, 5, 5)
    leave(core)
    core.gone("n0/0", 0)
    core.wait()
    assert core.ending == (143, "SIGTERM")
    assert core.logged("stop_late")[0].endswith(": n1/0 (outside), n2/0 (outside)")


def test_without_grace_the_job_ends_at_once() -> None:
    core = CoreHarness((1,), msgspec.structs.replace(RANK, termination_grace_time=0.0, preempt_time=0.0)).form()
    core.stop()
    assert core.ending == (143, "SIGTERM")


def test_no_further_function_is_begun() -> None:
    core = held(5, 5, 5)
    leave(core)
    for slot in core.states:
        assert core.phase is JobPhase.RELEASED
        core.reach_barrier(slot)
    assert core.ending == (143, "SIGTERM")


@pytest.mark.parametrize("answers", [(), (5,), (5, 5, 5)])
def test_a_stop_survives_a_failover(answers: tuple[int, ...]) -> None:
    core = held(*answers)
    core.now += 100.0
    core.do(Opened("job", 1, 2, 3, SETTINGS))
    core.attach()
    assert core.phase is JobPhase.RUNNING
    assert all(core.order(agent).hold for agent in core.nodes)
    for slot in core.assigned[len(answers) :]:
        core.passed(slot, 4)
    assert core.order("n2").stop_step == (6 if answers else 5)
    began = core.now
    core.wait()
    assert core.now - began <= SETTINGS.heartbeat_timeout
    assert core.ending == (143, "SIGTERM")
    again = Job()
    assert [msgspec.msgpack.encode(again.on(event, now)) for now, event in core.journal] == core.answers


def seconds_to_stop_with_failovers(core: CoreHarness, request: StopAsked, clock_step_s: float, count: int) -> float:
    """Return how long ranks that never stop may run, if the controller is replaced `count` times, every 4 s."""
    core.do(request)
    began = core.now
    skew_s = 0.0
    for incarnation in range(2, 2 + count):
        core.do(Tick(), 3.0)
        skew_s += clock_step_s
        core.now += 1.0 + clock_step_s
        core.do(Opened("job", 1, incarnation, 2, core.settings, wall=core.now - skew_s))
        core.attach()
    while core.phase is JobPhase.RUNNING:
        core.wait()
    return core.now - skew_s - began


@pytest.mark.parametrize("clock_step_s", [0.0, 5000.0, -5000.0])
@pytest.mark.parametrize(
    ("settings", "request_", "expected_s"),
    [
        (SETTINGS, StopAsked(143, "SIGTERM"), LEAD_S),
        (RANK, StopAsked(75, "SIGUSR1", at=0.0), RANK.lead_s),
        (RANK, StopAsked(143, "perdure stop"), 12.0 + RANK.lead_s),
    ],
)
def test_failovers_move_only_a_deadline_that_neither_the_user_nor_the_scheduler_has_fixed(
    settings: Settings, request_: StopAsked, expected_s: float, clock_step_s: float
) -> None:
    core = CoreHarness((1, 1), settings).form()
    assert seconds_to_stop_with_failovers(core, request_, clock_step_s, 3) == pytest.approx(expected_s, abs=0.1)


@pytest.mark.parametrize("clock_step_s", [0.0, 5000.0, -5000.0])
def test_a_requeue_keeps_the_known_end_of_its_allocation_across_failovers(clock_step_s: float) -> None:
    core = CoreHarness((1, 1), SETTINGS).form()
    core.do(AllocationEnds(40.0))
    seconds = seconds_to_stop_with_failovers(core, StopAsked(75, "SIGUSR1", at=0.0), clock_step_s, 7)
    assert seconds == pytest.approx(40.0 - (SETTINGS.preempt_time - LEAD_S), abs=0.1)


def test_a_duplicate_is_recognised_by_its_arrival_time_but_not_across_controllers() -> None:
    core = CoreHarness((1, 1, 1), SETTINGS).form()
    core.do(StopAsked(143, "SIGTERM", at=10.0))
    core.do(StopAsked(143, "SIGTERM", at=10.1), LATER_S)
    core.do(Opened("job", 1, 2, 3, SETTINGS))
    core.do(StopAsked(143, "SIGTERM", at=9000.0))
    assert core.phase is JobPhase.RUNNING
    core.do(StopAsked(143, "SIGTERM", at=9000.0 + LATER_S))
    assert core.phase is JobPhase.STOPPING


def test_agents_that_are_reconnecting_take_part_in_an_orderly_stop() -> None:
    """On a network file system they need some seconds to see the new address."""
    core = CoreHarness((1, 1, 1), SETTINGS).form()
    core.do(Opened("job", 1, 2, 3, SETTINGS))
    core.attach("n0")
    core.do(StopAsked(143, "SIGTERM to agent n0", "n0"))
    for agent in ("n1", "n2"):
        core.do(Attached(core.hello(agent)), 6.0)
    for slot in core.assigned:
        core.passed(slot, 4)
    assert core.order("n2").stop_step == 5


def test_a_request_before_all_have_entered_ends_at_once() -> None:
    core = CoreHarness((1, 1), SETTINGS)
    core.attach()
    core.reach_barrier(*core.states)
    core.enter("n0/0")
    assert core.phase is JobPhase.RUNNING
    core.stop()
    assert core.ending == (143, "SIGTERM")


@pytest.mark.parametrize("phase", [JobPhase.FORMING, JobPhase.ABORTING, JobPhase.PLANNING, JobPhase.RELEASED])
def test_a_request_in_another_phase_ends_at_once(phase: JobPhase) -> None:
    core = CoreHarness((1, 1), msgspec.structs.replace(SETTINGS, respawn=True))
    if phase is not JobPhase.FORMING:
        core.form()
    match phase:
        case JobPhase.ABORTING:
            core.fault("n0/0")
        case JobPhase.PLANNING:
            core.gone("n0/0")
            core.reach_barrier("n1/0")
        case JobPhase.RELEASED:
            core.returns(*core.assigned)
        case _:
            core.attach()
    assert core.phase is phase
    core.stop()
    assert core.ending == (143, "SIGTERM")


def test_a_step_from_an_earlier_round_is_not_a_reply() -> None:
    core = CoreHarness((1, 1), msgspec.structs.replace(SETTINGS, respawn=True)).form()
    core.states["n0/0"] = msgspec.structs.replace(core.states["n0/0"], passed=99)
    core.fault("n0/0")
    core.settle()
    assert core.index == 1
    core.stop()
    core.passed("n1/0", 3)
    assert core.logged("stop_step") == []
    core.passed("n0/0", 2)
    assert core.order("n0").stop_step == 4


@pytest.mark.parametrize("code", [130, 143])
def test_a_requested_stop_is_not_an_error(code: int) -> None:
    core = CoreHarness((2,)).form()
    core.stop_at_once(code, "SIGINT to the controller")
    core.gone("n0/0")
    core.gone("n0/1")
    levels = {said.event: said.level for said in core.commands if isinstance(said, Log)}
    assert levels["ending"] == "warning"
    assert "error" not in levels.values()
    assert core.finished is not None
    assert (core.finished.code, core.finished.level) == (code, "warning")


def saving(settings: Settings = SETTINGS) -> SavingHarness:
    """Return a job that was asked to stop, and whose function never calls `should_stop`."""
    core = SavingHarness((1, 1), msgspec.structs.replace(settings, save="/save")).open()
    core.published(10)
    core.stop(75, "SIGUSR1")
    for slot in core.assigned:
        core.passed(slot, -1)
    return core


def test_without_should_stop_the_checkpoint_in_progress_is_the_last_one() -> None:
    core = saving()
    core.written(20, Tier.DURABLE, ranks=[0])
    core.wait()
    assert core.phase is JobPhase.RUNNING, "it is awaited longer than termination_grace_time"
    core.written(20, Tier.DURABLE, ranks=[1])
    assert core.phase is JobPhase.RUNNING, "it has no final name yet"
    core.report_saves("n0", core.save_report(core.save(20), SaveEvent.COMMITTED, Tier.DURABLE))
    assert core.ending == (75, "SIGUSR1")
    for slot in core.states:
        core.gone(slot, 75)
    assert core.logged("stopped") == ["step 20 is committed: a later attempt resumes from it"]
    assert core.finished is not None
    assert core.finished.safe_step == 20


def test_a_checkpoint_that_starts_later_is_not_waited_for() -> None:
    core = saving()
    core.written(20, Tier.DURABLE, ranks=[0])
    core.wait()
    assert len(core.logged("stop_waits")) == 1
    core.written(30, Tier.DURABLE, ranks=[0])
    core.written(20, Tier.DURABLE, ranks=[1])
    core.report_saves("n0", core.save_report(core.save(20), SaveEvent.COMMITTED, Tier.DURABLE))
    assert core.ending == (75, "SIGUSR1")


def test_a_late_checkpoint_does_not_delay_the_end() -> None:
    core = saving()
    began = core.now
    core.written(20, Tier.DURABLE, ranks=[0])
    while core.phase is JobPhase.RUNNING:
        core.wait()
    assert core.now - began == pytest.approx(LEAD_S, abs=0.1)
    for slot in core.states:
        core.report(slot, step=27)
        core.gone(slot, 75)
    assert core.logged("stopped") == [Mentions("step 10 is committed", "step 27")]


def test_a_stop_before_the_inventory_does_not_claim_that_no_checkpoint_exists() -> None:
    core = SavingHarness((1, 1), msgspec.structs.replace(SETTINGS, save="/save"))
    core.stop(75, "SIGUSR1")
    while core.finished is None:
        core.wait()
    assert core.logged("stopped") == ["stopped before any rank had run: the checkpoints are unchanged"]


@pytest.mark.parametrize(("saved", "level"), [(12, "info"), (10, "warning")])
def test_ranks_that_return_before_the_stop_step_are_not_said_to_have_missed_it(saved, level):
    core = SavingHarness((1, 1), msgspec.structs.replace(SETTINGS, save="/save")).open()
    core.published(saved)
    core.stop(75, "SIGUSR1")
    for slot in core.assigned:
        core.passed(slot, 12)
    leave(core)
    for slot in core.states:
        core.gone(slot, 0)
    assert core.finished.code == 75
    (line,) = (command for command in core.commands if isinstance(command, Log) and command.event == "stopped")
    assert line.text == Mentions("returned before the stop", "may be complete")
    assert line.level == level


@pytest.mark.parametrize(("reached", "level"), [(12, "info"), (15, "warning")])
def test_a_stop_that_moves_to_a_later_step_warns_only_of_lost_steps(reached: int, level: str) -> None:
    core = SavingHarness((1, 1), msgspec.structs.replace(SETTINGS, save="/save")).open()
    core.stop(75, "SIGUSR1")
    for slot in core.assigned:
        core.passed(slot, 9)
    core.published(12)
    for slot in core.states:
        core.report(slot, step=reached)
        core.gone(slot, 75)
    assert [said.level for said in core.commands if isinstance(said, Log) and said.event == "stopped"] == [level]


def test_a_stop_during_a_failover_lets_ranks_save_whose_entry_the_journal_lacks() -> None:
    core = CoreHarness((1,), SETTINGS)
    core.attach()
    core.reach_barrier(*core.states)
    core.do(Opened("job", 1, 2, 1, SETTINGS))
    core.stop()
    core.attach()
    core.enter(*core.assigned)
    core.passed("n0/0", 7)
    assert (core.phase, core.order("n0").stop_step) == (JobPhase.RUNNING, 8)
