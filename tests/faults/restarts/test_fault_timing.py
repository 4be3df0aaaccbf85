"""Faults at awkward times: during recovery from another fault, and at the start or end of a round."""

import os
import signal
from collections.abc import Callable

import pytest

from ...suites import in_release
from ..harness import Job

UNWIND = """
def fault(round, step):
    if round.index > 0 or step < 5:
        return
    if round.rank == 1:
        wait_flag("waiting", round)
        raise ValueError("first")
    if round.rank == 2:
        try:
            set_flag("waiting")
            while True:
                round.ping(6)
                time.sleep(0.002)
        finally:
            emit("unwinding", round)
            wait_flag("unwound")
"""


def test_a_rank_is_killed_while_it_leaves_the_round(launch: Callable[..., Job]) -> None:
    """ABORTING: one rank has failed, and a second one dies while running its cleanup."""
    job = launch(UNWIND + "run(fault)")
    before = job.wait_round(0)
    job.wait_event("unwinding", rank=2)
    job.kill(before[2])
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={2}) == 2
    assert job.finish() == 0
    job.assert_rounds(2)
    recovery = job.wait_log("recovered")
    assert (recovery["rank"], recovery["kind"], recovery["faults"]) == (1, "exception", 2)


@pytest.mark.release
def test_a_rank_is_killed_at_the_restart_barrier_while_others_abort(launch: Callable[..., Job]) -> None:
    """ABORTING: the rank that failed first reaches the restart barrier and dies there."""
    job = launch(UNWIND + "run(fault)")
    before = job.wait_round(0)
    job.wait_event("unwinding", rank=2)
    job.kill(before[1])
    job.wait_log("slot_gone", "SIGKILL")
    job.set_flag("unwound")
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={1}) == 2
    assert job.finish() == 0
    job.assert_rounds(2)


@pytest.mark.release
def test_a_rank_is_killed_while_the_replacement_of_another_starts(launch: Callable[..., Job]) -> None:
    """PLANNING: the next round waits for a process that starts, and meanwhile a second rank dies."""
    job = launch("""
        emit("started", generation=int(os.environ["PERDURE_GENERATION"]))
        if os.environ["PERDURE_GENERATION"] != "1":
            wait_flag("go")
        run()
        """)
    before = job.wait_round(0)
    job.kill(before[0])
    job.wait_event("started", slot=before[0].slot, more={"generation": 2})
    job.kill(before[1])
    job.wait_event("started", slot=before[1].slot, more={"generation": 2})
    job.set_flag("go")
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={0, 1}) == 1
    assert len(after) == 3
    assert job.finish() == 0
    job.assert_rounds(2)


def test_the_replacement_is_killed_while_it_starts(launch: Callable[..., Job]) -> None:
    """PLANNING: the process that the next round waits for dies, too; another one is started."""
    job = launch("""
        emit("started", generation=int(os.environ["PERDURE_GENERATION"]))
        if os.environ["PERDURE_GENERATION"] == "2":
            wait_flag("never")
        run()
        """)
    before = job.wait_round(0)
    job.kill(before[0])
    job.kill(job.wait_event("started", slot=before[0].slot, more={"generation": 2}))
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={0}) == 2
    assert len(after) == 3
    assert job.finish() == 0
    job.assert_rounds(2)


FINISH = """
def leave(round):
    if round.index == 0 and round.rank == 2:
        emit("last", round)
        wait_flag("never", round)
    if round.index == 1:
        wait_flag("seen", round)
run(leave=leave)
"""


def test_a_rank_is_killed_when_the_others_have_returned(launch: Callable[..., Job]) -> None:
    """The round was not complete, so the ranks that had returned run again."""
    job = launch(FINISH, nproc=3)
    before = job.wait_round(0)
    job.set_flag("release")
    for rank in (0, 1):
        job.wait_event("returned", round=0, rank=rank)
    job.wait_event("last", round=0)
    job.kill(before[2])
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={2}) == 2
    job.set_flag("seen")
    assert job.wait_end() == 0
    job.assert_rounds(2)
    assert len(job.events("left")) == 3


