"""A restore waits for a directory that fails with an error that may pass."""

import errno
import os

import pytest
import torch

from perdure.checkpoint_io.directory.catalog import saving_directory
from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.format.directory_key import make_key
from perdure.checkpoint_io.format.names import committed_name
from perdure.checkpoint_io.format.sidecar import checkpoint_digest, digest_of
from perdure.checkpoint_io.restore import locate, outages
from perdure.checkpoint_io.restore.restore import RestoreError, ShardLocations, restore
from perdure.protocol.checkpoints import CommitOrder, Resume, SaveId
from perdure.worker_runtime.rank.failure import FaultFactory

from ..shards import split, write_shard

SAVE = SaveId(10, 0xA, 0)
WEIGHT = torch.arange(24.0)


def commit_weight(root, save):
    directory = saving_directory(root, save)
    write_shard(directory, 0, 1, {"weight": split(WEIGHT, 1)[0]}, None, save=save)
    digest = checkpoint_digest([digest_of((directory / "__0.shard").read_bytes())])
    commit(root, CommitOrder(save, 1, digest), created=0.0)


@pytest.mark.parametrize("number", [errno.EIO, errno.ESTALE, errno.EACCES])
def test_a_read_is_repeated_only_if_its_error_may_pass(tmp_path, monkeypatch, number):
    commit_weight(tmp_path, SAVE)
    errors = [OSError(number, os.strerror(number))] * 2
    preadv = os.preadv

    def read(*arguments):
        if errors:
            raise errors.pop()
        return preadv(*arguments)

    monkeypatch.setattr(os, "preadv", read)
    monkeypatch.setattr(outages, "PAUSE_S", 0.001)
    state = {"weight": torch.zeros(24)}
    where = ShardLocations(save=tmp_path, rank=0, world_size=1, patience_s=120)
    if number == errno.EACCES:
        with pytest.raises(RestoreError, match="Permission denied"):
            restore(state, Resume(SAVE, 1, durable=True), where)
    else:
        restore(state, Resume(SAVE, 1, durable=True), where)
        assert (errors, torch.equal(state["weight"], WEIGHT)) == ([], True)


def test_an_outage_is_not_taken_for_a_missing_key(tmp_path, monkeypatch):
    make_key(tmp_path)

    def fail(*arguments):
        raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))

    with monkeypatch.context() as patch:
        patch.setattr(os, "read", fail)
        with pytest.raises(OSError, match="Stale"):
            locate._read_durable_keys(tmp_path)


@pytest.mark.parametrize(
    ("steps", "failing", "can_read"),
    [
        ((5, 10), (10,), True),
        ((5, 10), (5, 10), False),
        ((10,), (10,), None),
        ((2, 5, 10), (5, 10), True),
        ((2, 5, 10, 15), (5, 10, 15), True),
    ],
)
def test_a_rank_that_cannot_read_its_checkpoint_tests_another_one(tmp_path, monkeypatch, steps, failing, can_read):
    for step in steps:
        commit_weight(tmp_path, SaveId(step, 0xA, 0))
    real_open = os.open

    def open_unless_failing(path, *arguments, **options):
        if str(path).endswith(".distcp") and any(committed_name(step) in str(path) for step in failing):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return real_open(path, *arguments, **options)

    monkeypatch.setattr(os, "open", open_unless_failing)
    where = ShardLocations(save=tmp_path, rank=0, world_size=1)
    with pytest.raises(RestoreError, match="Input/output error") as raised:
        restore({"weight": torch.zeros(24)}, Resume(SAVE, 1, durable=True), where)
    assert FaultFactory("n0/0", 1).exception(raised.value, 1, -1).can_read_other_checkpoint is can_read
