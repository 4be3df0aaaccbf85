"""Rounds without progress: what counts as progress, the backoff, and how the job ends."""

from itertools import cycle, permutations

import msgspec
import pytest

from perdure.controller.core.state.budget import BACKOFF_LIMIT_S, FIRST_STEPS_S, FREE_SETUPS, LONG_ROUND_S
from perdure.controller.core.state.events import Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.faults import FaultKind
from perdure.protocol.messages.controller_agent import SlotPhase
from perdure.protocol.settings import Settings

from ..harness import RANK, CoreHarness
from ..harness_with_saves import LOCAL, SavingHarness

LIMIT = 10
TWO_ERRORS = ("a", "b")


def with_(**changes: object) -> Settings:
    return msgspec.structs.replace(RANK, **changes)


def fail(core: CoreHarness, place: str, kind: FaultKind = FaultKind.EXCEPTION, **fault: object) -> bool:
    """Fail one round at `place`. Return whether the job continues."""
    core.fault("n0/0", kind, place=place, message=f"ValueError: {place}", **fault)
    core.settle()
    return core.phase is JobPhase.RUNNING


def rounds_until_the_end(core: CoreHarness) -> int:
    """Alternate between two errors until the job ends. Return the number of rounds."""
    for number, place in enumerate(cycle(TWO_ERRORS), 1):
        if not fail(core, place):
            return number
        assert number < 50, "it never ended"
    raise AssertionError


def test_a_repeated_setup_uses_no_restart_unless_it_goes_on() -> None:
    core = CoreHarness((2,), with_(num_in_job_restarts=1, max_rank_faults=1)).form()
    core.report("n0/0", step=5)
    assert fail(core, "first")
    for _ in range(FREE_SETUPS):
        assert fail(core, "set-up", error="SetupRepeated")
    assert not fail(core, "set-up", error="SetupRepeated")


def test_different_failures_without_progress_end_the_job_and_are_counted() -> None:
    core = CoreHarness((2,)).form()
    core.report("n0/0", step=5)
    fail(core, "first")
    assert rounds_until_the_end(core) == LIMIT
    text = "10 restarts without a step beyond 5 or a new checkpoint (num_in_job_restarts=10)"
    assert core.ending == (93, f"{text}: 5x ValueError: a (rank 0), 5x ValueError: b (rank 0)")


@pytest.mark.parametrize("limit", [1, 3])
def test_the_limit_is_configurable(limit: int) -> None:
    core = CoreHarness((2,), with_(num_in_job_restarts=limit)).form()
    assert rounds_until_the_end(core) == 1 + limit


@pytest.mark.parametrize("kind", [FaultKind.EXCEPTION, FaultKind.SOFT_HANG])
def test_without_restarts_the_first_fault_ends_the_job_whatever_was_reached(kind: FaultKind) -> None:
    core = CoreHarness((2,), with_(num_in_job_restarts=0)).form()
    core.report("n0/0", step=5)
    assert not fail(core, "a", kind)
    assert core.ending[0] == 90
    assert core.ending[1] == f"{core.state.root_cause}; no restart is allowed (num_in_job_restarts=0)"


def test_a_lost_node_is_a_fault_where_no_restart_is_allowed() -> None:
    core = CoreHarness((1, 1), with_(num_in_job_restarts=0)).form()
    core.link_lost("n1")
    core.wait()
    core.settle()
    assert core.ending[0] == 90


def test_without_a_limit_the_job_restarts_with_backoff() -> None:
    core = CoreHarness((2,), with_(num_in_job_restarts=None)).form()
    for place in [*TWO_ERRORS] * 20:
        assert fail(core, place)
    began = core.now
    fail(core, "a")
    assert core.now - began == pytest.approx(BACKOFF_LIMIT_S, abs=0.1)


def test_many_different_causes_are_logged_in_one_line() -> None:
    core = CoreHarness((2,), with_(num_in_job_restarts=29)).form()
    for number in range(30):
        fail(core, f"pid {number} {'x' * 200}")
    code, reason = core.ending
    assert code == 93
    assert "14x others (rank 0)" in reason
    assert reason.endswith("13x other causes")
    assert reason.count("x" * 200) == 3, "only the most frequent causes are listed, each in full"


def test_a_hang_between_two_failures_changes_nothing() -> None:
    core = CoreHarness((2,)).form()
    rounds = 0
    while core.phase is JobPhase.RUNNING:
        rounds += 1
        core.fault("n0/0") if rounds % 2 else core.fault("n0/1", FaultKind.SOFT_HANG, stale_s=60.0)
        core.settle()
    assert (rounds, core.ending[0]) == (1 + LIMIT, 93)


