"""An import that fails on some nodes costs those nodes, and one that follows its ranks ends the job."""

import msgspec
import pytest

from perdure.controller.core.policies.processes.failed_imports import OTHER_NODES_S
from perdure.controller.core.state.events import Attached
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.core.state.retries import AttemptCarryover
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.messages.controller_agent import SlotPhase, SlotState

from ...harness import CoreHarness
from ..failing_nodes import SETTINGS, excluded, fail_to_the_end, started

ERROR = "ModuleNotFoundError: No module named 'our_model'"
WORKED = AttemptCarryover(step=500)


def job(spares, past=None, **settings):
    return CoreHarness((2,) * (2 + spares), msgspec.structs.replace(SETTINGS, **settings), past=past)


def slots_of(*agents):
    return [f"{agent}/{index}" for agent in agents for index in range(2)]


def fail_at_start(core, *agents):
    """End the agents' processes before the first round. Then let the others finish their imports."""
    if not core.state.roster.agents:
        core.attach()
    for slot in slots_of(*agents):
        core.gone(slot, 1, stderr=f"Traceback (most recent call last):\n{ERROR}\n")
    core.reach_barrier(*(slot for slot, state in core.states.items() if state.phase is SlotPhase.STARTING))
    if core.phase is JobPhase.RUNNING:
        core.enter(*core.assigned)


def fail_in_round(core, *agents):
    """Raise the error in the agents' ranks, while the others wait for them."""
    if not core.state.roster.agents:
        core.form()
    for slot in slots_of(*agents):
        core.fault(slot, error="ModuleNotFoundError", message=ERROR)
    if core.phase is JobPhase.RUNNING:
        core.wait()
    core.settle()


both = pytest.mark.parametrize("fail", [fail_at_start, fail_in_round])


@both
@pytest.mark.parametrize("agent", ["n0", "n1"])
def test_a_spare_takes_the_place_of_the_node(fail, agent):
    core = job(spares=1)
    fail(core, agent)
    assert (core.phase, excluded(core)) == (JobPhase.RUNNING, {agent})
    assert set(slots_of("n2")) < set(core.assigned)
    assert "our_model" in core.logged("suspect")[0]


def test_a_spare_that_cannot_import_does_not_end_the_job():
    core = job(spares=1)
    fail_at_start(core, "n2")
    assert (core.assigned, excluded(core)) == (slots_of("n0", "n1"), {"n2"})


@both
@pytest.mark.parametrize("past", [None, WORKED])
def test_an_import_that_fails_on_all_nodes_ends_the_job_at_once(fail, past):
    core = job(spares=1, past=past)
    fail(core, "n0", "n1", *(["n2"] if fail is fail_at_start else []))
    assert (core.ending[0], excluded(core)) == (ExitCode.FAILED, set())
    assert core.now < 1


@both
@pytest.mark.parametrize(("spares", "code"), [(2, None), (1, ExitCode.REQUEUE)])
def test_the_job_leaves_all_nodes_on_which_the_import_fails(fail, spares, code):
    settings = msgspec.structs.replace(SETTINGS, active_world_size=6)
    core = CoreHarness((2,) * (3 + spares), settings, past=WORKED)
    fail(core, "n1", "n2")
    assert (core.state.code or None, excluded(core)) == (code, {"n1", "n2"})


def test_each_further_node_extends_the_wait_for_the_others():
    core = CoreHarness((2,) * 5, msgspec.structs.replace(SETTINGS, active_world_size=6), past=WORKED).form()
    for agent in ("n0", "n1", "n2"):
        assert core.phase is JobPhase.RUNNING
        core.now += 0.6 * OTHER_NODES_S
        core.fault(f"{agent}/0", error="ModuleNotFoundError", message=ERROR)
    core.settle()
    assert (core.ending[0], excluded(core)) == (ExitCode.FAILED, set())


def test_a_node_that_fails_before_the_others_have_joined_does_not_end_the_job():
    core = job(spares=1)
    core.attach("n1")
    for slot in slots_of("n1"):
        core.gone(slot, 1, stderr=ERROR)
    core.attach("n0", "n2")
    core.reach_barrier(*slots_of("n0", "n2"))
    assert (core.assigned, excluded(core)) == (slots_of("n0", "n2"), {"n1"})


@pytest.mark.parametrize(("failing", "code", "nodes"), [(2, 0, {"n1", "n2"}), (3, ExitCode.FAILED, set())])
def test_a_training_that_has_worked_takes_only_a_third_node_for_proof(failing, code, nodes):
    core = job(spares=3, past=WORKED)
    for agent in ["n1", "n2", "n3"][:failing]:
        fail_in_round(core, agent)
    assert (core.state.code, excluded(core)) == (code, nodes)


