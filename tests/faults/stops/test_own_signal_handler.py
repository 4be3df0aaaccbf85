"""A trainer with its own SIGTERM handler gets the signal and `preempt_time`; a death by SIGTERM is no completion."""

import signal
import time

import pytest

from ...suites import in_release
from ..harness import SCRIPT, SLOW_HANGS

HANDLES = """
heard = []

def install():
    def handler(number, frame):
        heard.append(number)
        if callable(previous):
            previous(number, frame)
    previous = signal.signal(signal.SIGTERM, handler)
    return previous

@perdure.resilient
def train(round):
    previous = install() if INSIDE else None
    try:
        emit("entered", round)
        meet(round)
        if round.index == 0:
            wait_flag("never", round) if round.rank else 1 / 0
        while not heard:
            round.ping(1)
            time.sleep(0.005)
        emit("heard", round)
        if round.rank == 0:
            FIRST
        wait_flag("saved", round)
        emit("saved", round, signals=len(heard))
    finally:
        if INSIDE:
            signal.signal(signal.SIGTERM, previous)

if not INSIDE:
    install()
train()
"""
"""Round 0 fails, so the stop comes in round 1. FIRST is what rank 0 does when it has the signal."""


def stop_and_outlast_the_grace(launch, *, inside, first="pass"):
    job = launch(HANDLES.replace("INSIDE", str(inside)).replace("FIRST", first), nproc=2, preempt_time=100)
    job.wait_round(1)
    job.wait_log("recovered")
    job.signal_agent(signal.SIGUSR1)
    job.wait_round(1, "heard")
    end = time.monotonic() + 1.5
    job.wait_for(lambda: time.monotonic() > end, "three times termination_grace_time")
    job.set_flag("saved")
    return job


@pytest.mark.parametrize("inside", [in_release(True), False])
def test_the_handler_gets_the_signal_once_and_the_time_to_save(launch, inside):
    job = stop_and_outlast_the_grace(launch, inside=inside)
    assert job.wait_end() == 75, "a handler that calls the previous one does not cancel the requeue"
    assert [each.more["signals"] for each in job.events("saved")] == [1, 1]
    assert job.log("kill") == []


@pytest.mark.parametrize(
    "first", [in_release("sys.exit(143)"), "signal.signal(15, signal.SIG_DFL); os.kill(os.getpid(), 15)"]
)
def test_a_rank_that_ends_first_does_not_cut_the_others_short(launch, first):
    job = stop_and_outlast_the_grace(launch, inside=True, first=first)
    assert job.wait_end() == 75
    assert [each.rank for each in job.events("saved")] == [1]
    assert job.log("complete") == []


SAVES_SLOWLY = """
@perdure.resilient
def train(round):
    heard = []
    signal.signal(signal.SIGTERM, lambda *_: heard.append(True))
    emit("entered", round)
    while not heard:
        round.ping(1)
        time.sleep(0.005)
    time.sleep(9)  # stands for a save that outlasts hard_timeout
    emit("saved", round)

train()
"""


def test_hang_timeouts_do_not_shorten_the_time_to_save(launch):
    job = launch(SAVES_SLOWLY, nproc=1, preempt_time=100, **SLOW_HANGS)
    job.wait_round(0)
    job.signal_agent(signal.SIGTERM)
    assert job.wait_end() == 143
    assert len(job.events("saved")) == 1


def test_an_unmodified_script_that_dies_of_sigterm_is_not_logged_as_complete(launch):
    job = launch('emit("entered"); wait_flag("never")', head=SCRIPT, nproc=2)
    job.wait_round(0)
    job.signal_agent(signal.SIGTERM)
    assert job.wait_end() == 143
    assert job.log("complete") == []
    assert "ranks 0-1 ended by a signal" in job.log("terminated")[0]["text"]
