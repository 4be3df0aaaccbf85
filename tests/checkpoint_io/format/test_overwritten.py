"""A checkpoint that torch has saved over one of perdure's is torch's, but only once torch has finished it."""

import pickle

import pytest
import torch
import torch.distributed.checkpoint as dcp

from perdure.checkpoint_io import read_back
from perdure.checkpoint_io.directory.catalog import inspect_committed, newest_usable, reports_of
from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.directory.prune import prune
from perdure.checkpoint_io.format.marks import mark_bad
from perdure.checkpoint_io.format.overwritten import is_overwritten
from perdure.checkpoint_io.storage.commits.found import FoundKind
from perdure.protocol.checkpoints import SaveEvent, SaveId, Tier

from ..sample_checkpoints import flip_bit, written_save

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
SAVE = SaveId(10, 5, 1)


@pytest.fixture
def checkpoint(tmp_path):
    commit(tmp_path, written_save(tmp_path, SAVE), created=1.0)
    return tmp_path / "iter_0000010"


def overwrite(checkpoint):
    dcp.save({"w": torch.arange(4)}, checkpoint_id=checkpoint, no_dist=True)


@pytest.mark.parametrize("was_bad", [False, True])
def test_it_is_neither_reported_as_bad_nor_deleted_and_is_loaded(checkpoint, tmp_path, was_bad):
    if was_bad:
        mark_bad(checkpoint, "corrupt")
    overwrite(checkpoint)
    found = inspect_committed(checkpoint)
    assert (found.kind, found.usable, reports_of([found])) == (FoundKind.FOREIGN, True, ())
    assert prune(tmp_path, SAVE, Tier.DURABLE, "", warn=pytest.fail) == []
    assert newest_usable(tmp_path) == 10
    assert read_back(tmp_path, trust=True)["w"].tolist() == [0, 1, 2, 3]


@pytest.mark.parametrize("metadata", ["perdure's", "truncated", "missing"])
def test_an_unfinished_overwrite_is_bad(checkpoint, metadata):
    path = checkpoint / ".metadata"
    perdures = path.read_bytes()
    overwrite(checkpoint)
    if metadata == "missing":
        path.unlink()
    elif metadata == "truncated":
        path.write_bytes(path.read_bytes()[:-3])
    else:
        path.write_bytes(perdures)
    assert [report.event for report in reports_of([inspect_committed(checkpoint)])] == [SaveEvent.BAD]


def test_damaged_or_rewritten_metadata_is_not_another_writers(checkpoint):
    path = checkpoint / ".metadata"
    for position in range(24):
        flip_bit(path, position)
        assert not is_overwritten(checkpoint)
        flip_bit(path, position)
    path.write_bytes(pickle.dumps(pickle.loads(path.read_bytes())))
    assert not is_overwritten(checkpoint)
