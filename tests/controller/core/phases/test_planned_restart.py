"""Planned restarts: the next round resumes from the common checkpoint, without the drained slots."""

from itertools import permutations

import msgspec
import pytest

from perdure.controller.core.state.events import CLOCK, Opened, ScriptConfigured, StopAsked, Tick
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent, Tier
from perdure.protocol.control.operator_request import Action
from perdure.protocol.control.script_requests import GROUP_SIZE, PlannedSteps, TrainingPhase
from perdure.protocol.messages.controller_agent import Phase, SlotPhase

from ..harness_with_saves import SavingHarness
from .planned_restarts import SAVING, ask, come_back, leave, running


def exit_for_relaunch(core: SavingHarness, step: int) -> None:
    for slot in core.assigned:
        core.report(slot, phase=SlotPhase.RETURNED, left=True, step=step, exit_step=step, exit_code=0)


def test_a_relaunch_is_a_fault_only_without_progress() -> None:
    core = running()
    core.published(3)
    for index, step in enumerate((3, 6), start=1):
        exit_for_relaunch(core, step)
        come_back(core)
        assert (core.index, core.resumed, core.state.budget.rank_faults) == (index, (3, "durable"), 0)
    exit_for_relaunch(core, 6)
    core.settle()
    assert core.state.budget.rank_faults > 0


def test_a_stop_during_the_save_for_a_relaunch_ends_the_job_at_that_step() -> None:
    core = running(layout=(1, 1))
    core.stop(0, "the operator")
    for slot in core.assigned:
        core.passed(slot, 3)
    core.published(3)
    exit_for_relaunch(core, 3)
    for slot in core.assigned:
        core.report(slot, phase=SlotPhase.OUTSIDE, functions=1)
        core.gone(slot, 0)
    assert (core.index, core.ending[0]) == (0, 0)
    assert "exit_interval" not in core.ending[1]


def test_a_drained_node_is_replaced_and_no_step_is_lost() -> None:
    core = running()
    assert ask(core, Action.DRAIN, "host1") == ""
    assert all(core.order(agent).hold and not core.order(agent).ends for agent in core.nodes)
    leave(core, 8)
    assert (core.phase, core.order("n0").phase) == (JobPhase.PLANNING, Phase.ABORT)
    come_back(core)
    assert (core.index, core.assigned, core.resumed) == (1, ["n0/0", "n2/0"], (8, "durable"))
    assert [(kill.slot, kill.planned) for kill in core.order("n1").kill] == [("n1/0", True)]
    core.gone("n1/0", killed_by="drained")
    assert core.order("n1").generations == {}, "it is not replaced"
    assert core.phase is JobPhase.RUNNING
    assert not core.order("n0").hold
    assert core.state.budget.rank_faults == 0
    (running_again,) = core.logged("running")[1:]
    assert "perdure drain host1 by ada" in running_again


@pytest.mark.parametrize("order", list(permutations(("n0/0", "n1/0"))))
def test_the_next_round_waits_until_the_last_checkpoint_is_usable(order: tuple[str, ...]) -> None:
    core = running()
    ask(core, Action.DRAIN, "1")
    for slot in core.assigned:
        core.passed(slot, 4)
    save = core.written(5, Tier.DURABLE)
    for slot in order:
        assert core.phase in (JobPhase.RUNNING, JobPhase.COMPLETING)
        core.returns(slot, left=True)
    assert core.phase is JobPhase.COMPLETING, "it has no final name yet"
    core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, Tier.DURABLE))
    come_back(core)
    assert core.resumed == (5, "durable")


@pytest.mark.parametrize("before", [0, 1, 2])
def test_a_function_that_completes_first_is_not_run_again(before: int) -> None:
    """before: the ranks that had returned when the request arrived."""
    core = running()
    core.published(5)
    core.returns(*core.assigned[:before])
    if before < 2:
        assert ask(core, Action.DRAIN, "host1") == ""
    for slot in core.assigned:
        core.passed(slot, 7)
    core.returns(*core.assigned[before:])
    assert core.phase is JobPhase.RELEASED
    core.do(Opened("job", 1, 2, 3, core.settings))
    core.attach()
    for slot in core.states:
        core.gone(slot, 0)
    assert core.ending == (0, "completed")


