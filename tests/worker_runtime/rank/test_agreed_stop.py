"""Tests `Round.should_stop`: holding, releasing and interrupting a real trainer, and the race with the report."""

import signal
import sys
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace

import msgspec
import pytest

from perdure.protocol.checkpoints import Resume, SaveId
from perdure.protocol.messages.agent_rank import (
    AwaitsSave,
    Enter,
    Entered,
    HoldSteps,
    Interrupt,
    Passed,
    Raised,
    Ready,
    Returned,
    StopAt,
)
from perdure.protocol.names import NO_ROUND
from perdure.protocol.settings import Settings
from perdure.worker_runtime.rank.interrupts.agreed_stop import AgreedStop, StopPhase
from perdure.worker_runtime.rank.round_run import last_step_of

from ..harness import Rank, trainer

ASKS = """
    @perdure.resilient
    def train(round):
        if round.index == 0:
            for step in range(10**9):
                round.ping(step)
                if round.should_stop(step):
                    return step
        return "again"
    print(train())
    """
"""Steps of a few microseconds each."""


def hold(rank: Rank, index: int = 0) -> int:
    rank.send(HoldSteps(index))
    passed = rank.expect(Passed, 5)
    assert passed.round == index
    return passed.step


def wait_blocked(rank: Rank, step: int) -> None:
    """Wait until the rank is blocked in `should_stop`. It may have reported a `step` that it was only about to pass."""
    end = time.monotonic() + 60
    while rank.page.read().pause_until_ns < time.monotonic_ns():
        assert time.monotonic() < end, "the rank does not wait"
    assert rank.page.read().step in (step, step + 1)


def test_a_held_rank_waits_and_stops_after_the_agreed_step() -> None:
    with trainer(ASKS) as rank:
        rank.start()
        rank.wait_page(100)
        passed = hold(rank)
        wait_blocked(rank, passed)
        assert hold(rank) == passed, "the same answer, if it is asked again"
        rank.send(StopAt(0, passed + 20_000))
        assert rank.expect(Returned) == Returned(0, left=True)
        assert rank.finish()[:2] == (0, f"{passed + 20_000}\n")


def test_a_rank_stops_immediately_if_the_agreed_step_is_its_next() -> None:
    with trainer(ASKS) as rank:
        rank.start()
        rank.wait_page(100)
        passed = hold(rank)
        rank.send(StopAt(0, passed + 1))
        rank.expect(Returned)
        assert rank.finish()[:2] == (0, f"{passed + 1}\n")


def test_a_rank_that_never_asked_has_passed_no_step() -> None:
    with trainer("""
        import signal
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR2})
        @perdure.resilient
        def train(round):
            round.ping(7)
            signal.sigwait({signal.SIGUSR2})
            return round.should_stop(0)
        print(train())
        """) as rank:
        rank.start()
        rank.wait_page(7)
        assert hold(rank) == -1
        rank.send(StopAt(0, 0))
        rank.process.send_signal(signal.SIGUSR2)
        assert rank.expect(AwaitsSave).step == 0
        rank.expect(Returned)
        assert rank.finish()[:2] == (0, "True\n")


def test_a_rank_in_its_first_step_has_passed_the_step_that_it_resumed_after() -> None:
    with trainer("""
        import signal
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR2})
        @perdure.resilient
        def train(round):
            round.resumed_after(7)
            round.ping(8)
            signal.sigwait({signal.SIGUSR2})
            return round.should_stop(8)
        print(train())
        """) as rank:
        rank.start()
        rank.wait_page(8)
        assert hold(rank) == 7
        rank.send(StopAt(0, 8))
        rank.process.send_signal(signal.SIGUSR2)
        rank.expect(Returned)
        assert rank.finish()[:2] == (0, "True\n")


