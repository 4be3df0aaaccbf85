"""Standby checkpoints in real jobs: a dead rank without a replica costs no step, and no wrong step is restored."""

import json
import os
import signal
from contextlib import ExitStack
from datetime import datetime

import pytest

from perdure.controller.core.saves.after_fault.write_policy import SETTLE_S
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.host.children import has_ended
from perdure.protocol.host.syscalls import pidfd_open

from ...suites import in_release
from ...warm import WITH_TORCH, WarmPopen
from ..decorated_trainers import ON_GPUS, PRELOADED, script  # noqa: F401  # a fixture
from ..harness import DEADLINE_S, KITS
from ..rescue_results import assert_same_bits

pytestmark = pytest.mark.fault

TRAINER = """
import hashlib, math, torch, torch.distributed as dist
from perdure.checkpoint_io.saving import overlap, sharing
from perdure.worker_runtime.rank.rescue.transfers import await_backup
from perdure.worker_runtime.resume_check import records
from trainer_kit import has_flag, set_flag

records.WAIT_S = 10
sharing.LEAST_BYTES = 1024  # the ranks of a node divide their replicated tensors, as with ZeRO
overlap.LEAST_BYTES, overlap.HOST_SHARE, overlap.has_spare_core = 1024, math.inf, lambda ranks: True

def build(round):
    torch.manual_seed(0)
    model = torch.nn.Linear(160, 160, device=torch.device(DEVICE, round.local_rank if DEVICE == "cuda" else None))
    model.own = torch.nn.Parameter(torch.full_like(model.weight, round.rank * IS_SHARDED))
    return model, torch.optim.Adam(model.parameters())

def backward(round, model, step):
    if step >= CLIPS_FROM:
        model.weight.data.mul_(0.99)
    model.zero_grad()
    loss = model(model.own + step).square().mean()
    loss.backward()
    for each in (model.weight, model.bias):
        dist.all_reduce(each.grad)
    return loss

def digest(model):
    return hashlib.sha1(b"".join(each.detach().cpu().numpy().tobytes() for each in model.parameters())).hexdigest()

def inject_fault(round, model, step):
    how, rank = FAULTS.get(step, ("", -1))
    if not how or has_flag(f"injected-{step}") or (how == "wait" and round.index):
        return
    round.checkpointer.saver.pipeline.overlap.finish()
    await_backup()
    emit("writer", round, writer=round.checkpointer.saver.pipeline.writer._children[-1].pid)
    set_flag(f"there-{step}-{round.rank}")
    if how == "kill all":
        pids = [None, None]
        dist.all_gather_object(pids, os.getpid())
        if rank != round.rank:
            wait_flag("never", round)
        set_flag(f"injected-{step}")
        os.kill(pids[1 - rank], signal.SIGKILL)
        os.kill(pids[rank], signal.SIGKILL)
    if rank == round.rank:
        wait_flag(f"there-{step}-{1 - rank}", round)
        set_flag(f"injected-{step}")
        open("failed", "w").close()
        if how == "flip":
            model.bias.data[0] += 1
        elif how == "raise":
            raise ValueError("planned")
        elif how == "exit":
            raise SystemExit(1)
        elif how == "break the GPU":
            torch._assert_async(torch.zeros((), device="cuda"))
            torch.cuda.synchronize()
        elif how == "wait":
            wait_flag("never", round)
        else:
            os.kill(os.getpid(), signal.SIGKILL if how == "kill" else signal.SIGTERM)
            while not round._stop.held:
                time.sleep(0.01)

@perdure.resilient
def train(round):
    if DEVICE == "cuda":
        torch.cuda.set_device(round.local_rank)
    dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
    model, optimizer = build(round)
    if round.index and "LONG_SETUP" in os.environ:
        wait_flag("set up", round)
    loop = round.steps(model=model, optimizer=optimizer, loader=iter(range(STEPS)))  # its end follows a boundary
    emit("resumed", round, step=loop.step)
    for step, _ in loop:
        if round.index and "LONG_SETUP" in os.environ:
            wait_flag("freed", round)
        optimizer.zero_grad()
        for _ in round.replayable(step, iter(()), model):
            round.validate("loss", backward(round, model, step))
        inject_fault(round, model, step)
        optimizer.step()
        if round.index:
            set_flag("release")  # of the writes that a test holds back
    reference, optimizer = build(round)
    for step in range(1, STEPS + 1):
        backward(round, reference, step)
        optimizer.step()
    emit("finished", round, digest=digest(model), reference=digest(reference))

train()
"""


