"""The limit on quarantined checkpoints that newer ones have replaced."""

import msgspec

from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.format.names import bad_name
from perdure.checkpoint_io.storage.commits.quarantined import QUARANTINED_KEPT
from perdure.protocol.checkpoints import SaveId

from ..sample_checkpoints import written_save


def test_the_latest_quarantined_checkpoints_and_those_of_a_rollback_are_kept(tmp_path):
    old = [SaveId(step, 1, 0) for step in range(10, 70, 10)]
    for attempt_id, save in enumerate(old, 2):
        commit(tmp_path, written_save(tmp_path, save), created=1.0)
        order = written_save(tmp_path, SaveId(save.step, attempt_id, 0))
        commit(tmp_path, msgspec.structs.replace(order, over=save, quarantined=save != old[0]), created=2.0)
    kept = sorted(path.name for path in tmp_path.glob("bad_*"))
    assert kept == [bad_name(save) for save in (old[0], *old[-QUARANTINED_KEPT:])]
