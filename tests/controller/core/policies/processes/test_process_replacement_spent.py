"""Processes that run only one round are replaced without blame, and their ranks stay in their slots."""

import msgspec
import pytest

from perdure.controller.core.policies.placement.spares import hot_spares
from perdure.controller.core.state.events import Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.control.operator_request import Action
from perdure.protocol.faults import RECOVERY_FAILED, FaultKind
from perdure.protocol.messages.controller_agent import SlotPhase
from perdure.protocol.reports.reuse import Reuse

from ...harness import doomed
from ...harness_with_saves import BOTH, SavingHarness, SingleUseHarness
from ...phases.planned_restarts import ask, leave

RANKS = ["n0/0", "n1/0"]


def running(nodes=3, harness=SingleUseHarness, **settings):
    """Return a job with two ranks, in which any further node is a hot spare."""
    core = harness((1,) * nodes, msgspec.structs.replace(BOTH, active_world_size=2, **settings)).open()
    core.report("n0/0", step=5)
    return core


def failed(core):
    core.fault("n0/0")
    core.reach_barrier(*RANKS)
    return core


@pytest.mark.parametrize("granularity", ["rank", "node"])
@pytest.mark.parametrize("respawn", [True, False])
def test_spent_processes_are_replaced_in_their_slots_without_blame(respawn, granularity):
    core = running(respawn=respawn, granularity=granularity)
    for faults in (1, 2, 3):
        core.report("n0/0", step=100 * faults)
        assert doomed(failed(core)) == RANKS
        core.settle()
        assert (core.index, core.assigned, core.state.budget.rank_faults) == (faults, RANKS, faults)
    assert [state.generation for state in core.states.values()] == [4, 4, 1]
    assert len(core.logged("fault")) == 3
    assert core.logged("killed") == core.logged("slot_gone") == core.logged("restart_mode") == []
    assert "respawned" not in core.logged("recovered")[0]


def test_only_the_spent_one_of_reusable_processes_is_replaced():
    core = running(harness=SavingHarness)
    core.fault("n0/0")
    core.reach_barrier("n0/0")
    core.report("n1/0", phase=SlotPhase.AT_BARRIER, reuse=Reuse.SPENT)
    assert core.renew() == ["n1/0"]
    assert (core.index, core.assigned, core.state.budget.rank_faults) == (1, RANKS, 1)


@pytest.mark.parametrize("fails_over", [False, True])
@pytest.mark.parametrize("mode", ["single use", "restart_mode"])
def test_a_hot_spare_takes_a_rank_only_if_its_new_process_is_late(mode, fails_over):
    core = failed(running() if mode == "single use" else running(harness=SavingHarness, restart_mode="process"))
    if fails_over:
        core.do(Opened("job", 1, 2, 3, core.settings))
        core.attach()
    began = core.now
    core.respawn("n0/0")
    assert core.phase is JobPhase.PLANNING
    core.wait()
    assert core.assigned == ["n0/0", "n2/0"]
    assert core.now - began == pytest.approx(core.settings.recovery_timeout, abs=0.1)


@pytest.mark.parametrize("respawn", [True, False])
@pytest.mark.parametrize("is_spent", [False, True])
def test_a_hot_spare_takes_the_rank_of_a_dead_process_at_once(is_spent, respawn):
    core = running(respawn=respawn)
    if is_spent:
        core.fault("n0/0")
        core.reach_barrier("n1/0")
    core.gone("n1/0")
    core.reach_barrier("n0/0")
    assert core.renew() == ["n0/0"]
    assert core.assigned == ["n0/0", "n2/0"]
    assert bool(core.order("n1").generations) is respawn


@pytest.mark.parametrize("granularity", ["rank", "node"])
@pytest.mark.parametrize(("nodes", "successor"), [(3, "n2/0"), (2, "n1/0")])
def test_a_hot_spare_comes_before_the_successor_of_a_dead_process(nodes, successor, granularity):
    core = running(nodes=nodes, respawn=True, granularity=granularity)
    core.gone("n1/0")
    core.reach_barrier("n0/0")
    core.respawn("n1/0")
    assert core.renew() == ["n0/0"]
    assert core.assigned == ["n0/0", successor]


def test_a_process_that_cannot_finish_its_round_is_replaced_without_respawn():
    core = running(nodes=2, respawn=False, min_world_size=1)
    core.fault("n0/0")
    core.fault("n1/0", FaultKind.BARRIER_LATE, error=RECOVERY_FAILED, in_collective=True)
    core.gone("n1/0", killed_by="blocked")
    core.reach_barrier("n0/0")
    core.renew()
    core.respawn("n1/0")
    assert (core.index, core.assigned) == (1, RANKS)


def test_a_process_that_is_spent_after_the_next_round_has_begun_becomes_a_hot_spare():
    core = running()
    core.silent("n1")
    core.settle()
    assert core.assigned == ["n0/0", "n2/0"]
    core.attach("n1")
    core.reach_barrier("n1/0")
    assert core.renew() == ["n1/0"]
    assert (core.phase, core.index, [spare.slot for spare in hot_spares(core.state)]) == (JobPhase.RUNNING, 1, ["n1/0"])


def drained(**settings):
    core = running(**settings)
    assert ask(core, Action.DRAIN, "host1") == ""
    leave(core, 8)
    core.reach_barrier(*RANKS)
    return core


def test_a_drained_slot_gets_no_new_process():
    core = drained()
    assert core.renew() == ["n0/0"]
    assert (core.assigned, core.state.budget.restarts) == (["n0/0", "n2/0"], 0)
    assert doomed(core) == ["n1/0"]
    assert core.order("n1").generations == {}


def test_a_drained_slot_gets_a_new_process_if_the_job_needs_it_after_all():
    core = drained(min_world_size=2)
    core.silent("n2")
    assert core.renew() == ["n0/0"]
    assert core.phase is JobPhase.PLANNING
    assert core.renew() == ["n1/0"]
    assert (core.index, core.assigned) == (1, RANKS)


def test_the_round_does_not_wait_for_a_slot_that_is_drained_during_its_renewal():
    core = failed(running())
    ask(core, Action.DRAIN, "host1")
    core.respawn("n0/0")
    assert (core.index, core.assigned) == (1, ["n0/0", "n2/0"])


def test_a_reload_replaces_each_process_once():
    core = running()
    assert ask(core, Action.RELOAD) == ""
    leave(core, 8)
    assert core.renew() == [*RANKS, "n2/0"]
    assert (core.index, core.assigned, core.state.budget.restarts, doomed(core)) == (1, RANKS, 0, [])


def test_a_stop_during_the_renewal_ends_the_job():
    core = failed(running())
    core.stop()
    assert core.phase is JobPhase.STOPPING
    assert core.ending[0] == 143
