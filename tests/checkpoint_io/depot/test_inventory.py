"""The inventory of the durable tier does not grow with the number of checkpoints that the job keeps."""

from msgspec.structs import replace

from perdure.checkpoint_io.depot.orders import durable_inventory
from perdure.checkpoint_io.folder.publish import publish
from perdure.protocol.checkpoints import RESUME_CANDIDATES, SaveId
from perdure.protocol.messages.agent_depot import Begin

from ..made_saves import written_save


def test_old_checkpoints_are_listed_only_for_retention_or_ckpt_step(tmp_path):
    steps = list(range(1, RESUME_CANDIDATES + 4))
    for step in steps:
        publish(tmp_path, written_save(tmp_path, SaveId(step, 7, 0), 1), created=0.0)
    begin = Begin("n0", "", str(tmp_path), None, 20.0, None, True)

    def listed(**changes):
        return sorted(report.save.step for report in durable_inventory(replace(begin, **changes)).reports)

    assert listed() == steps[3:]
    assert listed(ckpt_step=2) == [2, *steps[3:]]
    assert listed(lists_all=True) == steps
