"""A checkpoint is committed once, by an available agent, after all shards were written during their round."""

import msgspec
import pytest

from perdure.controller.core.job import Job
from perdure.controller.core.phases.forming import INVENTORY_TIMEOUT_S
from perdure.controller.core.state.events import InventoryReceived, Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import (
    NO_ORDERS,
    CommitOrder,
    DaemonOrders,
    SaveEvent,
    SaveId,
    SaveReport,
    checkpoint_digest,
)
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.messages.controller_agent import Phase
from perdure.protocol.names import AgentName

from ....mentions import Mentions
from ..harness_with_saves import BOTH, DURABLE, LOCAL, SavingHarness, leave
from ..phases.completion import complete


def test_the_last_shard_triggers_a_commit_by_the_agent_of_rank_0() -> None:
    core = SavingHarness().open()
    save = core.written(100, DURABLE, ranks=(3, 1, 0))
    assert core.orders("n0") == NO_ORDERS
    core.written(100, DURABLE, ranks=(2,))
    digest = checkpoint_digest(f"{save}{rank}".encode() for rank in range(4))
    assert core.orders("n0").commit == (CommitOrder(save, 4, digest),)
    assert core.orders("n1") == NO_ORDERS
    core.report_saves("n1", core.save_report(save, SaveEvent.COMMITTED, DURABLE))
    assert core.orders("n0") == NO_ORDERS
    assert core.logged("checkpoint") == ["step 100 (round 0) is committed: 4 ranks, 4.0 kB; written in 0.50 s"]


def test_reports_may_arrive_twice_and_in_any_order() -> None:
    core = SavingHarness().open()
    for ranks in ((3,), (3,), (0, 0, 1), (3, 2), (1, 2)):
        core.written(100, DURABLE, ranks)
    save = core.save(100)
    assert len(core.orders("n0").commit) == 1
    for _ in range(2):
        core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, DURABLE))
    core.written(100, DURABLE)
    assert core.orders("n0") == NO_ORDERS
    assert len(core.logged("checkpoint")) == 1


@pytest.mark.parametrize("missing", ["rank", "world", "attempt_id"])
def test_reports_from_another_world_complete_nothing(missing: str) -> None:
    core = SavingHarness().open()
    save = core.written(100, DURABLE, ranks=(0, 1, 2))
    changes = {"rank": {"rank": 4}, "world": {"rank": 3, "world_size": 8}, "attempt_id": {"rank": 3}}[missing]
    other = SaveId(100, 9, 0) if missing == "attempt_id" else save
    core.report_saves("n1", msgspec.structs.replace(core.save_report(other, SaveEvent.WRITTEN, DURABLE), **changes))
    assert core.orders("n0") == NO_ORDERS


def test_a_report_from_a_finished_round_never_triggers_a_commit() -> None:
    core = SavingHarness().open()
    core.written(100, DURABLE, ranks=(0, 1, 2))
    core.restart()
    assert core.pruned("n0", DURABLE) == [100]
    core.report_saves("n0", core.save_report(core.save(100, 0), SaveEvent.PRUNED, DURABLE))
    assert core.orders("n0") == NO_ORDERS
    late = core.written(100, DURABLE, ranks=(3,), round=0)
    assert core.orders("n0").commit == ()
    assert core.pruned("n0", DURABLE) == [100], "a late writer recreated the directory"
    core.report_saves("n0", core.save_report(late, SaveEvent.PRUNED, DURABLE))
    core.published(100)
    assert core.logged("checkpoint")[0].startswith("step 100 (round 1) is committed")


def test_a_checkpoint_complete_before_the_next_plan_is_committed_after_its_round() -> None:
    core = SavingHarness().open()
    core.fault("n1/0")
    assert core.phase is JobPhase.ABORTING
    save = core.written(100, DURABLE)
    core.settle()
    core.wait()
    core.enter(*core.assigned)
    assert core.index == 1
    assert [order.save for order in core.orders("n0").commit] == [save]
    assert core.resumed is None, "the wait for the commit has timed out"
    core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, DURABLE))
    core.restart()
    assert core.resumed == (100, "durable")