def test_a_fault_during_a_planned_restart_leads_to_the_same_round() -> None:
    core = running()
    ask(core, Action.DRAIN, "host1")
    core.fault("n0/0")
    core.settle()
    assert core.assigned == ["n0/0", "n2/0"]
    assert not core.order("n0").hold


def test_a_drained_node_is_reused_if_the_job_would_end_without_it() -> None:
    core = running(settings=msgspec.structs.replace(SAVING, min_world_size=2, respawn=False))
    assert ask(core, Action.DRAIN, "host1") == ""
    core.silent("n2")
    core.fault("n0/0")
    core.settle()
    assert (core.index, core.assigned) == (1, ["n0/0", "n1/0"])
    assert not core.order("n1").kill


@pytest.mark.parametrize("later_s", [1.0, 599.9])
def test_a_fault_cancels_the_timer_of_the_planned_restart(later_s: float) -> None:
    core = running()
    ask(core, Action.DRAIN, "host1")
    core.do(Tick(), later_s)
    core.fault("n0/0")
    core.do(Tick(), 1.0)
    core.settle()
    core.do(Tick(), SAVING.save_timeout)
    assert core.phase is JobPhase.RUNNING
    assert len(core.logged("planned")) == 1


def test_the_wait_for_the_commit_times_out() -> None:
    core = running()
    ask(core, Action.DRAIN, "1")
    for slot in core.assigned:
        core.passed(slot, 4)
    core.written(5, Tier.DURABLE)
    core.returns(*core.assigned, left=True)
    core.wait()
    assert core.phase is JobPhase.PLANNING


def test_the_restart_proceeds_if_ranks_stop_after_the_deadline() -> None:
    core = running()
    ask(core, Action.DRAIN, "host1")
    for slot in core.assigned:
        core.passed(slot, -1)
    core.wait()
    core.returns(core.assigned[0])
    core.wait()
    core.locate()
    assert core.phase is JobPhase.ABORTING


def test_without_should_stop_the_next_checkpoint_ends_the_round() -> None:
    core = running()
    core.published(10)
    ask(core, Action.DRAIN, "host1")
    for slot in core.assigned:
        core.passed(slot, -1)
    assert core.phase is JobPhase.RUNNING, "what came after step 10 would be lost"
    core.published(20)
    assert core.phase is JobPhase.PLANNING
    core.reach_barrier(*core.assigned)
    assert core.resumed == (20, "durable")


def test_the_round_does_not_end_before_that_checkpoint_is_usable() -> None:
    core = running()
    core.published(10)
    ask(core, Action.DRAIN, "host1")
    for slot in core.assigned:
        core.passed(slot, -1)
    core.wait()
    save = core.written(20, Tier.DURABLE)
    assert core.phase is JobPhase.RUNNING, "it has no final name yet"
    core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, Tier.DURABLE))
    core.reach_barrier(*core.assigned)
    assert core.resumed == (20, "durable")


def test_the_wait_for_a_ranks_step_times_out() -> None:
    core = running()
    ask(core, Action.DRAIN, "host2")
    core.passed("n0/0", 3)
    core.wait()
    core.locate()
    assert core.phase is JobPhase.ABORTING
    assert core.state.round.faults.attribute().cause.rank == 1


def test_ranks_that_never_stop_are_not_interrupted() -> None:
    core = running()
    ask(core, Action.DRAIN, "host1")
    for slot in core.assigned:
        core.passed(slot, -1)
    began = core.now
    core.wait()
    assert core.now - began <= SAVING.save_timeout
    assert core.phase is JobPhase.RUNNING
    assert core.logged("planned")[-1].startswith("no rank stopped within 600 s")


def test_a_rank_that_does_not_stop_with_the_others_is_a_fault() -> None:
    core = running()
    ask(core, Action.DRAIN, "host2")
    for slot in core.assigned:
        core.passed(slot, 3)
    core.returns("n0/0")
    core.wait()
    core.locate()
    assert core.phase is JobPhase.ABORTING


def test_new_code_is_run_by_new_processes() -> None:
    core = running(active=None, layout=(1, 1))
    assert ask(core, Action.RELOAD) == ""
    leave(core, 3)
    assert {slot: core.order(slot[:2]).generations for slot in core.states} == {
        "n0/0": {"n0/0": 2},
        "n1/0": {"n1/0": 2},
    }
    for slot in list(core.states):
        core.gone(slot, killed_by="replaced by a new process")
        core.respawn(slot)
    core.enter(*core.assigned)
    assert (core.index, core.resumed) == (1, (3, "durable"))
    assert core.state.budget.rank_faults == 0


