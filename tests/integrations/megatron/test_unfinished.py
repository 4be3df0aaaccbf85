"""What becomes of the checkpoints that Megatron has begun and never finished."""

import os
from pathlib import Path

import pytest

from perdure.checkpoint_io.format.names import TRACKER, committed_name
from perdure.integrations.megatron.checkpoints.directory import SUPERSEDED, steps_in
from perdure.integrations.megatron.checkpoints.megatron_writer.unfinished import RECORD, unfinished_in
from perdure.integrations.megatron.checkpoints.origin import Origin, ResumeCandidate

from .simulated_megatron import Megatron, one_rank  # noqa: F401

STORED_RECORD = Path(__file__).parents[2] / "stored/megatron-uncommitted-1.json"


pytestmark = pytest.mark.usefixtures("one_rank")


def save(root, *steps, finishes):
    with Megatron(root, async_save=not finishes).connected() as megatron:
        for step in steps:
            megatron.step = step
            megatron.save()


def begin_round(root, chosen=None):
    Megatron(root).saves.note_load(chosen)


def test_the_next_round_sets_aside_only_what_the_training_has_begun(tmp_path):
    save(tmp_path, 4, finishes=True)
    assert not (tmp_path / RECORD).exists()
    save(tmp_path, 5, 8, finishes=False)
    (tmp_path / committed_name(6)).mkdir()  # somebody else's
    begin_round(tmp_path)
    assert steps_in(tmp_path) == [6, 4]
    assert sorted(os.listdir(tmp_path / SUPERSEDED)) == ["unfinished_0000005", "unfinished_0000008"]
    assert not (tmp_path / RECORD).exists()


def test_a_step_that_megatron_alone_has_completed_since_stays(tmp_path):
    save(tmp_path, 4, finishes=False)
    (tmp_path / TRACKER).write_text("4")
    begin_round(tmp_path)
    assert steps_in(tmp_path) == [4]


def test_a_standby_checkpoint_of_an_earlier_release_names_the_steps(tmp_path):
    (tmp_path / committed_name(4)).mkdir()
    begin_round(tmp_path, ResumeCandidate(6, Origin(uncommitted=(4,))))
    assert steps_in(tmp_path) == []


def test_what_a_stored_record_has_set_aside_is_deleted_before_the_next_write(tmp_path):
    """Under a quota, that write needs its space."""
    (tmp_path / RECORD).write_bytes(STORED_RECORD.read_bytes())
    (tmp_path / committed_name(5)).mkdir()
    begin_round(tmp_path)
    assert len(unfinished_in(tmp_path)) == 1
    save(tmp_path, 8, finishes=False)
    assert (steps_in(tmp_path), unfinished_in(tmp_path)) == ([8], [])