def test_the_commit_is_reassigned_when_its_agent_is_lost() -> None:
    core = SavingHarness((1, 1, 1)).open()
    save = core.written(100, DURABLE)
    core.silent("n0")
    assert [order.save for order in core.orders("n1").commit] == [save]
    core.settle()
    core.report_saves("n1", core.save_report(save, SaveEvent.COMMITTED, DURABLE))
    assert core.orders("n1") == NO_ORDERS
    assert core.logged("checkpoint")


def test_a_failed_commit_is_retried_on_two_other_agents_then_abandoned() -> None:
    core = SavingHarness((1, 1, 1, 1)).open()
    save = core.written(100, DURABLE)
    for agent in ("n0", "n0", "n1", "n2"):
        core.report_saves(agent, core.save_report(save, SaveEvent.COMMIT_FAILED, DURABLE, why="EIO"))
    assert all(core.orders(agent).commit == () for agent in core.nodes)
    logged = core.logged("unpublished")
    assert [line.rpartition("; ")[2] for line in logged[:2]] == ["retrying on agent n1", "retrying on agent n2"]
    assert len(logged) == 3
    assert "giving up" in logged[2]
    core.restart()
    assert core.resumed is None


def test_a_job_does_not_commit_a_step_twice() -> None:
    core = SavingHarness().open()
    core.published(100)
    core.restart()
    again = core.written(100, DURABLE)
    assert core.orders("n0").commit == ()
    assert [order.save for order in core.orders("n0").prune] == [again]
    assert core.logged("superfluous") == [Mentions("deleting", "step 100 (round 1)", "step 100 (round 0)")]


def test_a_later_function_replaces_the_same_steps_of_an_earlier_one() -> None:
    core = SavingHarness().open()
    old = core.published(500)
    late = core.written(1000, DURABLE)
    core.next_function()
    save = core.written(500, DURABLE)
    assert [(order.save, order.over) for order in core.orders("n0").commit] == [(late, None), (save, old)]
    waits = core.written(1000, DURABLE)
    core.report_saves("n0", core.save_report(late, SaveEvent.COMMITTED, DURABLE))
    assert [(order.save, order.over) for order in core.orders("n0").commit] == [(save, old), (waits, late)]
    for each in (save, waits):
        core.report_saves("n0", core.save_report(each, SaveEvent.COMMITTED, DURABLE))
    core.restart()
    assert core.resumed == (1000, "durable")
    assert core.pruned("n0", DURABLE) == [], "what the first function has saved stays, under another name"


def test_replacing_the_last_checkpoint_of_another_function_is_logged() -> None:
    """It is logged once, because the first function's remaining checkpoints are not its last one."""
    core = SavingHarness().open()
    core.published(100)
    core.published(200)
    core.next_function()
    core.published(100)
    assert core.logged("name_taken") == []
    core.published(200)
    [said] = core.logged("name_taken")
    assert said == Mentions("step 200 (round 1)", "function 1", "name", "function 0")


@pytest.mark.parametrize("published", ["before", "when the second function has returned"])
def test_the_last_checkpoint_of_a_later_function_is_committed_after_all_ranks_return(published: str) -> None:
    core = SavingHarness().open()
    first = core.published(1000) if published == "before" else core.written(1000, DURABLE)
    core.next_function()
    if published == "before":
        core.returns(*core.assigned)
        last = core.written(1000, DURABLE)
    else:
        last = core.written(1000, DURABLE)
        core.returns(*core.assigned)
        core.report_saves("n0", core.save_report(first, SaveEvent.COMMITTED, DURABLE))
    assert core.phase is JobPhase.RELEASED
    assert [(order.save, order.over) for order in core.orders("n0").commit] == [(last, first)]
    assert core.orders("n0").prune == ()


