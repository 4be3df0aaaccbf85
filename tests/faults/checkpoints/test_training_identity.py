"""Real jobs that follow each other on one local directory: another experiment, and a rollback that is resubmitted."""

import os

from ..harness import Job

TRAINER = """
import torch
@perdure.resilient
def train(round):
    state = {"weight": torch.zeros(1)}
    done = round.checkpointer.restore(state) or 0
    emit("resumed", round, step=done, weight=state["weight"].item())
    for step in range(done + 1, int(os.environ["LAST"]) + 1):
        state["weight"] += int(os.environ["RATE"])
        round.ping(step)
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state).wait(120)
train()
"""


def test_jobs_resume_their_own_training_and_roll_back_once(launch, tmp_path):
    def run(save, last, rate, **settings):
        job: Job = launch(
            TRAINER,
            nodes=("n0",),
            nproc=1,
            env={"LAST": str(last), "RATE": str(rate)},
            save=str(tmp_path / save),
            save_interval=10,
            non_persistent_local_ckpt_dir=str(tmp_path / "local"),
            non_persistent_save_interval=5,
            **settings,
        )
        assert job.wait_end(120) == 0
        (resumed,) = job.events("resumed")
        return resumed.more["step"], resumed.more["weight"]

    assert run("a", 25, 1) == (0, 0)
    assert run("b", 20, 100) == (0, 0)
    assert run("b", 15, 1000, ckpt_step=10) == (10, 1000)
    assert run("b", 15, 0, ckpt_step=10) == (15, 6000)
    os.rename(tmp_path / "a", tmp_path / "moved")
    assert run("moved", 25, 0) == (25, 25)
