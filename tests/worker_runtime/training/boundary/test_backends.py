"""Who saves a step at each level."""

from unittest.mock import MagicMock

import pytest

from perdure.protocol.settings import Settings
from perdure.worker_runtime.training.boundary.backends import ExactBackend, FallbackBackend


@pytest.mark.parametrize("reason", ["is_needed", "framework_saved", "is_due", None])
def test_perdure_saves_for_any_reason_and_the_framework_unless_it_has(reason):
    facts = {"is_needed": reason == "is_needed", "framework_saved": reason == "framework_saved"}
    round = MagicMock(settings=Settings(save="/checkpoints", save_interval=4))
    native = MagicMock()
    source = MagicMock()
    round.checkpointer.due.return_value = reason == "is_due"
    native.is_due.return_value = reason == "is_due"

    ExactBackend(round, MagicMock(), rescue=False).save_if_due(3, source, **facts)
    assert round.checkpointer.save.called == (reason is not None)
    assert not source.save_natively.called

    FallbackBackend(native, MagicMock(), needs_new_processes=False).save_if_due(3, source, **facts)
    assert source.save_natively.called == (reason in ("is_needed", "is_due"))
    assert native.note_saved.called == (reason is not None)