def test_a_second_checkpoint_of_a_step_is_queued_and_committed_if_the_first_fails() -> None:
    core = SavingHarness((2,)).open()
    first = core.written(100, DURABLE)
    core.restart("n0/1")
    core.wait()  # for the commit, until the limit
    core.enter(*core.assigned)
    second = core.written(100, DURABLE)
    assert [order.save for order in core.orders("n0").commit] == [first]
    core.report_saves("n0", core.save_report(first, SaveEvent.COMMIT_FAILED, DURABLE, why="EIO"))
    assert [order.save for order in core.orders("n0").commit] == [second]


def test_a_checkpoint_is_dropped_if_one_of_an_earlier_job_has_its_name() -> None:
    core = SavingHarness()
    core.inventory["n0"] = [core.found(100), core.found(50)]
    core.open()
    ours = core.written(100, DURABLE)
    assert [order.save for order in core.orders("n0").commit] == [ours]
    core.report_saves("n0", core.found(100))
    assert core.orders("n0").commit == ()
    assert core.logged("checkpoint") == []


# ---- delayed commits --------------------------------------------------------------------------------------------


def delayed(core: SavingHarness, save: SaveId, agent: str) -> None:
    core.report_saves(agent, core.save_report(save, SaveEvent.DELAYED, DURABLE, why="ESTALE"))


def test_delayed_commits_rotate_among_agents_until_save_timeout() -> None:
    core = SavingHarness((1, 1, 1), msgspec.structs.replace(BOTH, save_timeout=60.0)).open()
    save = core.written(100, DURABLE)
    turns = ["n0", "n1", "n2", "n0", "n1"]
    for agent in turns:
        assert [name for name in core.nodes if core.orders(name).commit] == [agent]
        delayed(core, save, agent)
        delayed(core, save, agent)  # a late report: another agent has the order now
    assert [line.rpartition("; ")[2] for line in core.logged("unpublished")] == [
        f"retrying on agent {name}" for name in (*turns[1:], "n2")
    ]
    core.now += 60.0
    delayed(core, save, "n2")
    assert all(core.orders(agent).commit == () for agent in core.nodes)
    assert "giving up" in core.logged("unpublished")[-1]


def test_a_single_agent_keeps_retrying_a_delayed_commit() -> None:
    core = SavingHarness((2,)).open()
    save = core.written(100, DURABLE)
    delayed(core, save, "n0")
    assert [order.save for order in core.orders("n0").commit] == [save]
    assert core.logged("unpublished") == []


def test_each_distinct_error_is_logged_once() -> None:
    core = SavingHarness((2, 2)).open()
    save = core.save(100)
    for rank in range(4):
        core.report_saves("n0", core.save_report(save, SaveEvent.FAILED, DURABLE, rank, why="ENOSPC"))
    assert len(core.logged("save_failed")) == 1
    assert "rank 0 could not write its shard: ENOSPC" in core.logged("save_failed")[0]
    for rank in range(40):
        core.report_saves("n0", core.save_report(save, SaveEvent.FAILED, DURABLE, rank % 4, why=f"EIO in file {rank}"))
    assert len(core.logged("save_failed")) == 4


@pytest.mark.parametrize("last", ["written", "failed"])
def test_a_failed_or_skipped_checkpoint_is_deleted_once_all_ranks_have_reported(last: str) -> None:
    core = SavingHarness((2, 2)).open()
    save = core.save(100)
    first, then = ((3,), (0, 1, 2)) if last == "written" else ((0, 1, 2), (3,))
    for ranks in (first, then):
        assert core.pruned("n0", DURABLE) == []
        for rank in ranks:
            if rank == 3:
                core.report_saves("n1", core.save_report(save, SaveEvent.FAILED, DURABLE, rank, why="skipped"))
            else:
                core.written(100, DURABLE, (rank,))
    assert core.pruned("n0", DURABLE) == [100]
    assert core.orders("n0").commit == ()


