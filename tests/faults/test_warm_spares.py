"""Warm spares in real jobs. tests/worker_runtime/rank/warm_up has the variants of confinement and rollback."""

import pytest

pytestmark = pytest.mark.fault

OPTIONS = {"nproc": 3, "active_world_size": 2, "warm_spares": True}

TRAINER = """
import argparse, functools, logging, shutil, torch, torch.distributed as dist
from pathlib import Path
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

torch.manual_seed(0)
DATA = torch.randn(40, 4)
OUT = Path(os.environ["OUT"])
CACHE = {}

@functools.cache
def first_rank():
    return dist.get_rank()

def backend(graph, inputs):
    emit("compiled")
    return graph.forward

def build():
    model = nn.Sequential(nn.Sequential(nn.Linear(4, 4), nn.Dropout(0.2)), nn.Linear(4, 4))
    if os.environ["KIND"] == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    from torch.distributed.fsdp import fully_shard
    model[0].compile(backend=backend)
    fully_shard(model[0])
    return fully_shard(model)

@perdure.resilient
def train(round, options):
    dist.init_process_group("gloo")
    assert dist.get_backend() == "gloo" and round.warming_up == perdure.warming_up()
    if round.warming_up:
        shutil.rmtree(OUT)
        perdure.forbid_restart("this request must not reach the controller")
        print("a line of the warm-up")
    OUT.mkdir(exist_ok=True)
    logging.basicConfig(filename=OUT / f"{os.getpid()}.log", level=logging.INFO, format="%(message)s")
    logging.info("rank %d", round.rank)
    emit("entered", round)
    options.lr *= round.world_size
    CACHE.setdefault("offset", round.rank)
    os.environ.setdefault("FIRST_RANK", str(round.rank))
    sizes = [None if round.rank else 2]
    dist.broadcast_object_list(sizes)
    offset = CACHE["offset"] + int(os.environ["FIRST_RANK"]) + first_rank() + torch.rand(())
    model = build()
    optimizer = torch.optim.Adam(model.parameters(), options.lr)
    loader = DataLoader(DATA, int(sizes[0]), sampler=DistributedSampler(DATA), num_workers=int(round.warming_up))
    for step, batch in round.steps(8, model=model, optimizer=optimizer, loader=loader):
        if step == 4 and "HOLD" in os.environ and round.index == 0:
            emit("holding", round)
            wait_flag("never")
        optimizer.zero_grad()
        model(batch + offset).square().mean().backward()
        optimizer.step()
    values = [getattr(each, "to_local", each.detach)().tolist() for each in model.parameters()]
    emit("result", round, values=values)

train(argparse.Namespace(lr=0.01))
"""


def results(job):
    assert job.wait_end() == 0, job.output()
    return {each.rank: each.more["values"] for each in job.events("result")}


@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_a_warm_spare_takes_over_with_the_same_bits(launch, tmp_path, kind):
    env = {"KIND": kind, "OUT": str(tmp_path / "plain")}
    expected = results(launch(TRAINER, nproc=2, env=env))

    out = tmp_path / "out"
    env |= {"OUT": str(out), "HOLD": "1"}
    job = launch(TRAINER, env=env, save=tmp_path / "saves", save_interval=3, **OPTIONS)
    line = job.wait_log("warm_up", deadline_s=120)
    assert "the spare is warm after" in line["text"], job.output()
    assert len(list(out.iterdir())) == 2, "the warm-up has neither deleted nor written a log"
    job.wait_log("checkpoint", "step 3 ")
    job.kill(job.wait_event("holding", rank=0))

    assert results(job) == expected
    spare = job.wait_round(1)[0]
    assert (out / f"{spare.pid}.log").read_text() == "rank 0\n"
    assert [each for each in job.events("compiled") if each.pid == spare.pid] == []
    assert "a line of the warm-up" not in job.output()
    assert not list(job.run_dir.glob("warm-up-*"))


