"""`perdure checkpoints` and the drop-in functions on a real S3 server."""

import json
import os
import pickle
import sys
from pathlib import Path

import pytest
import safetensors.torch
import torch
import torch.distributed.checkpoint as dcp

from perdure.checkpoint_io import async_save, load, read_back
from perdure.checkpoint_io import save as drop_in_save
from perdure.checkpoint_io.api import drop_in
from perdure.checkpoint_io.format.directory_key import make_key
from perdure.checkpoint_io.storage.commits.stores import checkpoint_at
from perdure.checkpoint_io.storage.location import location_of

from ...checkpoint_io.ranks import run_ranks
from ...checkpoint_io.sample_checkpoints import flip_bit
from ...integrations.extra_packages import python_path
from ...s3.server import SECRET
from ...warm import run_warm
from ..checkpoint_directories import call, objects

SAMPLES = Path(__file__).parents[2] / "stored" / "checkpoints"


@pytest.fixture(autouse=True)
def _private_keys(s3, tmp_path, monkeypatch):
    """The writer of the drop-in functions has this test's environment, so it must not outlive the test."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    drop_in.close()
    yield
    drop_in.close()


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def test_the_mark_keep_is_copied_to_and_from_a_bucket(s3, save, tmp_path, capsys):
    (save / "iter_0000010" / "KEEP").touch()
    assert call(capsys, "copy", "--save", save, "--step", 10, s3.url)[0] == 0
    assert call(capsys, "copy", "--save", s3.url, "--step", 10, tmp_path / "back")[0] == 0
    assert (tmp_path / "back" / "iter_0000010" / "KEEP").exists()


def test_copy_list_verify_and_prune(s3, save, tmp_path, capsys):
    run, archive = f"{s3.url}/run", f"{s3.url}/archive"
    assert call(capsys, "--save", run)[0] == 78
    for step in (10, 20, 30):
        assert call(capsys, "copy", "--save", save, "--step", step, run)[1].endswith(f"{run}/iter_00000{step}\n")
    assert "already exists" in call(capsys, "copy", "--save", save, "--step", 10, run)[2]
    assert call(capsys, "copy", "--save", run, "--step", 20, archive)[0] == 0
    assert call(capsys, "copy", "--save", archive, "--step", 20, tmp_path / "back")[0] == 0
    assert contents(tmp_path / "back" / "iter_0000020") == contents(save / "iter_0000020")
    assert call(capsys, "--save", run)[1].endswith(" iter_0000030\n")

    (data,) = (key for key in s3.keys("run/iter_0000020") if key.endswith("__1_0.distcp"))
    s3.put(data, bytes(len(s3.get(data))))
    assert [row["verified"] for row in objects(capsys, "verify", "--save", run)] == [True, False, True]
    assert "is damaged" in call(capsys, "copy", "--save", run, "--step", 20, f"{s3.url}/damaged")[2]
    assert s3.keys("damaged") == []
    assert call(capsys, "prune", "--save", run, "--keep", 1, "--yes")[0] == 0
    assert {key.split("/")[1] for key in s3.keys("run/iter")} == {"iter_0000030"}


def test_a_failed_copy_or_export_leaves_no_object(s3, save, capsys):
    flip_bit(save / "iter_0000010" / "__1_0.distcp", 9)
    assert "is damaged" in call(capsys, "copy", "--save", save, "--step", 10, s3.url)[2]
    s3.proxy.refuse("AccessDenied", "PUT", "manifest.json|index.json")
    copied = call(capsys, "copy", "--save", save, "--step", 20, s3.url)
    exported = call(capsys, "export", "--save", SAMPLES / "format2", s3.url)
    for code, _, error in (copied, exported):
        assert (code, "AccessDenied" in error, SECRET in error) == (1, True, False)
    assert s3.keys() == []
    assert "does not exist" in call(capsys, "--save", f"{s3.url}-missing/run")[2]


def test_a_released_format_is_copied_and_loaded(s3, capsys):
    assert call(capsys, "copy", "--save", SAMPLES / "format1-782fc1d", "--step", 30, s3.url)[0] == 0
    state = {"weight": torch.zeros(64)}
    assert (load(s3.url, state), state["weight"].unique().tolist()) == (30, [30])
    assert read_back(s3.url, step=30, rank=1)["notes"]["step"] == 30
    with pytest.raises(FileNotFoundError):
        load(f"{s3.url}/elsewhere", state)


class Options:
    """Needs the signing key."""


def test_a_save_replaces_a_checkpoint_only_when_it_is_complete(s3, capsys):
    url, weights = f"{s3.url}/latest", [torch.randn(size) for size in (3, 4, 5 << 20)]
    assert "w" in drop_in_save({"w": weights[0], "options": Options()}, checkpoint_id=url).state_dict_metadata
    count = len(s3.keys())
    refusal = s3.proxy.refuse("AccessDenied", "PUT", "manifest.json")
    with pytest.raises(OSError, match="AccessDenied"):
        drop_in_save({"w": weights[1]}, checkpoint_id=url)
    refusal.release()
    held = s3.proxy.hold("PUT", "partNumber=2")
    future = async_save({"w": weights[2], "options": Options()}, storage_writer=dcp.FileSystemWriter(url))
    held.wait()
    old = read_back(url)
    held.release()
    future.result()
    assert (old["w"].tolist(), type(old["options"]), len(s3.keys())) == (weights[0].tolist(), Options, count)
    load(state := {"w": torch.zeros(5 << 20)}, checkpoint_id=url)
    assert torch.equal(state["w"], weights[2])

    assert call(capsys, "export", "--save", url, f"{s3.url}/model")[0] == 0
    assert torch.equal(safetensors.torch.load(s3.get("model/model.safetensors"))["w"], weights[2])
    assert json.loads(s3.get("model/model.safetensors.index.json"))["weight_map"] == {"w": "model.safetensors"}
    with pytest.raises(FileExistsError, match="overwrite=False"):
        drop_in_save(state, storage_writer=dcp.FileSystemWriter(url, overwrite=False))


def test_a_save_keeps_the_other_objects_below_its_name(s3):
    users = ["run/2025-10-15/samples.txt", "run/config.json", "run/metadata.json"]
    for key in users:
        s3.put(key, b"mine")
    for step, name in enumerate(("run", "run/best", "run")):
        drop_in_save({"step": step}, checkpoint_id=f"{s3.url}/{name}")
    checkpoint_at(location_of(f"{s3.url}/run"))._delete_abandoned(-60.0)  # as if all objects were old
    drop_in_save({"step": 2}, checkpoint_id=f"{s3.url}/run")
    assert [s3.get(key) for key in users] == [b"mine"] * 3
    assert [read_back(f"{s3.url}/{name}") for name in ("run", "run/best")] == [{"step": 2}, {"step": 1}]
    s3.put("data/manifest.json", b"[]")
    with pytest.raises(FileExistsError, match="is not perdure's"):
        drop_in_save({"step": 3}, checkpoint_id=f"{s3.url}/data")


class Planted:
    def __reduce__(self):
        return pytest.fail, ("the planted pickle has run",)


def test_the_result_of_a_save_does_not_run_a_planted_pickle(s3):
    held = s3.proxy.hold("GET", r"/\.metadata")
    future = async_save({"w": torch.zeros(1)}, checkpoint_id=f"{s3.url}/latest")
    held.wait()
    for key in s3.keys("latest"):
        if key.endswith(".metadata"):
            s3.put(key, pickle.dumps(Planted()))
    held.release()
    with pytest.raises(OSError, match="has been changed since its commit"):
        future.result()


def test_other_hosts_with_the_signing_key_trust_a_copy(s3, capsys, tmp_path, monkeypatch):
    drop_in_save({"options": Options()}, checkpoint_id=tmp_path / "run" / "iter_0000000")
    monkeypatch.setenv("PERDURE_SIGNING_KEY", "the key of all pods")
    assert call(capsys, "copy", "--save", tmp_path / "run", "--step", 0, f"{s3.url}/own")[::2] == (0, "")
    (tmp_path / "run" / f".perdure-key-{os.geteuid()}").unlink()
    make_key(tmp_path / "run")  # the seal is now a stranger's
    assert call(capsys, "copy", "--save", tmp_path / "run", "--step", 0, f"{s3.url}/other")[0] == 0
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "another host"))
    assert type(read_back(f"{s3.url}/own")["options"]) is Options
    with pytest.raises(PermissionError, match="trust=True"):
        read_back(f"{s3.url}/other")


SHARDED = """
import sys, torch, torch.distributed as dist
from torch.distributed.tensor import Shard, distribute_tensor, init_device_mesh
from perdure import checkpoint_io