def test_unfinished_checkpoints_of_an_earlier_job_are_deleted() -> None:
    core = SavingHarness(wall=7)
    left, ours = SaveId(100, 6, 2), SaveId(100, 7, 0)
    core.inventory["n0"] = [
        core.save_report(save, SaveEvent.COMMIT_FAILED, DURABLE, why="unfinished") for save in (left, ours)
    ]
    core.open()
    assert [order.save for order in core.orders("n0").prune] == [left]


def test_a_late_shard_beside_its_committed_checkpoint_deletes_nothing() -> None:
    core = SavingHarness(wall=7)
    save = SaveId(100, 6, 2)
    core.inventory["n0"] = [
        core.save_report(save, event, DURABLE) for event in (SaveEvent.COMMITTED, SaveEvent.COMMIT_FAILED)
    ]
    core.open()
    assert core.orders("n0").prune == ()


def whole(core: SavingHarness, step: int, attempt_id: int = 6) -> list[SaveReport]:
    """Return the inventory of a complete checkpoint whose job was killed before committing it."""
    save = SaveId(step, attempt_id, 2)
    return [core.save_report(save, SaveEvent.WRITTEN, DURABLE, rank, world_size=2) for rank in range(2)]


def forming(inventory: dict[str, list[SaveReport]]) -> SavingHarness:
    """Return a job whose ranks all wait for the first round, and whose agents have sent their inventories."""
    core = SavingHarness(wall=7)
    core.inventory = inventory
    core.arrive()
    return core


@pytest.mark.parametrize(("attempt_id", "is_published"), [(5, True), (7, False)])
def test_the_newer_of_two_earlier_jobs_keeps_the_name_of_a_step(attempt_id: int, is_published: bool) -> None:
    core = SavingHarness()
    there = core.found(200, attempt_id=attempt_id)
    core = forming({"n0": [there, *whole(core, 200)]})
    left = SaveId(200, 6, 2)
    orders = core.orders("n0")
    if is_published:
        assert [(order.save, order.over) for order in orders.commit] == [(left, there.save)]
        assert orders.prune == ()
    else:
        assert orders.commit == ()
        assert [order.save for order in orders.prune] == [left]


def test_the_agent_that_found_a_complete_checkpoint_commits_it() -> None:
    """Another agent may not see the directory."""
    core = forming({"n1": whole(SavingHarness(), 200)})
    assert core.orders("n0").commit == ()
    assert [order.save for order in core.orders("n1").commit] == [SaveId(200, 6, 2)]


def test_a_brief_disconnect_does_not_end_the_wait_for_a_commit() -> None:
    core = forming({"n0": whole(SavingHarness(), 200)})
    core.link_lost("n0")
    assert core.phase is JobPhase.FORMING
    core.attach("n0")
    core.report_saves("n0", core.save_report(SaveId(200, 6, 2), SaveEvent.COMMITTED, DURABLE))
    assert core.resumed == (200, "durable")


def test_the_first_round_waits_for_all_parts_of_an_inventory() -> None:
    core = SavingHarness(wall=7)
    core.attach()
    core.reach_barrier(*core.states)
    core.report_inventory("n1")
    first, second = whole(core, 200)
    core.do(InventoryReceived(AgentName("n0"), "tcp://n0", (first,), last=False))
    assert core.phase is JobPhase.FORMING
    core.do(InventoryReceived(AgentName("n0"), "tcp://n0", (second,)))
    assert core.phase is JobPhase.FORMING
    core.report_saves("n0", core.save_report(first.save, SaveEvent.COMMITTED, DURABLE))
    assert core.resumed == (200, "durable")