def test_a_drained_node_may_be_shut_down() -> None:
    core = running()
    ask(core, Action.DRAIN, "host1")
    assert [core.order(agent).drained for agent in core.nodes] == [False, True, False], "who ends it ends no job"
    leave(core, 8)
    come_back(core)
    core.gone("n1/0", killed_by="drained")
    core.silent("n1")
    assert core.phase is JobPhase.RUNNING
    assert core.logged("node_lost") == []
    assert "was drained" in core.logged("agent")[-1]


@pytest.mark.parametrize(("step", "reason"), [(10, "stopped after step 10 (exit_interval=5)"), (12, "completed")])
def test_a_job_that_stops_at_exit_interval_logs_that(step: int, reason: str) -> None:
    core = running(settings=msgspec.structs.replace(SAVING, exit_interval=5))
    core.published(step)
    core.returns(*core.assigned, exit_step=10 if step == 10 else 0)
    for slot in core.states:
        core.gone(slot, 0)
    assert core.ending == (0, reason)
    assert core.finished.completes_training == (step == 12)


def end_of(core: SavingHarness) -> tuple[int, str]:
    for slot in core.states:
        core.gone(slot, 0)
    return core.ending


def test_the_end_at_exit_interval_names_the_last_step_of_the_training() -> None:
    core = running(settings=msgspec.structs.replace(SAVING, exit_interval=5))
    core.do(PlannedSteps(0, 500))
    core.published(10)
    core.returns(*core.assigned, exit_step=10)
    assert end_of(core) == (0, "stopped after step 10 of 500 (exit_interval=5)")


def test_the_end_at_exit_duration_names_its_step_and_the_last_one() -> None:
    core = running()
    core.do(PlannedSteps(0, 500))
    core.do(StopAsked(0, "the job has run for 2 min", CLOCK))
    leave(core, 7)
    assert end_of(core) == (0, "stopped after step 7 of 500, because the job has run for 2 min")


@pytest.mark.parametrize(("step", "has_trained"), [(10, True), (500, True), (10, False)])
def test_megatrons_own_exit_is_a_stop_if_it_has_trained_and_has_steps_left(step: int, has_trained: bool) -> None:
    core = running()
    core.do(ScriptConfigured({GROUP_SIZE: 1}))
    core.do(PlannedSteps(0, 500))
    core.do(TrainingPhase(0, may_be_training=not has_trained))
    core.published(step)
    for slot in core.assigned:
        core.report(slot, step=step)
    core.returns(*core.assigned)
    is_stop = has_trained and step < 500
    code, reason = end_of(core)
    assert (code, reason.partition(" (")[0]) == (0, "stopped after step 10 of 500" if is_stop else "completed")
    assert core.finished.completes_training is not is_stop


def test_a_drained_node_gets_no_new_processes() -> None:
    core = running()
    ask(core, Action.DRAIN, "host1")
    ask(core, Action.RELOAD)
    leave(core, 3)
    for slot in ("n0/0", "n2/0"):
        core.gone(slot, killed_by="replaced by a new process")
        core.respawn(slot)
    assert core.assigned == ["n0/0", "n2/0"]
    assert not core.order("n1").generations
    assert [kill.slot for kill in core.order("n1").kill] == ["n1/0"]


def test_a_refused_drain_names_the_slots_that_granularity_would_exclude() -> None:
    core = running(layout=(3,), settings=msgspec.structs.replace(SAVING, granularity="node"))
    refusal = ask(core, Action.DRAIN, "1")
    assert refusal.endswith("without n0/0, n0/1, n0/2 (granularity=node) the job would end")
    core = running(layout=(3,), settings=msgspec.structs.replace(SAVING, granularity="rank"))
    assert ask(core, Action.DRAIN, "1") == ""


