"""The ranks together find any damage to a rollback's checkpoint that would keep a later job from resuming from it."""

import pytest

from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.format.names import DCP_METADATA, MANIFEST, committed_name, data_name, sidecar_name
from perdure.protocol.checkpoints import Resume, SaveId
from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.settings import Settings
from perdure.worker_runtime.rank.commands.rollback_check import verify_share

from ...checkpoint_io.sample_checkpoints import flip_bit, local_save_of, written_save

SAVE = SaveId(10, 7, 0)


@pytest.fixture
def files(tmp_path):
    """The directory of a durable checkpoint of two ranks, which also has an intact local copy."""
    commit(tmp_path / "save", written_save(tmp_path / "save", SAVE), created=0.0)
    local_save_of(tmp_path / "local", "n0", SAVE, [0, 1])
    return tmp_path / "save" / committed_name(SAVE.step)


def objections(tmp_path, *, is_durable=True):
    settings = Settings(non_persistent_local_ckpt_dir=str(tmp_path / "local"))
    checkpoint = Resume(SAVE, 2, durable=is_durable, local=True, directory=str(tmp_path / "save"))
    ranks = [Enter(0, rank, 2, rank, 2, "", 0, "job", settings=settings, node="n0") for rank in range(2)]
    return [problem for enter in ranks if (problem := verify_share(enter, checkpoint, lambda: True))]


def test_an_intact_checkpoint_passes(files, tmp_path):
    assert objections(tmp_path) == []


@pytest.mark.parametrize("name", [MANIFEST, DCP_METADATA, sidecar_name(0), sidecar_name(1), data_name(1, 0)])
@pytest.mark.parametrize("damage", [lambda path: path.unlink(), lambda path: flip_bit(path, 200)], ids=["lost", "flip"])
def test_damage_to_any_durable_file_is_found(files, tmp_path, name, damage):
    damage(files / name)
    assert objections(tmp_path)
    assert objections(tmp_path, is_durable=False) == []
