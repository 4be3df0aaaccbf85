"""Scripts that have read RANK, and hot spares that wait in their function."""

from msgspec.structs import replace

from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.messages.controller_agent import SlotPhase
from perdure.protocol.names import RESERVE
from perdure.protocol.reports.spares import SpareMode

from ...harness import RANK, CoreHarness


def with_two_spares():
    return CoreHarness((1, 1, 1, 1), replace(RANK, active_world_size=2)).form()


def test_the_round_waits_for_the_spare_that_starts_again_and_leaves_the_others_alone():
    core = with_two_spares()
    for slot, rank in {"n0/0": 0, "n1/0": 1, "n2/0": RESERVE, "n3/0": RESERVE}.items():
        core.report(slot, fixed_rank=rank)
    core.gone("n0/0")
    core.gate("n1/0")
    while not core.order("n2").start_ranks:
        core.wait()
    assert core.order("n2").start_ranks == {"n2/0": 0}
    core.now += 2 * core.settings.recovery_timeout
    core.gone("n2/0", killed_by="replaced")
    assert core.phase is JobPhase.PLANNING
    core.respawn("n2/0")
    assert (core.index, core.seats) == (1, ["n2/0", "n1/0"])
    core.enter(*core.seats)
    assert "delay after repeated faults" not in core.logged("recovered")[-1]
    assert not any(core.order(agent).kill or core.order(agent).start_ranks for agent in ("n1", "n2", "n3"))


def released():
    core = with_two_spares()
    for slot in core.states:
        core.report(slot, spare_mode=SpareMode.WAITS)
    core.returns(*core.seats)
    for slot in core.seats:
        core.report(slot, phase=SlotPhase.OUTSIDE, functions=1)
    return core


def test_the_job_ends_with_its_ranks_although_a_spare_is_still_starting():
    core = released()
    core.report("n3/0", generation=2, phase=SlotPhase.STARTING)
    for slot in core.seats:
        core.gone(slot, 0)
    assert core.ending == (0, "completed")
    core.gone("n2/0", 16)
    assert core.ending == (0, "completed")


def test_a_spare_that_is_slow_or_fails_between_two_functions_does_not_concern_the_job():
    core = released()
    for slot in core.seats:
        core.report(slot, phase=SlotPhase.AT_BARRIER)
    assert (core.phase, core.index) == (JobPhase.RUNNING, 1)
    core.enter(*core.seats)
    core.report("n2/0", phase=SlotPhase.OUTSIDE, functions=1)
    core.gone("n2/0", 1)
    core.returns(*core.seats)
    for slot in core.seats:
        core.gone(slot, 0)
    assert core.ending == (0, "completed")
