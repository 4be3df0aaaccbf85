"""In every phase, the job copies a local checkpoint to `save` if that lacks a step that is due."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.saves.risk import risk
from perdure.controller.core.saves.safety import Loss, safe_step
from perdure.controller.core.state.events import Attached, InventoryReceived, Opened, Silent, Tick
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent, SaveId, ShardFailure
from perdure.protocol.control.script_requests import CommandLimits
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.host.process_id import ProcessId
from perdure.protocol.reports.risk import Gap, Protection, RiskReport

from ....mentions import Mentions
from ..harness_with_saves import BOTH, DURABLE, LOCAL, SavingHarness
from .test_last_work import answer, copies, fail, finish, replicated, trained


def delete(job):
    for order in job.orders("n0").prune:
        if order.tier is DURABLE:
            job.report_saves("n0", job.save_report(order.save, SaveEvent.PRUNED, DURABLE))


def missed(job, step=20, failure=ShardFailure.NO_SPACE):
    """Let a checkpoint for both tiers fail in `save`."""
    job.written(step, LOCAL)
    for rank in (0, 1):
        assert copies(job, "n0") == [], "a writer process is still at work"
        report = job.save_report(job.save(step), SaveEvent.FAILED, DURABLE, rank, why="full", failure=failure)
        job.report_saves(f"n{rank}", report)
    delete(job)
    return job


def store(job):
    answer(job, "n0")
    answer(job, "n1")
    (order,) = job.orders("n0").commit
    job.report_saves("n0", job.save_report(order.save, SaveEvent.COMMITTED, DURABLE))
    return order


def test_the_safe_step_depends_on_the_loss():
    job = replicated()
    job.written(19, LOCAL)
    assert [safe_step(job.state, loss) for loss in Loss] == [19, 18, 10]
    job.state.saves.records[job.save(18)].local.quarantined = True
    assert safe_step(job.state, Loss.NODE) == 10


def test_a_failed_checkpoint_is_copied_while_the_job_trains():
    job = missed(trained())
    assert (copies(job, "n0"), copies(job, "n1")) == ([(20, 0)], [(20, 1)])
    assert not job.order("n0").awaits_copy
    assert not job.orders("n0").copy[0].follows_writers
    assert not store(job).extra_kind, "it is the regular checkpoint of that step"
    assert (safe_step(job.state, Loss.JOB), job.phase) == (20, JobPhase.RUNNING)
    job.only_local(25)
    assert copies(job, "n0") == []


def test_nothing_is_copied_while_the_due_checkpoint_awaits_its_commit():
    job = trained()
    job.written(20, LOCAL)
    job.written(20, DURABLE)
    job.only_local(25)
    assert copies(job, "n0") == []


def test_a_failed_copy_is_repeated_with_the_newest_checkpoint():
    job = missed(trained())
    answer(job, "n0", SaveEvent.FAILED, "EACCES")
    delete(job)
    job.only_local(25)
    assert copies(job, "n0") == []
    job.do(Tick(), 10.0)
    assert copies(job, "n0") == [(25, 0)]
    assert store(job).extra_kind, "it displaces no regular checkpoint"
    assert Mentions("step 20", "EACCES") in job.logged("catch_up")


@pytest.mark.parametrize("outage", ["link_lost", "silent"])
def test_the_pause_after_a_failed_copy_runs_on_while_no_agent_is_reachable(outage):
    job = missed(trained())
    answer(job, "n0", SaveEvent.FAILED, "EACCES")
    delete(job)
    if outage == "silent":
        job.do(Silent("n0", job.settings.heartbeat_timeout, overdue=("n1",)))
    else:
        job.link_lost("n0")
        job.link_lost("n1")
    job.do(Tick(), 6.0)
    assert job.state.awaits_reconnection
    job.attach()
    assert copies(job, "n0") == []
    job.do(Tick(), 4.0)
    assert copies(job, "n0") == [(20, 0)]


def refuse_commit(job):
    for agent in job.nodes:
        (order,) = job.orders(agent).commit
        job.report_saves(agent, job.save_report(order.save, SaveEvent.COMMIT_FAILED, DURABLE, why="EACCES"))
    return job


def uncommitted():
    job = trained()
    job.written(20, LOCAL)
    job.written(20, DURABLE)
    return refuse_commit(job)


def test_a_failed_commit_is_withdrawn_and_repeated_until_it_succeeds():
    job = uncommitted()
    nbytes = job.state.saves.records[job.save(20)].durable.nbytes
    assert (copies(job, "n0"), job.orders("n0").commit) == ([(20, 0)], ())
    answer(job, "n0")
    assert not job.orders("n0").commit
    answer(job, "n1")
    assert copies(refuse_commit(job), "n0") == []
    job.do(Tick(), 10.0)
    assert not store(job).extra_kind
    assert (safe_step(job.state, Loss.JOB), job.pruned("n0", DURABLE)) == (20, [])
    assert job.state.saves.records[job.save(20)].durable.nbytes == nbytes


def test_a_failed_copy_leaves_the_shards_of_a_failed_commit_to_the_next_attempt():
    job = fail(uncommitted())
    answer(job, "n0", SaveEvent.FAILED, "EACCES")
    (sweep,) = (each for each in job.orders("n0").sweep if each.tier is DURABLE)
    assert (sweep.keep, job.pruned("n0", DURABLE)) == ((job.save(20),), [])


def test_a_late_success_of_a_failed_commit_ends_the_copy():
    job = uncommitted()
    written = job.orders("n0").copy[0].report(SaveEvent.WRITTEN)
    answer(job, "n1")
    job.report_saves("n0", job.save_report(job.save(20), SaveEvent.COMMITTED, DURABLE), written)
    assert (job.state.copy.is_active, safe_step(job.state, Loss.JOB)) == (False, 20)


def only_in_save(job):
    """Let the commit of step 20 fail, which the local tier lacks."""
    job.written(20, DURABLE)
    return refuse_commit(job)


def commit(job):
    (order,) = job.orders("n0").commit
    job.report_saves("n0", job.save_report(order.save, SaveEvent.COMMITTED, DURABLE))


def test_a_failed_commit_is_repeated_without_a_local_tier():
    job = SavingHarness((1, 1), replace(BOTH, non_persistent_local_ckpt_dir=None)).open()
    job.written(20, DURABLE)
    for pause_s in (10.0, 20.0):
        refuse_commit(job).do(Tick(), pause_s - 1)
        assert not job.orders("n0").commit
        job.do(Tick(), 1.0)
    commit(job)
    assert (safe_step(job.state, Loss.JOB), job.state.copy.is_active) == (20, False)


@pytest.mark.parametrize("is_repaired", [True, False])
def test_an_ending_job_repeats_a_failed_commit_once(is_repaired):
    job = SavingHarness((2,), replace(BOTH, non_persistent_local_ckpt_dir=None)).open()
    job.written(20, DURABLE)
    first = job.orders("n0").commit
    refuse_commit(job).stop()
    job.fault("n0/0")
    job.settle()
    assert job.orders("n0").commit not in (first, ()), "a daemon ignores an order that it has answered"
    if is_repaired:
        commit(job)
    else:
        refuse_commit(job)
    assert finish(job).safe_step == (20 if is_repaired else -1)


def test_a_commit_that_keeps_failing_lets_an_older_local_checkpoint_go_first():
    job = only_in_save(trained())
    job.do(Tick(), 10.0)
    refuse_commit(job).do(Tick(), 20.0)
    assert store(job).save.step == 18
    job.do(Tick(), 10.0)
    commit(job)
    assert safe_step(job.state, Loss.JOB) == 20


def test_a_refused_commit_does_not_end_the_final_copy_of_an_older_step():
    job = refuse_commit(fail(only_in_save(trained())))
    assert store(job).save.step == 18
    assert finish(refuse_commit(job)).safe_step == 18


def test_a_step_is_due_from_the_first_report_of_its_progress():
    job = trained(is_for_save=False)
    job.only_local(25)
    job.restart()
    assert copies(job, "n0") == []
    job.report_saves("n1", job.save_report(job.save(25), SaveEvent.PROGRESS, DURABLE, 1))
    job.restart()
    assert copies(job, "n0") == [(25, 0)]


def test_a_step_is_due_from_one_local_shard_of_a_checkpoint_for_both_tiers():
    job = trained(is_for_save=False)
    job.written(20, LOCAL, [0])
    job.only_local(21)
    job.restart()
    assert copies(job, "n0") == [(21, 0)]


def test_a_skipped_checkpoint_does_not_hide_an_interrupted_one():
    job = trained(is_for_save=False)
    job.report_saves("n1", job.save_report(job.save(20), SaveEvent.PROGRESS, DURABLE, 1))
    job.only_local(25)
    job.report_saves("n1", job.save_report(job.save(30), SaveEvent.FAILED, DURABLE, 1, failure=ShardFailure.BUSY))
    job.only_local(35)
    job.restart()
    assert copies(job, "n0") == [(35, 0)]


def test_a_failure_that_a_rollback_has_undone_makes_no_later_restart_write_to_save():
    job = trained(is_for_save=False)
    job.report_saves("n1", job.save_report(job.save(90), SaveEvent.FAILED, DURABLE, 1, why="full"))
    job.restart()
    store(job)
    job.published(20)
    job.only_local(25)
    job.restart()
    assert (job.resumed, copies(job, "n0")) == ((25, "local"), [])


def test_a_copy_that_has_lost_its_shards_delays_no_other():
    job = missed(replicated(replacement_timeout=600))
    job.silent("n1")
    job.reach_barrier("n0/0")
    assert copies(job, "n0") == [(18, 0), (18, 1)]


def test_a_copy_that_has_failed_during_a_failover_is_repeated_at_once_but_only_once():
    job = missed(trained())
    job.do(Opened("job", 1, 2, 2, job.settings))
    job.attach()
    for wanted in ([(20, 0)], []):
        answer(job, "n0", SaveEvent.FAILED, "EACCES")
        delete(job)
        assert copies(job, "n0") == wanted


@pytest.mark.parametrize(("is_untracked", "wanted"), [(False, [(25, 0)]), (True, [])])
def test_a_step_that_an_earlier_job_has_left_on_the_local_tier_is_due(is_untracked, wanted):
    job = SavingHarness((1, 1), BOTH)
    for rank, (agent, node) in enumerate(job.nodes.items()):
        shard = job.found(0, save=SaveId(25, 1, 3), event=SaveEvent.WRITTEN, tier=LOCAL, rank=rank, node=node)
        job.inventory[agent] = [job.found(20), replace(shard, is_untracked=is_untracked)]
    job.open()
    assert (job.resumed, copies(job, "n0")) == ((25, "local"), wanted)


def test_an_older_checkpoint_is_copied_if_the_due_one_has_failed_on_both_tiers():
    job = trained()
    job.only_local(19)
    for tier in (LOCAL, DURABLE):
        for rank, node in enumerate(job.nodes.values()):
            where = node if tier is LOCAL else ""
            job.report_saves(f"n{rank}", job.save_report(job.save(20), SaveEvent.FAILED, tier, rank, where, why="full"))
    assert (copies(job, "n0"), copies(job, "n1")) == ([(19, 0)], [(19, 1)])


def test_a_copy_gives_way_to_a_newer_write_and_its_late_files_are_deleted():
    job = missed(trained())
    (late,) = job.orders("n1").copy
    job.written(30, DURABLE, [0])
    job.do(Tick(), 1.0)
    assert (copies(job, "n1"), job.pruned("n0", DURABLE)) == ([], [20])
    delete(job)
    job.report_saves("n1", late.report(SaveEvent.WRITTEN))
    assert job.pruned("n0", DURABLE) == [20]


def test_a_job_that_waits_for_a_node_copies_the_checkpoint_that_its_loss_has_interrupted():
    job = replicated(replacement_timeout=600)
    job.written(18, DURABLE, [0])
    job.silent("n1")
    job.reach_barrier("n0/0")
    assert (job.phase, copies(job, "n0")) == (JobPhase.PLANNING, [(18, 0), (18, 1)])


def test_the_death_of_one_writer_keeps_the_shards_that_the_others_have_written():
    job = trained()
    save = job.written(20, LOCAL)
    job.report_saves("n0", job.save_report(save, SaveEvent.FAILED, DURABLE, 0, failure=ShardFailure.WRITER_GONE))
    job.written(20, DURABLE, [1])
    assert job.pruned("n0", DURABLE) == []
    assert store(job).save == save


def test_a_copy_outlasts_a_restart():
    job = missed(trained())
    answer(job, "n0")
    job.restart()
    assert store(job).save == job.save(20, 0)


@pytest.mark.parametrize(("interval", "stated"), [(20, 110), (500, 500)])
def test_a_round_that_resumes_beyond_a_missing_checkpoint_states_that_and_copies_its_step(interval, stated):
    job = trained(is_for_save=False, save_interval=interval)
    job.only_local(105)
    job.restart()
    job.do(RiskReport(1, 0, {Gap.NO_REPLICA: "sharded"}, None, Protection(), step_s=2.0))
    assert risk.assess(job.state).node.steps == stated
    assert copies(job, "n0") == ([(105, 0)] if interval == 20 else [])
    if interval == 20:
        store(job)
        assert risk.assess(job.state).node.steps == 20


def test_nothing_is_copied_for_a_skipped_checkpoint_or_a_framework_that_writes_save():
    assert copies(missed(trained(), failure=ShardFailure.BUSY), "n0") == []
    job = trained(trainer_save_dir="/save")
    job.do(CommandLimits(round=0, saves_itself=True))
    assert copies(missed(job), "n0") == []


def test_a_copy_gives_way_to_ranks_that_save_its_step_again():
    job = missed(trained())
    for slot in job.assigned:
        job.report(slot, awaits_repeat=20)
    delete(job)
    assert (copies(job, "n0"), job.order("n0").save_reply) == ([], (20, True))


def test_an_ending_job_turns_from_an_older_copy_to_its_newest_checkpoint():
    job = missed(trained())
    job.only_local(25)
    fail(job)
    assert (copies(job, "n0"), job.pruned("n0", DURABLE)) == ([(25, 0)], [20])


def test_a_checkpoint_that_completes_during_the_final_copy_follows_it():
    job = fail(trained())
    job.only_local(19)
    assert [store(job).save.step, store(job).save.step] == [18, 19]
    assert finish(job).safe_step == 19


@pytest.mark.parametrize("is_listed", [True, False])
def test_the_final_copy_waits_for_the_inventory_of_a_returning_node(is_listed):
    job = trained()
    save = job.save(18)
    job.state.saves.records[save].leave_node("host1")
    agent = job.state.roster.agents["n1"]
    agent.has_inventory = False
    job.state.roster.without_inventory.add(agent)
    job.stop()
    job.fault("n0/0")
    job.do(Tick(), 20.0)
    assert job.order("n0").awaits_copy, "the wait delays no other copy"
    if is_listed:
        job.do(InventoryReceived("n1", "tcp://n1", (job.save_report(save, SaveEvent.WRITTEN, LOCAL, 1, "host1"),)))
        store(job)
    else:
        job.do(Tick(), 10.0)
    assert finish(job).safe_step == (18 if is_listed else 10)


def test_a_missing_inventory_leaves_a_stop_time_to_copy_an_older_step():
    job = replicated(is_for_save=False, preempt_time=8)
    job.only_local(19)
    job.stop()
    replace_agent(job, "n1")
    began = job.now
    while not copies(job, "n0"):
        job.wait()
    assert (copies(job, "n0"), job.now - began) == ([(18, 0), (18, 1)], pytest.approx(4, abs=0.5))


def test_an_agent_that_misses_a_failover_leaves_a_stop_time_to_copy_an_older_step():
    job = replicated(preempt_time=10)
    job.only_local(19)
    job.stop()
    job.fault("n0/0")
    assert copies(job, "n1") == [(19, 1)]
    job.do(Opened("job", 1, 2, 2, job.settings))
    job.attach("n0")
    job.do(Tick(), 5.0)
    assert copies(job, "n0") == [(18, 0), (18, 1)]


def test_an_agent_that_returns_during_the_older_copy_still_gets_its_step_copied():
    job = replicated(preempt_time=20)
    job.only_local(19)
    job.stop()
    job.fault("n0/0")
    job.do(Opened("job", 1, 2, 2, job.settings))
    job.attach("n0")
    job.do(Tick(), 10.0)
    delete(job)
    job.attach("n1")
    assert [store(job).save.step, store(job).save.step] == [18, 19]


def test_a_list_that_follows_the_older_copy_still_gets_its_step_copied():
    job = replicated(is_for_save=False, preempt_time=60)
    job.only_local(19)
    job.stop()
    replace_agent(job, "n1")
    while not copies(job, "n0"):
        job.wait()
    assert store(job).save.step == 18
    job.do(Tick(), 5.0)
    job.inventory["n1"] = [job.save_report(job.save(19), SaveEvent.WRITTEN, LOCAL, 1, "host1")]
    job.report_inventory("n1")
    assert store(job).save.step == 19


def test_a_copy_that_has_finished_during_a_failover_is_committed_after_the_deadline():
    job = trained(preempt_time=10)
    job.stop()
    job.fault("n0/0")
    written = {agent: job.orders(agent).copy[0].report(SaveEvent.WRITTEN) for agent in job.nodes}
    wall = job.state.began_wall + job.now - job.state.began
    job.do(Opened("job", 1, 2, 2, job.settings, wall=wall + 12.0))
    for agent, report in written.items():
        job.do(Attached(job.hello(agent, saves=(report,))))
    assert [order.save.step for order in job.orders("n0").commit] == [18]


def test_a_stop_during_a_failover_copies_a_checkpoint_that_the_agents_report_afterwards():
    job = SavingHarness((1, 1), BOTH).open()
    job.fault("n0/0", error="SyntaxError")
    job.do(Opened("job", 1, 2, 2, job.settings))
    job.stop()
    for rank, (agent, node) in enumerate(job.nodes.items()):
        job.do(Attached(job.hello(agent, saves=(job.save_report(job.save(5), SaveEvent.WRITTEN, LOCAL, rank, node),))))
    assert (job.phase, copies(job, "n0")) == (JobPhase.STOPPING, [(5, 0)])


def replace_agent(job, agent):
    """Let a new process take the agent's name. It has not sent its inventory yet."""
    job.link_lost(agent)
    job.do(Attached(job.hello(agent, process=ProcessId("boot", 99, 1), slots=())))


