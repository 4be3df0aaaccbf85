"""Timeouts that one run learns and the next run uses."""

import msgspec

from perdure.controller.core.job import Job
from perdure.controller.core.state.commands import KeepLimits
from perdure.controller.core.state.events import Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.config.section_limits import LearnedLimits, SeenTime, limits_in
from perdure.protocol.control.script_requests import CalculatedTimeouts
from perdure.protocol.faults import FaultKind
from perdure.protocol.messages.controller_agent import SectionTimes, SlotPhase
from perdure.protocol.settings import Settings

from .....mentions import Mentions
from ...harness import RANK, CoreHarness

LEARNS = msgspec.structs.replace(RANK, calc_ft_timeouts=True)


def see(core: CoreHarness, usual_s: float, *, world_size: int = 4) -> None:
    core.do(SectionTimes(world_size, (SeenTime("step", 16, usual_s, 0.0),)))


def finish(core: CoreHarness) -> None:
    core.returns(*core.states)
    for slot in core.states:
        core.report(slot, phase=SlotPhase.OUTSIDE, functions=1)
        core.gone(slot, 0)
    assert core.phase is JobPhase.ENDED


def kept(core: CoreHarness) -> tuple[LearnedLimits, ...]:
    found = [command.limits for command in core.commands if isinstance(command, KeepLimits)]
    return found[-1] if found else ()


def next_run(limits: tuple[LearnedLimits, ...], settings: Settings = LEARNS) -> CoreHarness:
    core = CoreHarness((2, 2), settings)
    core.job = Job()
    core.state = core.job.state
    core.do(Opened("job", 2, 1, 2, settings, limits=limits))
    return core.form()


def test_the_next_run_uses_the_learned_timeouts() -> None:
    core = CoreHarness((2, 2), LEARNS).form()
    assert core.order("n0").limits is None
    see(core, 2.0)
    see(core, 20.0)
    assert kept(core) == ()
    finish(core)
    (limits,) = kept(core)
    assert (limits.world_size, limits.limits["step"]) == (4, 100)
    assert core.logged("learned") == [Mentions("4 ranks", "step: 180 s -> 100 s", "20 s")]
    following = next_run((limits,))
    ordered = following.order("n1").limits
    assert ordered is not None
    assert ordered.applied_to(LEARNS).rank_section_timeouts == "setup=600,step=100,checkpointing=420"
    assert following.logged("limits") == ["timeouts learned by earlier runs with 4 ranks: step 100 s"]
    following.fault("n0/0")
    following.settle()
    assert len(following.logged("limits")) == 1, "they are the same in the next round"
    unasked = next_run((limits,), RANK)
    assert unasked.order("n1").limits is None


def test_measured_durations_survive_a_failover() -> None:
    """So do the timeouts that the run began with, even if the file has changed since."""
    core = CoreHarness((2, 2), LEARNS).form()
    see(core, 20.0)
    other = LearnedLimits("", 4, "", limits={"step": 1.0})
    core.do(Opened("job", 1, 2, 2, LEARNS, limits=(other,)))
    core.attach()
    finish(core)
    assert kept(core)[0].limits["step"] == 100
    again = Job()
    replayed = [command for now, event in core.journal for command in again.on(event, now)]
    assert [each.limits for each in replayed if isinstance(each, KeepLimits)] == [kept(core)]


def test_each_world_size_learns_separately() -> None:
    core = CoreHarness((2, 2), LEARNS).form()
    see(core, 20.0)
    see(core, 30.0, world_size=3)
    finish(core)
    assert {each.world_size: each.limits["step"] for each in kept(core)} == {3: 150, 4: 100}


def test_a_job_that_does_not_learn_writes_nothing() -> None:
    core = CoreHarness((2, 2)).form()
    see(core, 2.0)
    finish(core)
    assert kept(core) == ()


def test_a_hang_restores_the_configured_timeouts() -> None:
    """Short runs never reached an evaluation and halved the timeout each time. That must not end a long run."""
    limits = msgspec.structs.replace(limits_in(LEARNS, "", 4), limits={"rank_out_of_section_timeout": 75.0})
    core = next_run((limits,))
    assert core.order("n0").limits is not None
    core.fault("n0/0", FaultKind.SOFT_HANG)
    core.settle()
    assert (core.phase, core.index, core.order("n0").limits) == (JobPhase.RUNNING, 1, None)
    assert "switching to the configured timeouts" in core.logged("limits")[-1]


def test_calculated_timeouts_apply_once_all_ranks_have_sent_them_and_last_for_the_round() -> None:
    core = CoreHarness((2,), msgspec.structs.replace(RANK, rank_heartbeat_timeout=float("inf"))).form()
    core.do(CalculatedTimeouts(0, 0, {"rank_heartbeat_timeout": 40.0, "step": 0.1}))
    assert core.order("n0").limits is None
    core.do(CalculatedTimeouts(0, 1, {"rank_heartbeat_timeout": 20.0, "step": 0.1}))
    applied = core.order("n0").limits.applied_to(core.state.settings)
    assert (applied.rank_heartbeat_timeout, applied.section_timeouts["step"]) == (40.0, 5.0)
    assert applied.section_timeouts["setup"] == RANK.section_timeouts["setup"]
    core.do(CalculatedTimeouts(0, 1, {"step": 30.0}))
    assert core.order("n0").limits.limits["step"] == 30.0

    core.fault("n0/0", FaultKind.SOFT_HANG)
    core.settle()
    core.do(CalculatedTimeouts(0, 1, {"step": 90.0}))
    assert (core.index, core.order("n0").limits) == (1, None)
