"""A process that survives its kill costs its slot, and never the rest of the allocation."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.faults import FaultKind

from ...harness import RANK, CoreHarness
from ..failing_nodes import excluded, started


def with_stuck_rank(spares, **settings):
    """Return a job whose rank 2 has hung, and has been given up at `barrier_timeout`."""
    core = started(spares, min_world_size=4, **settings)
    core.fault("n1/0", FaultKind.HARD_HANG)
    core.reach_barrier("n0/0", "n0/1", "n1/1")
    core.wait()
    return core


def test_without_a_spare_the_job_asks_for_a_requeue_without_the_node():
    core = with_stuck_rank(spares=0)
    while core.phase is JobPhase.PLANNING:
        core.wait()
        assert core.now < 2 * core.settings.startup_timeout
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, {"n1"})
    assert "has not ended" in core.ending[1]


@pytest.mark.parametrize(("ends_late", "avoided"), [(False, {"n1"}), (True, set())])
def test_with_a_spare_the_slot_is_given_up_unless_its_process_ends_in_time(ends_late, avoided):
    core = with_stuck_rank(spares=1)
    core.enter(*core.assigned)
    if ends_late:
        core.gone("n1/0", killed_by="it hangs")
    core.now += core.settings.startup_timeout
    core.report("n0/0", step=50)
    assert (core.phase, excluded(core)) == (JobPhase.RUNNING, avoided)


def test_a_short_timeout_for_starts_does_not_limit_a_slow_exit():
    core = with_stuck_rank(spares=0, startup_timeout=30)
    while core.now < 400:
        core.wait()
    core.gone("n1/0", killed_by="it hangs")
    core.respawn("n1/0")
    assert (core.phase, excluded(core)) == (JobPhase.RUNNING, set())


def test_ending_processes_are_watched_in_an_order_that_a_replay_repeats():
    core = CoreHarness((8, 8), replace(RANK, respawn=True)).form()
    core.fault("n1/0", FaultKind.HARD_HANG)
    while not core.state.roster.ending:
        core.wait()
    slots = [record.slot for record in core.state.roster.ending]
    assert slots == sorted(core.states)