def test_the_count_survives_a_failover() -> None:
    core = CoreHarness((2,)).form()
    for place in (*TWO_ERRORS, *TWO_ERRORS):
        fail(core, place)
    core.do(Opened("job", 1, 2, 0, core.settings))
    core.attach()
    assert rounds_until_the_end(core) == 1 + LIMIT - 4


def test_a_failover_restarts_the_backoff() -> None:
    core = CoreHarness((2,)).form()
    for place in (*TWO_ERRORS, *TWO_ERRORS):
        fail(core, place)
    core.fault("n0/0", place="other")
    core.reach_barrier("n0/0", "n0/1")
    assert core.phase is JobPhase.PLANNING
    core.do(Opened("job", 1, 2, 0, core.settings))
    core.attach()
    assert core.phase is JobPhase.PLANNING, "no round at once, however often controllers die"
    core.wait()
    assert core.phase is JobPhase.RUNNING


# ---- what is progress ---------------------------------------------------------------------------------------------


def test_a_higher_step_resets_the_count() -> None:
    core = CoreHarness((2,)).form()
    for number in range(30):
        if number % 9 == 0:
            core.report("n0/1", step=number)
        assert fail(core, TWO_ERRORS[number % 2])


def test_a_new_checkpoint_is_progress_even_without_pings() -> None:
    core = SavingHarness().open()
    for number in range(30):
        if number % 9 == 0:
            core.written(number + 1, LOCAL)
        assert fail(core, TWO_ERRORS[number % 2])


def test_saving_the_same_steps_in_every_round_is_not_progress() -> None:
    """The trainer starts at step 0 each time and ignores the checkpoint."""
    core = SavingHarness().open()
    rounds = 0
    while core.phase is JobPhase.RUNNING:
        rounds += 1
        core.written(10, LOCAL)
        core.written(20, LOCAL)
        fail(core, TWO_ERRORS[rounds % 2])
    assert (rounds, core.ending[0]) == (LIMIT + 1, 93)


def test_long_rounds_are_progress_whatever_their_steps() -> None:
    """The steps restart in every epoch, and the trainer saves its own checkpoints."""
    core = CoreHarness((2,)).form()
    core.report("n0/0", step=1000)
    for number in range(30):
        core.report("n0/0", step=number * 7 % 1000)
        core.now += LONG_ROUND_S
        assert fail(core, "x", kind=FaultKind.OOM, step=number * 7 % 1000)


def test_a_failure_at_the_same_step_after_long_rounds_is_the_same_failure() -> None:
    core = CoreHarness((2,)).form()
    rounds = 0
    while core.phase is JobPhase.RUNNING and rounds < 20:
        rounds += 1
        core.report("n0/0", step=1000)
        core.now += LONG_ROUND_S
        fail(core, "x")
    assert (rounds, core.ending[0]) == (3, 93)


def test_time_spent_in_a_hang_is_not_work() -> None:
    core = CoreHarness((2,)).form()
    rounds = 0
    while core.phase is JobPhase.RUNNING and rounds < 50:
        rounds += 1
        core.now += LONG_ROUND_S + FIRST_STEPS_S
        core.fault(f"n0/{rounds % 2}", FaultKind.SOFT_HANG, stale_s=LONG_ROUND_S, place=str(rounds % 2))
        core.settle()
    assert (rounds, core.ending[0]) == (1 + LIMIT, 93)


def test_a_second_function_counts_its_own_steps() -> None:
    core = CoreHarness((2,)).form()
    core.report("n0/0", step=1000)
    for place in (*TWO_ERRORS, *TWO_ERRORS):
        fail(core, place)
    core.returns("n0/0", "n0/1")
    for slot in ("n0/0", "n0/1"):
        core.report(slot, phase=SlotPhase.OUTSIDE)
    core.reach_barrier("n0/0", "n0/1")
    assert core.states["n0/0"].step == 1000, "the last report is of the first function"
    for slot in core.assigned:
        core.report(slot, phase=SlotPhase.RUNNING, round=core.index, port=0, step=-1)
    for number in range(30):
        core.report("n0/0", step=number)
        assert fail(core, "x"), f"step {4 + number} is further than any before it in this function"


def test_an_error_after_the_first_function_has_trained_is_retried() -> None:
    """An error that would end the job before its first step is retried at the start of the second function."""
    core = CoreHarness((2,)).form()
    core.report("n0/0", step=3)
    core.returns("n0/0", "n0/1")
    core.reach_barrier("n0/0", "n0/1")
    for slot in core.assigned:
        core.report(slot, phase=SlotPhase.RUNNING, round=core.index, port=0, step=-1)
    assert fail(core, "x", error="ImportError")


