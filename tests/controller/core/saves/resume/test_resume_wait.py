"""The next round waits, with a limit, for a commit or an inventory that gives it a better checkpoint."""

import msgspec
import pytest

from perdure.controller.core.state.commands import Log
from perdure.controller.core.state.events import Attached, Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent
from perdure.protocol.host.process_id import ProcessId

from .....mentions import Mentions
from ...harness_with_saves import BOTH, DURABLE, LOCAL, SavingHarness


def waiting(**settings):
    """A job that has step 100, and waits after a fault for the commit of step 200."""
    core = SavingHarness(settings=msgspec.structs.replace(BOTH, **settings)).open()
    core.published(100)
    save = core.written(200, DURABLE)
    core.restart()
    assert core.phase is JobPhase.PLANNING
    return core, save


@pytest.mark.parametrize("last_report", ["before the fault", "during the abort"])
def test_the_round_resumes_from_a_checkpoint_that_is_being_committed(last_report):
    core = SavingHarness().open()
    core.published(100)
    save = core.written(200, DURABLE, range(4 if last_report == "before the fault" else 3))
    core.fault("n1/0")
    core.written(200, DURABLE, [3])
    core.settle()
    assert core.phase is JobPhase.PLANNING
    assert core.logged("commit_wait") == [Mentions("120 s (barrier_timeout)", "step 200 (round 0)")]
    core.now += 3
    core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, DURABLE))
    core.enter(*core.assigned)
    assert core.resumed == (200, "durable")
    (line,) = (each for each in core.commands if isinstance(each, Log) and each.event == "recovered")
    assert line.fields["phases"]["checkpoint_ms"] == pytest.approx(3000, abs=10)
    assert line.fields["phases"]["backoff_ms"] == 0


@pytest.mark.parametrize(("written", "tier"), [(3, "durable"), (4, "local")])
def test_no_wait_for_an_unfinished_checkpoint_or_one_that_the_local_tier_has(written, tier):
    core = SavingHarness().open()
    core.published(100)
    core.written(200, LOCAL, range(written))
    core.written(200, DURABLE, range(written))
    core.restart()
    assert core.resumed == (200 if tier == "local" else 100, tier)
    assert core.logged("commit_wait") == []


@pytest.mark.parametrize(("save_timeout", "limit"), [(600, "120 s (barrier_timeout)"), (7, "7 s (save_timeout)")])
def test_a_stuck_commit_delays_one_round_until_the_limit(save_timeout, limit):
    core, _ = waiting(save_timeout=save_timeout)
    since = core.now
    core.wait()
    assert core.now - since == pytest.approx(min(save_timeout, 120))
    core.enter(*core.assigned)
    assert core.resumed == (100, "durable")
    assert f"agent n0 did not commit step 200 (round 0) within {limit}" in core.logged("commit_late")[0]
    core.restart()
    assert (core.index, len(core.logged("commit_wait"))) == (2, 1)


def test_the_wait_ends_when_a_later_checkpoint_is_committed_first():
    core = SavingHarness().open()
    core.written(200, DURABLE)
    core.written(300, DURABLE, range(3))
    later = core.save(300)
    core.restart()
    assert "step 200" in core.logged("commit_wait")[0]
    core.report_saves("n1", core.save_report(later, SaveEvent.WRITTEN, DURABLE, 3))
    core.report_saves("n0", core.save_report(later, SaveEvent.COMMITTED, DURABLE))
    assert core.resume("n0").step == 300


def test_the_wait_ends_when_no_agent_can_commit():
    core, save = waiting()
    core.report_saves("n0", core.save_report(save, SaveEvent.COMMIT_FAILED, DURABLE, why="EIO"))
    assert core.phase is JobPhase.PLANNING
    core.report_saves("n1", core.save_report(save, SaveEvent.COMMIT_FAILED, DURABLE, why="EIO"))
    assert core.resumed == (100, "durable")


def test_the_wait_survives_the_loss_of_the_committing_node():
    core, save = waiting()
    core.silent("n0")
    assert core.phase is JobPhase.PLANNING
    core.report_saves("n1", core.save_report(save, SaveEvent.COMMITTED, DURABLE))
    assert core.resume("n1").step == 200


def test_the_wait_survives_a_controller_restart():
    core, save = waiting()
    core.do(Opened("job", 1, 2, 2, BOTH))
    core.attach()
    assert core.phase is JobPhase.PLANNING
    core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, DURABLE))
    assert core.resumed == (200, "durable")


def test_a_process_that_dies_late_in_the_wait_is_still_replaced():
    core, _ = waiting(respawn=True)
    core.now += 119
    core.gone("n0/1")
    core.wait()
    assert core.phase is JobPhase.PLANNING
    core.respawn("n0/1")
    assert (core.phase, len(core.assigned)) == (JobPhase.RUNNING, 4)


def restart_agents(core, *agents):
    for number, agent in enumerate(agents):
        core.link_lost(agent)
        core.do(Attached(core.hello(agent, process=ProcessId("boot2", 90 + number, 9))))
    core.reach_barrier(*core.states)


def test_the_round_waits_for_the_inventory_of_a_restarted_agent_that_had_shards():
    core = SavingHarness().open()
    save = core.written(100, LOCAL)
    restart_agents(core, "n1")
    assert core.phase is JobPhase.PLANNING
    core.inventory["n1"] = [core.save_report(save, SaveEvent.WRITTEN, LOCAL, rank, "host1") for rank in (2, 3)]
    core.report_inventory("n1")
    assert core.resumed == (100, "local")


def test_the_round_waits_for_shards_whose_reports_were_lost_with_their_agent():
    core = SavingHarness().open()
    core.published(100)
    save = core.written(105, LOCAL, [0, 1])
    restart_agents(core, "n1")
    assert core.phase is JobPhase.PLANNING
    core.inventory["n1"] = [core.save_report(save, SaveEvent.WRITTEN, LOCAL, rank, "host1") for rank in (2, 3)]
    core.report_inventory("n1")
    assert core.resumed == (105, "local")


def test_a_job_that_is_restarted_from_its_journal_waits_until_it_owns_its_directories():
    core = SavingHarness((2,)).open()
    core.published(100)
    restart_agents(core, "n0")
    assert core.phase is JobPhase.PLANNING
    core.wait()
    assert core.logged("stock_late") == ["starting without the checkpoints of n0: not reported within 30 s"]
    assert core.resumed == (100, "durable")
