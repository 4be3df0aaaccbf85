"""A job that finds only some shards of a local checkpoint does not start from step 0."""

import msgspec

from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent

from .....mentions import Mentions
from ...harness_with_saves import BOTH, LOCAL, SavingHarness

START_OVER = msgspec.structs.replace(BOTH, on_partial_checkpoint="start_over")


def shard(core, step, rank=0, **rest):
    return core.found(step, event=SaveEvent.WRITTEN, tier=LOCAL, rank=rank, node=f"host{rank}", **rest)


def test_the_job_stops_names_what_is_missing_and_deletes_nothing():
    core = SavingHarness((1, 1))
    core.inventory["n0"] = [shard(core, 25), shard(core, 30)]
    core.arrive()
    code, reason = core.ending
    assert code == 95
    assert reason == Mentions("step 30", "rank 1", "with shards: host0", "without any shard: host1")
    assert "--on-partial-checkpoint=start_over" in reason
    assert core.orders("n0").prune == ()
    assert {sweep.attempt_id for sweep in core.orders("n0").sweep} == {0}, "the shards are of attempt 1"


def test_a_running_job_stops_if_a_lost_node_had_shards_of_its_only_checkpoints():
    core = SavingHarness((1, 1)).open()
    save = core.written(30, LOCAL)
    core.silent("n1")
    core.settle()
    assert core.ending[0] == 95
    assert "unreachable nodes with shards: host1" in core.ending[1]
    assert [sweep.keep for sweep in core.orders("n0").sweep if sweep.tier is LOCAL] == [(save,)]


def test_a_first_checkpoint_that_was_never_finished_blocks_nothing():
    core = SavingHarness((1, 1))
    core.inventory["n0"] = [shard(core, 5, unconfirmed=True), shard(core, 10, unconfirmed=True)]
    assert core.open().resumed is None
    assert core.logged("save_lost") == []
    assert "step 10 of the local tier was never finished" in core.logged("save_unfinished")[0]
    core.written(5, LOCAL, [0])
    core.restart()
    assert (core.index, core.resumed) == (1, None)


def test_an_unfinished_first_checkpoint_of_a_second_function_blocks_nothing():
    core = SavingHarness((1, 1))
    core.inventory = {"n0": [shard(core, 30), shard(core, 35, function=1)], "n1": [shard(core, 30, rank=1)]}
    assert core.open().resumed == (30, "local")
    core.next_function()
    assert (core.phase, core.resumed) == (JobPhase.RUNNING, None)


def test_every_daemon_learns_of_the_first_complete_checkpoint():
    core = SavingHarness((1, 1)).open()
    core.written(5, LOCAL, [0])
    assert not core.orders("n0").confirmed
    core.written(5, LOCAL, [1])
    assert [core.orders(agent).confirmed for agent in ("n0", "n1")] == [True, True]


def assert_deletion_is_logged(core):
    core.written(21, LOCAL)
    assert core.pruned("n0", LOCAL) == []
    core.written(22, LOCAL)
    assert core.pruned("n0", LOCAL) == [30]
    assert "incomplete local checkpoint of step 30" in core.logged("partial_deleted")[0]
    assert [line.brief for line in core.commands if getattr(line, "event", "") == "partial_deleted"] == [""]


def test_the_job_falls_back_to_an_older_complete_checkpoint():
    core = SavingHarness((1, 1))
    core.inventory["n0"] = [core.found(20), shard(core, 30)]
    assert core.open().resumed == (20, "durable")
    assert "falling back to step 20" in core.logged("save_lost")[0]
    assert_deletion_is_logged(core)


def test_the_user_may_start_over():
    core = SavingHarness((1, 1), START_OVER)
    core.inventory["n0"] = [shard(core, 30)]
    assert core.open().resumed is None
    assert_deletion_is_logged(core)


def test_start_over_does_not_discard_a_complete_checkpoint():
    core = SavingHarness((1, 1), START_OVER)
    core.inventory = {"n0": [shard(core, 30)], "n1": [shard(core, 30, rank=1)]}
    assert core.open().resumed == (30, "local")
