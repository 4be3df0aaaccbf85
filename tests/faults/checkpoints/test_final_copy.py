"""A job that ends between two durable checkpoints continues from its local one, on nodes that never had it."""

import shutil
import signal

import pytest
from safetensors.torch import load_file

from perdure.checkpoint_io.storage.commits.tracker import read_tracker
from perdure.protocol.exit_codes import ExitCode

from ...cli.checkpoint_directories import call
from ..cluster import lose_node
from .test_local_tier import FIRST, STANDS, assert_resumed, train, wait_committed, wait_replicated

pytestmark = pytest.mark.fault


def continue_elsewhere(launch, folder, **options):
    shutil.rmtree(folder / "local")
    job = train(launch, folder, **options)
    assert_resumed(job, 0, FIRST, local=False)
    assert job.finish() == 0


@pytest.mark.smoke
def test_a_node_is_lost_without_a_spare(launch, tmp_path):
    options = {"nodes": ("n0", "n1"), "nproc": 1, "replication": 1, "min_world_size": 2, "replacement_timeout": 0}
    job = train(launch, tmp_path, most_recent_k=1, **options)
    wait_committed(job, 20)
    wait_replicated(job, FIRST, copies=2)
    lose_node(job, "n1")
    assert job.wait_end() == ExitCode.WORLD_TOO_SMALL
    assert sorted(path.name for path in (tmp_path / "saves").glob("iter_*")) == ["iter_0000020", "iter_0000025"]
    continue_elsewhere(launch, tmp_path, **options)


def test_a_job_is_stopped_during_its_set_up_after_a_fault(launch, tmp_path):
    source = STANDS.replace('begun["at"] = start', 'begun["at"] = start\n    if start:\n        wait_flag("never")')
    job = train(launch, tmp_path, source, nproc=2, non_persistent_local_ckpt_algo="atomic")
    wait_committed(job, 20)
    wait_replicated(job, FIRST)
    job.set_flag("go-0")
    assert_resumed(job, 1, FIRST)
    job.signal_all(signal.SIGTERM)
    assert job.wait_end() == ExitCode.TERMINATED
    assert job.wait_log("stopped")["step"] == FIRST
    continue_elsewhere(launch, tmp_path, nproc=2)


BEST_MODEL = """
import os
import torch, perdure

@perdure.resilient
def train(round):
    state = {"model": {"weight": torch.zeros(1)}}
    for step in range((round.checkpointer.restore(state) or 0) + 1, int(os.environ["STEPS"]) + 1):
        state["model"]["weight"] += 1
        round.ping(step)
        if round.checkpointer.due(step) or step == 7:
            round.checkpointer.save(step, state)

train()
"""


def test_a_best_model_outlives_the_copies_and_is_what_an_export_takes(launch, tmp_path, capsys):
    saves = tmp_path / "saves"
    options = {"save": saves, "most_recent_k": 1, "on_busy": "wait", "non_persistent_save_interval": 4}
    for steps in ("20", "32"):
        local = tmp_path / f"local-{steps}"
        job = launch(BEST_MODEL, head="", nproc=1, env={"STEPS": steps}, non_persistent_local_ckpt_dir=local, **options)
        assert job.wait_end() == 0, job.output()
    assert sorted(path.name for path in saves.glob("iter_*")) == ["iter_0000007", "iter_0000020", "iter_0000032"]
    assert read_tracker(saves) == 7
    for step, choice in ((7, ()), (32, ("--step", 32))):
        code, output, _ = call(capsys, "export", "--save", saves, tmp_path / f"model-{step}", *choice)
        assert (code, "--step 32" in output) == (0, not choice)
        assert load_file(tmp_path / f"model-{step}" / "model.safetensors")["weight"].item() == step
