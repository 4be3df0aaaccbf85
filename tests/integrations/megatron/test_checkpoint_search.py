"""A first load of Bridge whose tracker files name a checkpoint that is gone."""

import shutil
from types import SimpleNamespace

import pytest
import torch

from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.directory.prune import prune
from perdure.checkpoint_io.format.extra_files import TRAIN_STATE_TRACKER
from perdure.checkpoint_io.format.names import TRACKER
from perdure.integrations.megatron.checkpoints import directory
from perdure.integrations.megatron.checkpoints.collectives import CannotResume
from perdure.integrations.megatron.checkpoints.origin import Origin
from perdure.integrations.megatron.checkpoints.resume import search as checkpoint_search
from perdure.protocol.checkpoints import SaveId, Tier
from perdure.protocol.settings import Settings

from ...checkpoint_io.sample_checkpoints import written_save


@pytest.fixture
def search(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint_search, "from_rank_zero", lambda function: function())
    monkeypatch.setattr(checkpoint_search, "refuse_resume", CannotResume)
    round = SimpleNamespace(resume=None, settings=Settings(save=str(tmp_path)))
    config = SimpleNamespace(checkpoint=SimpleNamespace(load=str(tmp_path), save_interval=100))
    return checkpoint_search.ResumeSearch(round, SimpleNamespace(config=config), Origin())


def committed(root, step):
    save = SaveId(step, 5, 1)
    commit(root, written_save(root, save), created=1.0)
    torch.save({"step": torch.tensor(step)}, root / TRAIN_STATE_TRACKER)
    return save


@pytest.mark.parametrize("step", [3, 300])
def test_the_training_starts_over_if_perdure_has_deleted_its_only_checkpoint(search, tmp_path, step):
    assert prune(tmp_path, committed(tmp_path, step), Tier.DURABLE, "", warn=pytest.fail) == []
    assert not list(tmp_path.iterdir())
    assert not search.tracks_rejected()


@pytest.mark.parametrize("step", [3, 300])
def test_a_checkpoint_that_is_lost_otherwise_is_refused(search, tmp_path, step):
    committed(tmp_path, step)
    shutil.rmtree(tmp_path / f"iter_{step:07d}")
    with pytest.raises(CannotResume, match=f"step {step}, and is missing: restore it, or delete"):
        search.tracks_rejected()


@pytest.mark.parametrize(("directory", "name"), [("release", "release"), ("iter_0000000", "0")])
def test_initial_weights_that_have_lost_their_tracker_files_are_not_ignored(search, tmp_path, directory, name):
    (tmp_path / directory).mkdir()
    with pytest.raises(CannotResume, match=f"write {name} into"):
        search.tracks_rejected()
    (tmp_path / TRACKER).write_text(name)
    assert not search.tracks_rejected()


def test_a_release_checkpoint_is_not_taken_for_a_missing_step(search, tmp_path):
    (tmp_path / "release").mkdir()
    torch.save({"step": torch.tensor(1), "release": torch.ones((), dtype=torch.bool)}, tmp_path / TRAIN_STATE_TRACKER)
    assert not search.tracks_rejected()


def test_an_order_to_delete_another_save_of_the_step_keeps_the_tracker_files(tmp_path):
    committed(tmp_path, 3)
    prune(tmp_path, SaveId(3, 5, 0), Tier.DURABLE, "", warn=pytest.fail)
    assert (tmp_path / TRAIN_STATE_TRACKER).exists()


def test_the_tracker_files_may_be_removed_while_the_search_reads_them(search, tmp_path, monkeypatch):
    save = committed(tmp_path, 3)
    read_limited = directory.read_limited

    def read_after_deletion(path):
        monkeypatch.setattr(directory, "read_limited", read_limited)
        prune(tmp_path, save, Tier.DURABLE, "", warn=pytest.fail)
        return read_limited(path)

    monkeypatch.setattr(directory, "read_limited", read_after_deletion)
    assert not search.tracks_rejected()