@pytest.mark.parametrize("is_written", [True, False])
def test_the_exit_code_waits_for_shards_whose_reports_were_lost_with_their_agent(is_written):
    job = SavingHarness((1, 1), replace(BOTH, non_persistent_local_ckpt_dir=None)).open()
    job.published(10)
    job.report("n0/0", step=20)
    save = job.written(20, DURABLE, [0])
    job.stop(0, "perdure stop")
    replace_agent(job, "n1")
    job.reach_barrier("n0/0")
    assert (job.order("n0").code, job.order("n0").awaits_copy) == (0, True)
    job.inventory["n1"] = [job.save_report(save, SaveEvent.WRITTEN, DURABLE, 1)] * is_written
    job.report_inventory("n1")
    if is_written:
        job.report_saves("n0", job.save_report(save, SaveEvent.COMMITTED, DURABLE))
    assert finish(job).code == (0 if is_written else ExitCode.NOT_STORED)


def test_a_failover_leaves_half_of_a_short_stop_for_the_copy_without_a_missing_agent():
    job = replicated(preempt_time=10)
    job.only_local(19)
    job.stop()
    job.fault("n0/0")
    job.do(Tick(), 6.5)
    job.do(Opened("job", 1, 2, 2, job.settings))
    job.attach("n0")
    job.do(Tick(), 1.5)
    assert copies(job, "n0") == [(18, 0), (18, 1)]


def test_a_successful_copy_shows_that_save_is_no_longer_failing():
    job = missed(trained())
    assert DURABLE in job.state.speeds.failing
    store(job)
    assert not job.state.speeds.failing


def test_a_failover_gives_the_final_copy_no_more_than_the_preempt_time_that_the_user_has_set():
    job = replicated(preempt_time=20)
    job.only_local(19)
    job.stop()
    began = job.now
    job.fault("n0/0")
    job.do(Tick(), 12.0)
    job.do(Opened("job", 1, 2, 2, job.settings))
    job.attach()
    assert copies(job, "n1") == [(19, 1)]
    while job.state.copy.is_active:
        job.wait()
    assert 18 <= job.now - began <= 20
