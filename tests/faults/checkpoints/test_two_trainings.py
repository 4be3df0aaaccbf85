"""Two resilient functions that both count their steps from 1, as two trainings of a framework do."""

import subprocess
import sys

import pytest

SOURCE = """
import torch

def train(round, name, weights):
    state = {"weights": weights}
    done = round.checkpointer.restore(state) or 0
    emit("resumed", round, name=name, step=done, weights=weights.item())
    for step in range(done + 1, 5):
        weights += 1
        round.ping(step)
        if step == 2:
            assert round.checkpointer.save(step, state).wait(120)
    assert round.checkpointer.save(4, state).wait(120)
    return weights

first = perdure.resilient(lambda round: train(round, "first", torch.zeros(())))()
perdure.resilient(lambda round: train(round, "second", first * 10))()
"""


@pytest.mark.release
def test_a_resubmitted_job_resumes_each_function_from_its_own_checkpoint(launch, tmp_path):
    saves = tmp_path / "saves"
    for expected in ([(0, 0), (0, 40)], [(4, 4), (4, 44)], [(4, 4), (4, 44)]):
        job = launch(SOURCE, nproc=1, torch=True, save=saves, most_recent_k=2)
        assert job.wait_end(120) == 0
        assert [(each.more["step"], each.more["weights"]) for each in job.events("resumed")] == expected
        own = [line for line in job.log() if line["event"] != "leftover_tier"]  # other tests share /dev/shm
        assert [line["text"] for line in own if line["level"] in ("warning", "error")] == []

    def kept_after(*words):
        command = [sys.executable, "-m", "perdure", "checkpoints", "--save", saves, *words]
        subprocess.run(command, check=True, capture_output=True, timeout=120)
        return sorted(each.name.partition(".")[0] for each in saves.glob("kept_*"))

    assert kept_after("verify") == ["kept_0000002", "kept_0000004"]
    assert kept_after("prune", "--keep", "1", "--yes") == ["kept_0000004"]
