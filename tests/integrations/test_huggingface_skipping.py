"""How many batches a `Trainer` skips by itself, if its checkpoint has no position of the loader."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from perdure.integrations.huggingface import data


@pytest.mark.parametrize(
    ("size", "accumulation", "skipped", "is_exact"),
    [(8, 2, 6, True), (8, 4, 12, True), (4, 1, 6, True), (16, 2, 2, False)],
)
def test_the_same_samples_are_skipped_with_another_batch(monkeypatch, size, accumulation, skipped, is_exact):
    """The checkpoint has three steps of eight samples."""
    monkeypatch.setattr(data, "refuse_unless_allowed", Mock())
    batch = SimpleNamespace(size=size, accumulation=accumulation, saved=SimpleNamespace(size=8, accumulation=2))
    trainer_data = Mock(_batch=batch, _dispatches=True, loader=[])
    assert data.TrainerData._batches_to_skip(trainer_data, {"batches": 6}) == skipped
    assert data.refuse_unless_allowed.called != is_exact