def test_the_world_grows_by_the_slots_that_joined_later() -> None:
    core = SavingHarness((1, 1, 1), msgspec.structs.replace(SAVING, elastic_wait=1.0))
    core.attach("n0", "n1")
    core.report_inventory("n0")
    core.report_inventory("n1")
    core.reach_barrier("n0/0", "n1/0")
    core.wait()
    core.enter(*core.assigned)
    assert "cannot grow beyond 2 ranks with 0 hot spares" in ask(core, Action.GROW)
    core.attach("n2")
    core.report_inventory("n2")
    assert "still starting: n2/0" in ask(core, Action.GROW), "the others would wait for it"
    core.reach_barrier("n2/0")
    assert ask(core, Action.GROW) == ""
    leave(core, 6)
    come_back(core)
    assert core.assigned == ["n0/0", "n1/0", "n2/0"]


def test_a_stop_during_a_planned_restart_ends_the_job_after_the_same_step() -> None:
    core = running()
    ask(core, Action.DRAIN, "host1")
    for slot in core.assigned:
        core.passed(slot, 7)
    core.stop()
    assert core.order("n0").ends
    assert core.order("n0").stop_step == 8
    core.published(8)
    core.returns(*core.assigned, left=True)
    assert core.phase is JobPhase.RELEASED


def test_each_request_is_carried_out_once_and_answered_twice() -> None:
    core = running()
    assert [ask(core, Action.DRAIN, "host1", "a") for _ in range(2)] == ["", ""]
    assert ask(core, Action.DRAIN, "host1") == "host1 is already drained"
    assert len(core.logged("planned")) == 1


@pytest.mark.parametrize(
    ("active", "least", "target", "why"),
    [
        (2, 1, "host9", "there is no node or rank host9; the job has host0, host1, host2, and ranks 0-1"),
        (2, 1, "7", "there is no node or rank 7; the job has"),
        (None, 3, "host1", "2 healthy ranks are left, at least 3 needed"),
    ],
)
def test_an_impossible_request_is_refused_and_changes_nothing(
    active: int | None, least: int, target: str, why: str
) -> None:
    core = running(active, msgspec.structs.replace(SAVING, min_world_size=least))
    assert ask(core, Action.DRAIN, target).startswith(why)
    assert not core.order("n0").hold
    assert not any(record.is_excluded for record in core.state.roster.slots())


@pytest.mark.parametrize("target", ["host[0-1]", "host0,host1", "0,1", "[0-1]", "host0,0,host1"])
def test_a_host_list_is_drained_in_one_restart(target: str) -> None:
    core = running(layout=(1, 1, 1, 1))
    assert ask(core, Action.DRAIN, target) == ""
    assert [core.order(agent).drained for agent in core.nodes] == [True, True, False, False]
    leave(core, 12)
    for slot in ("n0/0", "n1/0"):
        core.gone(slot, killed_by="drained")
    come_back(core)
    assert (core.phase, core.job.state.round.index, sorted(core.assigned)) == (JobPhase.RUNNING, 1, ["n2/0", "n3/0"])


@pytest.mark.parametrize(
    ("target", "why"),
    [
        ("host[2-5]", "there is no node or rank host4, host5; the job has"),
        ("host[0-3]", "the job would end"),
        ("host[0-99999999999]", "more than 65536 names"),
        ("host[0-1", "brackets do not match"),
        ("9" * 5000, "at most 255 characters"),
    ],
    ids=lambda value: value[:20],
)
def test_a_host_list_is_drained_as_a_whole_or_not_at_all(target: str, why: str) -> None:
    core = running(layout=(1, 1, 1, 1))
    assert why in ask(core, Action.DRAIN, target)
    assert not any(core.order(agent).drained for agent in core.nodes)
    assert not core.job.state.stop.planned


def test_a_host_list_may_include_drained_nodes() -> None:
    core = running(layout=(1, 1, 1, 1))
    answers = [ask(core, Action.DRAIN, target) for target in ("host0", "host[0-1]", "host0,host1")]
    assert answers == ["", "", "host0,host1 is already drained"]


def test_a_planned_restart_survives_a_failover() -> None:
    core = running()
    ask(core, Action.DRAIN, "host1")
    core.now += 100.0
    core.do(Opened("job", 1, 2, 3, core.settings))
    core.attach()
    leave(core, 8)
    come_back(core)
    assert core.assigned == ["n0/0", "n2/0"]


def test_perdure_stop_is_an_orderly_end() -> None:
    core = running()
    assert ask(core, Action.STOP) == ""
    leave(core, 8)
    for slot in core.states:
        core.gone(slot, 0)
    assert core.ending == (143, "perdure stop by ada")