def test_an_import_that_fails_on_the_spare_too_ends_the_job_and_clears_the_node():
    core = job(spares=2)
    fail_in_round(core, "n1")
    fail_in_round(core, "n2")
    assert (core.ending[0], core.index, excluded(core)) == (ExitCode.FAILED, 1, set())


@both
@pytest.mark.parametrize("settings", [{"spares": 0}, {"spares": 1, "num_in_job_restarts": 0}])
def test_without_a_spare_only_a_training_that_has_worked_is_requeued(fail, settings):
    new = job(**settings)
    fail(new, "n1")
    assert (new.ending[0], excluded(new), new.now < 1) == (ExitCode.FAILED, set(), True)
    core = job(past=WORKED, **settings)
    fail(core, "n1")
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, {"n1"})
    assert ERROR in core.ending[1]


@both
def test_the_requeue_stays_within_the_users_limit(fail):
    core = job(spares=0, past=WORKED, num_job_retries_on_failure=0)
    fail(core, "n1")
    assert core.ending[0] == ExitCode.FAILED


@pytest.mark.parametrize(("agent", "code", "nodes"), [("n1", ExitCode.FAILED, set()), ("n0", ExitCode.REQUEUE, {"n0"})])
def test_an_import_that_follows_its_ranks_through_the_requeue_ends_the_job(agent, code, nodes):
    first = job(spares=0, past=WORKED)
    fail_in_round(first, "n1")
    core = job(spares=0, past=first.state.past)
    core.nodes["n1"] = "substitute"
    fail_in_round(core, agent)
    assert (core.ending[0], excluded(core)) == (code, nodes)


def test_an_import_that_follows_only_some_of_its_ranks_is_not_the_scripts_fault():
    settings = msgspec.structs.replace(SETTINGS, active_world_size=6, min_world_size=6)
    first = CoreHarness((2, 2, 2), settings, past=WORKED)
    fail_in_round(first, "n1", "n2")
    core = CoreHarness((2, 2, 2), settings, past=first.state.past)
    core.nodes |= {"n1": "substitute", "n2": "other substitute"}
    fail_in_round(core, "n1")
    assert core.ending[0] == ExitCode.REQUEUE


def test_an_import_that_has_succeeded_since_the_requeue_is_not_the_scripts_fault():
    first = job(spares=0, past=WORKED)
    fail_in_round(first, "n1")
    core = job(spares=0, past=first.state.past)
    core.nodes["n1"] = "substitute"
    core.form()
    core.fault("n0/0", error="OSError", message="OSError: [Errno 5] Input/output error")
    core.settle()
    while core.phase is JobPhase.RUNNING:
        fail_in_round(core, "n1")
    assert core.ending[0] == ExitCode.REQUEUE


@both
def test_after_progress_another_node_may_fail_its_import(fail):
    first = job(spares=1, past=WORKED)
    fail(first, "n1")
    first.report("n0/0", step=600)
    first.stop_at_once(ExitCode.REQUEUE, "the time limit")
    core = job(spares=1, past=first.state.past)
    fail(core, "n0")
    assert core.phase is JobPhase.RUNNING


@pytest.mark.parametrize("spares", [0, 1])
def test_an_import_that_fails_once_after_the_attempt_has_trained_costs_only_a_restart(spares):
    core = job(spares, num_job_retries_on_failure=0).form()
    core.report("n0/0", step=500)
    fail_in_round(core, "n1")
    assert (core.assigned, excluded(core), core.now < 1) == (slots_of("n0", "n1"), set(), True)


@pytest.mark.parametrize(("spares", "rounds", "code"), [(2, 2, 0), (1, 3, ExitCode.REQUEUE)])
def test_after_its_retries_an_attempt_that_has_trained_leaves_the_nodes_too(spares, rounds, code):
    core = CoreHarness((2,) * (3 + spares), msgspec.structs.replace(SETTINGS, active_world_size=6)).form()
    core.report("n0/0", step=500)
    for _ in range(rounds):
        assert excluded(core) == set()
        fail_in_round(core, "n1", "n2")
    assert (core.state.code, excluded(core)) == (code, {"n1", "n2"})


def test_an_import_that_fails_after_the_last_restart_gets_a_requeue():
    core = job(spares=0, past=WORKED, num_in_job_restarts=1).form()
    core.report("n0/0", step=600)
    core.fault("n0/0", error="OSError", message="OSError: [Errno 5] Input/output error", step=600)
    core.settle()
    fail_in_round(core, "n1")
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, {"n1"})


