"""`perdure rollback` and `perdure checkpoint --keep` in a real directory, with a stand-in for Megatron's writer."""

import errno
import shutil
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from perdure.checkpoint_io.directory import abandonment
from perdure.checkpoint_io.directory.training_file import IN_HOME, write_training
from perdure.checkpoint_io.format.marks import ABANDONED, KEEP
from perdure.checkpoint_io.format.names import DCP_METADATA, ORIGIN_FILE, SUPERSEDED, committed_name
from perdure.cli.checkpoints.exporting import newest_row
from perdure.cli.checkpoints.listing import completeness, read_rows
from perdure.integrations.megatron.checkpoints import native_format
from perdure.integrations.megatron.checkpoints.directory import RUN_CONFIG
from perdure.integrations.megatron.checkpoints.framework import Framework
from perdure.integrations.megatron.checkpoints.origin import Origin
from perdure.integrations.megatron.checkpoints.resume import rollback_base
from perdure.protocol.control.rank_orders import RankOrders, RollbackOrder, StepOrder
from perdure.protocol.training import Rollback, TrainingRecord, new_attempt_id

from ...mentions import Mentions
from .simulated_megatron import Megatron, one_rank  # noqa: F401

pytestmark = pytest.mark.usefixtures("one_rank")

STORED = Path(__file__).parents[2] / "stored" / "megatron-abandoned-1"

both_kinds = pytest.mark.parametrize("async_save", [False, True])


@pytest.fixture(autouse=True)
def damaged(monkeypatch):
    """The names of the checkpoints that count as damaged. The stand-in's files have no checksums."""
    names = set()
    for module in (rollback_base, native_format):
        monkeypatch.setattr(module, "visible_damage", lambda path: "torn" if path.name in names else None)
    return names


def train(root, last_step, **options):
    with Megatron(root, last_step=last_step, **options).connected() as megatron:
        megatron.finish()
    return megatron


@contextmanager
def gone_back(root, base, *, is_final=True, **options):
    with Megatron(root, step=base, **options).connected() as megatron:
        megatron.orders.rollback_base = base
        megatron.orders.rollback = RollbackOrder((base,), base, is_final=is_final)
        megatron.saves.note_load(None)
        yield megatron


def save_and_keep(megatron):
    megatron.step += 1
    megatron.orders.obey(RankOrders(0, order=StepOrder(1, megatron.step, saves=True, keeps=True)))
    megatron.orders.reach(megatron.step, pytest.fail)
    megatron.save()
    megatron.poll(blocking=True)


def offered(megatron, base=None):
    megatron.round.settings.save = None
    megatron.options.custom_manager_class = None
    directories = native_format.MegatronFormat(megatron.round, megatron.options, Origin(), base=base)
    return [candidate.step for candidate in directories.list_candidates() if not candidate.is_damaged]


def marked(megatron, mark):
    return [step for step in megatron.stored if (megatron.root / committed_name(step) / mark).exists()]


def test_nothing_changes_until_the_rollback_is_final(tmp_path):
    train(tmp_path, 16)
    with gone_back(tmp_path, 8, is_final=False) as megatron:
        megatron.train_step()
        assert (megatron.tracked, marked(megatron, ABANDONED), megatron.commits) == (16, [], [])
        assert (offered(megatron), offered(megatron, base=8)) == ([16], [8])
        megatron.orders.rollback = RollbackOrder((8,), 8, is_final=True)
        megatron.train_to(11)
    assert (megatron.tracked, marked(megatron, ABANDONED), megatron.commits) == (8, [12, 16], [8])


@both_kinds
def test_a_commit_before_that_order_records_the_rollback_too(tmp_path, async_save):
    train(tmp_path, 16)
    with gone_back(tmp_path, 8, is_final=False, last_step=12, async_save=async_save) as megatron:
        megatron.finish()
    assert (megatron.tracked, marked(megatron, ABANDONED)) == (12, [16])
    assert [path.name for path in (tmp_path / SUPERSEDED).iterdir()] == ["abandoned_0000012_1"]


def test_a_record_that_fails_is_repeated_after_the_next_step(tmp_path, monkeypatch):
    def refuse(root, step):
        raise OSError(errno.EIO, "Input/output error")

    train(tmp_path, 16)
    monkeypatch.setattr("perdure.integrations.megatron.settings.report_warning", (warnings := []).append)
    with gone_back(tmp_path, 8) as megatron:
        with monkeypatch.context() as patch:
            patch.setattr(abandonment, "point_trackers", refuse)
            megatron.train_step()
        assert (megatron.commits, offered(megatron), warnings) == ([], [16], [Mentions("step 8", "Input/output")])
        assert marked(megatron, ABANDONED) == []
        megatron.train_step()
    assert (megatron.commits, offered(megatron)) == ([8], [8])