def test_an_uncommitted_checkpoint_of_an_earlier_job_is_committed_and_resumed_from() -> None:
    core = SavingHarness(settings=msgspec.structs.replace(BOTH, most_recent_k=1, ckpt_step=100))
    core.state.attempt_id = 7
    core.inventory["n0"] = [*whole(core, 200), core.found(100)]
    core.arrive()
    assert core.phase is JobPhase.FORMING, "the round waits for the commit"
    (order,) = core.orders("n0").commit
    assert order.save == SaveId(200, 6, 2)
    core.report_saves("n0", core.save_report(order.save, SaveEvent.COMMITTED, DURABLE))
    assert core.phase is JobPhase.RUNNING
    assert core.resumed == (100, "durable"), "ckpt_step names it: the new one has not taken its place"


def test_the_wait_for_the_commit_of_an_earlier_job_times_out() -> None:
    core = SavingHarness(wall=7)
    core.inventory["n0"] = [*whole(core, 200), core.found(100)]
    core.arrive()
    assert core.phase is JobPhase.FORMING
    core.wait()
    assert core.now == pytest.approx(30, abs=0.1)
    assert core.phase is JobPhase.RUNNING
    assert core.resumed == (100, "durable")
    assert core.logged("stock_late") == [Mentions("step 200 (round 2)", "30 s")]


def test_the_job_does_not_start_from_scratch_before_the_durable_tier_is_scanned() -> None:
    core = SavingHarness()
    core.attach()
    for agent in core.nodes:
        core.do(InventoryReceived(AgentName(agent), f"tcp://{agent}", (), durable=False))
    core.reach_barrier(*core.states)
    assert core.phase is JobPhase.FORMING
    core.wait()
    assert core.state.code == ExitCode.NOT_FORMED
    assert "no agent could scan /save within" in core.state.reason


def test_the_attempt_id_stays_the_wall_time_of_the_first_controller() -> None:
    core = SavingHarness()
    core.state.attempt_id = 1_234
    core.open()
    core.do(Opened("job", 1, 2, 2, BOTH, 5_678.9))
    assert core.state.attempt_id == 1_234
    core.attach()
    assert {core.order(agent).attempt_id for agent in core.nodes} == {1_234}


def test_a_restarted_controller_gives_the_same_orders() -> None:
    core = SavingHarness().open()
    save = core.written(100, DURABLE)
    core.do(Opened("job", 1, 2, 2, BOTH))
    core.attach()
    assert [order.save for order in core.orders("n0").commit] == [save]


@pytest.mark.parametrize(("is_published", "step"), [(True, 200), (False, 100)])
def test_checkpoints_written_during_a_controller_outage_are_awaited_after_a_fault(
    is_published: bool, step: int
) -> None:
    core = SavingHarness().open()
    core.published(100)
    core.do(Opened("job", 1, 2, 2, BOTH))
    save = core.written(200, DURABLE)
    core.fault("n1/0")
    core.reach_barrier(*core.states)
    core.attach()
    if is_published:
        core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, DURABLE))
    else:
        core.wait()
    assert core.resumed == (step, "durable")


def test_a_journal_with_checkpoints_replays_exactly() -> None:
    core = SavingHarness((2, 2), msgspec.structs.replace(BOTH, replication=1, most_recent_k=1)).open()
    for step in (100, 200, 300):
        core.written(step, LOCAL)
        core.published(step)
    core.bad(core.save(300), LOCAL, 1, "host0")
    core.restart()
    core.silent("n1")
    again = Job()
    assert [msgspec.msgpack.encode(again.on(event, now)) for now, event in core.journal] == core.answers


# ---- the first round waits for inventories --------------------------------------------------------------------


def test_the_first_round_waits_for_all_inventories() -> None:
    core = SavingHarness()
    core.attach()
    core.reach_barrier(*core.states)
    core.report_inventory("n0")
    assert core.phase is JobPhase.FORMING
    core.report_inventory("n1")
    assert core.phase is JobPhase.RUNNING
    assert core.logged("no_resume")[0].startswith("perdure has no complete checkpoint, so the training starts")


