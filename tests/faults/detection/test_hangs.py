"""Ranks that hang (stopped, in a loop, or in C), and their waiting peers, which are not the root cause."""

import os
import signal
import time
from collections.abc import Callable

import pytest

from ..harness import HANGS, SLOW_HANGS, Assignments, Job

LOCK = """
import ctypes
def lock(library):
    mutex = ctypes.create_string_buffer(64)
    library.pthread_mutex_lock(mutex)
    emit("locked")
    library.pthread_mutex_lock(mutex)  # for ever, and no signal ends it
"""


def detection_s(job: Job, at: float, index: int = 1) -> float:
    """Return the seconds from the fault at time `at` until the first rank enters round `index`."""
    return min(each.at for each in job.wait_round(index).values()) - at


def fault_lines(job: Job) -> dict[int, str]:
    return {line["rank"]: line["kind"] for line in job.log("fault")}


@pytest.mark.smoke
@pytest.mark.alone
def test_a_frozen_rank_is_killed_and_replaced(launch: Callable[..., Job]) -> None:
    job = launch(**HANGS)
    for rank in range(2):
        before = job.wait_round(rank)
        job.kill(before[rank], signal.SIGSTOP)
        after = job.wait_round(rank + 1)
        assert job.survivors(before, after, dead={rank}) == 2
    assert job.finish() == 0
    job.assert_rounds(3)
    assert [(each["rank"], each["kind"]) for each in job.log("recovered")] == [(0, "soft_hang"), (1, "soft_hang")]
    assert ["hard_timeout=4" in line["text"] for line in job.log("killed")] == [True, True]


@pytest.mark.release
def test_a_frozen_rank_that_resumes_keeps_its_process(launch: Callable[..., Job]) -> None:
    """The rank resumes between soft_timeout and hard_timeout, so the job restarts in process."""
    job = launch(soft_timeout=2, hard_timeout=30, respawn=False)
    before = job.wait_round(0)
    job.kill(before[1], signal.SIGSTOP)
    job.wait_log("fault", "no progress")
    job.kill(before[1], signal.SIGCONT)
    after = job.wait_round(1)
    assert job.survivors(before, after) == 3
    assert job.finish() == 0
    job.assert_rounds(2)


def test_a_suspended_machine_causes_no_false_hang(launch: Callable[..., Job]) -> None:
    """All processes stop for longer than hard_timeout, as with `scontrol suspend` or a paused virtual machine."""
    job = launch(**SLOW_HANGS)
    before = job.wait_round(0)
    job.wait_log("running")
    everybody = [job.controller_pid(), job.agents["n0"].pid, *(each.pid for each in before.values())]
    for pid in everybody:
        os.kill(pid, signal.SIGSTOP)
    end = time.monotonic() + 9
    job.wait_for(lambda: time.monotonic() > end, "the time of the suspension")
    for pid in everybody:
        os.kill(pid, signal.SIGCONT)
    job.wait_log("frozen", "this agent was suspended")
    job.kill(before[1])
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={1}) == 2
    assert job.finish() == 0
    job.assert_rounds(2)
    assert job.log("killed") == []
    assert {line["rank"] for line in job.log("fault")} == {1}


@pytest.mark.release
def test_a_python_livelock_is_recovered_in_process(launch: Callable[..., Job]) -> None:
    job = launch(
        """
        def fault(round, step):
            if (round.index, round.rank, step) == (0, 1, 5):
                emit("fault", round)
                while True:
                    pass
        run(fault)
        """,
        respawn=False,
        soft_timeout=2.5,
        hard_timeout=30,
    )
    before, after = job.wait_round(0), job.wait_round(1)
    assert job.survivors(before, after) == 3
    assert job.finish() == 0
    job.assert_rounds(2)
    recovery = job.wait_log("recovered")
    assert (recovery["rank"], recovery["kind"]) == (1, "soft_hang")
    assert "no step after step 5" in recovery["text"]
    assert 1.5 < detection_s(job, job.events("fault")[0].at) < 20, "hard_timeout must not be waited for"


@pytest.mark.release
def test_an_interruptible_c_call_is_recovered_in_process(launch: Callable[..., Job]) -> None:
    """A read, a sleep and a Python lock, one per round."""
    job = launch(
        """
        import ctypes, threading
        def lock():
            lock = threading.Lock()
            lock.acquire()
            lock.acquire()
        CALLS = [lambda: os.read(os.pipe()[0], 1), lambda: ctypes.CDLL(None).sleep(1000), lock]
        def fault(round, step):
            if round.index < len(CALLS) and (round.rank, step) == (1, 5):
                CALLS[round.index]()
                while True:  # what sleep() returned to
                    pass
        run(fault)
        """,
        respawn=False,
        soft_timeout=2.5,
        hard_timeout=30,
    )
    for index in range(3):
        assert job.survivors(job.wait_round(index), job.wait_round(index + 1)) == 3
    assert job.finish() == 0
    job.assert_rounds(4)
    assert [(each["rank"], each["kind"]) for each in job.log("recovered")] == [(1, "soft_hang")] * 3