def test_an_interrupt_while_held_ends_the_round() -> None:
    with trainer(ASKS) as rank:
        rank.start()
        rank.wait_page(100)
        wait_blocked(rank, hold(rank))
        began = time.monotonic()
        ready = rank.interrupt(deadline_s=10)
        assert time.monotonic() - began < 5.0
        assert ready.fault is None
        assert ready.swallowed == ()
        rank.enter(1, port=ready.port)
        rank.expect(Entered)
        rank.expect(Returned)
        assert rank.finish()[:2] == (0, "again\n")


def test_a_job_that_ends_while_held_ends_the_process() -> None:
    with trainer(ASKS) as rank:
        rank.start()
        rank.wait_page(100)
        wait_blocked(rank, hold(rank))
        code, _, stderr = rank.finish(143, "the grace has passed")
        assert code == 143
        assert stderr == "", "the controller logs the reason"


def test_a_rank_held_in_an_atomic_block_finishes_the_block_first() -> None:
    with trainer("""
        @perdure.resilient
        def train(round):
            if round.index:
                return "again"
            for step in range(10**9):
                with round.atomic():
                    round.ping(step)
                    round.should_stop(step)
                    done = step
        print(train())
        """) as rank:
        rank.start()
        rank.wait_page(100)
        wait_blocked(rank, hold(rank))
        ready = rank.interrupt()
        assert (ready.fault, ready.swallowed) == (None, ())


def test_ctrl_c_works_while_held() -> None:
    with trainer("""
        @perdure.resilient
        def train(round):
            for step in range(10**9):
                try:
                    round.ping(step)
                    round.should_stop(step)
                except KeyboardInterrupt:
                    raise ValueError("heard") from None
        train()
        """) as rank:
        rank.start()
        rank.wait_page(100)
        wait_blocked(rank, hold(rank))
        rank.process.send_signal(signal.SIGINT)
        raised = rank.expect(Raised)
        assert raised.fault.message == "ValueError: heard"


def test_a_held_rank_does_not_look_hung() -> None:
    with trainer(ASKS) as rank:
        rank.start()
        rank.wait_page(100)
        wait_blocked(rank, hold(rank))
        end = time.monotonic() + 5
        while rank.page.read().pause_until_ns < time.monotonic_ns():
            assert time.monotonic() < end
            time.sleep(0.001)
        ready = rank.interrupt()
        assert ready.fault is None
        assert rank.page.read().pause_until_ns < time.monotonic_ns() + 10**9


def test_stop_messages_for_another_round_are_ignored() -> None:
    with trainer(ASKS) as rank:
        rank.start()
        rank.wait_page(100)
        rank.send(HoldSteps(5))
        rank.send(StopAt(5, 0))
        rank.send(StopAt(NO_ROUND, 0))
        rank.send(Interrupt(0, "the test says so"))
        assert isinstance(rank.receive(), Ready)


@pytest.mark.parametrize("step", ["1.5", "'9'", "None"])
def test_a_step_must_be_an_integer(step: str) -> None:
    with trainer(f"""
        @perdure.resilient
        def train(round):
            round.should_stop({step})
        train()
        """) as rank:
        rank.start()
        assert "round.should_stop(step) takes an integer" in rank.expect(Raised).fault.message


@pytest.fixture
def fast_thread_switches() -> Iterator[None]:
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(before)


@pytest.mark.usefixtures("fast_thread_switches")
def test_no_step_is_passed_beyond_the_reported_one() -> None:
    """Runs the race between the main thread and the runtime thread many times."""
    for _ in range(300):
        stop = AgreedStop()
        last = -1
        go = threading.Barrier(2)
        answers: list[int] = []

        def answer(stop: AgreedStop = stop, go: threading.Barrier = go, answers: list[int] = answers) -> None:
            go.wait()
            answers.append(stop.hold())

        thread = threading.Thread(target=answer)
        thread.start()
        go.wait()
        step = 0
        while stop.passes(step):
            last = step
            step += 1
        thread.join()
        assert last <= answers[0] <= last + 1


