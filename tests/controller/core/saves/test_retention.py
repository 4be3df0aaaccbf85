"""Old checkpoints are deleted by count, but never the last usable one or one that is being read."""

import msgspec
import pytest

from perdure.controller.core.saves import retention
from perdure.controller.core.state.events import Attached
from perdure.protocol.checkpoints import SaveEvent, SaveId
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.host.process_id import ProcessId

from ..harness_with_saves import BOTH, DURABLE, LOCAL, SavingHarness


def keeping(count: int | None) -> SavingHarness:
    return SavingHarness((2, 2), msgspec.structs.replace(BOTH, most_recent_k=count))


def test_the_newest_k_committed_checkpoints_are_kept() -> None:
    core = keeping(2).open()
    for step in (100, 200, 300, 400):
        core.published(step)
    assert core.pruned("n0", DURABLE) == [100, 200]
    core.report_saves("n0", core.save_report(core.save(100), SaveEvent.PRUNED, DURABLE))
    assert core.pruned("n0", DURABLE) == [200]


def test_all_checkpoints_are_kept_without_most_recent_k() -> None:
    core = keeping(None).open()
    for step in (100, 200, 300):
        core.published(step)
    assert core.pruned("n0", DURABLE) == []


def test_an_uncommitted_checkpoint_supersedes_nothing() -> None:
    core = keeping(1).open()
    core.published(100)
    save = core.written(200, DURABLE)
    assert core.pruned("n0", DURABLE) == []
    for agent in ("n0", "n1"):
        core.report_saves(agent, core.save_report(save, SaveEvent.COMMIT_FAILED, DURABLE, why="EIO"))
    assert core.pruned("n0", DURABLE) == [] == core.pruned("n1", DURABLE)


def test_a_bad_checkpoint_does_not_count_toward_k() -> None:
    core = keeping(1).open()
    core.published(100)
    core.published(200)
    assert core.pruned("n0", DURABLE) == [100]
    core.bad(core.save(200), DURABLE)
    core.published(300)
    assert core.pruned("n0", DURABLE) == [100, 200]


def test_an_older_checkpoint_is_kept_if_the_newest_is_bad() -> None:
    core = keeping(2).open()
    for step in (100, 200):
        core.published(step)
    core.bad(core.save(200), DURABLE)
    core.published(300)
    assert core.pruned("n0", DURABLE) == []


@pytest.mark.parametrize("is_deleted_meanwhile", [False, True])
def test_a_pending_deletion_is_withdrawn_if_the_only_newer_checkpoint_is_bad(is_deleted_meanwhile: bool) -> None:
    core = keeping(1).open()
    older = core.published(100)
    core.bad(core.published(200), DURABLE)
    assert core.pruned("n0", DURABLE) == [100]
    core.restart()
    assert (core.resumed, core.pruned("n0", DURABLE)) == ((100, "durable"), [])
    if is_deleted_meanwhile:
        core.report_saves("n0", core.save_report(older, SaveEvent.PRUNED, DURABLE))
        core.again(error="RestoreError")
        assert core.ending[0] == ExitCode.CHECKPOINTS_SPENT


def test_a_pending_deletion_is_withdrawn_although_the_local_tier_has_an_older_step() -> None:
    core = keeping(1).open()
    core.only_local(50)
    core.published(100)
    core.bad(core.published(200), DURABLE)
    core.restart()
    assert core.resumed == (100, "durable")
    assert 100 not in core.pruned("n0", DURABLE)


def test_a_pending_deletion_stays_if_save_has_a_good_successor() -> None:
    core = keeping(2).open()
    core.published(100)
    core.published(200)
    core.bad(core.published(300), DURABLE)
    core.restart()
    assert (core.resumed, core.pruned("n0", DURABLE)) == ((200, "durable"), [100])


