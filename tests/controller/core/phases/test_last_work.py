"""Before a job ends, the checkpoint daemons copy its newest trusted local checkpoint to `save`."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.state import wording
from perdure.controller.core.state.events import AllocationEnds, DirectoriesUnwritable, Opened, StopAsked, Tick
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent, StagedShard, UnusableDirectory
from perdure.protocol.control.script_requests import CommandLimits
from perdure.protocol.divergence import LossReport, LossState
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.messages.controller_agent import Phase, SlotPhase

from ....mentions import Mentions
from ..harness import LATER_S
from ..harness_with_saves import BOTH, DURABLE, LOCAL, SavingHarness, leave


def trained(*, is_for_save=True, **settings):
    """Return a job of two nodes that has committed step 10, and has step 18 on the local tier."""
    job = SavingHarness((1, 1), replace(BOTH, **{"min_world_size": 2, "replacement_timeout": 0, **settings})).open()
    job.published(10)
    if is_for_save:
        job.written(18, LOCAL)
    else:
        job.only_local(18)
    return job


def replicated(**settings):
    job = trained(replication=1, **settings)
    for agent, node in job.nodes.items():
        for order in job.orders(agent).replicate:
            job.report_saves(agent, job.save_report(order.save, SaveEvent.WRITTEN, LOCAL, order.place.rank, node))
    return job


def fail(job):
    """Kill a rank, which leaves the job too small."""
    job.gone("n1/0")
    job.settle()
    assert job.ending[0] == ExitCode.WORLD_TOO_SMALL
    return job


def between_rounds(**settings):
    job = trained(respawn=True, **settings)
    job.report("n0/0", step=18)
    job.gone("n1/0")
    job.reach_barrier("n0/0")
    assert job.phase is JobPhase.PLANNING
    return job


def copies(job, agent):
    return [(order.save.step, order.rank) for order in job.orders(agent).copy]


def answer(job, agent, event=SaveEvent.WRITTEN, why=""):
    job.report_saves(agent, *(order.report(event, why) for order in job.orders(agent).copy))


def copy_and_commit(job, *agents):
    for agent in agents:
        answer(job, agent)
    (order,) = job.orders("n0").commit
    assert job.order("n0").awaits_copy
    job.report_saves("n0", job.save_report(order.save, SaveEvent.COMMITTED, DURABLE))


def finish(job):
    assert not job.order("n0").awaits_copy
    job.gone("n0/0", job.state.code)
    while job.phase is not JobPhase.ENDED:
        job.wait()
    return job.finished


def test_a_replica_provides_the_shard_of_a_lost_node():
    job = replicated(most_recent_k=1)
    job.written(20, LOCAL)
    job.silent("n1")
    job.settle()
    assert (job.order("n0").phase, copies(job, "n0")) == (Phase.END, [(18, 0), (18, 1)])
    copy_and_commit(job, "n0")
    end = finish(job)
    assert (end.code, end.safe_step, job.pruned("n0", DURABLE)) == (ExitCode.WORLD_TOO_SMALL, 18, [])


def test_a_replica_provides_the_shard_of_a_node_whose_last_write_has_failed():
    job = replicated()
    job.returns(*job.assigned)
    job.written(18, DURABLE, ranks=[1])
    job.report_saves("n0", job.save_report(job.save(18), SaveEvent.FAILED, DURABLE, 0, why="read-only"))
    assert (job.pruned("n0", DURABLE), job.pruned("n1", DURABLE)) == ([], [18])
    job.report_saves("n1", job.save_report(job.save(18), SaveEvent.PRUNED, DURABLE))
    leave(job)
    assert (copies(job, "n0"), copies(job, "n1")) == ([], [(18, 0), (18, 1)])
    answer(job, "n1")
    assert [order.save.step for order in job.orders("n1").commit] == [18]


def test_a_stop_between_rounds_stores_its_step_and_displaces_no_checkpoint():
    job = between_rounds(most_recent_k=1)
    job.stop(0, "perdure stop")
    copy_and_commit(job, "n0", "n1")
    end = finish(job)
    assert (end.code, end.safe_step, job.pruned("n0", DURABLE)) == (0, 18, [])


def test_a_stop_whose_copy_fails_gives_the_agents_code_99():
    job = between_rounds(is_for_save=False)
    job.stop(0, "perdure stop")
    answer(job, "n1", SaveEvent.FAILED, "ENOSPC")
    assert (job.order("n0").code, job.order("n0").awaits_copy) == (ExitCode.NOT_STORED, False)
    assert finish(job).saves == Mentions("1 of 2")
    assert job.logged("stopped") == [Mentions("step 10", "same nodes", "step 18")]


def test_a_failed_copy_keeps_the_code_and_names_the_nodes():
    job = fail(replicated())
    for agent in ("n1", "n0", "n1"):  # each holder tries each shard
        answer(job, agent, SaveEvent.FAILED, "ENOSPC")
    assert (copies(job, "n0"), job.pruned("n0", DURABLE)) == ([], [18])
    assert wording.ended(finish(job)) == Mentions("code 91", "step 18", "host0", "host1", "ENOSPC")


@pytest.mark.parametrize("problem", ["damage", "loss", "mount"])
def test_a_replica_takes_over_during_the_copy(problem):
    job = fail(replicated())
    if problem == "damage":
        job.bad(job.save(18), LOCAL, 1, "host1")
        answer(job, "n1", SaveEvent.FAILED, "corrupt")
    elif problem == "mount":
        answer(job, "n1", SaveEvent.FAILED, "EACCES")
    else:
        job.link_lost("n1")
        job.wait()
    copy_and_commit(job, "n0")
    assert finish(job).safe_step == 18


def test_the_copy_outlasts_a_failover():
    job = fail(trained())
    answer(job, "n1")
    job.do(Opened("job", 1, 2, 2, job.settings))
    job.attach()
    copy_and_commit(job, "n0")
    assert finish(job).safe_step == 18


def test_late_local_checkpoints_do_not_displace_the_original_of_the_copy():
    job = trained()
    job.stop()
    job.fault("n0/0")
    job.written(19, LOCAL)
    job.written(20, LOCAL)
    assert (copies(job, "n0"), job.pruned("n0", LOCAL)) == ([(18, 0)], [])


def test_the_copy_stays_although_a_later_round_has_committed_a_lower_step():
    job = SavingHarness((1, 1), BOTH).open()
    job.published(10)
    job.written(18, LOCAL)
    job.silent("n1")
    job.settle()
    job.published(13)
    job.attach("n1")
    job.report_saves("n1", job.save_report(job.save(18, 0), SaveEvent.WRITTEN, LOCAL, 1, "host1", world_size=2))
    job.stop()
    job.fault("n0/0")
    copy_and_commit(job, "n0", "n1")
    assert 18 not in job.pruned("n0", DURABLE)
    assert finish(job).safe_step == 18


@pytest.mark.parametrize("is_failover", [True, False])
def test_the_last_commit_is_awaited_while_its_agent_reconnects(is_failover):
    job = trained()
    job.returns(*job.assigned)
    save = job.written(20, DURABLE)
    leave(job)
    if is_failover:
        job.do(Opened("job", 1, 2, 2, job.settings))
    else:
        job.link_lost("n0")
    job.attach("n0")
    job.report_saves("n0", job.save_report(save, SaveEvent.COMMITTED, DURABLE))
    assert job.ending == (0, "completed")


def test_a_late_report_of_a_writer_does_not_complete_the_copy():
    job = fail(trained())
    job.written(18, DURABLE)
    assert (job.orders("n0").commit, copies(job, "n0")) == ((), [(18, 0)])


def test_the_copy_follows_the_deletion_of_a_failed_write():
    job = trained()
    job.written(18, DURABLE, [0])
    job.report_saves("n1", job.save_report(job.save(18), SaveEvent.FAILED, DURABLE, 1, why="EIO"))
    fail(job)
    assert copies(job, "n0") == []
    job.report_saves("n0", job.save_report(job.save(18), SaveEvent.PRUNED, DURABLE))
    assert job.orders("n0").copy[0].follows_writers
    copy_and_commit(job, "n0", "n1")
    assert finish(job).safe_step == 18


def seconds_until_given_up(job, *, advances_for_s):
    began = job.now
    while job.order("n0").awaits_copy:
        if job.now - began < advances_for_s:
            answer(job, "n0", SaveEvent.PROGRESS)
        job.do(Tick(), 1.0)
    return job.now - began


@pytest.mark.parametrize("limit_s", [10, 100])
def test_save_timeout_limits_the_wait_for_a_deletion(limit_s):
    job = trained(save_timeout=limit_s)
    job.written(18, DURABLE, [0])
    job.report_saves("n1", job.save_report(job.save(18), SaveEvent.FAILED, DURABLE, 1, why="EIO"))
    fail(job)
    assert seconds_until_given_up(job, advances_for_s=0) == pytest.approx(limit_s, abs=2)
    assert wording.ended(finish(job)) == Mentions("deletion", f"save_timeout={limit_s}")


def test_save_timeout_limits_the_time_without_progress():
    job = fail(trained())
    limit_s = job.settings.save_timeout
    assert seconds_until_given_up(job, advances_for_s=2 * limit_s) == pytest.approx(3 * limit_s, abs=2)
    assert wording.ended(finish(job)) == Mentions("step 18", "host0", "save_timeout")


@pytest.mark.parametrize("is_stopped_first", [True, False])
def test_the_copy_ends_within_a_preempt_time_that_the_user_has_set(is_stopped_first):
    job = between_rounds(preempt_time=100) if is_stopped_first else fail(trained(preempt_time=100))
    job.stop()
    assert 90 < seconds_until_given_up(job, advances_for_s=1000) < 100


def test_the_copy_ends_before_the_allocation():
    job = between_rounds()
    job.do(AllocationEnds(300))
    job.stop(ExitCode.REQUEUE)
    assert 280 < seconds_until_given_up(job, advances_for_s=1000) < 300


@pytest.mark.parametrize("second", [StopAsked(143, "SIGTERM"), StopAsked(143, "SIGTERM", "n0", is_second=True)])
def test_a_second_signal_ends_the_copy(second):
    job = between_rounds()
    job.stop()
    assert copies(job, "n0")
    job.do(second, LATER_S)
    assert wording.ended(finish(job)) == Mentions("code 143", "step 18", "again")


def test_a_job_that_has_lost_its_directory_copies_nothing():
    job = trained()
    job.do(DirectoriesUnwritable("n0", (UnusableDirectory(DURABLE, "another job owns it", in_use=True),)))
    assert (job.ending[0], job.logged("final_copy")) == (ExitCode.DIRECTORY_IN_USE, [])


@pytest.mark.parametrize("reason", ["as new", "wrong results", "quarantine", "diverged", "framework's directory"])
def test_nothing_is_copied(reason):
    job = trained(trainer_save_dir="/save")
    if reason == "as new":
        job.published(18)
    elif reason == "wrong results":
        job.state.saves.doubted = True
    elif reason == "quarantine":
        job.state.saves.records[job.save(18)].local.quarantined = True
    elif reason == "diverged":
        job.do(LossReport(round=0, rank=0, step=15, state=LossState.DIVERGED))
    else:
        job.do(CommandLimits(round=0, saves_itself=True))
    assert (finish(fail(job)).remarks.get("only_local"), job.logged("final_copy")) == (None, [])


def test_the_end_waits_for_the_writer_of_a_rank_that_was_killed_after_the_training():
    job = SavingHarness((1, 1), replace(BOTH, non_persistent_local_ckpt_dir=None)).open()
    save = job.written(20, DURABLE, [0])
    job.returns(*job.assigned)
    for slot in job.states:
        job.report(slot, phase=SlotPhase.OUTSIDE, functions=1)
    job.gone("n0/0", 0)
    job.report_saves("n1", job.save_report(save, SaveEvent.PROGRESS, DURABLE, 1, staged=StagedShard(writer=7)))
    job.gone("n1/0")
    assert job.order("n1").phase is Phase.RELEASE
    job.written(20, DURABLE, [1])
    job.report_saves("n0", job.save_report(save, SaveEvent.COMMITTED, DURABLE))
    assert (job.finished.code, job.finished.safe_step) == (137, 20)