def test_an_import_in_an_evaluation_on_rank_0_costs_no_node_and_no_requeue():
    core = started(spares=2)
    fail_to_the_end(core, [0], error="ModuleNotFoundError", message=ERROR)
    assert (core.ending[0], excluded(core)) == (ExitCode.NO_PROGRESS, set())


def test_a_script_that_reports_no_steps_also_retries_in_place_once_it_has_run_for_a_while():
    core = job(spares=1).form()
    core.now += 70
    fail_in_round(core, "n1")
    assert (core.assigned, excluded(core), core.now < 71) == (slots_of("n0", "n1"), set(), True)


def test_processes_that_wait_for_the_node_in_their_own_rendezvous_start_again_with_new_ranks():
    core = job(spares=1)
    for agent in core.nodes:
        core.do(Attached(core.hello(agent, port=9000)))
    for slot in slots_of("n0"):
        core.gone(slot, 1, stderr=ERROR)
    core.wait()
    assert core.now == pytest.approx(OTHER_NODES_S, abs=1)
    assert core.order("n2").start_ranks == {"n2/0": 2, "n2/1": 3}
    assert [kill.slot for kill in core.order("n1").kill] == slots_of("n1")

    # The script was the cause after all.
    core.gone("n1/0", killed_by="replaced")
    core.states["n1/0"] = SlotState("n1/0", 0, 2, SlotPhase.STARTING)
    core.gone("n1/0", 1, stderr=ERROR)
    assert (core.ending[0], excluded(core)) == (ExitCode.FAILED, set())


def bad(core):
    return core.logged("bad_node")


def test_a_typo_and_one_slow_node_in_a_round_blame_no_node():
    core = CoreHarness((2,) * 12, msgspec.structs.replace(SETTINGS, active_world_size=24), past=WORKED).form()
    for slot in core.assigned[:-2]:
        core.fault(slot, error="ModuleNotFoundError", message=ERROR)
    if core.phase is JobPhase.RUNNING:
        core.wait()
    for slot in core.assigned[-2:]:  # the slow node fails in the same way, or is interrupted first
        core.reach_barrier(slot)
    core.settle()
    assert (core.ending[0], bad(core)) == (1, [])


def test_a_typo_and_one_slow_node_at_the_start_blame_no_node():
    core = CoreHarness((2,) * 12, msgspec.structs.replace(SETTINGS, active_world_size=22), past=WORKED)
    core.attach()
    for slot in list(core.states)[:-2]:
        core.gone(slot, 1, stderr=ERROR)
    if core.phase is JobPhase.FORMING:
        core.wait()
    assert (core.ending[0], bad(core)) == (1, [])


def test_a_typo_in_an_elastic_job_below_its_maximum_is_not_requeued():
    core = CoreHarness((2,) * 4, msgspec.structs.replace(SETTINGS, active_world_size=None), past=WORKED, expected=0)
    for agent in ("n0", "n1", "n2"):
        core.do(Attached(core.hello(agent, min_agents=2, expected=4)))
    for slot in list(core.states)[:6]:
        core.gone(slot, 1, stderr=ERROR)
    while core.phase is JobPhase.FORMING:
        core.wait()
    assert core.ending[0] == 1


def test_an_import_of_rank_0_that_follows_it_to_the_spare_blames_no_node():
    core = CoreHarness((2,) * 5, msgspec.structs.replace(SETTINGS, active_world_size=8), past=WORKED).form()
    while core.phase is JobPhase.RUNNING:
        core.fault(core.assigned[0], error="ModuleNotFoundError", message="No module named 'wandb'")
        if core.phase is JobPhase.RUNNING:
            core.wait()
        core.settle()
    assert (core.ending[0], bad(core)) == (1, [])


def test_clearing_covers_more_than_eight_nodes():
    core = CoreHarness((1,) * 30, msgspec.structs.replace(SETTINGS, active_world_size=20)).form()
    while core.phase is JobPhase.RUNNING:
        for slot in core.assigned[10:]:  # the last pipeline stage
            core.fault(slot, error="ModuleNotFoundError", message=ERROR)
        if core.phase is JobPhase.RUNNING:
            core.wait()
        core.settle()
    assert (core.ending[0], bad(core)) == (1, [])


def test_further_nodes_without_the_mount_get_a_requeue_after_the_spare_is_used():
    core = CoreHarness((2,) * 6, msgspec.structs.replace(SETTINGS, active_world_size=10)).form()
    core.report("n0/0", step=500)
    fail_in_round(core, "n1")
    fail_in_round(core, "n1")
    fail_in_round(core, "n2", "n3")
    assert core.state.code == ExitCode.REQUEUE
    assert excluded(core) >= {"n2", "n3"}