def test_a_c_call_that_never_returns_costs_only_its_process(launch: Callable[..., Job]) -> None:
    """CDLL releases the GIL. PyDLL, in the second round, holds it, which also blocks the runtime's own thread."""
    job = launch(
        LOCK
        + """
LIBRARIES = [ctypes.CDLL, ctypes.PyDLL]
def fault(round, step):
    if round.index < 2 and (round.rank, step) == (1, 5):
        lock(LIBRARIES[round.index](None))
run(fault)
""",
        soft_timeout=6,
        hard_timeout=10,
    )
    for index in range(2):
        assert job.survivors(job.wait_round(index), job.wait_round(index + 1), dead={1}) == 2
    assert job.finish() == 0
    job.assert_rounds(3)
    assert [(each["rank"], each["kind"]) for each in job.log("recovered")] == [(1, "soft_hang")] * 2
    killed = job.log("killed")
    assert [line["rank"] for line in killed] == [1, 1]
    assert all("not executing Python" in line["text"] for line in killed)
    reported = [line for line in job.log("kill") if "hard_timeout=10" in line["text"]]
    places = [(line["round"], line["rank"], line["slot"]) for line in reported]
    assert places == [(0, 1, "n0/1"), (1, 1, "n0/1")], "agent messages must carry round, rank and slot"
    lines = (job.folder / "train.py").read_text().splitlines()
    line = next(number for number, text in enumerate(lines, 1) if text.endswith("ends it"))
    stood = f"main thread was blocked at {job.folder}/train.py:{line} in lock"
    assert [(each["slot"], each["text"]) for each in job.log("stands")] == [("n0/1", stood)] * 2


IN_A_COLLECTIVE = """
def fault(round, step):
    if (round.index, round.rank, step) == (0, 1, 5):
        emit("fault", round)
        hang()
run(fault, gloo=True)
"""


def assert_peers_survive(job: Job, before: Assignments, after: Assignments, dead: set[int]) -> None:
    assert job.survivors(before, after, dead) == 3 - len(dead)
    assert job.finish() == 0
    job.assert_rounds(2)
    recovery = job.wait_log("recovered")
    assert (recovery["rank"], recovery["kind"], recovery["faults"]) == (1, "soft_hang", 1)
    assert set(fault_lines(job)) >= {1}
    killed = {line["rank"] for line in job.log("killed")}
    assert killed == dead, "peers that wait in a collective must not be killed"


@pytest.mark.smoke
def test_peers_in_a_collective_outlive_a_rank_in_a_livelock(launch: Callable[..., Job]) -> None:
    job = launch(
        "def hang():\n    while True: pass\n" + IN_A_COLLECTIVE, respawn=False, soft_timeout=6, hard_timeout=30
    )
    assert_peers_survive(job, job.wait_round(0), job.wait_round(1), set())


@pytest.mark.release
def test_peers_in_a_collective_outlive_a_rank_that_hangs_in_c(launch: Callable[..., Job]) -> None:
    source = LOCK + "def hang():\n    lock(ctypes.PyDLL(None))\n" + IN_A_COLLECTIVE
    job = launch(source, soft_timeout=3, hard_timeout=6)
    assert_peers_survive(job, job.wait_round(0), job.wait_round(1), {1})


def test_a_swallowed_interrupt_is_logged_and_repeated(launch: Callable[..., Job]) -> None:
    job = launch(
        """
        def stubborn():
            try:
                set_flag("stubborn")
                while True:
                    time.sleep(0.01)
            except BaseException:
                return
        def fault(round, step):
            if round.index > 0 or step != 5:
                return
            if round.rank == 2:
                stubborn()
            elif round.rank == 0:
                wait_flag("stubborn", round)
                raise ValueError("boom")
        run(fault)
        """,
        respawn=False,
    )
    before, after = job.wait_round(0), job.wait_round(1)
    assert job.survivors(before, after) == 3
    assert job.finish() == 0
    job.assert_rounds(2)
    swallowed = job.wait_log("swallowed")
    assert swallowed["slot"] == before[2].slot
    assert "train.py:" in swallowed["text"]


def test_a_rank_that_never_reaches_the_restart_barrier_is_killed(launch: Callable[..., Job]) -> None:
    """The rank keeps running and pinging, but swallows every interrupt and so never leaves the aborted round."""
    job = launch(
        """
        def fault(round, step):
            if round.index > 0 or step < 5:
                return
            if round.rank == 2:
                while True:
                    try:
                        set_flag("stubborn")
                        while True:
                            round.ping(6)
                            time.sleep(0.01)
                    except BaseException:
                        pass
            elif round.rank == 0:
                wait_flag("stubborn", round)
                raise ValueError("boom")
        run(fault)
        """,
        **SLOW_HANGS,
        heartbeat_timeout=8,
        barrier_timeout=10,
    )
    before, after = job.wait_round(0), job.wait_round(1)
    assert job.survivors(before, after, dead={2}) == 2
    assert job.finish() == 0
    job.assert_rounds(2)
    recovery = job.wait_log("recovered")
    assert (recovery["rank"], recovery["kind"]) == (0, "exception")
    assert "barrier_timeout" in recovery["text"]
