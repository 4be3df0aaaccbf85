"""When a failed job asks to be requeued, and what one attempt passes to the next."""

import msgspec
import pytest

from perdure.controller.core.state.budget import LONG_ROUND_S
from perdure.controller.core.state.events import Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.core.state.retries import AttemptCarryover
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.faults import FaultKind

from ..harness import RANK, CoreHarness
from ..harness_with_saves import DURABLE, SavingHarness

AGAIN = msgspec.structs.replace(RANK, num_job_retries_on_failure=2, num_in_job_restarts=0)
"""Each fault ends an attempt."""


def attempt(past: AttemptCarryover | None = None, layout: tuple[int, ...] = (2,), **knobs: object) -> CoreHarness:
    """The next attempt of a job, in its first round."""
    return CoreHarness(layout, msgspec.structs.replace(AGAIN, **knobs), past=past).form()


def end_of(core: CoreHarness, step: int, worked_s: float = 0.0) -> int:
    """Fail a rank at `step`. Return the job's exit code."""
    if step >= 0:
        core.report("n0/0", step=step)
    core.now += worked_s
    core.fault("n0/0", FaultKind.EXCEPTION, step=step)
    core.settle()
    return core.ending[0]


def codes_of(*steps: int, worked_s: float = 0.0) -> list[int]:
    """Run one attempt for each step, failing at that step, for as long as the job is requeued."""
    past, codes = AttemptCarryover(), list[int]()
    for step in steps:
        core = attempt(past)
        codes.append(end_of(core, step, worked_s))
        past = core.state.past
    return codes


def test_without_progress_the_job_is_requeued_up_to_the_limit() -> None:
    assert codes_of(-1, -1, -1) == [ExitCode.REQUEUE, ExitCode.REQUEUE, ExitCode.BUDGET_SPENT]
    assert codes_of(9, 9, 8) == [ExitCode.REQUEUE, ExitCode.REQUEUE, ExitCode.BUDGET_SPENT]


def test_a_job_that_makes_progress_is_always_requeued() -> None:
    assert codes_of(*range(0, 500, 10)) == [ExitCode.REQUEUE] * 50


def test_progress_resets_the_retry_count() -> None:
    again = ExitCode.REQUEUE
    assert codes_of(5, 5, 6, 6, 6) == [again, again, again, again, ExitCode.BUDGET_SPENT]


def test_hours_of_work_are_progress_even_without_steps() -> None:
    assert codes_of(*[-1] * 9, worked_s=LONG_ROUND_S) == [ExitCode.REQUEUE] * 9


def test_hours_of_work_that_end_at_the_same_step_are_not_progress() -> None:
    assert codes_of(7, 7, 7, worked_s=LONG_ROUND_S)[-1] == ExitCode.BUDGET_SPENT


def test_a_checkpoint_is_progress() -> None:
    core = SavingHarness((2,), msgspec.structs.replace(AGAIN, save="/save"))
    core.state.retries.follow(AttemptCarryover(retries=2, step=10))
    core.open().written(20, DURABLE)
    core.fault("n0/0")
    core.settle()
    assert core.ending[0] == ExitCode.REQUEUE
    assert core.state.past == AttemptCarryover(retries=1, step=20, edition=core.state.editions.current)


def test_the_reason_gives_the_retry_number_or_why_there_is_no_retry() -> None:
    first = attempt(AttemptCarryover(retries=1))
    end_of(first, -1)
    assert first.ending[1].endswith("; requesting a requeue: retry 2 of 2 (num_job_retries_on_failure)")
    last = attempt(first.state.past)
    end_of(last, -1)
    why = "retried 2 times without progress (num_job_retries_on_failure=2)"
    assert last.ending[1].endswith(f"; not requeuing: {why}")


def test_a_preemption_neither_counts_nor_resets_retries() -> None:
    core = attempt(AttemptCarryover(retries=1, step=100))
    core.gone("n0/1", 75)
    assert core.ending[0] == ExitCode.REQUEUE
    assert core.state.past == AttemptCarryover(retries=1, step=100, edition=core.state.editions.current)


def test_a_second_function_is_further_than_any_step_of_the_first() -> None:
    core = attempt(AttemptCarryover(retries=2, step=1000))
    core.returns("n0/0", "n0/1")
    assert core.state.past == AttemptCarryover(function=1, edition=core.state.editions.current)


# ---- failures that a requeue cannot fix -------------------------------------------------------------------------


def test_a_buggy_program_is_not_requeued() -> None:
    core = attempt(num_in_job_restarts=10)
    core.fault("n0/0", error="ImportError")
    core.settle()
    assert core.ending[0] == ExitCode.FAILED


@pytest.mark.parametrize(("slots", "code"), [(("n0/0",), ExitCode.REQUEUE), (("n0/0", "n0/1"), ExitCode.NO_PROGRESS)])
def test_a_failure_that_repeats_in_one_slot_is_requeued(slots: tuple[str, ...], code: ExitCode) -> None:
    core = attempt(num_in_job_restarts=10)
    core.report("n0/0", step=3)
    number = 0
    while core.phase is JobPhase.RUNNING:
        core.fault(slots[number % len(slots)], place="x", step=3)
        core.settle()
        number += 1
    assert (number, core.ending[0]) == (3, code)


def test_a_job_with_too_few_nodes_is_requeued() -> None:
    core = attempt(layout=(1, 1), num_in_job_restarts=10, min_world_size=2)
    core.link_lost("n1")
    while core.phase not in (JobPhase.STOPPING, JobPhase.ENDED):
        core.wait()
        core.settle()
    assert core.ending[0] == ExitCode.REQUEUE


def test_the_retry_count_survives_a_failover() -> None:
    core = attempt(AttemptCarryover(retries=2, step=50))
    core.do(Opened("job", 1, 2, 0, core.settings))
    core.attach()
    assert end_of(core, 50) == ExitCode.BUDGET_SPENT
