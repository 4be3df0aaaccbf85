"""Milestones and marked checkpoints stay, and all others are rotated."""

import msgspec
import pytest

from perdure.controller.core.saves import retention
from perdure.controller.core.saves.tracking.kept import MARKS_CHECKED
from perdure.protocol.checkpoints import SaveEvent

from .....mentions import Mentions
from ...harness_with_saves import BOTH, DURABLE, SavingHarness


def job_with(*earlier_steps: int, **settings: object) -> SavingHarness:
    core = SavingHarness((2, 2), msgspec.structs.replace(BOTH, **settings))
    core.inventory["n0"] = [core.found(step) for step in earlier_steps]
    return core.open()


def commit(core: SavingHarness, *steps: int) -> list[int]:
    """Commit these steps, and return those that get the mark."""
    marked = []
    for step in steps:
        save = core.written(step, DURABLE)
        (order,) = core.orders("n0").commit
        marked += [step] * order.keeps
        core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, DURABLE))
    return marked


def answer(core: SavingHarness, step: int, event: SaveEvent) -> None:
    core.report_saves("n0", core.save_report(core.save(step), event, DURABLE))


@pytest.mark.parametrize(("count", "deleted"), [(None, [10, 20, 40, 50]), (3, [10, 20])])
def test_the_multiples_stay_beside_the_newest(count, deleted):
    core = job_with(save_retain_interval=30, most_recent_k=count)
    assert commit(core, 10, 20, 30, 40, 50, 60) == [30, 60]
    assert core.pruned("n0", DURABLE) == deleted
    assert core.logged("milestone") == []


@pytest.mark.parametrize(("count", "deleted"), [(None, [50, 70]), (1, [10, 20, 40, 50, 70])])
def test_only_most_recent_k_deletes_more_than_the_previous_checkpoint_of_an_earlier_job(count, deleted):
    core = job_with(10, 20, 30, 40, 50, save_retain_interval=30, most_recent_k=count)
    commit(core, 60, 70, 80)
    assert sorted(core.pruned("n0", DURABLE)) == deleted


def test_the_checkpoint_to_which_a_job_has_gone_back_is_not_the_previous_one():
    core = job_with(10, 20, 40, save_retain_interval=100, ckpt_step=10)
    commit(core, 15, 25, 35)
    assert core.pruned("n0", DURABLE) == [15, 25]


def test_the_next_checkpoint_is_kept_in_place_of_a_missing_multiple():
    core = job_with(save_retain_interval=30)
    assert commit(core, 20, 40, 50, 55) == [40]
    assert core.pruned("n0", DURABLE) == [20, 50]
    assert core.logged("milestone") == [Mentions("step 30", "save_retain_interval = 30", "step 40 is kept")]


def test_a_commit_that_fails_late_is_made_up_for():
    core = job_with(save_retain_interval=30)
    failing = core.written(30, DURABLE)
    core.report_saves("n0", core.save_report(core.written(31, DURABLE), SaveEvent.COMMITTED, DURABLE))
    for agent in ("n0", "n1"):
        core.report_saves(agent, core.save_report(failing, SaveEvent.COMMIT_FAILED, DURABLE, why="EIO"))
    assert commit(core, 32, 33) == [32]


def test_a_checkpoint_that_a_user_has_marked_is_usable_until_the_mark_is_gone():
    core = job_with(most_recent_k=1)
    commit(core, 10, 20)
    assert [order.is_distrusted for order in core.orders("n0").prune] == [False]
    answer(core, 10, SaveEvent.KEPT)
    assert core.state.saves.records[core.save(10)].durable_is_good
    commit(core, 30)
    assert core.pruned("n0", DURABLE) == [20]

    save = core.written(40, DURABLE)
    assert [order.kept for order in core.orders("n0").commit] == [(core.save(10),)]
    answer(core, 10, SaveEvent.UNMARKED)
    answer(core, save.step, SaveEvent.COMMITTED)
    assert sorted(core.pruned("n0", DURABLE)) == [10, 20, 30]


def test_a_discarded_checkpoint_stays_unusable_although_it_is_marked():
    core = job_with()
    commit(core, 10, 20)
    retention.drop(core.state, core.state.saves.records[core.save(20)], DURABLE)
    commit(core, 5)  # any event sends the order
    assert [(order.save.step, order.is_distrusted) for order in core.orders("n0").prune] == [(20, True)]
    answer(core, 20, SaveEvent.KEPT)
    core.restart()
    assert (core.resumed, core.pruned("n0", DURABLE)) == ((10, "durable"), [])


def test_the_commits_take_turns_in_checking_many_marks():
    core = SavingHarness((2, 2), msgspec.structs.replace(BOTH, most_recent_k=1))
    steps = range(1, 2 * MARKS_CHECKED + 1)
    core.inventory["n0"] = [core.found(step, is_kept=True) for step in steps]
    core.open()
    checked = []
    for step in (100, 200):
        core.written(step, DURABLE)
        checked += [save.step for save in core.orders("n0").commit[0].kept]
        answer(core, step, SaveEvent.COMMITTED)
    assert sorted(checked) == list(steps)