def test_no_fallback_returns_to_the_abandoned_branch(tmp_path, damaged):
    train(tmp_path, 16)
    with gone_back(tmp_path, 8, save_interval=18) as megatron:
        megatron.train_to(18)
    damaged.add(committed_name(18))
    assert (megatron.stored, offered(megatron)) == ([4, 8, 12, 16, 18], [8])


def test_a_return_brings_back_its_own_branch_and_abandons_the_lower_steps_of_the_other(tmp_path, damaged):
    train(tmp_path, 16)
    with gone_back(tmp_path, 12) as megatron:
        megatron.train_step()
    with gone_back(tmp_path, 4, save_interval=7) as megatron:
        megatron.train_to(7)
    with gone_back(tmp_path, 16) as megatron:
        megatron.train_step()
    assert (offered(megatron), marked(megatron, ABANDONED)) == ([16], [7])
    damaged.update(map(committed_name, (16, 12, 8)))
    assert offered(megatron) == [4]


def test_the_commands_know_which_checkpoints_are_abandoned(tmp_path):
    for step in train(tmp_path, 8).stored:
        (tmp_path / committed_name(step) / DCP_METADATA).touch()
    with gone_back(tmp_path, 4) as megatron:
        megatron.train_step()
    rows = read_rows(tmp_path, None)
    assert (newest_row(rows).step, completeness(rows[-1])) == (4, "yes, but abandoned by a rollback")


def test_the_stored_marks_still_name_their_branch(tmp_path):
    shutil.copytree(STORED, tmp_path, dirs_exist_ok=True)
    assert [row.step for row in read_rows(tmp_path, None) if row.is_abandoned] == [12, 16]
    with gone_back(tmp_path, 12) as megatron:
        assert offered(megatron) == [8]
        megatron.train_step()
    assert (megatron.tracked, marked(megatron, ABANDONED)) == (12, [16])  # both branches have the steps 4 and 8


def test_a_later_non_persistent_checkpoint_is_abandoned_too(tmp_path):
    train(tmp_path, 8)
    other = train(tmp_path / "non_persistent", 10)
    with gone_back(tmp_path, 4) as megatron:
        megatron.options.non_persistent_ckpt_type = "global"
        megatron.options.non_persistent_global_ckpt_dir = None
        assert (offered(megatron), offered(megatron, base=4)) == ([8, 10], [4])
        megatron.train_step()
    assert (offered(megatron), other.tracked, other.stored) == ([4], None, [4, 8, 10])


def test_abandoned_checkpoints_stay_until_the_new_branch_has_most_recent_k(tmp_path):
    train(tmp_path, 14, save_interval=2)
    with gone_back(tmp_path, 2, save_interval=6) as megatron:
        megatron.saves.hooks.keep_most_recent(str(tmp_path), 3)
        megatron.train_to(6)
        assert (megatron.stored, len(list((tmp_path / SUPERSEDED).iterdir()))) == ([2, 4, 6, 8, 10, 12, 14], 1)
        megatron.orders.rollback = RollbackOrder()
        megatron.train_to(18)
    assert (megatron.stored, list((tmp_path / SUPERSEDED).iterdir())) == ([6, 8, 10, 12, 14, 18], [])


@pytest.mark.parametrize(("spares_plain", "stored"), [(True, [4, 8, 20]), (False, [20])])
def test_only_the_scripts_own_retention_deletes_what_was_written_without_perdure(tmp_path, spares_plain, stored):
    for step in train(tmp_path, 12).stored[:2]:
        (tmp_path / committed_name(step) / ORIGIN_FILE).rename(tmp_path / committed_name(step) / RUN_CONFIG)
    with Megatron(tmp_path, step=12).connected() as megatron:
        megatron.spares_plain_checkpoints = spares_plain
        megatron.saves.hooks.keep_most_recent(str(tmp_path), 1)
        megatron.train_to(20)
    assert megatron.stored == stored