def test_the_wait_for_inventories_times_out() -> None:
    core = SavingHarness()
    core.attach()
    core.reach_barrier(*core.states)
    core.report_inventory("n0")
    began = core.now
    core.wait()
    assert core.phase is JobPhase.RUNNING
    assert core.now - began == pytest.approx(INVENTORY_TIMEOUT_S, abs=0.1)
    assert "starting without the checkpoints of n1" in core.logged("stock_late")[0]


def test_an_agent_lost_during_the_inventory_wait_causes_no_timer_loop() -> None:
    core = SavingHarness()
    core.attach()
    core.reach_barrier(*core.states)
    core.report_inventory("n0")
    core.link_lost("n1")
    began = core.now
    while core.phase is JobPhase.FORMING:
        core.wait()
    assert core.now - began == pytest.approx(core.settings.forming_timeout, abs=0.1)


def test_the_job_does_not_end_before_its_last_checkpoint_is_committed() -> None:
    core = SavingHarness().open()
    complete(core)
    save = core.written(100, DURABLE)
    leave(core)
    assert core.phase is JobPhase.RELEASED
    assert core.order("n0").phase is Phase.RELEASE
    core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, DURABLE))
    assert core.ending == (0, "completed")


def test_the_wait_for_the_last_commit_ends_after_save_timeout() -> None:
    core = SavingHarness((2, 2), msgspec.structs.replace(BOTH, save_timeout=7.0)).open()
    complete(core)
    core.written(100, DURABLE)
    leave(core)
    began = core.now
    core.wait()
    assert core.now - began == pytest.approx(7.0, abs=0.1)
    assert core.ending[0] == 99
    assert "steps 100" in core.logged("publish_late")[0]


# ---- replicas -------------------------------------------------------------------------------------------------


def test_shards_are_replicated_to_another_group_with_even_load() -> None:
    core = SavingHarness((1,) * 6, msgspec.structs.replace(BOTH, replication=1), per_group=3).open()
    save = core.written(100, LOCAL)
    copies = {agent: core.orders(agent).replicate for agent in core.nodes}
    assert all(len(orders) == 1 for orders in copies.values())
    for agent, (order,) in copies.items():
        source = next(a for a, node in core.nodes.items() if node == order.place.node)
        assert core.groups[source] != core.groups[agent]
        assert order.place.address == f"tcp://{source}"
    (order,) = copies["n0"]
    core.report_saves("n0", core.save_report(save, SaveEvent.WRITTEN, LOCAL, order.place.rank, core.nodes["n0"]))
    assert core.orders("n0") == DaemonOrders(confirmed=True)


def test_replication_is_capped_at_one_replica_per_node() -> None:
    core = SavingHarness((1, 1), msgspec.structs.replace(BOTH, replication=3)).open()
    core.written(100, LOCAL)
    assert [len(core.orders(agent).replicate) for agent in core.nodes] == [1, 1]


def test_a_failed_replication_is_logged_and_not_retried_forever() -> None:
    core = SavingHarness((1, 1), msgspec.structs.replace(BOTH, replication=1)).open()
    save = core.written(100, LOCAL)
    for _ in range(2):
        core.report_saves(
            "n1", core.save_report(save, SaveEvent.FAILED, LOCAL, 0, "host1", world_size=0, why="refused")
        )
    assert core.orders("n1") == DaemonOrders(confirmed=True)
    assert len(core.logged("save_failed")) == 1


def test_an_obsolete_replication_failure_does_not_count_against_the_rank() -> None:
    core = SavingHarness((1, 1), msgspec.structs.replace(BOTH, replication=1)).open()
    _, save, _ = (core.written(step, LOCAL) for step in (10, 20, 30))
    assert save not in [order.save for order in core.orders("n1").replicate], "it is being deleted"
    core.report_saves("n1", core.save_report(save, SaveEvent.FAILED, LOCAL, 0, "host1", world_size=0, why="it is gone"))
    assert core.logged("save_failed") == []


