"""Saving at the fault (`round.update`): real jobs lose no finished step, or fall back and log why."""

import os
import random
import signal

import pytest

from ..rescue_results import assert_same_bits, lost_steps, reasons

pytestmark = pytest.mark.fault

KILLS = ["forward", "backward", "barrier", "sent", "start"]


@pytest.fixture
def start(launch, tmp_path):
    local_tier = {"non_persistent_local_ckpt_dir": tmp_path / "local", "non_persistent_save_interval": 99_999}

    def start(kind, plans, options="", *, local=True, **knobs):
        folders = {"save": tmp_path / "save", **(local_tier if local else {})}
        knobs = {**folders, "save_interval": 100_000, "nproc": 2, **knobs}
        if any(how == "hang" for plan in plans for _, how, _ in plan):  # a short timeout holds up other tests
            knobs |= {"rank_section_timeouts": "stall=0.2", "section_warmup_timeout": 0}
        return launch(f"import torch, rescue_kit\nrescue_kit.run({kind!r}, {plans!r}, {options})", **knobs)

    return start


def test_ddp_loses_no_step_wherever_a_rank_fails_between_two_updates(start):
    plans = [[(place, "kill", number % 2)] for number, place in enumerate(KILLS)]
    plans += [[("forward", "raise", 0)], [("backward", "hang", 1)], [("start", "raise", 1)], [("passed", "late", 0)]]
    job = start("ddp", plans)
    assert_same_bits(job)
    assert (lost_steps(job), reasons(job)) == ([0] * len(plans), [])
    assert [each["from_replicas"] for each in job.log("rescue")] == [[0], [1]] * 2 + [[0]] + [[]] * 4
    kept = [name for name in os.listdir(job.folder.parent / "local" / "n0") if ".perdure-training" not in name]
    assert len(kept) <= 2, "only the newest rescue is kept"


@pytest.mark.release
def test_hsdp_loses_no_step_unless_a_shard_has_no_replica_left(start):
    both = [("backward", "kill", 1), ("backward", "kill", 3)]
    plans = [[("backward", "kill", 1), ("backward", "kill", 2)], [("barrier", "kill", 0)], [("sent", "kill", 3)], both]
    job = start("hsdp", plans, nproc=4)
    assert_same_bits(job)
    assert lost_steps(job) == [0, 0, 0, 2]
    assert reasons(job) == ["the state of ranks 1, 3 is lost: no replica with a copy of it has survived"]


@pytest.mark.smoke
def test_fsdp_loses_no_step_while_all_processes_survive(start):
    job = start("fsdp", [[("forward", "raise", 1)], [("backward", "hang", 0)], [("forward", "kill", 1)]])
    assert_same_bits(job)
    assert lost_steps(job) == [0, 0, 2]
    (why,) = reasons(job)
    assert why.startswith("the state of rank 1 is lost: no other rank has a copy, because 'model.")
    assert why.endswith("is sharded")


def test_a_death_during_a_rescue_loses_no_step_but_a_torn_update_does(start):
    second = [("forward", "raise", 1), ("rescue", "kill", 0)]
    job = start("ddp", [[("forward", "kill", 1)], second, [("update", "raise", 0)]])
    assert_same_bits(job)
    assert [each.more["step"] for each in job.events("resumed", rank=0)] == [0, 2, 4, 4]
    assert reasons(job) == ["rank 0 had begun the update of step 7, but not finished that step"]


@pytest.mark.release
@pytest.mark.parametrize("local", [True, False])
def test_a_fault_at_a_periodic_checkpoint_completes_it(start, tmp_path, local):
    plans = [[("sent", "kill", 1)], [("sent", "kill", 0)], [("next", "raise", 1)]]
    job = start(
        "ddp", plans, local=local, save_interval=6 if local else 3, non_persistent_save_interval=local * 3 or None
    )
    assert_same_bits(job)
    assert (lost_steps(job), reasons(job)) == ([0, 0, 0], [])
    assert [each["step"] for each in job.log("checkpoint")] == ([6, 12] if local else [3, 6, 9, 12])


@pytest.mark.smoke
def test_a_lost_node_loses_no_step_and_the_next_job_resumes_from_the_durable_tier(start):
    job = start("ddp", [[("forward", "node", 3)]], nodes=("n0", "n1"), min_world_size=4, replacement_timeout=0)
    lost = job.wait_event("strikes")
    for rank in range(4):
        job.wait_event("boundary", rank=rank, more={"step": 2})  # the rank has sent its state to its replicas
    job.agents[lost.slot.partition("/")[0]].kill()
    job.wait_for(lambda: all(each.poll() is not None for each in job.processes()), "the end of the job")
    (order,) = job.log("rescue")
    assert (order["step"], order["tiers"], order["from_replicas"]) == (2, ["local"], [2, 3])
    again = start("ddp", [], nproc=4, local=False)
    assert_same_bits(again)
    assert {each.more["step"] for each in again.events("resumed")} == {2}


def test_a_step_that_outlasts_the_preemption_notice_is_interrupted_and_the_last_one_is_saved(start):
    job = start("fsdp", [[("forward", "node", 1)]], preempt_time=20)
    job.wait_event("strikes")
    job.signal_agent(signal.SIGTERM)
    assert job.wait_end() == 128 + signal.SIGTERM
    assert [each["step"] for each in job.log("checkpoint")] == [2]
    again = start("fsdp", [], local=False)
    assert_same_bits(again)
    assert {each.more["step"] for each in again.events("resumed")} == {2}