def test_the_resumed_checkpoint_is_kept_until_the_round_has_saved() -> None:
    core = keeping(1)
    core.inventory["n0"] = [core.found(100)]
    core.open()
    assert core.resumed == (100, "durable")
    core.fault("n1/0")
    late = core.written(200, DURABLE)
    core.settle()
    core.wait()  # for the commit, until the limit
    core.enter(*core.assigned)
    assert core.resumed == (100, "durable")
    core.report_saves("n0", core.save_report(late, SaveEvent.COMMITTED, DURABLE))
    assert core.pruned("n0", DURABLE) == [], "ranks are reading step 100"
    core.published(300)
    assert core.pruned("n0", DURABLE) == [100, 200]


def test_retention_orders_by_age_not_by_step() -> None:
    """After a fallback, new checkpoints have smaller steps than the bad ones."""
    core = keeping(1)
    core.settings = msgspec.structs.replace(core.settings, ckpt_step=50)
    core.state.settings = core.settings
    core.inventory["n0"] = [core.found(50), core.found(500)]
    core.open()
    core.published(60)
    assert core.pruned("n0", DURABLE) == [50, 500]


def test_the_highest_usable_step_outlasts_the_younger_checkpoint_of_a_fallback() -> None:
    core = keeping(1)
    core.inventory["n0"] = [core.found(0, save=SaveId(130, 1, 0)), core.found(0, save=SaveId(120, 1, 4))]
    core.open()
    core.written(140, LOCAL)
    retention.drop_superseded(core.state, DURABLE)
    assert core.state.saves.durable_prunes == {}
    core.published(150)
    assert sorted(core.pruned("n0", DURABLE)) == [120, 130]


def test_a_failed_checkpoint_is_deleted_when_a_newer_one_is_committed() -> None:
    core = keeping(None).open()
    core.written(100, DURABLE, ranks=(0, 1))
    core.report_saves("n1", core.save_report(core.save(100), SaveEvent.FAILED, DURABLE, 2, why="ENOSPC"))
    core.written(150, DURABLE, ranks=(0, 1))  # still being written
    core.published(200)
    assert core.pruned("n0", DURABLE) == [100]


def test_two_complete_checkpoints_are_kept_on_the_local_tier() -> None:
    core = keeping(None).open()
    for step in (10, 20):
        core.written(step, LOCAL)
    core.written(25, LOCAL, ranks=(0, 1))
    assert core.pruned("n0", LOCAL) == []
    core.written(30, LOCAL)
    assert core.pruned("n0", LOCAL) == core.pruned("n1", LOCAL) == [10], "step 25 may still be finished"
    core.report_saves("n1", core.save_report(core.save(10), SaveEvent.PRUNED, LOCAL, node="host1"))
    assert core.pruned("n0", LOCAL) == [10]
    assert core.pruned("n1", LOCAL) == []


def test_unfinished_local_checkpoints_are_deleted_when_their_round_ends() -> None:
    core = keeping(None).open()
    core.written(10, LOCAL, ranks=(0, 1))
    core.restart()
    assert core.pruned("n0", LOCAL) == [10]
    assert core.pruned("n1", LOCAL) == []


def test_a_dropped_checkpoint_on_a_returning_node_is_deleted() -> None:
    core = keeping(None).open()
    for step in (10, 20, 30):
        core.written(step, LOCAL)
    core.link_lost("n1")
    hello = core.hello("n1", process=ProcessId("boot", 99, 9))
    core.do(Attached(hello))
    assert core.pruned("n1", LOCAL) == [], "the node's contents are unknown"
    shards = [
        core.save_report(core.save(step), SaveEvent.WRITTEN, LOCAL, rank, "host1")
        for step in (10, 20)
        for rank in (2, 3)
    ]
    core.inventory["n1"] = shards
    core.report_inventory("n1")
    assert core.pruned("n1", LOCAL) == [10]


def test_a_stale_inventory_does_not_revive_a_deleted_checkpoint() -> None:
    core = keeping(1).open()
    core.published(100)
    core.published(200)
    core.report_saves("n0", core.save_report(core.save(100), SaveEvent.PRUNED, DURABLE))
    core.inventory["n1"] = [SavingHarness.found(core, 100, save=SaveId(100, 0, 0))]
    core.report_inventory("n1")
    core.bad(core.save(200), DURABLE)
    core.restart()
    assert core.logged("ending"), "step 100 is gone, and step 200 is bad"
