"""Real jobs that resume from a copy of one checkpoint, and with a hand-written reader in a world of another size."""

import json
import shutil

import pytest

from ...suites import in_release

TRAINER = """
import os, time, types, torch, torch.distributed as dist

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    emit("split", round, order=torch.randperm(20).tolist())
    reader = types.SimpleNamespace(position=round.rank if "READS" in os.environ else 0)
    stats = {"tokens": 0, "loss": 0.0, "began": time.time_ns()}
    for step, _ in round.steps(int(os.environ["STEPS"]), reader=reader, stats=stats):
        reader.position += round.world_size
        stats.update(tokens=stats["tokens"] + round.rank + 1, loss=torch.rand(()).item(), began=time.time_ns())
        dist.barrier()

train()
"""


def test_a_plain_copy_keeps_an_unseeded_split_and_statistics_allow_another_world(launch, tmp_path):
    first = launch(TRAINER, nproc=2, torch=True, save=tmp_path / "saved", env={"STEPS": "2"})
    assert first.wait_end() == 0, first.output()
    shutil.copytree(tmp_path / "saved" / "iter_0000002", tmp_path / "copy" / "iter_0000002")
    second = launch(TRAINER, nproc=1, torch=True, save=tmp_path / "copy", env={"STEPS": "3"})
    assert second.wait_end() == 0, second.output()
    assert second.wait_event("split", rank=0).more["order"] == first.wait_event("split", rank=0).more["order"]


@pytest.mark.parametrize(("saved_size", "size"), [(1, 2), in_release(2, 1)])
def test_a_readers_position_follows_the_rules_for_streams(launch, tmp_path, saved_size, size):
    options = {"torch": True, "save": tmp_path / "saved"}
    first = launch(TRAINER, nproc=saved_size, env={"STEPS": "2", "READS": "1"}, **options)
    assert first.wait_end() == 0, first.output()
    options |= {"nproc": size, "env": {"STEPS": "3", "READS": "1"}}
    refused = launch(TRAINER, **options)
    assert refused.wait_end() == 97, refused.output()
    assert "reader.position is a position" in refused.output()
    verdict = json.loads((refused.run_dir / "verdict.json").read_text())
    assert verdict["reason"].endswith("no checkpoint was changed")
    allowed = launch(TRAINER, inexact_data="resize", **options)
    assert allowed.wait_end() == 0, allowed.output()
    assert "which inexact_data=resize allows" in allowed.output()