def test_steps_beyond_64_bits_are_clipped() -> None:
    stop = AgreedStop()
    assert stop.passes(1 << 70)
    assert stop.hold() == (1 << 63) - 2
    other = AgreedStop()
    assert other.passes(-5)
    assert other.hold() == -1


def test_exit_interval_stops_at_its_next_multiple() -> None:
    """The multiple is counted from the resume step, and needs no message from the controller."""
    with trainer(ASKS) as rank:
        rank.settings = msgspec.structs.replace(rank.settings, exit_interval=700)
        rank.start()
        assert rank.expect(Returned) == Returned(0, exit_step=700)
        assert rank.finish()[:2] == (0, "700\n")
    settings = Settings(exit_interval=700)
    assignment = Enter(0, 0, 1, 0, 1, "", 0, "job", resume=Resume(SaveId(700, 1, 0), 1, b""), settings=settings)
    assert last_step_of(assignment) == 1400


def test_a_late_stop_allows_one_further_step_until_it_is_called_off() -> None:
    stop = AgreedStop()
    stop.late_step = 10
    assert [stop.is_further_step(step) for step in (10, 20, 20, 30)] == [False, True, True, False]
    assert stop.stands_for(30) == 10
    stop.call_off(1)
    assert (stop.is_further_step(20), stop.stands_for(30)) == (False, 30)


def test_a_reload_that_is_called_off_keeps_the_request_for_a_relaunch() -> None:
    stop = AgreedStop()
    stop.hold()
    stop.left = True  # as `request_relaunch` does
    stop.call_off(1)
    assert stop.left


def test_a_stop_goes_through_its_phases() -> None:
    stop = AgreedStop()
    assert stop.passes(4)
    assert stop.hold() == 4
    assert (stop.phase, stop.step) == (StopPhase.HELD, None)
    assert not stop.passes(5)

    stop.settle(6, tentative=True)
    assert stop.hold() == 4, "a repeated order changes nothing"
    assert (stop.phase, stop.step) == (StopPhase.TENTATIVE, 6)
    assert not stop.ends_with(5)
    assert stop.ends_with(6)

    stop.call_off(1)
    assert (stop.phase, stop.step, stop.left, stop.called_off) == (StopPhase.TRAINING, None, False, 1)
    assert stop.passes(7)

    assert stop.hold() == 7
    stop.settle(8, tentative=True)
    stop.settle(9, tentative=False)
    assert (stop.phase, stop.step) == (StopPhase.FINAL, 8), "the stop step never rises"


def test_closing_keeps_the_agreement_and_passes_no_step() -> None:
    stop = AgreedStop()
    stop.hold()
    stop.settle(3, tentative=True)
    stop.close()
    assert (stop.phase, stop.step) == (StopPhase.TENTATIVE, 3)
    stop.call_off(1)
    assert not stop.passes(4)


def test_only_a_call_beyond_those_of_an_ordinary_step_is_unusual() -> None:
    stop = AgreedStop()
    parked: list[tuple[int, bool]] = []
    stop.waits = SimpleNamespace(park=lambda repeat, is_unusual: parked.append((repeat, is_unusual)))
    for step in (1, 1, 2):
        assert stop.passes(step)
    stop.hold()
    stop.settle(3, tentative=False)
    for _ in range(2):
        assert not stop.passes(2)
        assert not stop.ends_with(2)
    assert parked == [(1, False), (2, True)]


@pytest.mark.parametrize(("stop_step", "tentative", "reported"), [(0, False, [21]), (0, True, []), (21, False, [])])
def test_a_rank_reports_once_that_it_has_reached_a_final_stop_of_step_0(stop_step, tentative, reported) -> None:
    stop = AgreedStop()
    arrivals: list[int] = []
    stop.waits = SimpleNamespace(report_arrival=arrivals.append)
    stop.hold()
    stop.settle(stop_step, tentative=tentative)
    for _ in range(2):
        assert not stop.passes(21)
        assert stop.ends_with(21)
    assert arrivals == reported
