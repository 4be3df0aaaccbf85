"""A late rank is only late: it moves no checkpoint, and costs no rescue.

With `SLOW_HANGS`, even a wait that cannot be seen would be given up after 1.5 s, so each delay here is longer.
"""

import json
import socket

import pytest

from perdure.checkpoint_io.directory.training_file import IN_HOME, read_training
from perdure.cli.main import main

from ...mentions import Mentions
from ..harness import SLOW_HANGS
from .test_uneven_ranks import DDP, STEPS, saved_steps, script_of

pytestmark = pytest.mark.fault

REDUCES_IN_STEP = """
optimizer.register_step_pre_hook(lambda *_: average(weight.grad for weight in model.parameters()))
"""


def resumed_steps(job):
    return [event["resume_step"] for event in job.log("recovered")]


def test_slow_batches_and_a_hang_cost_no_rescue_without_ddp(launch, tmp_path):
    source = f"""{REDUCES_IN_STEP}
{STEPS}
    if RANK == 1 and step in (3, 5, 7) and not os.path.exists("hung"):
        time.sleep(2.5)
    if RANK == 1 and step == 12 and "FAULTS" in os.environ and not os.path.exists("hung"):
        open("hung", "w").close()
        time.sleep(600)
    backward(torch.randn(2, 3))
    optimizer.step()
"""
    script = script_of(launch, tmp_path, source)
    assert script.run_job({}, nproc=2, save_interval=5, async_save=False, **SLOW_HANGS) == script.run_original(2)
    assert script.job.log("hang")[0]["text"] == Mentions("rank 1", "never entered perdure's own vote 12")
    assert resumed_steps(script.job) == [11]
    assert {5, 10, 15} <= set(saved_steps(tmp_path))
    assert read_training(tmp_path / "saves" / IN_HOME).training.has_voted


@pytest.mark.parametrize("rescue", [pytest.param("on", marks=pytest.mark.release), "off"])
def test_a_step_in_which_no_rank_trains_keeps_its_number_and_its_checkpoint(launch, tmp_path, rescue):
    source = f"""{DDP}
loop = perdure.steps(12, model=model, optimizer=optimizer)
for step, _ in loop:
    if step % 5 == 0:
        if RANK == 0:
            time.sleep(4)
        loop.request_save()
        continue
    backward(torch.randn(2, 3))
    optimizer.step()
"""
    script_of(launch, tmp_path, source).run_job({}, nproc=2, rescue=rescue, save_interval=100, async_save=False)
    assert saved_steps(tmp_path) == [5, 10, 12]


@pytest.mark.switches_off
def test_a_wait_through_a_file_is_a_hang_and_ends_the_vote_if_it_recurs(launch, tmp_path):
    """The script's ping ends the set-up, whose long timeout would apply to the first step after the restart."""
    source = f"""
{STEPS}
    perdure.current_round().ping(step - 1)  # was: pass
    backward(torch.randn(2, 3))
    while (RANK, step) == (1, 4) and not os.path.exists("published"):
        time.sleep(0.1)
    optimizer.step()
    if (RANK, step) == (0, 4):
        open("published", "w").close()
"""
    script = script_of(launch, tmp_path, source)
    assert script.run_job({}, nproc=2, **SLOW_HANGS) == script.run_original(2)
    assert len(script.job.log("hang")) == 2
    assert [event["text"] for event in script.job.log("switched_off")] == [Mentions("vote", "step 4", "file")]


@pytest.mark.switches_off
def test_ranks_that_update_in_turn_get_past_their_own_timeout_without_a_restart_budget(launch, tmp_path, capsys):
    """The script gives up once the console has warned of the wait, so that the machine's load decides nothing."""
    source = f"""
import perdure.worker_runtime.rank.vote.store as votes; votes.LONG_WAIT_S = 0.5  # was: pass

def count_warnings():
    return open(os.environ["FAULTS_FOLDER"] + "/n0.output").read().count("has waited")  # was: return 0

earlier_warnings = count_warnings()
dist.barrier()
{STEPS}
    backward(torch.randn(2, 3))
    while RANK == 1 and not os.path.exists(f"published {{step}}"):
        if count_warnings() > earlier_warnings:
            raise TimeoutError("no update")
        time.sleep(0.01)
    optimizer.step()
    if RANK == 0:
        open(f"published {{step}}", "w").close()
"""
    script = script_of(launch, tmp_path, source)
    results = script.run_job({}, nproc=2, max_restarts=0, max_iterations=1)
    job = script.job
    assert [line["is_free_restart"] for line in job.log("first_vote")] == [False, True] * 2
    assert [line["text"] for line in job.log("switched_off")] == [Mentions("vote", "step 1")]
    assert not read_training(tmp_path / "saves" / IN_HOME).training.has_voted
    main(["status", str(job.run_dir), "--json"])
    budget = json.loads(capsys.readouterr().out)["budget"]
    assert (budget["max_rank_faults"]["used"], budget["max_iterations"]["used"]) == (0, 1)
    assert results == script.run_original(2)


@pytest.mark.release
def test_ranks_that_update_in_turn_need_no_restart_without_rescues(launch, tmp_path):
    source = f"""
{STEPS}
    backward(torch.randn(2, 3))
    while RANK == 1 and not os.path.exists(f"published {{step}}"):
        time.sleep(0.01)
    optimizer.step()
    if RANK == 0:
        open(f"published {{step}}", "w").close()
"""
    script = script_of(launch, tmp_path, source)
    script.run_job({}, nproc=2, rescue="off")
    assert script.job.log("first_vote") == script.job.log("recovered") == []


def test_rank_0_may_destroy_the_scripts_store_before_another_rank_has_left_its_loop(launch, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    source = f"""
dist.destroy_process_group()
dist.init_process_group("gloo", init_method="tcp://127.0.0.1:{port}", rank=RANK, world_size=2)
for step, _ in perdure.steps(3, model=model):
    while (RANK, step) == (1, 3) and not os.path.exists("ended"):
        time.sleep(0.1)
dist.destroy_process_group()
open("ended", "w").close()
"""
    assert len(script_of(launch, tmp_path, source).run_job({}, nproc=2, max_restarts=0)) == 2


@pytest.mark.release
def test_a_rank_that_waits_for_a_late_one_is_late_too(launch, tmp_path):
    source = f"""
{STEPS}
    backward(torch.randn(2, 3))
    if (RANK, step) == (2, 5):
        time.sleep(4)
    if RANK == 2:
        dist.send(DATA, 1)
    if RANK == 1:
        dist.recv(DATA, 2)
    optimizer.step()
"""
    script_of(launch, tmp_path, source).run_job({}, nproc=3, save_interval=5, async_save=False, **SLOW_HANGS)
    assert saved_steps(tmp_path) == [5, 10, 15, 16]
