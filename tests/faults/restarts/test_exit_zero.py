"""`sys.exit(0)` in a resilient function completes the job if all ranks call it, and is a fault otherwise."""

import signal

import pytest

from ...suites import in_release
from ...warm import run_warm
from ..harness import PERDURE


def test_all_ranks_exit_at_different_times_and_the_spare_ends(launch):
    job = launch(
        """
        @perdure.resilient
        def train(round):
            emit("entered", round)
            round.ping(5)
            if round.rank:
                wait_flag(f"exited-{round.rank - 1}")
            try:
                [sys.exit, lambda: sys.exit(0), lambda: exit(0)][round.rank]()
            finally:
                set_flag(f"exited-{round.rank}")

        train()
        emit("after")
        """,
        nproc=2,
        nodes=("n0", "n1"),
        active_world_size=3,
    )
    assert job.wait_end() == 0
    job.assert_rounds(1)
    assert job.log("fault") == job.log("kill") == []
    assert job.events("after") == [], "neither a rank nor the spare runs the rest of the script"


@pytest.mark.slow
def test_a_checkpoint_in_progress_is_committed(launch, tmp_path):
    source = """
        import torch

        @perdure.resilient
        def train(round):
            round.checkpointer.save(5, {"w": torch.ones(4_000_000)})
            sys.exit(0)

        train()
        """
    job = launch(source, nproc=2, save=tmp_path / "saves")
    assert job.wait_end() == 0
    assert (tmp_path / "saves" / "iter_0000005" / ".metadata").exists()
    assert job.log("fault") == []


@pytest.mark.parametrize(
    ("others", "timeout", "logged"),
    [("pass", 60, "continued and returned"), in_release("wait_flag('never', round)", 3, "completion_timeout")],
)
def test_one_rank_that_exits_alone_is_the_cause_of_a_restart(launch, others, timeout, logged):
    source = f"""
        @perdure.resilient
        def train(round):
            emit("entered", round)
            meet(round)
            if round.index == 0:
                round.ping(3)
                if round.rank == 1:
                    sys.exit(0)
                round.ping(12)
                {others}

        train()
        """
    job = launch(source, nproc=2, completion_timeout=timeout)
    assert job.wait_end() == 0
    first = job.log("fault")[0]
    assert (first["rank"], first["kind"]) == (1, "exit")
    assert logged in first["message"]
    assert job.rounds()[1][0].key == job.rounds()[0][0].key, "the healthy rank keeps its process"


def test_an_exit_in_answer_to_should_stop_does_not_end_a_planned_round(launch):
    source = """
        @perdure.resilient
        def train(round):
            emit("entered", round)
            for step in range(1, 10**9):
                time.sleep(0.002)
                if round.should_stop(step):
                    sys.exit(0)
                if step == 2:
                    emit("steps", round)

        train()
        """
    job = launch(source, nproc=2)
    job.wait_round(0, "steps")
    job.wait_log("running")
    run_warm([PERDURE, "drain", "1", "--run-dir", job.run_dir], torch=False, env=job.env).check_returncode()
    assert job.wait_round(1, "steps")[0].key == job.rounds()[0][0].key
    job.signal_agent(signal.SIGTERM)
    assert job.wait_end() == 143
    assert job.log("fault") == []
