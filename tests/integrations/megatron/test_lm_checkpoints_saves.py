"""Megatron-LM's own saves and their state, with stand-ins for versions and features that the jobs cannot run."""

from argparse import Namespace
from pathlib import Path
from types import SimpleNamespace

import pytest

from perdure.checkpoint_io.format.names import TRACKER
from perdure.integrations.megatron.lm.checkpointing import is_frozen
from perdure.integrations.megatron.lm.options import as_bridge_config

from .simulated_megatron import Megatron, one_rank  # noqa: F401


@pytest.fixture
def megatron(tmp_path, one_rank):  # noqa: F811
    with Megatron(tmp_path, step=4, async_save=True).connected() as megatron:
        yield megatron


def schedule(megatron, polls, *functions):
    megatron.module.schedule_async_save(async_request=SimpleNamespace(polls=polls, finalize_fns=list(functions)))


def write_tracker(megatron):
    tracker = megatron.module.get_checkpoint_tracker_filename(megatron.root)
    Path(tracker).write_text("4")
    return tracker


def test_wandb_gets_the_committed_tracker_file(megatron):
    uploads = []

    def upload(checkpoint, tracker):
        uploads.append((Path(tracker).name, Path(tracker).read_text()))

    def report():
        megatron.saves.hooks.report_after_commit(upload, "", write_tracker(megatron))

    megatron.save(lambda: schedule(megatron, 1, report))
    megatron.poll()
    assert uploads == [(TRACKER, "4")]


def test_a_checkpoint_is_committed_only_after_a_teachers_logits(megatron):
    def write():
        schedule(megatron, 1)
        schedule(megatron, 2, lambda: write_tracker(megatron))

    megatron.save(write)
    megatron.poll()
    assert megatron.tracked is None
    megatron.poll()
    assert megatron.tracked == 4


def test_a_teacher_that_trains_is_resumed_like_any_other_job():
    container = SimpleNamespace(offline_distillation=SimpleNamespace(teacher_save=object()))
    assert not is_frozen(as_bridge_config(Namespace(), container))
