"""A training whose loss is not finite keeps its last good checkpoint, and says so."""

import msgspec
import pytest

from perdure.controller.core.state.saves import CheckpointKind
from perdure.protocol.divergence import LossReport, LossState
from perdure.protocol.training import TrainingRecord

from .....mentions import Mentions
from ...harness import last_line
from ...harness_with_operator import OperatedHarness
from ...harness_with_saves import DURABLE, LOCAL, SavingHarness


def report(core, state, step, rank=0, **fields):
    core.do(LossReport(core.index, rank, LossState[state.upper()], step, **fields))


def commit(core, *steps):
    """Commit these steps, and return all that are kept."""
    for step in steps:
        core.published(step)
    return sorted(record.step for record in core.state.saves.records.values() if record.durable_is_good)


@pytest.fixture
def core():
    core = OperatedHarness(most_recent_k=2).open()
    commit(core, 5, 10)
    return core


@pytest.mark.parametrize(("bad_step", "kept"), [(12, 10), (11, 5), (10, 5), (6, 5)])
def test_the_newest_checkpoint_that_a_finite_loss_has_followed_is_kept_at_once(core, bad_step, kept):
    report(core, "skipped", bad_step)
    assert commit(core, 15, 20, 25) == [kept, 20, 25]
    assert core.logged("diverged") == []
    assert "finite" not in last_line(core)


def test_one_warning_has_the_rollback_and_the_job_completes(core):
    for rank in (0, 1):
        report(core, "diverged", 12, rank)
    commit(core, 15, 20)
    core.restart()
    report(core, "diverged", 21)
    assert commit(core, 25) == [10, 20, 25]
    assert core.logged("diverged") == [Mentions("step 12", "perdure rollback 10")]
    assert last_line(core) == Mentions("code 0", "finite", "step 12", "step 10")


def test_the_warning_names_a_good_checkpoint_that_is_still_being_written(core):
    core.written(15, DURABLE, ranks=[0])
    report(core, "diverged", 17)
    assert core.logged("diverged") == [Mentions("perdure rollback 15")]


def test_the_last_line_names_a_divergence_in_the_last_steps(core):
    report(core, "applied", 12)
    assert core.state.training.remarks == {}
    assert last_line(core) == Mentions("finite", "step 12")


def test_the_checkpoint_is_released_when_all_ranks_are_finite_again(core):
    report(core, "diverged", 12, rank=0)
    report(core, "diverged", 12, rank=1)
    report(core, "finite", 18, rank=0)
    assert commit(core, 15, 20) == [10, 15, 20]
    report(core, "finite", 22, rank=1)
    assert commit(core, 25) == [20, 25]
    assert core.state.training.record.divergences == ()
    assert "finite" not in last_line(core)


def test_single_bad_batches_cause_no_write_and_do_not_add_up(core):
    record = core.state.training.record
    for step in range(11, 15):
        report(core, "applied", step, rank=step % 2)
        report(core, "finite", step, rank=1 - step % 2)
    assert core.state.training.record == record
    assert commit(core, 15, 20) == [10, 15, 20]


def test_a_good_rescue_outlasts_later_rescues_and_checkpoints(core):
    def rescue(step):
        save = core.written(step, DURABLE, ranks=[0])
        core.state.saves.records[save].kind = CheckpointKind.RESCUE
        return commit(core, step)

    rescue(11)
    report(core, "applied", 13)
    rescue(14)
    assert rescue(16) == [5, 10, 11, 16]
    assert commit(core, 20, 25) == [11, 20, 25]


@pytest.mark.parametrize(("durable_step", "deleted"), [(2, [4, 8, 10]), (6, [4, 6, 8])])
def test_the_local_tier_keeps_a_better_one_in_place_of_its_second_newest(durable_step, deleted):
    core = SavingHarness().open()
    core.written(4, LOCAL)
    core.written(6, LOCAL)
    core.published(durable_step)
    report(core, "applied", 8)
    for step in (8, 10, 12):
        core.written(step, LOCAL)
    assert sorted(core.pruned("n0", LOCAL)) == deleted


@pytest.mark.parametrize(("state", "kept"), [(None, [10, 25, 30]), ("applied", [10, 25, 30]), ("finite", [25, 30])])
def test_the_next_job_continues_the_divergence_unless_its_loss_is_finite(core, state, kept):
    report(core, "applied", 12)
    steps = commit(core, 15, 20)
    stored = msgspec.json.decode(msgspec.json.encode(core.orders("n0").training), type=TrainingRecord)
    later = OperatedHarness(stored, most_recent_k=2)
    later.inventory["n0"] = [later.found(step, core.state.attempt_id) for step in steps]
    later.open()
    if state:
        report(later, state, 21)
    assert commit(later, 25, 30) == kept
    assert ("since step 12" in last_line(later)) == (10 in kept)


def test_another_functions_finite_loss_releases_nothing(core):
    report(core, "diverged", 12)
    commit(core, 15, 20)
    core.next_function()
    report(core, "finite", 1)
    assert commit(core, 30) == [10, 15, 20, 30]


# ---- most_recent_k = 1 --------------------------------------------------------------------------------------------


@pytest.fixture
def keeps_one():
    """Step 10 has just been committed, and the loss of step 11 is not known yet."""
    core = OperatedHarness(most_recent_k=1).open()
    report(core, "finite", 1)
    assert commit(core, 2, 5, 10) == [5, 10]
    return core


def test_the_previous_checkpoint_stays_until_a_finite_loss_follows_the_new_one(keeps_one):
    report(keeps_one, "finite", 10)
    keeps_one.restart()
    assert commit(keeps_one) == [5, 10]
    report(keeps_one, "finite", 11)
    assert commit(keeps_one) == [10]


def test_a_commit_that_follows_the_next_loss_postpones_nothing(keeps_one):
    report(keeps_one, "finite", 16)
    assert commit(keeps_one, 15) == [15]


@pytest.mark.parametrize(("later", "kept"), [((), [5, 10]), ((15, 20), [5, 20])])
def test_ruined_weights_do_not_replace_the_only_checkpoint(keeps_one, later, kept):
    report(keeps_one, "applied", 11)
    assert commit(keeps_one, *later) == kept
    assert last_line(keeps_one) == Mentions("finite", "step 11", "step 5")
    assert commit(keeps_one) == kept


def test_no_deletion_is_postponed_beyond_the_end(keeps_one):
    last_line(keeps_one)
    assert commit(keeps_one) == [10]


def test_a_training_without_a_visible_loss_postpones_nothing():
    assert commit(OperatedHarness(most_recent_k=1).open(), 5, 10) == [10]
