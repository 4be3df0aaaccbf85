"""Restart budgets: how often a job may fail, and that repeated failures are not retried forever."""

from collections.abc import Callable
from pathlib import Path

import pytest

from ..cluster import run_times_s
from ..harness import Job

ALWAYS = """
def fault(round, step):
    if step == 3 and round.rank == round.index % round.world_size:
        if round.index % 2:
            os.kill(os.getpid(), signal.SIGKILL)
        raise ValueError("boom")
run(fault)
"""


@pytest.mark.release
def test_max_rank_faults_counts_exceptions_and_deaths(launch: Callable[..., Job]) -> None:
    job = launch(ALWAYS, nproc=2, max_rank_faults=1)
    assert job.wait_end() == 90
    job.assert_rounds(2)
    assert "2 rank faults, more than the limit of 1 (max_rank_faults)" in job.reason()


@pytest.mark.release
def test_the_same_failure_without_progress_ends_the_job(launch: Callable[..., Job]) -> None:
    job = launch(
        """
        @perdure.resilient
        def train(round):
            emit("entered", round)
            round.ping(100)
            raise ValueError("always here")
        train()
        """,
        nproc=2,
        respawn=False,
    )
    assert job.wait_end() == 93
    job.assert_rounds(3)
    assert "always here" in job.reason()
    assert "without progress" in job.reason()


def test_the_same_death_without_progress_ends_the_job(launch: Callable[..., Job]) -> None:
    """A hot spare often takes over before the cause of death is known. The repetition must still be detected."""
    job = launch(
        """
        @perdure.resilient
        def train(round):
            emit("entered", round)
            round.ping(5)
            if round.rank == 1:
                os.kill(os.getpid(), signal.SIGSEGV)
            while True:
                time.sleep(0.004)
        train()
        """,
        nproc=4,
        active_world_size=2,
    )
    assert job.wait_end() == 93
    job.assert_rounds(3)


def test_alternating_failures_without_progress_end_the_job(launch: Callable[..., Job]) -> None:
    """The backoff grows with each round, which keeps the run directory small."""
    job = launch(
        """
        @perdure.resilient
        def train(round):
            emit("entered", round)
            for step in range(6):
                round.ping(step)
            raise ValueError("odd") if round.index % 2 else RuntimeError("even")
        train()
        """,
        nproc=2,
        respawn=False,
        num_in_job_restarts=4,
    )
    assert job.wait_end() == 93
    job.assert_rounds(5)
    why = "4 restarts without a step beyond 5 or a new checkpoint (num_in_job_restarts=4)"
    assert job.reason().startswith(f"{why}: 2x ValueError: odd"), job.reason()
    assert "2x RuntimeError: even" in job.reason()
    ran_s = run_times_s(job)
    for index, (line, apart_ms) in enumerate(zip(job.log("recovered"), (0, 0, 250, 1000), strict=True)):
        due_ms = (
            apart_ms - 1000 * ran_s[index] - line["phases"]["respawn_ms"]
        )  # a slow round counts towards the backoff
        waited_ms = line["phases"]["backoff_ms"]
        assert waited_ms > due_ms - 1 if apart_ms else waited_ms == 0, line
        assert (f"{waited_ms} ms of delay" in line["text"]) == (waited_ms > 0)
    assert sum(file.stat().st_size for file in job.run_dir.rglob("*") if file.is_file()) < 200_000


@pytest.mark.release
def test_a_repeatedly_failing_slot_is_excluded(launch: Callable[..., Job]) -> None:
    """A hot spare takes its place."""
    job = launch(
        """
        @perdure.resilient
        def train(round):
            emit("entered", round)
            meet(round)
            round.ping(5)
            if os.environ["PERDURE_SLOT"] == "n0/1":
                raise ValueError("a broken device")
            wait_flag("release", round)
        train()
        """,
        nproc=3,
        active_world_size=2,
        respawn=False,
    )
    last = job.wait_round(3)
    assert {each.slot for each in last.values()} == {"n0/0", "n0/2"}
    assert job.survivors(job.wait_round(2), last, all_assigned=False) == 2
    assert job.finish() == 0
    assert "n0/1" in job.wait_log("suspect")["text"]


@pytest.mark.release
def test_losing_the_last_rank_ends_the_job(launch: Callable[..., Job]) -> None:
    job = launch(nproc=1, respawn=False)
    job.kill(job.wait_round(0)[0])
    assert job.wait_end() == 91
    assert "SIGKILL" in str(job.log("fault"))


def test_attempts_share_the_retry_count_until_a_final_failure(launch: Callable[..., Job], tmp_path: Path) -> None:
    """A scheduler starts two attempts in one run directory. Then the user starts the job again by hand."""
    ends: list[tuple[int, str]] = []
    for _ in range(3):
        job = launch(
            "run(lambda round, step: 1 / 0 if step == 3 else None)",
            nproc=1,
            run_dir=tmp_path / "run",
            num_in_job_restarts=0,
            num_job_retries_on_failure=1,
        )
        ends.append((job.wait_end(), job.reason()))
        job.assert_rounds(1)
    assert [code for code, _ in ends] == [75, 90, 75]
    assert "requesting a requeue: retry 1 of 1" in ends[0][1]
    assert "not requeuing: retried 1 time without progress" in ends[1][1]
