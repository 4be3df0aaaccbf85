"""An unfinished checkpoint of torchtitan misleads no later load."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import torch.distributed as dist

from perdure.integrations.torchtitan.checkpoints import NEWEST, TitanCheckpoints


def test_an_unfinished_checkpoint_does_not_hide_the_initial_weights(tmp_path):
    """Version 0.2 loads `initial_load_path` only if the manager's folder does not exist."""
    (tmp_path / "step-10").mkdir()
    training = SimpleNamespace(native=SimpleNamespace(choose=lambda path, step: path, chosen=None))
    manager = SimpleNamespace(folder=str(tmp_path))

    def loads_initial_weights(step):
        return step == NEWEST and not Path(manager.folder).exists()

    assert TitanCheckpoints(training, manager, 20).load(loads_initial_weights, NEWEST)
    assert manager.folder == str(tmp_path)


def test_a_half_overwritten_checkpoint_is_incomplete(tmp_path, monkeypatch):
    monkeypatch.setattr(dist, "barrier", lambda: None)
    for step in (10, 20):
        (tmp_path / f"step-{step}").mkdir()
        (tmp_path / f"step-{step}" / ".metadata").touch()
    training = MagicMock(saves=False, **{"round.rank": 0})
    checkpoints = TitanCheckpoints(training, SimpleNamespace(folder=str(tmp_path), interval=10), 20)
    with pytest.raises(OSError, match="injected"):
        checkpoints.save(MagicMock(side_effect=OSError("injected")), 20)
    assert [marker.parent.name for marker in tmp_path.glob("*/.metadata")] == ["step-10"]
    training.native.commit.assert_not_called()
