"""An attempt that reaches its time limit without storing a new step counts as a retry."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.state.events import CLOCK, AllocationEnds, Attached, SlurmAnswered, StopAsked
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.core.state.retries import AttemptCarryover
from perdure.protocol.control.script_requests import FrameworkCheckpoint, FrameworkSave
from perdure.protocol.reports.slurm_job import SlurmJobState

from .....mentions import Mentions
from ...harness import RANK, CoreHarness
from ...saves.slow_job import SlowJob

LIMIT = StopAsked(75, "the job is near its time limit", CLOCK)
PREEMPTED = SlurmJobState("RUNNING", is_preempted=True, left_s=30.0)
TWO_BEFORE = AttemptCarryover(unstored_stops=2)


def attempt(past=None, **settings):
    """Return a job under Slurm, whose framework saves to a directory of its own."""
    usual = {"num_job_retries_on_failure": 2, "trainer_save_dir": "/run"}
    core = CoreHarness((1, 1), replace(RANK, **usual | settings), past=past)
    core.state.is_in_slurm = True
    core.state.is_requeued = True
    return core


def end_stop(core):
    while core.phase not in (JobPhase.STOPPING, JobPhase.ENDED):
        core.wait()
    return core.state.code


def signal(core, code, answer):
    core.do(StopAsked(code, f"signal {code}", "n0"))
    core.do(SlurmAnswered(code, answer))


def test_a_launch_by_a_person_trains_although_the_limit_was_passed():
    core = attempt(AttemptCarryover(unstored_stops=3))
    core.state.is_requeued = False
    assert core.form().phase is JobPhase.RUNNING


def test_the_third_attempt_in_a_row_ends_the_job():
    past = None
    codes = []
    for _ in range(3):
        core = attempt(past).form()
        core.do(FrameworkCheckpoint(100, 0))  # only loaded
        core.do(LIMIT)
        codes.append(end_stop(core))
        past = core.state.past
    assert codes == [75, 75, 99]
    assert core.state.reason == Mentions("time limit", "3 attempts", "num_job_retries_on_failure=2")


@pytest.mark.parametrize(("saved_step", "code", "count"), [(101, 75, 0), (100, 99, 3)])
def test_only_a_new_step_resets_the_count(saved_step, code, count):
    core = attempt(TWO_BEFORE).form()
    core.do(FrameworkCheckpoint(100, 0))
    core.do(LIMIT)
    core.do(FrameworkCheckpoint(saved_step, 0, seconds=1.0))
    assert (end_stop(core), core.state.past.unstored_stops) == (code, count)


@pytest.mark.parametrize(("until_s", "count"), [(None, 0), (20, 1)])
def test_perdures_own_checkpoint_counts_once_it_is_committed(until_s, count):
    job = SlowJob()
    job.stops_after(10, LIMIT)
    job.writes(10, 40, until_s)
    assert job.state.past.unstored_stops == count


def test_a_start_that_outlasts_the_limit_counts():
    core = attempt(TWO_BEFORE, trainer_save_dir=None)
    core.do(Attached(core.hello("n0", framework="megatron")))
    core.do(LIMIT)
    assert core.state.code == 99


def test_an_attempt_counts_before_slurm_kills_it_and_the_next_one_applies_the_limit():
    killed = attempt(TWO_BEFORE).form()
    killed.do(LIMIT)
    assert killed.phase is JobPhase.RUNNING
    core = attempt(killed.state.past)
    core.attach()
    assert core.ending == (99, Mentions("not trying again", "3 attempts"))


def test_an_allocation_that_ends_without_a_stop_counts():
    core = attempt().form()
    core.do(AllocationEnds(100.0))
    assert core.state.past.unstored_stops == 0
    core.do(AllocationEnds(2.0))
    assert core.state.past.unstored_stops == 1


@pytest.mark.parametrize(
    ("code", "answer", "count"),
    [
        (75, SlurmJobState("RUNNING", left_s=100.0), 1),
        (143, SlurmJobState("COMPLETING", "TimeLimit"), 1),
        (143, None, 1),
        (143, SlurmJobState("CANCELLED"), 0),
        (75, SlurmJobState("RUNNING", left_s=100_000.0), 0),
    ],
)
def test_a_signal_counts_if_it_is_that_of_the_time_limit(code, answer, count):
    core = attempt().form()
    core.do(AllocationEnds(10.0))
    core.now += 10
    signal(core, code, answer)
    assert core.state.past.of_stops.unstored_stops == count


@pytest.mark.parametrize("code", [75, 143])
def test_a_preemption_never_counts(code):
    core = attempt(TWO_BEFORE).form()
    core.do(FrameworkSave(20, 0, "/run", error="No space left on device"))
    signal(core, code, PREEMPTED)
    core.do(AllocationEnds(2.0))
    core.do(LIMIT)  # the preemption has moved the end of the allocation
    assert (end_stop(core), core.state.past.unstored_stops) == (code, 2)


def test_a_preemption_during_the_stop_for_the_limit_does_not_count():
    core = attempt(TWO_BEFORE).form()
    core.do(LIMIT)
    signal(core, 143, PREEMPTED)
    assert (end_stop(core), core.state.past.unstored_stops) == (143, 2)


@pytest.mark.parametrize("save", [None, "/unused"])
def test_a_script_that_may_save_without_a_report_is_always_requeued(save):
    core = attempt(TWO_BEFORE, trainer_save_dir=None).form()
    core.state.settings = replace(core.state.settings, save=save)
    core.do(LIMIT)
    for slot in core.assigned:
        core.passed(slot, 50)
    assert (end_stop(core), core.state.past.unstored_stops) == (75, 2)
