"""The setup timeout, and which ranks are covered by the long work of other ranks."""

from dataclasses import replace

import msgspec
import pytest

from perdure.protocol.config.given_sections import as_fields
from perdure.protocol.messages.controller_agent import Activity
from perdure.protocol.settings import OFF, Settings
from perdure.worker_runtime.agent.machine.hang import Limits, RankProgress, RankSection, check_hang

from .long_work import LIMITS, NOW, is_covered, sampled

WAITING = RankProgress(auto=960, ping=960, pause_until=0, entered=1, collective=NOW)
PAUSED = RankProgress(auto=NOW, ping=960, pause_until=2000, entered=1, pause_max_s=1040)
IN_SECTION = RankProgress(auto=960, ping=960, pause_until=0, entered=1, sections=(RankSection("step", 960),))
IN_SETUP = RankProgress(auto=600, ping=None, pause_until=0, entered=600)


def interrupted_at(progress, limits=LIMITS):
    return next((now for now in range(3000) if check_hang(progress, now, limits, with_ping=True).soft), OFF)


def test_the_setup_timeout_applies_until_the_first_ping():
    starting = RankProgress(auto=10, ping=None, pause_until=0, entered=10)
    assert interrupted_at(starting) == 610
    assert not check_hang(starting, 639, LIMITS, with_ping=True).hard
    assert check_hang(starting, 640, LIMITS, with_ping=True).hard
    assert interrupted_at(replace(starting, ping=10)) == 70
    assert interrupted_at(replace(starting, pause_until=100)) == 700
    assert interrupted_at(replace(starting, stopped=True)) == 70
    assert interrupted_at(replace(starting, pause_until=100, pause_max_s=90)) == 160, "the pause has expired"


def test_a_function_that_never_pings_has_the_soft_timeout_after_setup():
    assert interrupted_at(RankProgress(auto=1e9, ping=None, pause_until=0, entered=10)) == OFF
    assert interrupted_at(RankProgress(auto=2000, ping=None, pause_until=0, entered=10)) == 2060
    assert interrupted_at(RankProgress(auto=2000, ping=None, pause_until=1990, left=1990, entered=10)) == 2060


def test_the_out_of_section_timeout_applies_before_the_first_section_only_if_it_is_set():
    is_set = Limits(Settings(), given=["rank_out_of_section_timeout"])
    client = RankProgress(auto=None, ping=None, pause_until=0, watched=10)
    function = RankProgress(auto=10, ping=None, pause_until=0, entered=10)
    assert (interrupted_at(client), interrupted_at(client, is_set)) == (1810, 310)
    assert (interrupted_at(function), interrupted_at(function, is_set)) == (610, 310)
    assert interrupted_at(replace(function, auto=1e9), is_set) == OFF
    both = msgspec.structs.replace(Settings(), rank_section_timeouts="setup=900", given_sections="setup=900")
    assert interrupted_at(function, Limits(both, given=["rank_out_of_section_timeout"])) == 910


@pytest.mark.parametrize("worker", [PAUSED, replace(PAUSED, pause_until=980, pause_max_s=0), IN_SECTION, IN_SETUP])
def test_long_work_covers_only_ranks_that_wait_in_a_collective(worker):
    assert is_covered(WAITING, worker)
    assert not is_covered(replace(WAITING, collective=None), worker)
    assert not is_covered(replace(WAITING, collective=960), worker), "a frozen process is not probed any more"


@pytest.mark.parametrize(
    "other",
    [
        replace(PAUSED, ping=900, pause_until=930),
        replace(PAUSED, ping=990, pause_until=980, pause_max_s=0),
        replace(PAUSED, auto=960, collective=NOW),
        replace(IN_SECTION, sections=(RankSection("step", 800),)),
        replace(IN_SECTION, collective=NOW),
        replace(IN_SETUP, auto=NOW, entered=300),
        replace(WAITING, auto=NOW, ping=NOW, collective=None),
    ],
)
def test_expired_blocked_or_undeclared_work_covers_no_rank(other):
    assert not is_covered(WAITING, other)


def test_setup_does_not_extend_the_setup_of_other_ranks():
    waiting = replace(IN_SETUP, collective=NOW)
    assert not is_covered(waiting, IN_SETUP)
    assert is_covered(waiting, PAUSED)


def test_work_on_another_node_counts_and_is_assumed_without_a_controller():
    assert not is_covered(WAITING, world_size=2)
    assert is_covered(WAITING, world_size=2, work=Activity.DECLARED)
    assert is_covered(WAITING, world_size=2, connected=False)
    assert not is_covered(WAITING, connected=False)


def test_nothing_is_reported_until_a_rank_has_used_half_of_its_timeout():
    assert sampled(replace(WAITING, auto=980, ping=980), PAUSED)[1] == []
    slots, (report,) = sampled(WAITING, PAUSED, waiting=True)
    assert report.slots == tuple(local.state for local in slots)
    assert [state.activity for state in report.slots] == [Activity.WAITING, Activity.DECLARED]


def test_a_gpu_rank_that_holds_the_gil_may_be_waiting_for_long_work():
    silent = replace(WAITING, collective=None, runtime_ran=960, uses_nccl=True)
    assert is_covered(silent, PAUSED)
    assert not is_covered(silent, silent)
    assert not is_covered(replace(silent, uses_nccl=False), PAUSED)
    assert not is_covered(replace(silent, stopped=True), PAUSED)
    assert is_covered(WAITING, replace(PAUSED, auto=960, runtime_ran=960, uses_nccl=True)), "its own pause still counts"


FIRST_STEP = RankProgress(auto=100, ping=None, pause_until=0, entered=1, active=100, steps_began=100, pass_limit_s=1800)
WITH_FT = replace(FIRST_STEP, sections=(RankSection("setup", 100, before=0),))


def after_a_deadlock(sections=None, first_step_s=30):
    settings = Settings(**as_fields({"rank_section_timeouts": sections} if sections else {}))
    return Limits(settings, first_step_s=first_step_s)


@pytest.mark.parametrize("progress", [FIRST_STEP, WITH_FT])
def test_a_first_step_that_has_had_a_deadlock_gets_the_shorter_timeout(progress):
    assert interrupted_at(progress) == 1900
    assert interrupted_at(progress, after_a_deadlock()) == 190
    assert interrupted_at(replace(progress, active=150), after_a_deadlock()) == 190, "a pass does not extend it"
    assert interrupted_at(progress, after_a_deadlock("setup=600")) == 190, "the value of Bridge's guide"
    assert interrupted_at(progress, after_a_deadlock(first_step_s=9000)) == 1900


@pytest.mark.parametrize("progress", [FIRST_STEP, WITH_FT])
def test_the_timeout_after_a_deadlock_spares_the_setup_a_pause_and_the_users_limits(progress):
    assert interrupted_at(replace(progress, steps_began=None), after_a_deadlock()) == 1900
    assert interrupted_at(replace(progress, pause_until=500, pause_max_s=400), after_a_deadlock()) == 590
    assert interrupted_at(progress, after_a_deadlock("setup=1000")) == 1900
    assert interrupted_at(progress, after_a_deadlock("step=300")) == 400