FAILING = """
import ctypes, signal

@perdure.resilient
def train(round):
    if round.warming_up:
        if "EXIT" in os.environ:
            os._exit(78)
        if has_flag("raise"):
            raise ValueError("no warm-up today")
        if has_flag("block"):
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            set_flag("blocked")
            ctypes.PyDLL(None).pause()
        set_flag("waiting")
        wait_flag("never")
    emit("entered", round)
    round.ping(round.index + 1)
    wait_flag("release")

train()
"""


def test_a_warm_up_that_fails_or_is_in_the_way_costs_only_time(launch):
    job = launch(FAILING, max_rank_faults=8, **OPTIONS)

    def await_shadow(flag):
        job.wait_for(lambda: list(job.run_dir.glob(f"warm-up-*/**/said-{flag}")) or None, f"a warm-up that is {flag}")

    def kill_rank(index):
        job.kill(job.wait_round(index)[1])
        assert len(job.wait_round(index + 1)) == 2

    def await_lines(count):
        job.wait_for(lambda: len(job.log("warm_up")) >= count or None, f"{count} lines")
        return job.log("warm_up")[count - 1]["text"]

    await_shadow("waiting")
    job.set_flag("block")
    kill_rank(0)
    assert "stays cold" in await_lines(1)

    await_shadow("blocked")
    job.set_flag("raise")
    kill_rank(1)
    assert "its interrupted warm-up has not ended in time" in await_lines(2)

    assert "ValueError: no warm-up today" in await_lines(3)
    assert job.finish() == 0, job.output()
    assert job.log("recovered")[-1]["faults"] == 2
    assert len(job.log("warm_up")) == 3, "the last replacement has not warmed up"


def test_an_exit_during_a_warm_up_does_not_end_the_job(launch):
    job = launch(FAILING, env={"EXIT": "1"}, **OPTIONS)
    job.wait_log("warm_up", "has ended with code 78")
    job.kill(job.wait_round(0)[1])
    assert len(job.wait_round(1)) == 2
    assert job.finish() == 0, job.output()


OWN_LOOP = """
import perdure.inprocess, torch, torch.distributed as dist
from torch.utils.tensorboard import SummaryWriter

torch.manual_seed(0)

@perdure.inprocess.Wrapper()
def train():
    round = perdure.current_round()
    address = f"tcp://{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
    dist.init_process_group("gloo", init_method=address, rank=round.rank, world_size=round.world_size)
    writer = SummaryWriter(f"{os.environ['OUT']}/round{round.index}-rank{round.rank}-{round.warming_up}")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    optimizer = torch.optim.Adam(model.parameters())
    state = perdure.exact_state(model=model, optimizer=optimizer)
    for step in range((round.checkpointer.restore(state) or 0) + 1, 6):
        if step == 3 and "HOLD" in os.environ and round.index == 0:
            emit("holding", round)
            wait_flag("never")
        optimizer.zero_grad()
        loss = model(torch.randn(2) + round.rank).square().sum()
        writer.add_scalar("loss", loss.item(), step)
        loss.backward()
        with round.update(step, state):
            optimizer.step()
        round.ping(step)
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state)
    emit("result", round, values=[each.tolist() for each in model.parameters()])

train()
"""


def test_a_hand_written_loop_with_tensorboard_in_the_wrapper_of_nvrx(launch, tmp_path):
    expected = results(launch(OWN_LOOP, nproc=2, env={"OUT": str(tmp_path / "plain")}))
    out = tmp_path / "out"
    job = launch(OWN_LOOP, env={"OUT": str(out), "HOLD": "1"}, save=tmp_path / "saves", save_interval=2, **OPTIONS)
    assert "the spare is warm after" in job.wait_log("warm_up")["text"], job.output()
    job.wait_log("checkpoint", "step 2 ")
    job.kill(job.wait_event("holding", rank=1))
    assert results(job) == expected
    assert not list(out.glob("*-True"))