def test_a_rescue_has_a_moving_average_after_the_block_and_a_value_that_first_differs_in_the_last_update(start):
    average = "change=lambda training, step: training.model.module[0].weight.data.mul_(0.9)"
    local = "inside=lambda seen: seen['batches'] == 2 and seen.update(loss=torch.distributed.get_rank() / 2)"
    job = start("ddp", [[("forward", "kill", 1)]], f"{average}, {local}")
    assert_same_bits(job)
    assert (lost_steps(job), reasons(job)) == ([0], [])


@pytest.mark.release
def test_a_rank_that_evaluates_alone_and_dies_is_rescued_only_after_its_evaluation(start):
    evaluate = '(rescue_kit.Faults.current.at("evaluation"), torch.rand(1))'
    alone = f"change=lambda training, step: (torch.distributed.get_rank(), step) == (0, 3) and {evaluate}"
    job = start("ddp", [[("evaluation", "kill", 0)], [("next", "kill", 0)]], alone)
    assert_same_bits(job)
    assert [each.more["step"] for each in job.events("resumed", rank=1)] == [0, 0, 3]
    assert reasons(job) == ["the state of rank 0 is lost: no replica has received the end of that step"]


@pytest.mark.release
def test_a_periodic_checkpoint_includes_the_evaluation_that_follows_its_save(start):
    evaluate = 'end=lambda training, step: step % 3 or (rescue_kit.Faults.current.at("evaluation"), torch.rand(1))'
    job = start("ddp", [[("evaluation", "raise", 1)], [("next", "kill", 0)]], evaluate, local=False, save_interval=3)
    assert_same_bits(job)
    assert [each.more["step"] for each in job.events("resumed", rank=1)] == [0, 0, 3]


@pytest.mark.release
def test_a_preemption_in_the_evaluation_after_a_save_keeps_that_checkpoint(start):
    evaluate = 'end=lambda training, step: rescue_kit.Faults.current.at("evaluation")'
    job = start("ddp", [[("evaluation", "node", 0)]], evaluate, nproc=1, local=False, save_interval=3, preempt_time=20)
    job.wait_event("strikes")
    job.signal_agent(signal.SIGTERM)
    assert job.wait_end() == 128 + signal.SIGTERM
    assert [each["step"] for each in job.log("checkpoint")] == [3]


@pytest.mark.release
def test_an_evaluation_that_always_fails_does_not_prevent_the_checkpoint_before_it(start):
    write = "rescue_kit.perdure.current_round().checkpointer.finish()"
    evaluate = f"end=lambda training, step: step == 3 and ({write}, 1 / 0), steps=4"
    job = start("ddp", [], evaluate, nproc=1, local=False, save_interval=3, num_in_job_restarts=2)
    job.wait_end()
    assert job.log("checkpoint")[0]["step"] == 3


@pytest.mark.loses_work("suspect_state")
def test_a_fault_in_an_evaluation_that_draws_random_numbers_and_a_noticed_nan_are_not_rescued(start):
    evaluate = 'change=lambda training, step: step == 3 and (torch.rand(1), rescue_kit.Faults.current.at("evaluation"))'
    notice_nan = "begin=lambda training, step: int(next(training.model.parameters()).sum())"
    plans = [[("evaluation", "raise", 1)], [("backward", "nan", None)]]
    job = start("ddp", plans, f"{evaluate}, {notice_nan}, steps=4")
    assert_same_bits(job)
    assert lost_steps(job) == [3, 3]
    in_evaluation, after_nan = reasons(job)
    assert "did not finish the code after the update of step 3" in in_evaluation
    assert "has NaN in its training state" in after_nan


@pytest.mark.release
@pytest.mark.loses_work("suspect_state")
def test_a_job_that_fails_after_every_step_does_not_crawl_to_its_end(start):
    job = start("ddp", [], "begin=lambda training, step: 1 / (step < 4), steps=9", num_in_job_restarts=3)
    assert job.wait_end() == 93
    assert [each["step"] for each in job.log("rescue")] == [3]
    assert not job.log("struck"), "an error in the code is no reason to repeat saved steps"


@pytest.mark.release
@pytest.mark.timeout(3600)
def test_kills_at_random_moments_lose_steps_only_between_the_barrier_and_the_boundary(start):
    """Set RESCUE_FAULTS=1000 for a long run, and RESCUE_KIND=hsdp for four ranks."""
    count, kind = int(os.environ.get("RESCUE_FAULTS", 8)), os.environ.get("RESCUE_KIND", "ddp")
    ranks, victims = 2 if kind == "ddp" else 4, random.Random(0)
    plans = [[("start", "random", victims.randrange(ranks))] for _ in range(count)]
    job = start(kind, plans, nproc=ranks)
    assert_same_bits(job)
    print(f"{count} faults, {len(job.log('rescue'))} rescues, {sum(lost_steps(job))} steps lost:", reasons(job))
    finished = {(each.round, each.rank): each.more["step"] for each in job.events("boundary")}
    begun = {each.round: each.more["step"] for each in job.events("updated")}
    for index, lost in enumerate(lost_steps(job)):
        assert not lost or finished[index, plans[index][0][2]] < begun[index]
    assert all(why.startswith("the state of rank") for why in reasons(job))