# ---- what is not the training's doing -----------------------------------------------------------------------------


def test_many_node_losses_before_the_first_step_are_not_counted() -> None:
    core = CoreHarness((1,) * 40).form()
    for number in range(39):
        core.link_lost(f"n{number}")
        core.wait()
        core.settle()
        assert core.phase is JobPhase.RUNNING, core.ending
    assert core.state.budget.restarts == 0


@pytest.mark.parametrize(("step", "ends"), [(5, True), (6, False)])
def test_progress_before_the_loss_of_a_node_ends_a_streak_of_failures(step: int, ends: bool) -> None:
    core = CoreHarness((1, 1)).form()
    for _ in range(2):
        core.report("n0/0", step=5)
        assert fail(core, "a")
    core.report("n0/0", step=step)
    core.link_lost("n1")
    core.wait()
    core.settle()
    core.report("n0/0", step=5)
    assert fail(core, "a") is not ends


def test_repeated_losses_of_the_same_node_are_counted() -> None:
    core = CoreHarness((1, 1), with_(num_in_job_restarts=3)).form()
    losses = 0
    while core.phase is JobPhase.RUNNING and losses < 20:
        losses += 1
        core.link_lost("n1")
        core.wait()
        core.settle()
        if core.phase is not JobPhase.RUNNING:
            break
        core.attach("n1")
        core.reach_barrier("n1/0")
        core.fault("n0/0", place=str(losses))  # the returned node takes part in the next round
        core.settle()
    assert core.ending[0] == 93


# ---- the backoff --------------------------------------------------------------------------------------------------


def test_the_backoff_grows_without_progress() -> None:
    core = CoreHarness((2,)).form()
    waits: list[float] = []
    for place in [*TWO_ERRORS] * 4 + ["a"]:
        before = core.now
        fail(core, place)
        waits.append(round(core.now - before, 1))
    assert waits == [0.0, 0.3, 1.0, 4.0, 10.0, 10.0, 10.0, 10.0, 10.0]
    assert ", 9999.0 ms of delay after repeated faults, 2.0 ms to start the round)" in core.logged("recovered")[-1]


def test_a_round_with_progress_is_followed_at_once() -> None:
    core = CoreHarness((2,)).form()
    for place in [*TWO_ERRORS] * 3:
        fail(core, place)
    core.report("n0/0", step=0)
    before = core.now
    fail(core, "a")
    assert core.now - before < 0.1
    assert "backoff" not in core.logged("recovered")[-1]


def test_a_backoff_is_never_longer_than_the_wait_for_processes() -> None:
    core = CoreHarness((2,), with_(barrier_timeout=1.0, num_in_job_restarts=None)).form()
    for place in [*TWO_ERRORS] * 8:
        before = core.now
        assert fail(core, place)
        assert core.now - before < 1.1


def test_a_stop_does_not_wait_for_a_backoff() -> None:
    core = CoreHarness((2,)).form()
    for place in (*TWO_ERRORS, *TWO_ERRORS):
        fail(core, place)
    core.fault("n0/0", place="other")
    core.reach_barrier("n0/0", "n0/1")
    assert core.phase is JobPhase.PLANNING
    core.stop()
    assert core.phase is JobPhase.STOPPING


# ---- order --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("order", list(permutations(("step", "save", "fault", "victim"))))
def test_the_order_of_reports_changes_neither_the_count_nor_the_next_round(order: tuple[str, ...]) -> None:
    """A round's progress may be reported before or after its failure."""
    core = SavingHarness().open()
    for place in "aca":
        fail(core, place)
    facts = {
        "step": lambda: core.report("n1/1", step=7),
        "save": lambda: core.written(5, LOCAL),
        "fault": lambda: core.fault("n0/0", place="b"),
        "victim": lambda: core.fault("n1/0", place="b", peer_error=True),
    }
    for name in order:
        facts[name]()
    core.settle()
    budget = core.state.budget
    assert (budget.restarts, budget.rounds_without_progress, budget.furthest_step, budget.saves) == (1, 0, 7, 1)
    assert (core.phase, core.index, core.resumed) == (JobPhase.RUNNING, 4, (5, "local"))
    assert not fail_until(core, LIMIT - 1)
    assert fail_until(core, 1)


def fail_until(core: CoreHarness, times: int) -> bool:
    """Fail repeatedly with different errors. Return whether the job ended."""
    for number in range(times):
        fail(core, TWO_ERRORS[number % 2])
    return core.phase is not JobPhase.RUNNING
