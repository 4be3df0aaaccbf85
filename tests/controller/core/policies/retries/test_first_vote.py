"""Before a training's first complete vote, a failure after a long wait counts as a hang there, and is free twice."""

import pytest

from perdure.controller.core.job import Job
from perdure.controller.core.state.events import Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.faults import REFUSAL
from perdure.protocol.optional.parts import OptionalPart
from perdure.protocol.reports.first_vote import FirstVote
from perdure.protocol.settings import Settings

from .....mentions import Mentions
from ...harness import CoreHarness
from ...saves.chains import Element
from .test_optional_parts import hang_in_a_vote_through_the_store

NO_RESTARTS = Settings(num_in_job_restarts=0, num_job_retries_on_failure=0)
VOTE_OFF = (OptionalPart.STORE_VOTES,)


def wait(core, step=1):
    core.do(FirstVote(core.index, step, missing=(1,)))


def complete_vote(core):
    core.do(FirstVote(core.index, 1))


def time_out(core, error="TimeoutError"):
    core.fault(core.assigned[1], error=error)
    core.settle()


def use_missing_answer(core):
    time_out(core, "TypeError")


def exit_with_error(core):
    slot = core.assigned[1]
    core.gone(slot, 1)
    core.reach_barrier(core.assigned[0])
    core.respawn(slot)
    core.settle()


def hang(core):
    hang_in_a_vote_through_the_store(core, 1)


@pytest.mark.parametrize(
    "failures",
    [(time_out, time_out), (hang, hang), (exit_with_error,) * 2, (use_missing_answer,) * 2, (time_out, hang)],
)
@pytest.mark.parametrize(
    "settings", [Settings(), NO_RESTARTS, Settings(max_rank_faults=0, max_iterations=1)], ids=["usual", "0", "totals"]
)
def test_two_failures_after_a_long_wait_switch_the_vote_off_and_use_no_budget(failures, settings):
    core = CoreHarness((2,), settings).form()
    for fail in failures:
        assert core.order("n0").parts_off == ()
        wait(core)
        fail(core)
    assert (core.phase, core.index) == (JobPhase.RUNNING, 2)
    assert core.order("n0").parts_off == VOTE_OFF
    assert core.logged("switched_off") == [Mentions("step 1", "--rescue off")]
    assert core.state.budget.restarts == core.state.budget.rank_faults == 0


def test_one_warning_during_the_wait_names_the_vote_and_the_way_out():
    core = CoreHarness((2,)).form()
    wait(core)
    wait(core, step=2)
    assert core.logged("first_vote") == [Mentions("vote", "step 1", "rank 1", "--rescue off")]
    assert core.phase is JobPhase.RUNNING
    assert core.job.deadline() is None, "no time limit ends the wait"


@pytest.mark.parametrize("steps", [(1, 1, 1), (1, 2, 3)])
def test_a_third_failure_is_charged(steps):
    core = CoreHarness((2,), NO_RESTARTS).form()
    for step in steps:
        assert core.phase is JobPhase.RUNNING
        wait(core, step)
        time_out(core)
    assert core.ending == (ExitCode.BUDGET_SPENT, Mentions("num_in_job_restarts=0"))
    assert len(core.logged("switched_off")) == (len(set(steps)) == 1)


def test_a_failure_without_a_long_wait_in_its_own_round_is_charged():
    core = CoreHarness((2,)).form()
    wait(core)
    time_out(core)
    core.do(FirstVote(0, 1, missing=(1,)))  # a late report
    time_out(core)
    assert (core.state.budget.restarts, core.order("n0").parts_off) == (1, ())


def test_a_rank_that_was_only_slow_changes_nothing():
    core = CoreHarness((2,), NO_RESTARTS).form()
    wait(core)
    complete_vote(core)
    time_out(core)
    assert core.state.code == ExitCode.BUDGET_SPENT


def test_a_complete_vote_counts_for_all_later_rounds():
    core = CoreHarness((2,)).form()
    complete_vote(core)
    for _ in range(2):
        wait(core)
        time_out(core)
    assert (core.state.budget.restarts, core.order("n0").parts_off, core.logged("first_vote")) == (2, (), [])


def test_a_refusal_is_not_retried():
    core = CoreHarness((2,)).form()
    wait(core)
    time_out(core, REFUSAL)
    assert (core.index, core.state.code) == (0, ExitCode.FAILED)


def test_a_killed_rank_stays_the_root_cause():
    core = CoreHarness((2,), Settings(min_world_size=2)).form()
    for _ in range(2):
        wait(core)
        core.gone("n0/1")
        core.reach_barrier("n0/0")
        core.respawn("n0/1")
        core.settle()
    assert core.logged("recovered") == [Mentions("SIGKILL")] * 2


def fail_over(core):
    """Continue with a new controller that has only the journal."""
    core.job = Job()
    core.state = core.job.state
    for now, event in core.journal:
        core.job.on(event, now)
    core.do(Opened("job", 1, core.state.incarnation + 1, 1, core.settings))
    core.attach()


def test_a_failover_keeps_the_wait_and_the_count_of_free_restarts():
    core = CoreHarness((2,), NO_RESTARTS).form()
    for step in (1, 2, 3):
        assert core.phase is JobPhase.RUNNING
        wait(core, step)
        fail_over(core)
        time_out(core)
    assert core.state.code == ExitCode.BUDGET_SPENT


@pytest.mark.parametrize("has_voted", [False, True])
def test_a_later_job_knows_whether_the_training_has_completed_a_vote(has_voted):
    first = Element("", None).open()
    if has_voted:
        complete_vote(first)
    first.published(20)
    second = Element("", first.record).open()
    wait(second, 21)
    time_out(second)
    assert second.state.budget.rank_faults == has_voted
