"""Which jobs with Megatron's writer keep standby checkpoints, who saves which tensor, and when one is outdated."""

import os
import sys
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import torch
from msgspec.structs import replace

from perdure.checkpoint_io.format.names import TRACKER, committed_name
from perdure.integrations.megatron.checkpoints.megatron_writer.save_record import Save, SaveRecord
from perdure.integrations.megatron.checkpoints.origin import ORIGIN_FILE, Origin, ResumeCandidate
from perdure.integrations.megatron.checkpoints.resume import loading as loads
from perdure.integrations.megatron.checkpoints.standbys import saving as standbys
from perdure.integrations.megatron.checkpoints.standbys.eligibility import (
    awaits_commit,
    standby_support,
    tracker_digest,
    why_outdated,
)
from perdure.integrations.megatron.checkpoints.standbys.packing import divide
from perdure.protocol.settings import Settings
from perdure.worker_runtime.training.job_requests import ScriptRefused

from ...mentions import Mentions

FP8 = {"model": {"fp8": "hybrid"}}
FSDP = {"ddp": {"use_megatron_fsdp": True}}
NO_SAVES = {"checkpoint": {"save_interval": 0}}
NEXT_JOB = Origin(attempt="2/0")


def take_over(monkeypatch, blocks, *, callback=None, save="/save", **given):
    """Return whether a round keeps standby checkpoints, its warnings, and its advice for `AT_RISK`."""
    checkpoint = dict.fromkeys(("non_persistent_local_ckpt_dir", "non_persistent_save_interval", "replication"))
    checkpoint |= {"save": "/save", "load": "/save", "save_interval": 500, "save_optim": True, "save_rng": True}
    checkpoint |= blocks.get("checkpoint", {})
    blocks = blocks | {"checkpoint": checkpoint}
    config = SimpleNamespace(**{name: SimpleNamespace(**fields) for name, fields in blocks.items()})
    warnings = []
    risk = MagicMock()
    monkeypatch.setattr(standbys, "warn_once", lambda round, text: warnings.append(text))
    monkeypatch.setattr(standbys, "risk_of", lambda round: risk)
    monkeypatch.setattr(standbys, "is_given", lambda round, name: name in given)
    monkeypatch.setattr(standbys, "PACKING_INTERNALS", SimpleNamespace(missing=list))
    round = MagicMock(settings=Settings(save=save, **given))
    support = standby_support(config, callback=callback)
    kept = standbys.MegatronStandbys(
        round, MagicMock(config=config, restores_loader=False), Origin(), MagicMock(), support
    )
    kept.take_over("Bridge writes the checkpoints itself")
    return kept.is_on, warnings, risk.note_advice.call_args.args[0]


@pytest.mark.parametrize(
    ("blocks", "given"),
    [
        ({"checkpoint": {"save_retain_interval": 1000}}, {}),
        ({"model": {"bf16": False, "fp16": True}}, {}),
        (FP8, {}),
        ({"model": {"bf16": False}}, {}),
        ({"optimizer": {"optimizer": "soap", "optimizer_cpu_offload": True}}, {}),
        ({"dataset": {"dataloader_type": "external"}}, {}),
        ({"checkpoint": {"non_persistent_ckpt_type": "local"}}, {}),
        ({"checkpoint": {"load": "/base", "save_optim": False}}, {}),
        (NO_SAVES, {"standby_interval": "auto"}),
        (NO_SAVES, {"non_persistent_save_interval": "auto"}),
    ],
)
def test_they_are_on_for_every_kind_of_job(monkeypatch, blocks, given):
    assert take_over(monkeypatch, blocks, **given) == (True, [], None)


@pytest.mark.parametrize(("blocks", "given"), [(NO_SAVES, {}), ({}, {"standby_interval": None})])
def test_a_job_that_has_turned_saves_off_is_offered_the_option(monkeypatch, blocks, given):
    assert take_over(monkeypatch, blocks, **given) == (False, [], Mentions("--standby-interval auto"))


@pytest.mark.parametrize(
    ("blocks", "job", "reason"),
    [
        (FSDP, {}, "use_megatron_fsdp"),
        ({"dataset": {"dataloader_save": "/loaders"}}, {}, "dataloader_save"),
        ({"checkpoint": {"custom_manager_class": "own.Manager"}}, {}, "own.Manager"),
        ({}, {"callback": "on_checkpoint_save"}, "on_checkpoint_save"),
        ({}, {"save": None}, "no directory"),
    ],
)
def test_a_given_interval_gets_a_warning_where_they_are_impossible(monkeypatch, blocks, job, reason):
    advice = Mentions(reason, "save_interval")
    assert take_over(monkeypatch, blocks, **job) == (False, [], advice)
    warning = Mentions("standby_interval = 5", reason)
    assert take_over(monkeypatch, blocks, standby_interval=5, **job) == (False, [warning], advice)


def test_replicas_divide_the_tensors_that_they_have_in_common():
    small, large = ((10,), torch.float32), ((100,), torch.float32)
    dense = {"first": small, "second": small}
    shared = divide([dense | {"own": large, "expert": small}, dense | {"expert": small}, dense])
    assert {name: tensor.owner for name, tensor in shared.items()} == {"expert": 1, "first": 2, "second": 1}


