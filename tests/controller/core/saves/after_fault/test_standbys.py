"""Which standby checkpoints a failed round keeps, and how long the job waits for them."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.saves.safety import Loss, safe_step
from perdure.controller.core.saves.tracking import outcomes
from perdure.controller.core.state.commands import Log
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent, ShardFailure, StagedShard
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.faults import FaultKind
from perdure.protocol.messages.controller_agent import Phase
from perdure.protocol.reports.node_health import HealthFinding, Problem
from perdure.protocol.reports.standby import StandbyCost

from ...harness import RANK, last_line
from ...harness_with_saves import BOTH, DURABLE, LOCAL, SavingHarness
from .rescues import leave, offer

XID = HealthFinding(Problem.BROKEN_GPU, "GPU 0 had Xid 79", 0)


def start(**settings):
    """Return a job of two nodes that has committed step 100."""
    job = SavingHarness((1, 1), replace(RANK, save="/save", save_interval=100, most_recent_k=1, **settings)).open()
    job.published(100)
    return job


def report(job, step, event, ranks=(0, 1), **fields):
    for rank in ranks:
        job.report_saves(f"n{rank}", job.save_report(job.save(step), event, DURABLE, rank, is_standby=True, **fields))
    for order in job.orders("n0").commit:
        job.report_saves("n0", job.save_report(order.save, SaveEvent.COMMITTED, DURABLE))


def begin(job, step, ranks=(0, 1)):
    report(job, step, SaveEvent.PROGRESS, ranks, staged=StagedShard("writer"), nbytes=0, seconds=0.0)


def write(job, step, ranks=(0, 1)):
    begin(job, step, ranks)
    report(job, step, SaveEvent.WRITTEN, ranks)


def test_an_unfinished_standby_shows_that_a_later_stop_needs_a_checkpoint():
    job = SavingHarness((1, 1), replace(RANK, save="/save", save_interval=100)).open()
    job.fault("n1/0", step=8)
    write(job, 6, ranks=[0])
    job.settle()
    job.stop(0, "perdure stop")
    job.fault("n1/0", step=2)
    job.settle()
    assert job.ending[0] == ExitCode.NOT_STORED


def test_a_standby_outlives_a_failed_gpu_and_is_retained_like_a_rescue():
    job = start()
    for step in (110, 120):
        job.fault("n1/0", error="AcceleratorError", step=step + 5)
        write(job, step)
        assert job.pruned("n0", DURABLE) == []
        job.settle()
        assert job.resumed == (step, "durable")
    assert (job.pruned("n0", DURABLE), len(job.logged("standby")), job.state.budget.saves) == ([110], 2, 1)
    job.published(200)
    assert sorted(job.pruned("n0", DURABLE)) == [100, 110, 120]


@pytest.mark.parametrize("fault", [{"error": "ResultRejected"}, {"kind": FaultKind.WRONG_PARAMETERS}], ids=str)
@pytest.mark.parametrize("written", ["before the evidence", "after it", "never"])
def test_evidence_of_wrong_results_forbids_it(fault, written):
    job = start()
    job.fault("n0/0")
    begin(job, 110)
    if written == "before the evidence":
        write(job, 110)
    job.fault("n1/0", **fault)
    if written == "after it":
        write(job, 110)
        assert len(job.logged("checkpoint")) == 1
    job.settle()
    assert (job.resumed, len(job.logged("no_rescue"))) == ((100, "durable"), 1)


@pytest.mark.parametrize(("offers_rescue", "logged_steps"), [(True, [115, 110]), (False, [110])])
def test_the_console_has_a_reason_to_keep_no_step_once(offers_rescue, logged_steps):
    job = start()
    job.fault("n1/0", error="ResultRejected")
    begin(job, 110)
    if offers_rescue:
        offer(job, step=115)
    leave(job)
    lines = [line for line in job.commands if isinstance(line, Log) and line.event == "no_rescue"]
    assert [line.fields["step"] for line in lines] == logged_steps
    assert [line for line in lines if line.brief != ""] == lines[:1]


def test_a_write_that_begins_before_the_fault_is_known_is_logged_after_it():
    job = start()
    begin(job, 109)
    begin(job, 110)
    assert job.logged("standby") == []
    job.fault("n1/0")
    events = [line.event for line in job.commands if isinstance(line, Log) and line.event in ("fault", "standby")]
    assert events == ["fault", "standby"]
    assert job.logged("standby")[0].startswith("saving step 110,")


def test_a_standby_that_a_later_one_replaces_is_logged_as_such_and_is_not_missed():
    job = start()
    job.fault("n1/0")
    begin(job, 109)
    write(job, 110)
    report(job, 109, SaveEvent.WRITTEN)
    job.settle()
    assert job.logged("standby")[1].endswith("instead of step 109")
    assert last_line(job).endswith("2 of 2 checkpoints committed")


@pytest.mark.parametrize("keeps_standbys", [True, False])
def test_the_console_calls_no_state_lost_that_a_standby_may_hold(keeps_standbys):
    job = start()
    job.state.round.standbys.are_kept = keeps_standbys
    job.gone("n1/0")
    offer(job, "n0/0", step=111)
    [line] = [line for line in job.commands if isinstance(line, Log) and line.event == "no_rescue"]
    assert line.fields["reason"].startswith("the state of rank 1 is lost: ")
    assert ("is lost" in (line.brief or line.text)) != keeps_standbys


@pytest.mark.parametrize(("offered", "warnings"), [(110, 0), (111, 1)])
def test_a_step_that_a_standby_holds_is_not_reported_as_unsaved(offered, warnings):
    job = start()
    job.fault("n1/0")
    begin(job, 110)
    offer(job, step=offered, refusal="uses FSDP1")
    assert len(job.logged("no_rescue")) == warnings


@pytest.mark.parametrize(("failed_at", "resumed"), [(115, 110), (116, 110), (117, 114)])
def test_a_job_cannot_advance_by_one_step_for_each_crash(failed_at, resumed):
    job = start()
    for step, kept in ((115, 110), (failed_at, 114)):
        job.fault("n1/0", error="FloatingPointError", step=step)
        write(job, kept)
        job.settle()
    assert job.resumed == (resumed, "durable")


@pytest.mark.parametrize(("holders", "step"), [((0, 1), 111), ((0,), 110)])
def test_only_the_newest_that_all_ranks_have_is_carried(holders, step):
    job = start()
    job.fault("n1/0")
    begin(job, 110)
    begin(job, 111, holders)
    job.settle()
    assert [save.step for save in job.resume().carried] == [step]


def test_one_that_precedes_a_complete_checkpoint_is_not_committed():
    job = start()
    job.fault("n1/0")
    write(job, 99)
    assert (job.pruned("n0", DURABLE), len(job.logged("checkpoint"))) == ([99], 1)


@pytest.mark.parametrize("event", [SaveEvent.WRITTEN, SaveEvent.FAILED])
def test_the_lone_shard_of_a_dead_rank_is_no_failed_checkpoint(event):
    job = start()
    job.fault("n1/0")
    report(job, 110, event, [1])
    job.settle()
    assert (job.state.saves.tallies[DURABLE].tried_count, outcomes.unstored(job.state)) == (1, None)


@pytest.mark.parametrize("reason", ["no spare", "a stop"])
def test_the_job_ends_only_when_it_has_reached_save_however_slow_that_is(reason):
    job = start(min_world_size=2)
    job.do(StandbyCost(0, 0.1, 1.0))
    job.fault("n1/0", error="AcceleratorError")
    if reason == "a stop":
        job.stop()
    else:
        job.checked("n1", XID)
    begin(job, 101)
    report(job, 101, SaveEvent.PROGRESS, nbytes=1, total_bytes=40, write_s=1.0)
    job.reach_barrier(*job.assigned)
    assert job.order("n0").phase is Phase.ABORT
    report(job, 101, SaveEvent.WRITTEN)
    assert (job.order("n0").phase, len(job.logged("checkpoint"))) == (Phase.END, 2)


@pytest.mark.parametrize(("passed", "phase"), [(100, JobPhase.RUNNING), (150, JobPhase.ABORTING)])
def test_a_stop_that_runs_out_of_time_writes_it_unless_the_last_step_is_stored(passed, phase):
    job = start()
    job.do(StandbyCost(0, 0.1, 1.0))
    job.stop()
    for slot in job.assigned:
        job.passed(slot, passed)
    job.wait()
    assert (job.phase, job.now < job.state.stop.until) == (phase, True)
    if phase is JobPhase.ABORTING:
        begin(job, 140)
        job.reach_barrier(*job.assigned)
        report(job, 140, SaveEvent.WRITTEN)
        assert (job.phase, len(job.logged("checkpoint"))) == (JobPhase.STOPPING, 2)


# ---- a framework's job with a replicated local tier -------------------------------------------------------------


def report_local(job, event, ranks=(0, 1), **fields):
    save = job.save(110, 0)
    for rank in ranks:
        node = job.nodes[f"n{rank}"]
        job.report_saves(f"n{rank}", job.save_report(save, event, LOCAL, rank, node, is_standby=True, **fields))


def copy_shards(job, save):
    for agent, node in job.nodes.items():
        for order in job.orders(agent).replicate:
            job.report_saves(agent, job.save_report(save, SaveEvent.WRITTEN, LOCAL, order.place.rank, node))


def writing_to_both_tiers(situation="a failed process"):
    """Return a failed round with step 105 on the local tier. Its ranks have begun to write step 110 to both tiers."""
    tiers = {"save": "/save", "trainer_save_dir": "/save", "non_persistent_local_ckpt_dir": "/local", "replication": 1}
    settings = replace(RANK, granularity="node", active_world_size=2, min_world_size=2, respawn=True, **tiers)
    has_spare = situation not in ("no spare", "only a new process")
    job = SavingHarness((1, 1, 1) if has_spare else (1, 1), settings).open()
    job.published(100)
    job.do(StandbyCost(0, 0.1, 1.0))
    copied = job.written(105, LOCAL)
    if situation != "no shard copies":
        copy_shards(job, copied)
    job.fault("n1/0", step=112)
    if situation in ("a failed GPU", "no spare"):
        job.checked("n1", XID)
    if situation == "a stop":
        job.stop()
    begin(job, 110)
    report_local(job, SaveEvent.PROGRESS, staged=StagedShard("writer"), nbytes=0)
    return job


def fail_local_write(job):
    report_local(job, SaveEvent.FAILED, [1], failure=ShardFailure.REFUSED, why="ENOSPC")


@pytest.mark.parametrize("situation", ["a failed process", "a failed GPU"])
def test_a_frameworks_restart_carries_the_local_write_and_replicates_it(situation):
    job = writing_to_both_tiers(situation)
    job.reach_barrier(*job.assigned)
    assert (job.phase, job.resumed, job.resume().writing) == (JobPhase.RUNNING, (110, "local"), LOCAL)
    assert job.logged("write_wait") == []

    report_local(job, SaveEvent.WRITTEN)
    copies = [order.place.rank for agent in job.nodes for order in job.orders(agent).replicate]
    assert (job.order("n0").carried, sorted(copies)) == ((), [0, 1])


@pytest.mark.parametrize("situation", ["no spare", "a stop", "no shard copies", "a failed local write"])
def test_a_frameworks_restart_waits_for_save_if_the_local_tier_is_not_enough(situation):
    job = writing_to_both_tiers(situation)
    if situation == "a failed local write":
        fail_local_write(job)
    job.reach_barrier(*job.assigned)
    if situation != "a failed local write":
        report_local(job, SaveEvent.WRITTEN)
    assert job.phase is JobPhase.ABORTING
    report(job, 110, SaveEvent.WRITTEN)
    assert (job.phase is JobPhase.ABORTING, len(job.logged("checkpoint"))) == (False, 2)


def replacing_a_process():
    """Return a job that carries the local write of step 110, and waits for a new process."""
    job = writing_to_both_tiers("only a new process")
    job.reach_barrier("n0/0")
    job.gone("n1/0")
    assert (job.phase, len(job.order("n0").carried)) == (JobPhase.PLANNING, 1)
    return job


def test_save_takes_the_place_of_a_carried_local_write_that_fails_before_the_next_round():
    job = replacing_a_process()
    fail_local_write(job)
    job.respawn("n1/0")
    job.settle()
    assert (job.phase, job.order("n0").cancelled) == (JobPhase.PLANNING, ())
    report(job, 110, SaveEvent.WRITTEN)
    assert (job.resumed, job.logged("lost_work")) == ((110, "durable"), [])


def test_the_replicated_checkpoint_remains_if_the_write_fails_on_both_tiers():
    job = replacing_a_process()
    fail_local_write(job)
    report(job, 110, SaveEvent.FAILED, [1], why="EIO")
    job.respawn("n1/0")
    job.settle()
    assert job.resumed == (105, "local")


def test_a_stop_during_the_restart_brings_the_carried_step_to_save():
    job = replacing_a_process()
    job.stop()
    report_local(job, SaveEvent.WRITTEN)
    assert job.order("n0").phase is not Phase.END
    report(job, 110, SaveEvent.WRITTEN)
    assert (job.order("n0").phase, safe_step(job.state, Loss.JOB)) == (Phase.END, 110)


def test_a_round_still_restores_from_memory_after_the_carried_write_has_failed():
    job = writing_to_both_tiers()
    job.settle()
    fail_local_write(job)
    # A surviving rank would pass a cancellation to its writer process, which then refuses all readers.
    assert (job.order("n0").held, job.order("n0").cancelled) == (job.save(110, 0), ())
    job.restart()
    assert job.resumed == (105, "local")


def test_the_summary_does_not_miss_a_standby_whose_commit_a_later_one_has_overtaken():
    job = start()
    job.fault("n1/0")
    for step, rank in [(109, 0), (109, 1), (110, 0), (110, 1)]:
        job.report_saves(f"n{rank}", job.save_report(job.save(step), SaveEvent.WRITTEN, DURABLE, rank, is_standby=True))
    job.report_saves("n0", job.save_report(job.save(110), SaveEvent.COMMITTED, DURABLE))
    tally = job.state.saves.tallies[DURABLE]
    assert (tally.saved_count, tally.tried_count) == (2, 2)


def test_a_stop_does_not_wait_for_a_shard_that_went_with_a_replaced_agent():
    job = start()
    job.fault("n1/0")
    begin(job, 110)
    job.stop()
    job.reach_barrier("n0/0", "n1/0")
    assert job.logged("write_wait")
    job.link_lost("n1")
    job.processes["n1"] += 100
    job.attach("n1")
    assert job.phase is JobPhase.STOPPING


def test_a_written_standby_stays_until_the_later_one_is_written_too():
    job = SavingHarness((1,), replace(BOTH, respawn=True)).open()

    def report_local(step, event, **fields):
        job.report_saves("n0", job.save_report(job.save(step, 0), event, LOCAL, 0, "host0", is_standby=True, **fields))

    for step in (26, 27):
        report_local(step, SaveEvent.PROGRESS, staged=StagedShard("writer"), nbytes=0, seconds=0.0)
    job.gone("n0/0")
    assert job.state.saves.carried_saves == (job.save(27),)
    report_local(26, SaveEvent.WRITTEN)
    report_local(27, SaveEvent.FAILED, failure=ShardFailure.GIVEN_UP)
    job.respawn("n0/0")
    assert job.resumed == (26, "local")
