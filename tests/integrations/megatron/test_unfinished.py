"""What becomes of the checkpoints that Megatron has begun and never finished."""

import os
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from perdure.checkpoint_io.format.names import TRACKER, committed_name
from perdure.integrations.megatron.checkpoints.directory import SUPERSEDED, steps_in
from perdure.integrations.megatron.checkpoints.megatron_writer import guarded_saves as checkpoint_saves
from perdure.integrations.megatron.checkpoints.megatron_writer import write_errors
from perdure.integrations.megatron.checkpoints.megatron_writer.unfinished import RECORD, unfinished_in
from perdure.integrations.megatron.checkpoints.origin import Origin, ResumeCandidate

STORED_RECORD = Path(__file__).parents[2] / "stored/megatron-uncommitted-1.json"


class Megatron:
    """Rank 0 of a round, with a stand-in for Megatron's write."""

    def __init__(self, root):
        self.root = root
        self.options = SimpleNamespace(save=str(root), save_optim=True, save_rng=True, non_persistent_ckpt_type=None)
        framework = SimpleNamespace(config=SimpleNamespace(checkpoint=self.options))
        self.saves = checkpoint_saves.MegatronSaves(MagicMock(rank=0), framework, Origin())

    def save(self, step, *, finishes):
        self.options.async_save = not finishes
        write = list  # the directory exists already
        self.saves.save_durably(write, self.options, step, is_persistent=True, is_trainings=True, after_commit=list)


@pytest.fixture(autouse=True)
def without_ranks(monkeypatch):
    monkeypatch.setattr(checkpoint_saves, "distributed", MagicMock())
    monkeypatch.setattr(write_errors, "first_of_any_rank", lambda reason: reason)
    monkeypatch.setattr(checkpoint_saves, "PendingSaves", MagicMock())
    monkeypatch.setattr(checkpoint_saves, "tracking_workers", lambda write: write())


def test_the_next_round_sets_aside_only_what_the_training_has_begun(tmp_path):
    first = Megatron(tmp_path)
    first.save(4, finishes=True)
    assert not (tmp_path / RECORD).exists()
    first.save(5, finishes=False)
    first.save(8, finishes=False)
    (tmp_path / committed_name(6)).mkdir()  # somebody else's
    Megatron(tmp_path).saves.files.clear_interrupted(None)
    assert steps_in(tmp_path) == [6, 4]
    assert sorted(os.listdir(tmp_path / SUPERSEDED)) == ["unfinished_0000005", "unfinished_0000008"]
    assert not (tmp_path / RECORD).exists()


def test_a_step_that_megatron_alone_has_completed_since_stays(tmp_path):
    Megatron(tmp_path).save(4, finishes=False)
    (tmp_path / TRACKER).write_text("4")
    Megatron(tmp_path).saves.files.clear_interrupted(None)
    assert steps_in(tmp_path) == [4]


def test_a_standby_checkpoint_of_an_earlier_release_names_the_steps(tmp_path):
    (tmp_path / committed_name(4)).mkdir()
    Megatron(tmp_path).saves.files.clear_interrupted(ResumeCandidate(6, Origin(uncommitted=(4,))))
    assert steps_in(tmp_path) == []


def test_what_a_stored_record_has_set_aside_is_deleted_before_the_next_write(tmp_path):
    """Under a quota, that write needs its space."""
    (tmp_path / RECORD).write_bytes(STORED_RECORD.read_bytes())
    (tmp_path / committed_name(5)).mkdir()
    megatron = Megatron(tmp_path)
    megatron.saves.files.clear_interrupted(None)
    assert len(unfinished_in(tmp_path)) == 1
    megatron.save(8, finishes=False)
    assert (steps_in(tmp_path), unfinished_in(tmp_path)) == ([8], [])
