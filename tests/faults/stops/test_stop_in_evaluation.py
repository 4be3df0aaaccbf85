"""A stop during an evaluation is answered with the finished step only if all ranks can leave there."""

import signal

import pytest

from ...suites import in_release
from ..cluster import kill_controller, replace_controller

EVALUATES = """
from trainer_kit import step_together

@perdure.resilient
def train(round):
    collectives = 0

    def collective():
        nonlocal collectives
        collectives += 1
        step_together(round, collectives)

    for step in range(1, 100):
        collective()
        round.ping(step)
        if round.should_stop(step):
            return emit("returned", round, step=step)
        if step == 3:
            for batch in range(10**9):
                round.ping(step)
                if round.should_stop(step):
                    return emit("returned", round, step=step, batch=batch)
                %s

train()
"""
ANNOUNCES = 'if batch == 5: emit("evaluates", round)'


def evaluating(launch, *lines, **options):
    job = launch(EVALUATES % "\n                ".join(lines), **{"nproc": 2, "preempt_time": 100, **options})
    job.wait_round(0, "evaluates")
    job.signal_agent(signal.SIGTERM)
    job.wait_log("stop_step", "step 4")
    return job


def assert_left_after(job, step):
    assert job.wait_end() == 143
    assert [each.more["step"] for each in job.events("returned")] == [step, step]
    assert job.log("fault") == job.log("stop_late") == []


def test_ranks_in_different_batches_without_collectives(launch):
    job = evaluating(launch, ANNOUNCES, "time.sleep(0.001 + 0.05 * round.rank)")
    assert_left_after(job, 3)


def test_a_rank_that_is_one_call_ahead_gets_its_collective(launch):
    """Rank 0 has passed the call of batch 6 and waits in a collective for rank 1, which then parks in that call."""
    job = evaluating(
        launch,
        'if (round.rank, batch) == (0, 6): emit("evaluates", round)',
        "collective()",
        'if (round.rank, batch) == (1, 5): emit("evaluates", round); wait_flag("go", round)',
        nproc=1,
        nodes=("n0", "n1"),
    )
    job.set_flag("go")
    kill_controller(job)
    replace_controller(job)
    assert_left_after(job, 3)
    assert [each.more["batch"] for each in job.events("returned")] == [7, 7]


def test_all_go_on_to_the_next_step_if_a_rank_has_left_the_evaluation(launch):
    lines = ANNOUNCES, 'if batch >= 5 and (round.rank == 1 or has_flag("done")): break', "time.sleep(0.005)"
    job = evaluating(launch, *lines, preempt_time=20)
    job.wait_log("stop_waits", "rank 1 did not ask again whether to stop after step 3")
    job.set_flag("done")
    assert_left_after(job, 4)


def test_a_loop_that_asks_twice_in_every_step_stops_at_a_first_call(launch):
    source = """
        @perdure.resilient
        def train(round):
            for step in range(1, 100):
                if round.should_stop(step):
                    return emit("returned", round, step=step)
                if step == 3:
                    emit("between", round)
                    wait_flag("go", round)
                assert not round.should_stop(step), "this loop would leave without saving"

        train()
        """
    job = launch(source, nproc=2)
    job.wait_round(0, "between")
    job.signal_agent(signal.SIGTERM)
    job.wait_log("stop_step")
    job.set_flag("go")
    assert_left_after(job, 4)


@pytest.mark.slow
@pytest.mark.parametrize("interval", [in_release(3), 1000], ids=["saved_before", "not_saved_before"])
def test_the_finished_step_is_committed(launch, tmp_path, interval):
    source = """
        import torch

        @perdure.resilient
        def train(round):
            state = {"w": torch.ones(4)}
            for step in range(1, 4):
                round.ping(step)
                if round.checkpointer.due(step):
                    round.checkpointer.save(step, state)
                round.should_stop(step)
            emit("evaluates", round)
            with round.pause(max=600):
                while not round.should_stop(step):
                    time.sleep(0.005)
                round.checkpointer.save(step, state)

        train()
        """
    job = launch(source, nproc=2, save=tmp_path / "saves", save_interval=interval)
    job.wait_round(0, "evaluates")
    job.signal_agent(signal.SIGTERM)
    assert job.wait_end() == 143
    assert [each.name for each in (tmp_path / "saves").glob("iter_*")] == ["iter_0000003"]
    assert job.log("stopped")[0]["level"] == "info"
    assert job.log("stop_late") == []
