"""The wait for the last checkpoints names those that are missing."""

from unittest.mock import Mock

from perdure.checkpoint_io.saving import finishing
from perdure.checkpoint_io.saving.handle import Saving
from perdure.protocol.checkpoints import SaveId, Tier


def test_a_long_wait_names_only_the_pending_step(monkeypatch):
    monkeypatch.setattr(finishing, "LOG_WAIT_AFTER_S", 0.0)
    written, pending = (Saving(SaveId(step, 1, 0), [Tier.DURABLE]) for step in (33, 44))
    written.settle(Tier.DURABLE)
    pipeline = Mock(replicas=None)
    pipeline.pending.recent.return_value = [written, pending]
    (late,) = finishing.await_checkpoints(pipeline, total_s=0.001)
    logged = dict(call.args for call in pipeline.log.call_args_list)
    for text in (late, logged["warning"], logged["error"]):
        assert "step 44" in text
        assert "33" not in text


def test_a_printed_handle_shows_its_failure():
    saving = Saving(SaveId(3, 1, 0), [Tier.DURABLE])
    assert "failed" not in repr(saving)
    saving.settle(Tier.DURABLE, "the disk is full")
    assert "step=3 failed" in repr(saving)
