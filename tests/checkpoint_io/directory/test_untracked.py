"""An untracked checkpoint leaves the framework's tracker file and its checkpoint of the same step alone."""

import os

from perdure.checkpoint_io.directory.catalog import committed_directory, scan_durable
from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.directory.prune import prune
from perdure.checkpoint_io.format.names import TRACKER, saving_name, untracked_saving_name
from perdure.checkpoint_io.storage.commits.rename.untracked import scan_untracked
from perdure.protocol.checkpoints import SaveId, Tier

from ..sample_checkpoints import written_save

SAVE = SaveId(100, 5, 1)


def test_it_is_committed_found_and_deleted_under_its_own_name(tmp_path):
    (tmp_path / "iter_0000100").mkdir()
    (tmp_path / TRACKER).write_text("50")
    order = written_save(tmp_path, SAVE)
    (tmp_path / saving_name(SAVE)).rename(tmp_path / untracked_saving_name(SAVE))
    for _ in range(2):
        assert commit(tmp_path, order, created=1.0).save == SAVE
    assert committed_directory(tmp_path, SAVE).name == "standby_0000100.5-1"
    assert [(found.save, found.usable) for found in scan_untracked(tmp_path)] == [(SAVE, True)]
    assert not any(found.usable for found in scan_durable(tmp_path))
    assert prune(tmp_path, SAVE, Tier.DURABLE, warn=print) == []
    assert sorted(os.listdir(tmp_path)) == ["iter_0000100", TRACKER]
    assert (tmp_path / TRACKER).read_text() == "50"
