"""How long before its time limit a job begins to stop."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.saves.tracking import lead_time
from perdure.controller.core.saves.tracking.lead_time import Pace
from perdure.controller.core.state.events import CLOCK, AllocationEnds, StopAsked
from perdure.controller.core.state.phase import ENDING, JobPhase
from perdure.protocol.control.script_requests import (
    CommandLimits,
    FrameworkCheckpoint,
    FrameworkSave,
    OwnCheckpointsDeclared,
    PlannedSteps,
    TrainingPhase,
)

from ...harness import RANK, CoreHarness
from ..slow_job import SlowJob

LIMIT = StopAsked(75, "the job is near its time limit", CLOCK)
FOUR_HOURS = 4 * 3600.0
TRAINING = Pace(step=100, step_s=10.0)


def lead_s(core, total_s=FOUR_HOURS, left_s=None, pace=TRAINING):
    if left_s is None:
        left_s = total_s - core.state.age_s
    return lead_time.before_limit_s(core.state, total_s, left_s, pace)


def framework(past=None, **settings):
    """Return a job whose framework writes the checkpoints."""
    core = CoreHarness((1, 1), replace(RANK, num_job_retries_on_failure=2, **settings), past=past).form()
    core.do(OwnCheckpointsDeclared(0, new_processes=True))
    return core


def stop(core, left_s):
    core.do(AllocationEnds(left_s))
    core.do(LIMIT)
    for slot in core.assigned:
        core.passed(slot, 9)


@pytest.mark.parametrize(("total_s", "expected"), [(FOUR_HOURS, 600), (1000, 200)])
def test_an_unmeasured_save_gets_save_timeout_or_a_fifth_of_the_allocation(total_s, expected):
    assert lead_s(SlowJob(), total_s) == lead_s(framework(), total_s) == expected


def test_the_stop_may_use_all_of_that_time_without_reports_of_progress():
    core = framework()
    stop(core, 600)
    began = core.now
    core.wait()
    assert core.phase in ENDING
    assert core.now - began == pytest.approx(594, abs=1)


def test_a_job_without_tracked_checkpoints_and_one_with_preempt_time_train_on():
    assert lead_s(CoreHarness().form()) == 0
    given = SlowJob()
    given.state.sources = {"preempt_time": "--preempt-time"}
    assert lead_s(given) == 0


@pytest.mark.parametrize(("last_step", "expected"), [(154, 0), (155, 600)])
def test_a_job_trains_on_if_its_remaining_steps_fit(last_step, expected):
    job = SlowJob()
    job.do(PlannedSteps(0, last_step))
    assert lead_s(job, left_s=600) == expected


def test_a_job_gets_the_chance_of_a_first_step_unless_it_would_not_report_that():
    job = SlowJob()
    assert lead_s(job, pace=None) == 600
    job.do(TrainingPhase(0, has_ended=False))
    assert lead_s(job, pace=None) == 0


def test_a_short_measurement_replaces_that_time_in_the_next_attempts_too():
    core = framework()
    core.do(FrameworkCheckpoint(10, 0, seconds=2.0))
    assert lead_s(core) == lead_s(framework(framework(core.state.past).state.past.of_stops)) == 3


def test_a_frameworks_save_is_followed_by_its_step():
    core = framework()
    core.state.risk.latest.step_s = 30.0
    core.do(FrameworkCheckpoint(10, 0, seconds=30.0))
    assert lead_s(core) == 90


def test_a_standby_checkpoint_does_not_measure_the_frameworks_save():
    job = SlowJob()
    job.do(CommandLimits(0, saves_itself=True))
    job.writes(10, 20)
    assert lead_s(job) == lead_s(framework(job.state.past)) == 600


def test_a_save_that_is_still_running_lengthens_the_lead():
    job = SlowJob(preempt_time=30.0)
    job.do(FrameworkSave(10, 0, "/run"))
    job.sleep(100)
    assert lead_s(job) == pytest.approx(150, abs=1)


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize(("settings", "left_s", "expected"), [({"preempt_time": 8.0}, 8, 600), ({}, 600, 1188)])
def test_an_unfinished_stop_lengthens_the_next_attempts_lead(settings, left_s, expected, is_killed):
    core = framework(**settings)
    stop(core, left_s)
    while not is_killed and core.phase is JobPhase.RUNNING:
        core.wait()
    following = framework(core.state.past, **settings)
    following.do(PlannedSteps(0, 101))
    assert lead_s(following) == pytest.approx(expected, abs=1)


def test_only_a_finished_stop_replaces_the_time_of_an_unfinished_one():
    first = framework()
    stop(first, 600)
    second = framework(first.state.past)
    second.do(FrameworkCheckpoint(5, 0, seconds=10.0))
    assert lead_s(second) == pytest.approx(1188, abs=1)
    stop(second, 1188)
    second.do(FrameworkCheckpoint(10, 0, seconds=10.0), after_s=700)
    assert lead_s(framework(second.state.past)) == pytest.approx(1050, abs=1)


def test_a_stop_that_finishes_or_is_cut_short_leaves_the_measurement_alone():
    for finish in (FrameworkCheckpoint(10, 0, seconds=2.0), None):
        core = framework()
        stop(core, 600)
        if finish is None:
            core.stop_at_once()
        else:
            core.do(finish)
        assert core.state.past.unfinished_stop_s == 0
