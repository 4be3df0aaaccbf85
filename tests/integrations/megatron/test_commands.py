"""How Megatron follows an operator's commands, without Megatron. test_commands_in_jobs.py has the real jobs."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from perdure.checkpoint_io.format.marks import KEEP
from perdure.checkpoint_io.format.names import MANIFEST, TRACKER, committed_name
from perdure.integrations.megatron import commands
from perdure.integrations.megatron.after_step import AfterStep
from perdure.integrations.megatron.checkpoints.directory import (
    RUN_CONFIG,
    SUPERSEDED,
    beyond_most_recent,
    set_aside,
    steps_in,
)
from perdure.integrations.megatron.checkpoints.megatron_writer.save_files import DurableSave, SaveFiles
from perdure.integrations.megatron.checkpoints.megatron_writer.save_record import SaveRecord
from perdure.integrations.megatron.checkpoints.native_format import UNCOMMITTED, unloadable_steps
from perdure.integrations.megatron.checkpoints.origin import ORIGIN_FILE, Origin
from perdure.protocol.divergence import Spared
from perdure.protocol.settings import Settings

OWN, OTHER = Origin({"finetune": True}, layout="1x1"), Origin({"ckpt_step": 2}, layout="1x1")


def block(**fields):
    return SimpleNamespace(**{"save": "run", "save_interval": 4, "non_persistent_save_interval": 3, **fields})


@pytest.mark.parametrize(
    ("step", "exits", "expected"),
    [(5, False, ["requested"]), (6, False, ["requested"]), (8, False, ["periodic"]), (5, True, [])],
)
def test_a_requested_step_is_saved_once(step, exits, expected):
    checkpoint, saves = block(), []

    def decide(model, unused=None):
        if step % checkpoint.save_interval == 0:
            saves.append("periodic")
        elif (every := checkpoint.non_persistent_save_interval) and step % every == 0:
            saves.append("local")
        return exits

    module = SimpleNamespace(save_checkpoint_and_time=lambda model: saves.append(model))
    framework = MagicMock(step=step, config=SimpleNamespace(checkpoint=checkpoint))
    after_step = AfterStep(module, framework, MagicMock(must_save=True), checkpoints=None)
    assert after_step.run(MagicMock(), decide, "requested", 0) is exits
    assert (saves, checkpoint) == (expected, block())


def test_only_changed_settings_replace_megatrons():
    checkpoint = block()
    commands.adopt_changes(Settings(save_interval=8), Settings(save_interval=8, most_recent_k=2), checkpoint)
    assert checkpoint == block(most_recent_k=2)


@pytest.mark.parametrize(
    ("fields", "refused"),
    [
        ({}, set()),
        ({"save_retain_interval": 8}, {"save_interval", "most_recent_k"}),
        ({"save": "msc://bucket/run"}, {"keep", "rollback"}),
        ({"save": None}, {"checkpoint", "rollback", *commands.LIVE_SETTINGS}),
    ],
)
def test_settings_that_megatron_would_reject_or_ignore_are_refused(monkeypatch, fields, refused):
    monkeypatch.setattr(commands, "limit_commands", sent := MagicMock())
    commands.declare_limits(SimpleNamespace(rank=0, settings=Settings()), block(**fields), {}, saves_itself=False)
    assert sent.call_args.args[0].keys() == {"save", *refused}


def test_the_implied_tier_cannot_get_an_interval_that_megatron_would_act_on(monkeypatch):
    monkeypatch.setattr(commands, "limit_commands", sent := MagicMock())
    round = SimpleNamespace(rank=0, settings=SimpleNamespace(has_optional_tier=True, save_retain_interval=None))
    commands.declare_limits(round, block(), {}, saves_itself=False)
    assert "non_persistent_save_interval" in sent.call_args.args[0]


def write(root, step, origin=None, *, kept=False):
    """Write perdure's checkpoint with `origin`, or else one of Bridge."""
    (path := root / committed_name(step)).mkdir()
    for name in (RUN_CONFIG, *([MANIFEST] if origin else []), *([KEEP] if kept else [])):
        (path / name).touch()
    (path / ORIGIN_FILE).write_text((origin or Origin()).stamped())
    (root / TRACKER).write_text(str(step))


@pytest.mark.parametrize(
    ("written", "local", "ranges"),
    [
        ({4: OWN, 8: OWN}, {9: OWN}, []),
        ({4: OWN, 8: None, 12: OWN}, {}, [(0, 8)]),
        ({12: OWN, 8: None}, {}, [(0, 12)]),
        ({4: OWN, 8: OTHER, 12: OTHER, 16: OWN}, {18: None}, [(5, 12), (17, 18)]),
        ({4: Origin(OWN.options, layout="2x1"), 8: OWN}, {}, [(0, 4)]),
    ],
)
def test_the_steps_that_bridge_would_not_resume_from(tmp_path, written, local, ranges):
    for step, origin in written.items():
        write(tmp_path, step, origin)
    assert unloadable_steps(tmp_path, OWN, "1x1", local) == ranges


def test_a_kept_checkpoint_is_neither_deleted_nor_counted(tmp_path):
    for step in (2, 4, 6, 8, 10):
        write(tmp_path, step, OWN, kept=step in (2, 8))
    assert beyond_most_recent(tmp_path, 10, 2) == [tmp_path / committed_name(4)]


def test_bridges_writer_spares_a_kept_checkpoint(tmp_path):
    options = SimpleNamespace(save=str(tmp_path), non_persistent_ckpt_type=None)
    files = SaveFiles(MagicMock(rank=0), options, Origin())
    for step in (8, 3):
        write(tmp_path, step, OWN, kept=True)
    save = DurableSave(8, str(tmp_path), True, 16, is_for_resume=False, origin=Origin(), guard=None, fire=print)
    files.prepare(save)
    (tmp_path / (TRACKER + UNCOMMITTED)).touch()
    files.commit(save, tmp_path, SaveRecord(), keep=0, spared=Spared(), spares_plain=False)
    assert steps_in(tmp_path) == [8, 3]
    assert (tmp_path / SUPERSEDED / "replaced_0000008" / MANIFEST).exists()


@pytest.mark.parametrize(("retain_interval", "count"), [(4, 2), (5, 1), (None, 1)])
def test_a_milestone_that_is_set_aside_is_never_replaced(tmp_path, retain_interval, count):
    for _ in range(2):
        write(tmp_path, 8)
        set_aside(tmp_path, 8, retain_interval)
    assert len(list((tmp_path / SUPERSEDED).glob(f"*/{RUN_CONFIG}"))) == count
