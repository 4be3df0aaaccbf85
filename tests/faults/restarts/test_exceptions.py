"""The training function raises: on one rank, on all, at different times, or before the first step."""

from collections.abc import Callable

import pytest

from ..harness import Job


@pytest.mark.smoke
def test_an_exception_on_one_rank_restarts_in_process(launch: Callable[..., Job]) -> None:
    job = launch(
        """
        def fault(round, step):
            if (round.index, round.rank, step) == (0, 1, 5):
                raise ValueError("the loss is a banana")
        run(fault)
        """,
        respawn=False,
    )
    before, after = job.wait_round(0), job.wait_round(1)
    assert job.survivors(before, after) == 3
    assert job.finish() == 0
    job.assert_rounds(2)
    recovery = job.wait_log("recovered")
    assert (recovery["rank"], recovery["kind"], recovery["faults"]) == (1, "exception", 1)
    assert "the loss is a banana" in recovery["text"]
    assert "train.py" in recovery["text"]
    assert "Traceback" in job.log("fault")[0]["detail"]


@pytest.mark.release
def test_exceptions_on_all_ranks_cause_one_restart(launch: Callable[..., Job]) -> None:
    job = launch(
        """
        def fault(round, step):
            if (round.index, step) == (0, 5):
                raise ValueError(f"rank {round.rank}")
        run(fault)
        """,
        respawn=False,
    )
    before, after = job.wait_round(0), job.wait_round(1)
    assert job.survivors(before, after) == 3
    assert job.finish() == 0
    job.assert_rounds(2)


def test_exceptions_at_different_times_cause_one_restart(launch: Callable[..., Job]) -> None:
    """The second rank raises in its cleanup code while the round is being aborted."""
    job = launch(
        """
        def fault(round, step):
            if round.index > 0 or step < 5:
                return
            if round.rank == 0:
                wait_flag("second", round)
                raise ValueError("first")
            if round.rank == 2:
                try:
                    set_flag("second")
                    while True:
                        round.ping(6)
                        time.sleep(0.002)
                finally:
                    emit("second", round)
                    raise RuntimeError("second")
        run(fault)
        """,
        respawn=False,
    )
    before, after = job.wait_round(0), job.wait_round(1)
    assert job.survivors(before, after) == 3
    assert job.finish() == 0
    assert job.events("second", round=0, rank=2)
    job.assert_rounds(2)
    recovery = job.wait_log("recovered")
    assert (recovery["rank"], recovery["faults"]) == (0, 1), "an exception caused by the interrupt is not a fault"


def test_one_fault_with_four_reporters_causes_one_restart(launch: Callable[..., Job]) -> None:
    """Rank 0, which hosts the store, dies in a collective. Its agent and three peers report it; no peer is at fault."""
    job = launch(
        """
        def fault(round, step):
            if (round.index, round.rank, step) == (0, 0, 5):
                os.kill(os.getpid(), signal.SIGKILL)
        run(fault, gloo=True)
        """,
        nproc=4,
    )
    before, after = job.wait_round(0), job.wait_round(1)
    assert job.survivors(before, after, dead={0}) == 3
    job.wait_round(1, "connected")
    assert job.finish() == 0
    job.assert_rounds(2)
    recovery = job.wait_log("recovered")
    assert (recovery["rank"], recovery["kind"], recovery["faults"]) == (0, "signal", 1)
    assert "SIGKILL" in recovery["text"]


def test_import_error_before_the_first_step_is_not_retried(launch: Callable[..., Job]) -> None:
    job = launch(
        """
        def enter(round):
            import no_such_module_anywhere
        run(enter=enter)
        """,
        respawn=False,
    )
    assert job.wait_end() == 1
    job.assert_rounds(1)
    assert "Traceback" in job.output()
    assert "No module named 'no_such_module_anywhere'" in job.reason()


@pytest.mark.release
def test_import_error_of_the_script_itself_is_not_retried(launch: Callable[..., Job]) -> None:
    """The process dies before it reaches the restart barrier."""
    job = launch("import no_such_module_anywhere\nrun()\n", respawn=False)
    assert job.wait_end() == 1
    assert job.rounds() == {}
    assert "No module named 'no_such_module_anywhere'" in job.reason()
    assert "not retried" in job.reason()


def test_fsdp_groups_of_earlier_rounds_neither_crash_a_child_nor_accumulate(launch: Callable[..., Job]) -> None:
    job = launch(
        """
        import gc, weakref, torch
        from torch.distributed.fsdp import fully_shard
        gc.disable()
        groups = weakref.WeakSet()

        @perdure.resilient
        def train(round):
            torch.distributed.init_process_group("gloo")
            groups.add(torch.distributed.group.WORLD)
            fully_shard(torch.nn.Linear(2, 2))(torch.ones(2)).sum().backward()
            if not (pid := os.fork()):  # as the worker of a DataLoader
                before = len(groups)
                gc.collect()
                os._exit(before - len(groups))
            emit("forked", round, status=os.waitpid(pid, 0)[1], groups=len(groups))
            round.ping(round.index)
            if round.index > 1:  # like a trainer that cleans up in a finally block
                torch.distributed.destroy_process_group()
            if round.index < 9:
                raise RuntimeError("again")

        train()
        """,
        nproc=1,
        respawn=False,
    )
    assert job.wait_end() == 0
    assert [each.more["status"] for each in job.events("forked")] == [0] * 10
    assert max(each.more["groups"] for each in job.events("forked")) <= 6