def test_a_shard_fetched_during_restore_is_tracked_and_deleted_as_a_replica() -> None:
    core = SavingHarness((1, 1)).open()
    save = core.written(10, LOCAL)
    core.restart()
    core.report_saves("n1", core.save_report(save, SaveEvent.WRITTEN, LOCAL, 0, "host1"))
    core.restart()
    resume = core.resume("n0")
    assert resume is not None
    assert {(place.rank, place.node) for place in resume.places} == {(0, "host0"), (0, "host1"), (1, "host1")}
    for step in (20, 30):
        core.written(step, LOCAL)
    assert all(core.pruned(agent, LOCAL) == [10] for agent in core.nodes)


def test_shards_of_a_lost_node_are_not_replicated() -> None:
    core = SavingHarness((1, 1, 1), msgspec.structs.replace(BOTH, replication=1)).open()
    core.written(100, LOCAL)
    core.silent("n0")
    assert all(order.place.node != "host0" for agent in ("n1", "n2") for order in core.orders(agent).replicate)


@pytest.mark.parametrize("of", ["an earlier job", "this job, and bad"])
def test_a_commit_replaces_an_existing_checkpoint_of_its_step(of: str) -> None:
    core = SavingHarness()
    if of == "an earlier job":
        old = SaveId(200, 1, 3)
        core.inventory["n0"] = [core.found(200)]
        core.open()
    else:
        core.open().published(100)
        old = core.published(200)
        core.bad(old, DURABLE, 0)
        core.restart()
    save = core.written(200, DURABLE)
    [order] = core.orders("n0").commit
    assert (order.save, order.over) == (save, old)


def test_the_step_of_a_lost_rank_is_taken_from_its_last_shard() -> None:
    """The rank itself reports its step only when it enters the function or fails."""
    core = SavingHarness().open()
    core.report("n1/0", step=68)
    core.published(180)
    core.link_lost("n1")
    core.wait()
    core.settle()
    assert core.logged("recovered")[0] == Mentions("n1 is lost", "connection closed", "after 180 steps")


def test_a_commit_during_a_controller_outage_is_logged_whichever_report_comes_first() -> None:
    core = SavingHarness().open()
    save = core.written(100, DURABLE)
    core.do(Opened("job", 1, 2, 2, BOTH))
    core.attach("n1")
    core.inventory["n1"] = [core.save_report(save, SaveEvent.COMMITTED, DURABLE)]
    core.report_inventory("n1")
    core.attach("n0")
    core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, DURABLE))
    assert len(core.logged("checkpoint")) == 1
    assert "step 100 (round 0) is committed: 4 ranks" in core.logged("checkpoint")[0]


def test_per_rank_data_is_freed_once_a_checkpoint_is_committed_and_locally_deleted() -> None:
    core = SavingHarness((2, 2), BOTH).open()
    save = core.written(100, DURABLE)
    for step in (100, 200, 300):
        core.written(step, LOCAL)
    core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, DURABLE))
    for number in range(2):
        core.report_saves(f"n{number}", core.save_report(save, SaveEvent.PRUNED, LOCAL, -1, f"host{number}"))
    record = core.job.state.saves.records[save]
    assert record.durable_is_good
    assert (record.durable.digests, record.local.digests, record.local.holders) == ({}, {}, {})


def test_a_scan_does_not_commit_late_shards_whose_deletion_is_ordered():
    core = SavingHarness((1, 1)).open()
    save = core.written(40, LOCAL, [0])  # with all shards, the job would copy it to `save`
    core.restart()
    core.written(40, DURABLE, round=0)
    core.inventory["n0"] = [core.save_report(save, SaveEvent.WRITTEN, DURABLE, rank) for rank in (0, 1)]
    core.report_inventory("n0")
    assert (core.pruned("n0", DURABLE), core.orders("n0").commit) == ([40], ())
