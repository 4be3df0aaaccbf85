"""Megatron-LM's own saves and their state, with stand-ins for versions and features that the jobs cannot run."""

import sys
from argparse import Namespace
from pathlib import Path
from types import ModuleType, SimpleNamespace
from unittest.mock import MagicMock

import pytest

from perdure.checkpoint_io.format.names import TRACKER
from perdure.integrations.megatron.checkpoints.megatron_writer import guarded_saves as checkpoint_saves
from perdure.integrations.megatron.checkpoints.megatron_writer import write_errors
from perdure.integrations.megatron.checkpoints.origin import Origin
from perdure.integrations.megatron.lm import pretrain as megatron_lm
from perdure.integrations.megatron.lm.checkpointing import is_frozen
from perdure.integrations.megatron.lm.options import as_bridge_config
from perdure.protocol.patching.patches import Patches


@pytest.fixture
def megatron(tmp_path, monkeypatch):
    """Yield a stand-in for the module `checkpointing`, with `saves` and a function `save(write)` for step 4."""
    monkeypatch.setattr(checkpoint_saves, "distributed", MagicMock())
    monkeypatch.setattr(write_errors, "first_of_any_rank", lambda reason: reason)
    monkeypatch.setattr(checkpoint_saves, "PendingSaves", MagicMock())
    monkeypatch.setattr(checkpoint_saves, "report_checkpoint", MagicMock())
    options = SimpleNamespace(save=str(tmp_path), save_optim=True, save_rng=True, async_save=True)
    options.non_persistent_ckpt_type = None
    framework = SimpleNamespace(config=SimpleNamespace(checkpoint=options))
    module = SimpleNamespace(requests=[], get_checkpoint_tracker_filename=lambda root: f"{root}/{TRACKER}")
    module.schedule_async_save = module.requests.append
    module.saves = checkpoint_saves.MegatronSaves(MagicMock(rank=0), framework, Origin())
    module.save = lambda write: module.saves.save_durably(
        write, options, 4, is_persistent=True, is_trainings=True, after_commit=MagicMock()
    )
    (tmp_path / "iter_0000004").mkdir()
    monkeypatch.setattr(checkpoint_saves, "schedule_async_save", lambda original, request: original(request))
    monkeypatch.setattr(checkpoint_saves, "tracking_workers", lambda write: write())
    with Patches() as patches:
        module.saves.connect(module, patches)
        yield module


def finalize(request):
    for function in request.finalize_fns:
        function()


def test_wandb_gets_the_committed_tracker_file(megatron, tmp_path):
    uploads = []

    def upload(checkpoint, tracker):
        uploads.append((Path(tracker).name, Path(tracker).read_text()))

    def report():
        megatron.saves.report_after_commit(upload, "", megatron.get_checkpoint_tracker_filename(tmp_path))

    megatron.save(lambda: megatron.schedule_async_save(SimpleNamespace(finalize_fns=[report])))
    finalize(megatron.requests[0])
    assert uploads == [(TRACKER, "4")]


def test_a_checkpoint_is_committed_only_after_a_teachers_logits(megatron, tmp_path):
    def write():
        megatron.schedule_async_save(SimpleNamespace(finalize_fns=[]))
        megatron.schedule_async_save(SimpleNamespace(finalize_fns=[MagicMock()]))

    megatron.save(write)
    finalize(megatron.requests[0])
    assert not (tmp_path / TRACKER).exists()
    finalize(megatron.requests[1])
    assert (tmp_path / TRACKER).read_text() == "4"


def test_a_teacher_that_trains_is_resumed_like_any_other_job():
    container = SimpleNamespace(offline_distillation=SimpleNamespace(teacher_save=object()))
    assert not is_frozen(as_bridge_config(Namespace(), container))


def test_each_round_of_an_older_version_gets_a_new_queue(monkeypatch):
    saves = ModuleType("megatron.training.async_utils")
    first = saves._async_calls_queue = set()
    monkeypatch.setitem(sys.modules, saves.__name__, saves)
    call = object.__new__(megatron_lm._Pretraining)
    call._baselines = [megatron_lm.GlobalsBaseline(saves.__name__)]
    call._context_fields = {}
    call._restore()
    assert saves._async_calls_queue is not first
