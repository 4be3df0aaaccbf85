"""`perdure checkpoints verify` on checkpoints that Megatron's or torch's writer has saved."""

import os

import pytest
import torch
import torch.distributed.checkpoint as dcp

from perdure.integrations.megatron.checkpoints.native_format import store_origin
from perdure.integrations.megatron.checkpoints.origin import ORIGIN_FILE, Origin, ResumeCandidate

from ...checkpoint_io.sample_checkpoints import flip_bit
from ...mentions import Mentions
from ..checkpoint_directories import call, objects

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
SHARD = "__0_0.distcp"


def written(directory):
    dcp.save({"weight": torch.ones(4096)}, checkpoint_id=directory, no_dist=True)
    torch.save({"step": torch.ones(4096)}, directory / "train_state.pt")
    return directory


@pytest.mark.parametrize(
    ("name", "damage"),
    [
        (SHARD, lambda path: flip_bit(path, 8 * 8000)),
        (SHARD, lambda path: os.truncate(path, 8000)),
        (SHARD, os.unlink),
        ("train_state.pt", lambda path: flip_bit(path, 8 * 8000)),
        (".metadata", lambda path: os.truncate(path, 100)),
        (".metadata", lambda path: flip_bit(path, 8 * path.read_bytes().index(b"weight"))),
        (ORIGIN_FILE, lambda path: os.truncate(path, 100)),
    ],
)
def test_a_damaged_file_is_named(tmp_path, capsys, name, damage):
    written(tmp_path / "iter_0000002")
    newest = written(tmp_path / "iter_0000004")
    store_origin(ResumeCandidate(4, Origin(), str(tmp_path)))
    assert call(capsys, "verify", tmp_path)[0] == 0
    damage(newest / name)
    code, _, errors = call(capsys, "verify", tmp_path)
    assert (code, errors) == (1, Mentions(newest.name, name))
    assert [line["verified"] for line in objects(capsys, "verify", tmp_path)] == [True, False]


def test_converted_weights_are_verified_by_their_own_directory(tmp_path, capsys):
    release = written(tmp_path / "release")
    assert call(capsys, "verify", release) == (0, Mentions("intact"), "")
    flip_bit(release / SHARD, 8 * 8000)
    assert call(capsys, "verify", release) == (1, Mentions("corrupt"), Mentions(SHARD))


def test_a_checkpoint_without_crcs_is_neither_verified_nor_damaged(tmp_path, capsys):
    with torch.utils.serialization.config.patch({"save.compute_crc32": False}):
        checkpoint = written(tmp_path / "iter_0000002")
    assert call(capsys, "verify", checkpoint) == (1, "", Mentions("nothing was verified"))
    written(tmp_path / "iter_0000004")
    assert call(capsys, "verify", tmp_path)[0] == 0
    assert [line["verified"] for line in objects(capsys, "verify", tmp_path)] == [None, True]
