"""What a resume does with the results of Lightning's searches, given a stand-in for Lightning."""

import json
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from perdure.integrations.lightning import search as lightning_search
from perdure.integrations.lightning.search import ENTRY, Searches
from perdure.protocol.patching.patches import Patches

STORED = json.loads((Path(__file__).parents[1] / "stored/searches-1/entry.json").read_text())


class LearningRateFinder:
    state_key = "LearningRateFinder"

    def lr_find(self, trainer, pl_module):
        raise AssertionError("the search is repeated")


class BatchSizeFinder:
    state_key = "BatchSizeFinder"

    def scale_batch_size(self, trainer, pl_module):
        raise AssertionError("the search is repeated")


@pytest.fixture
def resume(monkeypatch):
    """Return a function that restores a checkpoint, runs both callbacks, and returns the trainer."""
    module = SimpleNamespace(lightning_setattr=setattr, _LRFinder=SimpleNamespace)
    monkeypatch.setattr(lightning_search, "import_module", lambda name: module)
    callbacks = SimpleNamespace(LearningRateFinder=LearningRateFinder, BatchSizeFinder=BatchSizeFinder)

    def run(checkpoint):
        rates, sizes = LearningRateFinder(), BatchSizeFinder()
        trainer = MagicMock(callbacks=[rates, sizes], state=SimpleNamespace(fn="fit"))
        steps = dict.fromkeys(("dump_checkpoint", "restore_callbacks", "restore_training_state"), dict)
        trainer._checkpoint_connector = SimpleNamespace(_loaded_checkpoint=checkpoint, **steps)
        with Patches() as patches:
            training = MagicMock(patches=patches, **{"refuse.side_effect": RuntimeError("refused")})
            Searches(training, SimpleNamespace(__name__="lightning", callbacks=callbacks)).follow(trainer)
            trainer._checkpoint_connector.restore_callbacks()
            rates.lr_find(trainer, trainer.lightning_module)
            sizes.scale_batch_size(trainer, trainer.lightning_module)
            assert trainer._checkpoint_connector.dump_checkpoint() == checkpoint
        return trainer

    return run


def test_stored_results_are_applied_and_saved_again(resume):
    trainer = resume({ENTRY: STORED})
    assert (trainer.lightning_module.lr, trainer.lightning_module.batch_size) == (0.01, 8)
    assert trainer.callbacks[0].optimal_lr.results["loss"] == [1.0, 0.5]


def test_a_checkpoint_without_the_batch_size_or_of_a_later_format_is_refused(resume):
    with pytest.raises(RuntimeError, match="refused"):
        resume({})
    with pytest.raises(ValueError, match="upgrade perdure"):
        resume({ENTRY: {"format": 2}})