@pytest.mark.release
def test_a_rank_that_had_returned_is_killed_while_it_waits_for_the_others(launch: Callable[..., Job]) -> None:
    job = launch(FINISH, nproc=3)
    before = job.wait_round(0)
    job.set_flag("release")
    job.wait_event("last", round=0)
    job.wait_event("returned", round=0, rank=0)
    job.kill(before[0])
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={0}) == 2
    job.set_flag("seen")
    assert job.wait_end() == 0
    job.assert_rounds(2)
    assert len(job.events("left")) == 3


def test_a_rank_that_never_returns_restarts_in_process_after_completion_timeout(launch: Callable[..., Job]) -> None:
    job = launch(FINISH, nproc=3, completion_timeout=6, respawn=False)
    before = job.wait_round(0)
    job.set_flag("release")
    after = job.wait_round(1)
    assert job.survivors(before, after) == 3
    job.set_flag("seen")
    assert job.wait_end() == 0
    job.assert_rounds(2)
    recovery = job.wait_log("recovered")
    assert recovery["rank"] == 2
    assert "completion_timeout" in recovery["text"]


@pytest.mark.parametrize("rank", [0, in_release(1)])
def test_a_rank_is_killed_while_the_others_connect(launch: Callable[..., Job], rank: int) -> None:
    """The kill happens during init_process_group in rounds 0 and 1. Rank 0 hosts the store."""
    job = launch(f"""
        def enter(round):
            if round.rank == {rank} and round.index < 2:
                wait_flag("never")
        run(enter=enter, gloo=True)
        """)
    for index in (0, 1):
        before = job.wait_round(index)
        job.kill(before[rank])
        after = job.wait_round(index + 1)
        assert job.survivors(before, after, dead={rank}) == 2
    job.wait_round(2, "connected")
    assert job.finish() == 0
    job.assert_rounds(3)
    for recovery in job.log("recovered"):
        assert (recovery["rank"], recovery["kind"], recovery["faults"]) == (rank, "signal", recovery["round"])


def test_rank_0_raises_before_it_connects(launch: Callable[..., Job]) -> None:
    """The other rank waits in init_process_group for a store that rank 0 never creates."""
    job = launch(
        """
        def enter(round):
            set_flag(f"entered-{round.rank}")
            if round.index == 0 and round.rank == 0:
                wait_flag("entered-1")
                raise OSError("no device")
        run(enter=enter, gloo=True)
        """,
        nproc=2,
        respawn=False,
    )
    before, after = job.wait_round(0), job.wait_round(1, "connected")
    assert job.survivors(before, after) == 2
    assert job.finish() == 0
    job.assert_rounds(2)
    assert job.wait_log("recovered")["rank"] == 0


@pytest.mark.release
def test_a_rank_dies_on_its_way_into_the_round(launch: Callable[..., Job]) -> None:
    """The rank dies after it is assigned to the round but before it enters. Its peers have already entered."""
    job = launch("""
        def fault(round, step):
            if (round.index, round.rank, step) == (0, 1, 5):
                set_flag("boom")
                raise ValueError("boom")
        from perdure.worker_runtime.rank import round_run
        prepare = round_run.RoundRun._prepare
        def slow(self, port):
            if self.enter.round == 1 and self.enter.rank == 2:
                emit("preparing", None)
                time.sleep(60)
            prepare(self, port)
        round_run.RoundRun._prepare = slow
        run(fault)
        """)
    before = job.wait_round(0)
    on_its_way = job.wait_event("preparing")
    assert on_its_way.pid == before[2].pid
    for rank in (0, 1):
        job.wait_event("entered", round=1, rank=rank)
    os.kill(on_its_way.pid, signal.SIGKILL)
    after = job.wait_round(2)
    assert job.survivors(before, after, dead={2}) == 2
    assert job.finish() == 0
    assert job.wait_log("recovered", "SIGKILL")["rank"] == 2
