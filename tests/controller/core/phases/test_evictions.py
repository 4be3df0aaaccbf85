"""SIGTERM to some agents drains their nodes, and a job that is too small waits for a replacement."""

import msgspec
import pytest

from perdure.controller.core.phases.evictions import GATHER_S
from perdure.controller.core.state.events import Opened, StopAsked
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.messages.controller_agent import Phase, SlotPhase, SlotState

from ..harness import RANK, CoreHarness

FIXED = msgspec.structs.replace(RANK, min_world_size=2, replacement_timeout=300.0)


def evict(core, *agents):
    for agent in agents:
        core.do(StopAsked(143, f"SIGTERM to agent {agent}", agent, drains=True))


def stop_ranks(core):
    assigned = core.assigned
    for slot in assigned:
        core.passed(slot, 7)
    core.returns(*assigned, left=True)
    core.reach_barrier(*assigned)


def leave(core, agent):
    core.gone(f"{agent}/0", -15, killed_by="evicted")
    core.link_lost(agent)


def replace(core, agent):
    slot = f"{agent}/0"
    core.processes[agent] += 100
    core.states[slot] = SlotState(slot, 0, 1, SlotPhase.STARTING)
    core.attach(agent)


def test_an_evicted_node_is_drained_and_the_job_shrinks():
    core = CoreHarness((1, 1, 1)).form()
    evict(core, "n1")
    assert not core.order("n0").hold, "the other agents may be about to get the signal too"
    before = core.now
    core.wait()
    assert core.now == pytest.approx(before + GATHER_S)
    assert (core.order("n0").hold, core.order("n0").ends, core.order("n1").drained) == (True, False, True)
    stop_ranks(core)
    assert (core.index, core.assigned) == (1, ["n0/0", "n2/0"])
    assert [kill.planned for kill in core.order("n1").kill] == [True]
    assert core.state.budget.rank_faults == 0


@pytest.mark.parametrize("is_slow", [False, True])
def test_sigterm_to_all_agents_stops_the_job(is_slow):
    core = CoreHarness((1, 1), FIXED).form()
    evict(core, "n1")
    if is_slow:
        core.wait()
    evict(core, "n0")
    assert core.order("n0").ends
    assert core.order("n1").ends
    assert bool(core.logged("planned")) == is_slow
    for slot in core.assigned:
        core.passed(slot, 7)
    core.returns(*core.assigned, left=True)
    for slot in core.assigned:
        core.report(slot, phase=SlotPhase.OUTSIDE)
        core.gone(slot, 0)
    assert (core.ending[0], core.index) == (ExitCode.TERMINATED, 0)


def test_the_survivors_wait_for_the_replacement_of_an_evicted_node():
    core = CoreHarness((1, 1), FIXED).form()
    evict(core, "n0")
    core.wait()
    stop_ranks(core)
    assert core.order("n0").kill, "the node must be released before a replacement can start"
    leave(core, "n0")
    assert core.phase is JobPhase.PLANNING
    assert not core.order("n1").kill
    (waiting,) = core.logged("replacement")
    assert "300 s (replacement_timeout) for 1 node to replace n0" in waiting
    replace(core, "n0")
    core.reach_barrier("n0/0")
    assert (core.index, core.assigned) == (1, ["n0/0", "n1/0"])
    assert core.order("n1").assignments[0].generation == 1
    assert not core.order("n0").drained


def lose(core, agent):
    core.silent(agent)
    core.settle()


def test_a_job_ends_if_no_replacement_joins_in_time():
    core = CoreHarness((1, 1), FIXED).form()
    lose(core, "n1")
    since = core.now
    while core.phase is JobPhase.PLANNING:
        core.wait()
    code, reason = core.ending
    assert (code, core.now) == (ExitCode.WORLD_TOO_SMALL, pytest.approx(since + 300, abs=0.1))
    assert "no replacement node joined within 300 s" in reason