@pytest.fixture
def start(launch, tmp_path):
    def launch_with(
        faults, *, launch=launch, steps=24, device="cpu", is_sharded=True, clips_from=99, prelude="", **knobs
    ):
        values = f"FAULTS, STEPS, DEVICE, IS_SHARDED, CLIPS_FROM = {faults, steps, device, is_sharded, clips_from}"
        usual = {"nproc": 2, "save": tmp_path / "save", "save_interval": 500, "standby_interval": 1}
        return launch(values + prelude + TRAINER, **usual | knobs)

    return launch_with


def resumed(job):
    return [each.more["step"] for each in job.events("resumed", rank=0)]


FAULTS = {6: ("kill", 1), 12: ("raise", 0), 18: ("kill", 0)}


def test_no_finished_step_is_lost_on_gpus(start, launch_on_gpus):
    job = start(FAULTS | {9: ("break the GPU", 1), 15: ("exit", 1)}, launch=launch_on_gpus, device="cuda")
    assert_same_bits(job)
    assert resumed(job) == [0, 5, 8, 11, 14, 17]


def test_a_training_without_rescues_keeps_every_fourth_step_and_displaces_no_checkpoint(start, tmp_path):
    job = start(FAULTS, rescue="off", standby_interval=4, save_interval=14, most_recent_k=2)
    assert_same_bits(job)
    assert resumed(job) == [0, 4, 8, 16]
    assert sorted(each.name for each in tmp_path.glob("save/iter_*")) == ["iter_0000014", "iter_0000024"]


DIES_BEFORE_SENDING = """
from perdure.checkpoint_io.saving import writer_client
from trainer_kit import has_flag, set_flag
encode = writer_client.encode

def encode_or_die(order):
    is_due = isinstance(order, writer_client.WriteSave) and order.save.step == 6 and order.rank == 1
    if is_due and not has_flag("died"):
        set_flag("died")
        os.kill(os.getpid(), signal.SIGKILL)
    return encode(order)

writer_client.encode = encode_or_die
"""


def test_a_rescue_does_not_wait_for_a_shard_that_a_rank_has_announced_but_not_sent(start):
    job = start({}, is_sharded=False, prelude=DIES_BEFORE_SENDING)
    assert_same_bits(job)
    assert resumed(job) == [0, 6]
    fault, rescue = (datetime.fromisoformat(job.log(event)[0]["time"]) for event in ("fault", "rescue"))
    assert (rescue - fault).total_seconds() < SETTLE_S - 1, "the wait for the shard has timed out"


def test_a_resume_is_verified_although_no_rank_has_survived_even_in_the_next_job(start):
    first = start({5: ("kill all", 0)}, steps=12, standby_interval=4, num_in_job_restarts=0)
    assert first.wait_end() != 0
    second = start({11: ("kill all", 0)}, steps=12, standby_interval=4)
    assert_same_bits(second)
    assert resumed(second) == [4, 8]
    assert [line["result"] for line in second.log("resume_check")] == ["verified"] * 2


HELD_WRITES = {
    "FAULTS_SLOW": json.dumps([[999, 999]] * 2),
    "PYTHONPATH": f"{KITS / 'injected'}{os.pathsep}{KITS}",
    "LONG_SETUP": "1",
}


@pytest.mark.parametrize(
    ("restart_mode", "ended_ranks", "is_lost"),
    [("process", [0, 1], False), in_release("auto", [1], False), in_release("process", [0, 1], True)],
)
def test_a_written_standby_stays_in_memory_until_it_is_restored(start, restart_mode, ended_ranks, is_lost):
    job = start({6: ("kill", 1)}, steps=8, env=HELD_WRITES, restart_mode=restart_mode)
    job.wait_log("recovered")
    with ExitStack() as stack:
        pids = [job.wait_event("writer", rank=rank).more["writer"] for rank in ended_ranks]
        writers = [stack.enter_context(os.fdopen(pidfd_open(pid))).fileno() for pid in pids]
        job.set_flag("release")
        job.wait_log("checkpoint", "step 5")
        if is_lost:
            os.kill(pids[0], signal.SIGKILL)
            assert has_ended(writers[0], DEADLINE_S)
        job.set_flag("set up")
        assert job.wait_log("restored")["sources"].keys() == ({"memory", "durable"} if is_lost else {"memory"})
        assert all(has_ended(writer, DEADLINE_S) for writer in writers), "the memory is released before the first step"
    job.set_flag("freed")
    assert_same_bits(job)
    assert resumed(job) == [0, 5]
    assert "memory" not in job.log("recovered")[0]["text"]