def track(root, step, attempt="1/0"):
    (root / committed_name(step)).mkdir(exist_ok=True)
    (root / committed_name(step) / ORIGIN_FILE).write_text(Origin(attempt=attempt).to_json())
    (root / TRACKER).write_text(str(step))


@pytest.fixture
def saved(tmp_path):
    """The origin of a standby checkpoint that was staged while Megatron had step 8, and was writing step 12."""
    track(tmp_path, 8)
    return Origin(attempt="1/0", tracker=tracker_digest(tmp_path), uncommitted=(12,))


def test_it_outlives_the_commit_of_a_save_that_was_under_way(tmp_path, saved):
    assert why_outdated(saved, NEXT_JOB, tmp_path) is None
    track(tmp_path, 12)
    assert why_outdated(saved, NEXT_JOB, tmp_path) is None


@pytest.mark.parametrize(("step", "attempt"), [(4, "1/0"), (8, ""), (12, ""), (16, "1/0")])
def test_any_other_change_of_the_tracker_outdates_it(tmp_path, saved, step, attempt):
    track(tmp_path, step, attempt)
    os.utime(tmp_path / TRACKER, (1, 1))
    assert why_outdated(saved, NEXT_JOB, tmp_path) == Mentions(TRACKER, "changed")


@pytest.mark.parametrize(("recipe", "why"), [("", None), ("other", Mentions("changed"))])
def test_it_outlives_the_trainings_checkpoints_that_lack_state(tmp_path, saved, recipe, why):
    track(tmp_path, 16)
    (tmp_path / committed_name(16) / ORIGIN_FILE).write_text(Origin(lacks=("optim",), recipe=recipe).to_json())
    assert why_outdated(saved, NEXT_JOB, tmp_path) == why


def test_other_options_and_another_experiment_do_not_use_it(tmp_path, saved):
    saved = replace(saved, options={"finetune": True})
    assert why_outdated(saved, NEXT_JOB, tmp_path) is None
    assert why_outdated(saved, replace(NEXT_JOB, options={"ckpt_step": 4}), tmp_path) == Mentions("options")
    assert why_outdated(saved, replace(NEXT_JOB, recipe="other"), tmp_path) == Mentions("another model")


def test_a_checkpoint_that_never_reached_perdures_wrapper_is_not_blamed(monkeypatch):
    monkeypatch.setattr(loads, "refuse_resume", ScriptRefused)
    load = loads.CheckpointLoad(MagicMock(), MagicMock(step=0), Origin(), is_restart=True)
    load.chosen = ResumeCandidate(6, Origin())
    load.is_pending = True
    with pytest.raises(ScriptRefused, match="has not called its load_checkpoint"):
        load.finish()


@pytest.mark.parametrize(
    ("step", "uncommitted", "by_default", "on_request"),
    [(101, (), False, False), (100, (100,), True, True), (101, (100,), True, False), (1001, (1000,), True, True)],
)
def test_a_resume_never_skips_a_milestone_and_by_default_no_save(step, uncommitted, by_default, on_request):
    assert awaits_commit(step, uncommitted, 1000, is_requested=False) is by_default
    assert awaits_commit(step, uncommitted, 1000, is_requested=True) is on_request


@pytest.mark.parametrize(("is_async", "minor", "copies"), [(True, 21, True), (False, 19, True), (False, 20, False)])
def test_the_tier_leaves_room_for_megatrons_copy_until_that_is_made(monkeypatch, is_async, minor, copies):
    monkeypatch.setitem(sys.modules, "megatron.core.package_info", SimpleNamespace(MAJOR=0, MINOR=minor))
    checkpointer = MagicMock()
    monkeypatch.setattr(standbys, "checkpointer_of", lambda round: checkpointer)
    monkeypatch.setattr(standbys, "risk_of", MagicMock())
    framework = MagicMock()
    framework.config.checkpoint.async_save = is_async
    record = SaveRecord()
    kept = standbys.MegatronStandbys(MagicMock(), framework, Origin(), record, MagicMock())
    kept.is_on = True
    awaited = []
    tier = checkpointer.saver.pipeline.optional_tier
    kept._protect_step = lambda step, loop: awaited.append(tier.awaits_framework_copy)
    save = Save(2, "/save", is_persistent=True, retain_interval=None)
    kept.protect_step(1, {}, is_last=False)
    record.begin(save)
    kept.protect_step(2, {}, is_last=False)
    record.commit(save)
    kept.protect_step(3, {}, is_last=False)
    assert awaited == [copies, False, False]


def test_the_risk_promises_no_resume_from_only_weights_at_a_url(monkeypatch):
    blocks = {"checkpoint": {"save": "msc://bucket/save", "save_optim": False}}
    assert "no round can resume" in take_over(monkeypatch, blocks, save=None)[2]
    assert standbys.risk_of(None).note_own_checkpoints.call_args.kwargs["lacks_state"]