def test_a_replacement_may_still_be_starting_at_the_deadline_and_each_loss_gets_the_full_time():
    core = CoreHarness((1, 1), FIXED).form()
    lose(core, "n1")
    core.now += 299
    replace(core, "n1")
    core.wait()
    assert core.state.replacement_is_late
    core.reach_barrier("n1/0")
    core.enter(*core.assigned)
    lose(core, "n1")
    assert (core.index, core.phase, len(core.logged("replacement"))) == (1, JobPhase.PLANNING, 2)


def test_the_wait_and_an_eviction_outlast_a_failover():
    core = CoreHarness((1, 1), FIXED).form()
    evict(core, "n1")
    core.do(Opened("job", 1, 2, 2, FIXED))
    core.attach()
    evict(core, "n1")
    stop_ranks(core)
    leave(core, "n1")
    core.do(Opened("job", 1, 3, 2, FIXED))
    core.attach("n0")
    assert len(core.logged("planned")) == 1
    while core.phase is JobPhase.PLANNING:
        core.wait()
    assert "no replacement node joined" in core.ending[1]


def test_no_node_is_awaited_if_only_a_process_is_missing():
    core = CoreHarness((1, 1), FIXED).form()
    core.gone("n1/0")
    core.settle()
    assert core.ending[0] == ExitCode.WORLD_TOO_SMALL


def test_a_job_that_can_neither_shrink_nor_wait_saves_and_stops():
    core = CoreHarness((1, 1), msgspec.structs.replace(FIXED, replacement_timeout=0.0)).form()
    evict(core, "n1")
    core.wait()
    assert core.order("n0").ends
    assert "cannot be drained: 1 healthy rank is left" in core.logged("stopping")[0]


def test_evicting_hot_spares_restarts_nothing():
    core = CoreHarness((1, 1, 1), msgspec.structs.replace(RANK, active_world_size=2)).form()
    evict(core, "n2")
    core.wait()
    assert core.order("n2").drained
    assert core.order("n2").kill
    leave(core, "n2")
    assert (core.index, core.phase, core.order("n0").hold) == (0, JobPhase.RUNNING, False)


def test_a_node_that_is_evicted_before_the_first_round_is_awaited_again():
    core = CoreHarness((1, 1), FIXED)
    core.attach()
    evict(core, "n1")
    core.wait()
    assert (core.order("n1").phase, core.order("n1").drained) == (Phase.HOLD, True)
    core.reach_barrier("n0/0")
    core.gone("n1/0", 0)
    core.link_lost("n1")
    assert core.phase is JobPhase.FORMING
    replace(core, "n1")
    core.reach_barrier("n1/0")
    assert core.assigned == ["n0/0", "n1/0"]


def test_an_unmodified_script_that_exits_with_0_on_sigterm_is_not_complete():
    core = CoreHarness((1, 1))
    core.states = {slot: msgspec.structs.replace(state, plain=True) for slot, state in core.states.items()}
    core.form()
    evict(core, "n1")
    core.wait()
    core.returns("n0/0")
    core.report("n1/0", phase=SlotPhase.RETURNED, exit_code=-15)
    assert (core.phase, core.logged("fault"), core.logged("complete")) == (JobPhase.PLANNING, [], [])


@pytest.mark.parametrize(("is_evictable", "drains"), [(True, True), (False, False)])
def test_under_slurm_the_controllers_own_sigterm_drains_an_evictable_node(is_evictable, drains):
    core = CoreHarness((1, 1, 1)).form()
    state = core.job.state
    state.is_in_slurm = True
    state.node = state.roster.agents["n0"].node
    state.roster.agents["n0"].is_evictable = is_evictable
    core.do(StopAsked(143, "SIGTERM to the controller", drains=True))
    evict(core, "n0")
    core.wait()
    assert (state.stop.request is None) == drains
    assert core.order("n0").drained == drains