@pytest.mark.parametrize(
    ("count", "scripts_count", "scripts_interval", "spares"),
    [(3, -1, None, True), (3, 5, None, True), (3, 3, None, False), (-1, -1, None, True), (-1, -1, 100, False)],
)
def test_whose_retention_applies(count, scripts_count, scripts_interval, spares):
    config = SimpleNamespace(checkpoint=SimpleNamespace(most_recent_k=count))
    framework = SimpleNamespace(
        config=config, scripts_most_recent_k=scripts_count, scripts_retain_interval=scripts_interval
    )
    assert Framework.spares_plain_checkpoints.fget(framework) is spares


def test_a_rollback_without_a_job_also_abandons_a_non_persistent_checkpoint_outside_save(tmp_path):
    save, elsewhere = tmp_path / "save", tmp_path / "elsewhere"
    megatron = train(save, 8)
    train(elsewhere, 10, origin=Origin(attempt=f"{new_attempt_id(7, 1000, 0):x}/0"))
    megatron.options.non_persistent_ckpt_type = "global"
    megatron.options.non_persistent_global_ckpt_dir = str(elsewhere)
    for rolled_back_at, steps in ((2000, [8]), (500, [8, 10])):
        rollback = Rollback(8, 0, new_attempt_id(7, rolled_back_at, 0), is_frameworks=True)
        write_training(save / IN_HOME, TrainingRecord(7, rollbacks=(rollback,)), had_checkpoint=True)
        assert offered(megatron) == steps


def test_an_abandoned_milestone_outlasts_its_replacement(tmp_path):
    train(tmp_path, 12)
    with gone_back(tmp_path, 4, save_retain_interval=8) as megatron:
        megatron.saves.hooks.keep_most_recent(str(tmp_path), 2)
        megatron.train_to(20)
    assert [path.name for path in (tmp_path / SUPERSEDED).iterdir()] == ["abandoned_0000008_1"]


@both_kinds
def test_a_milestone_outlasts_a_return_with_ckpt_step(tmp_path, async_save):
    train(tmp_path, 12)
    (tmp_path / committed_name(8) / "first branch").touch()
    with Megatron(
        tmp_path, step=4, last_step=20, save_retain_interval=8, async_save=async_save
    ).connected() as megatron:
        megatron.saves.hooks.keep_most_recent(str(tmp_path), 2)
        megatron.finish()
    assert [path.name for path in (tmp_path / SUPERSEDED).iterdir()] == ["abandoned_0000008_1"]
    assert [path.parent.name for path in tmp_path.rglob("first branch")] == ["abandoned_0000008_1"]
    assert 8 in megatron.stored


@pytest.mark.parametrize("options", [{"most_recent_k": 2}, {"save_retain_interval": 100}])
def test_retention_spares_the_base_and_a_kept_checkpoint(tmp_path, options):
    with Megatron(tmp_path, **options).connected() as megatron:
        megatron.saves.hooks.keep_most_recent(str(tmp_path), options.get("most_recent_k", 0))
        megatron.train_to(4)
        save_and_keep(megatron)
        megatron.train_to(8)
        megatron.orders.rollback = RollbackOrder(spared=(8,))
        megatron.train_to(20)
    assert (megatron.stored[:2], marked(megatron, KEEP)) == ([5, 8], [5])
    assert 12 not in megatron.stored


@both_kinds
def test_each_kept_checkpoint_of_a_step_survives(tmp_path, async_save):
    train(tmp_path, 4)
    for _ in range(3):
        with Megatron(tmp_path, step=4, async_save=async_save).connected() as megatron:
            save_and_keep(megatron)
    assert len(list(tmp_path.rglob(KEEP))) == 3


@pytest.mark.parametrize(
    ("step", "options", "current", "reason"),
    [
        (4, {}, Origin(), None),
        (5, {}, Origin(), Mentions("no checkpoint of that step", "the nearest are 4, 8")),
        (8, {}, Origin(), "torn"),
        (12, {}, Origin(), Mentions("no checkpoint of that step")),
        (4, {"save_optim": False}, Origin(), Mentions("without optim")),
        (4, {}, Origin({"ckpt_step": 8}), Mentions("other load options", "ckpt_step=STEP")),
    ],
)
def test_a_base_that_no_later_job_would_continue_is_refused(tmp_path, damaged, step, options, current, reason):
    megatron = train(tmp_path, 8, **options)
    (tmp_path / committed_name(12)).mkdir()  # it is being written
    damaged.add(committed_name(8))
    assert rollback_base.objection_to_base(megatron.round, megatron.options, current, step) == reason