dist.init_process_group("gloo")
weight = distribute_tensor(torch.arange(30.0).view(5, 6), init_device_mesh("cpu", (2,)), [Shard(1)])
checkpoint_io.save({"model": {"w": weight}, "step": 7}, checkpoint_id=sys.argv[1])
dist.barrier()
dist.destroy_process_group()
"""

PLAIN_DCP = """
import sys, torch, torch.distributed.checkpoint as dcp
state = {"model": {"w": torch.zeros(5, 6)}, "step": 0}
dcp.load(state, checkpoint_id=sys.argv[1] + "/ours")
dcp.save(state, checkpoint_id=sys.argv[1] + "/theirs")
dcp.save(state, checkpoint_id=sys.argv[1] + "/ours")
"""


def test_plain_dcp_and_perdure_read_each_others_checkpoints(s3):
    ranks = run_ranks(2, SHARDED, f"{s3.url}/ours")
    assert [each.code for each in ranks] == [0, 0], ranks
    env = os.environ | {"PYTHONPATH": python_path("dcp-s3")}
    done = run_warm([sys.executable, "-c", PLAIN_DCP, s3.url], env=env)
    assert done.returncode == 0, done.stderr
    state = {"model": {"w": torch.zeros(5, 6)}, "step": 0}
    with pytest.raises(PermissionError, match="trust=True"):
        load(state, checkpoint_id=f"{s3.url}/theirs")
    load(state, checkpoint_id=f"{s3.url}/theirs", trust=True)
    assert (state["model"]["w"].flatten().tolist(), state["step"]) == (list(range(30)), 7)
    with pytest.raises(FileExistsError, match="cannot replace atomically"):
        drop_in_save(state, checkpoint_id=f"{s3.url}/theirs")
    with pytest.raises(OSError, match="has saved over perdure's checkpoint"):
        load(state, checkpoint_id=f"{s3.url}/ours", trust=True)
    with pytest.raises(FileExistsError, match="cannot replace atomically"):
        drop_in_save(state, checkpoint_id=f"{s3.url}/ours")


def test_a_single_checkpoint_is_verified(s3, tmp_path, capsys):
    for name in (f"{s3.url}/latest", tmp_path / "latest"):
        drop_in_save({"w": torch.ones(1000)}, checkpoint_id=name)
        assert call(capsys, "verify", "--save", name)[0] == 0
        assert [row["verified"] for row in objects(capsys, "verify", "--save", name)] == [True]
    data = tmp_path / "latest" / "__0_0.distcp"
    data.write_bytes(data.read_bytes()[:-1] + b"x")
    code, _, errors = call(capsys, "verify", "--save", tmp_path / "latest")
    assert (code, "__0_0.distcp" in errors) == (1, True)
