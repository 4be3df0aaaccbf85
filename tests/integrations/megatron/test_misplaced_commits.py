"""A training whose `save` has `LINK/..`, as perdure 0.9.0 has left it."""

import pytest
import torch
import torch.distributed.checkpoint as dcp
from msgspec.structs import replace

from perdure.checkpoint_io.format.extra_files import TRAIN_STATE, TRAIN_STATE_TRACKER
from perdure.checkpoint_io.format.names import TRACKER, committed_name
from perdure.checkpoint_io.format.torch_records import metadata_digest
from perdure.integrations.megatron.checkpoints.directory import read_origin, tracked_step
from perdure.integrations.megatron.checkpoints.native_format import UNCOMMITTED
from perdure.integrations.megatron.checkpoints.origin import ORIGIN_FILE, Origin
from perdure.integrations.megatron.checkpoints.resume.migrations import complete_misplaced_commit

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")

ORIGIN = Origin({"finetune": True})


@pytest.fixture
def save(tmp_path):
    """Megatron has finished step 8 in `lustre/run`, and perdure has committed it in `home/run`."""
    written = tmp_path / "lustre/run" / committed_name(8)
    dcp.save({"weight": torch.ones(2)}, checkpoint_id=written)
    torch.save({"step": torch.tensor(8)}, written / TRAIN_STATE)
    (written.parent / (TRACKER + UNCOMMITTED)).write_text("8")
    committed = tmp_path / "home/run" / committed_name(8)
    committed.mkdir(parents=True)
    (committed / ORIGIN_FILE).write_text(ORIGIN.to_json())
    (committed.parent / TRACKER).write_text("8")
    (tmp_path / "lustre/code").mkdir()
    (tmp_path / "home/code").symlink_to(tmp_path / "lustre/code")
    return tmp_path / "home/code/../run"


def test_its_checkpoint_is_committed_once(save):
    assert complete_misplaced_commit(str(save)) == 8
    expected = replace(ORIGIN, metadata=metadata_digest(save / committed_name(8)))
    assert (tracked_step(save), read_origin(save / committed_name(8))) == (8, expected)
    (save / TRAIN_STATE_TRACKER).unlink()
    (save / TRACKER).write_text("4")  # a rollback
    assert complete_misplaced_commit(str(save)) is None


def test_a_damaged_checkpoint_is_not(save):
    (save / committed_name(8) / "__0_0.distcp").write_bytes(b"")
    assert (complete_misplaced_commit(str(save)), tracked_step(save)) == (None, -1)


def test_an_ordinary_save_that_a_fault_has_interrupted_is_not(save):
    assert (complete_misplaced_commit(str(save.resolve())), tracked_step(save)) == (None, -1)
