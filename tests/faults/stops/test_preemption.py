"""Preemption: whichever process receives the signal, all ranks save the same step and exit cleanly."""

import os
import re
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from ...suites import in_release
from ..harness import KITS, Job
from ..processes import processes_with, send

LOADING = """
import torch
from torch.utils.data import DataLoader, Dataset
from saving_kit import state_at
from trainer_kit import own_multiprocessing_directory, step_together

class Data(Dataset):
    def __len__(self):
        return 1_000_000
    def __getitem__(self, index):
        return torch.tensor(index)

@perdure.resilient
def train(round):
    state = state_at(0)
    start = round.checkpointer.restore(state) or 0
    own_multiprocessing_directory()
    context = os.environ.get("START_METHOD", "fork")
    with round.pause(max=200):  # a fork server imports torch first
        loader = iter(DataLoader(Data(), num_workers=1, persistent_workers=True, multiprocessing_context=context))
        next(loader)
    emit("entered", round, worker=loader._workers[0].pid)
    for step in range(start + 1, 1_000_000):
        next(loader)
        step_together(round, step)
        round.ping(step)
        if step == 5:
            emit("steps", round)
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state)
            emit("saved", round, step=step)
        if round.should_stop(step):
            break
    emit("returned", round, step=step)
    time.sleep(0.005)

if __name__ == "__main__":
    train()
    emit("left")
"""
"""Each rank has a DataLoader worker."""


def training(launch: Callable[..., Job], folder: Path, **options: object) -> Job:
    job = launch(LOADING, **{"nproc": 2, "save": folder / "saves", "save_interval": 100_000, **options})
    job.wait_round(0, "steps")
    job.wait_log("running")
    return job


def assert_saved(job: Job, folder: Path, code: int) -> None:
    """Assert that all ranks stopped after the same step, that it is committed, and that no process was killed."""
    assert job.wait_end() == code
    (step,) = {each.more["step"] for each in job.events("returned")}
    assert {each.more["step"] for each in job.events("saved")} == {step}
    assert len(job.events("left")) == job.nproc * len(job.nodes)
    assert (folder / "saves" / f"iter_{step:07d}" / ".metadata").exists()
    assert job.log("fault") == job.log("slot_gone") == job.log("kill") == []
    assert re.search(rf"step {step} is (saved|committed)", job.log("stopped")[0]["text"])
    job.assert_rounds(1)


@pytest.mark.smoke
@pytest.mark.parametrize("start_method", ["fork", "forkserver"])
def test_every_process_gets_sigterm_and_none_dies_of_it(
    launch: Callable[..., Job], tmp_path: Path, start_method: str
) -> None:
    """Agents, controller, ranks, DataLoader workers and all other processes get the signal twice in
    quick succession.
    """
    job = training(launch, tmp_path, nodes=("n0", "n1"), nproc=1, env={"START_METHOD": start_method})
    for key in 2 * processes_with(job.mark):
        send(key, signal.SIGTERM)
    assert_saved(job, tmp_path, 143)


@pytest.mark.release
def test_a_slow_journal_does_not_turn_a_duplicate_signal_into_a_forced_stop(
    launch: Callable[..., Job], tmp_path: Path
) -> None:
    job = training(launch, tmp_path, nproc=1, env={"PYTHONPATH": f"{KITS}/injected:{KITS}", "FAULTS_ECHO": "1"})
    job.set_flag("echo")
    os.kill(job.controller_pid(), signal.SIGTERM)
    assert_saved(job, tmp_path, 143)
    assert (job.folder / "done-echo").exists()


@pytest.mark.parametrize(
    ("whom", "number", "code"),
    [("rank", signal.SIGTERM, 143), in_release("agent", signal.SIGUSR1, 75), ("all", signal.SIGUSR1, 75)],
)
def test_a_signal_to_any_process_stops_the_job_with_a_checkpoint(
    launch: Callable[..., Job], tmp_path: Path, whom: str, number: signal.Signals, code: int
) -> None:
    job = training(launch, tmp_path)
    if whom == "all":
        job.signal_all(number)
    else:
        os.kill(job.events("entered", rank=1)[0].pid if whom == "rank" else job.agents["n0"].pid, number)
    assert_saved(job, tmp_path, code)