@pytest.mark.parametrize("tier", ["durable", in_release("local")])
def test_a_spare_node_reads_the_memory_of_an_excluded_one_before_anything_is_written(start, tmp_path, tier):
    knobs = {"granularity": "node"}
    if tier == "local":
        knobs = {"non_persistent_local_ckpt_dir": tmp_path / "local", "non_persistent_save_interval": 100}
    job = start(
        {6: ("kill", 1)},
        steps=8,
        env=HELD_WRITES,
        nodes=("n0", "n1"),
        active_world_size=2,
        node_health_command="test $PERDURE_NODE = n1 || test ! -e failed",
        **knobs,
    )
    for rank in (0, 1):
        job.wait_log("depot", f"prefetch for rank {rank}")
    job.set_flag("set up")
    job.wait_log("depot", "released the prefetched")
    job.set_flag("freed")
    assert_same_bits(job)
    assert resumed(job) == [0, 5]
    assert {each.slot for each in job.events("finished")} == {"n1/0", "n1/1"}
    assert list(job.log("restored")[0]["sources"]) == ["memory"]
    assert job.log("write_wait") == []
    assert [line["result"] for line in job.log("resume_check")] == ["verified"]


@pytest.mark.release
def test_no_finished_step_is_lost_on_two_nodes(start):
    job = start(FAULTS, nodes=("n0", "n1"), nproc=1)
    assert_same_bits(job)
    assert resumed(job) == [0, 5, 11, 17]


@pytest.mark.release
def test_a_stop_after_a_death_is_stored_in_a_bucket(s3, start):
    knobs = {"save": s3.url, "env": {"PERDURE_SIGNING_KEY": "the signing key of this test"}}
    job = start({6: ("kill", 1), 12: ("stop", 0)}, **knobs)
    assert (job.wait_end(), resumed(job)) == (ExitCode.TERMINATED, [0, 5]), job.output()
    _, stopped = job.log("checkpoint")
    job = start({}, **knobs)
    assert_same_bits(job)
    assert resumed(job) == [stopped["step"]]


@pytest.mark.release
def test_a_step_whose_weights_change_during_its_copy_is_not_restored_with_them(start):
    job = start({9: ("kill", 1), 16: ("kill", 0)}, clips_from=8)
    assert_same_bits(job)
    assert resumed(job)[2] == 15


@pytest.mark.loses_work("suspect_state")
def test_no_step_after_a_flipped_bit_is_restored(start):
    job = start({7: ("flip", 1), 11: ("wait", 0)}, is_sharded=False, replica_check_interval=4)
    assert_same_bits(job)
    assert len(job.log("replicas")) == 1
    assert resumed(job)[1] < 7


@pytest.mark.parametrize(
    ("framework", "options"),
    [
        ("huggingface", {"fsdp": True, "args": {"save_strategy": "no"}}),
        in_release("lightning", {"fsdp": True}),
        pytest.param("torchtitan", {}, marks=[pytest.mark.release, *ON_GPUS]),
    ],
    ids=["huggingface", "lightning", "torchtitan"],
)
@pytest.mark.xdist_group("integrations")
def test_a_framework_with_fsdp_loses_no_finished_step(script, monkeypatch, framework, options):  # noqa: F811
    monkeypatch.setattr(WarmPopen, "imports", (*WITH_TORCH, *PRELOADED))
    run = script(framework, **options)
    faults = {"step 4": "kill 1", "step 9": "raise 0", "step 15": "kill 0"}
    run.run_job(faults, async_save=True, save_interval=100, standby_interval=1)
    assert run.first_steps() == [1, 4, 9, 15]
    assert run.digests() == run.run_alone()
