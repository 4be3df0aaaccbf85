"""Real jobs with `non_persistent_save_interval = "auto"` lose at most one finished step when a process dies.

The jobs stand for ones with long steps: a checkpoint is nearly free, and is written before the next update.
"""

import pytest

from ...checkpoint_io.writing import tmpfs
from ..rescue_results import assert_same_bits, lost_steps

pytestmark = pytest.mark.fault

TRAINER = """
import math, threading, time, torch, rescue_kit
from trainer_kit import emit
from perdure.checkpoint_io.saving import cadence, interval, measurements, overlap, saver, writer_client

overlap.LEAST_BYTES, overlap.HOST_SHARE, overlap.has_spare_core = 1024, math.inf, lambda ranks: True
cadence.Cost = lambda step_s, held_s, write_s: interval.Cost(step_s + 1000, held_s, write_s)
measurements.Measurements.steps_for_measuring = lambda self, steps: None
rescue_kit.STEPS_OF_A_ROUND = 6
before_update = saver.Saver.before_update

def after_long_step(self):
    if self.pipeline.overlap._copy is not None:
        emit("overlapped", perdure.current_round())
    before_update(self)
    while self.pipeline.pending.steps and self.pipeline.schedule._cadences[saver.Tier.LOCAL]._writing:
        time.sleep(0.005)

saver.Saver.before_update = after_long_step
{timing}
rescue_kit.run({kind!r}, {plans!r}, device={device!r})
"""

# A background thread announces a shard to the agent, and then sends it to the writer. A death between the two loses
# that checkpoint.
OUTSIDE_HAND_OVER = """
def exclusive(function, lock=threading.Lock()):
    def call(*arguments):
        with lock:
            function(*arguments)
    return call

writer_client.Writer.write, rescue_kit.strike = exclusive(writer_client.Writer.write), exclusive(rescue_kit.strike)
"""
DURING_HAND_OVER = """
def encode(order, encode=writer_client.encode):
    if isinstance(order, writer_client.WriteSave) and order.save.round == order.rank == 0 and order.save.step >= 4:
        rescue_kit.strike(None, "kill")
    return encode(order)

writer_client.encode = encode
"""


def start(launch, tmp_path, kind, device, faults, timing):
    return launch(
        TRAINER.format(kind=kind, plans=[[each] for each in faults], device=device, timing=timing),
        nproc=2,
        save=tmp_path / "save",
        save_interval=8,
        non_persistent_local_ckpt_dir=tmp_path / "local",
        non_persistent_save_interval="auto",
    )


def test_a_dead_process_costs_at_most_one_finished_step(launch, tmp_path):
    faults = [("backward", "kill", 1), ("start", "kill", 0), ("updated", "kill", 1), ("start", "raise", 1)]
    assert_at_most_one_step_is_lost(start(launch, tmp_path, "fsdp", "cpu", faults, OUTSIDE_HAND_OVER))


@pytest.mark.release
def test_a_dead_process_costs_at_most_one_finished_step_on_gpus(launch_on_gpus, tmp_path):
    faults = [("updated", "kill", 1), ("start", "kill", 0)]
    assert_at_most_one_step_is_lost(start(launch_on_gpus, tmp_path, "ddp", "cuda", faults, OUTSIDE_HAND_OVER))


def assert_at_most_one_step_is_lost(job):
    assert_same_bits(job)
    assert max(lost_steps(job)) <= 1
    assert lost_steps(job)[-1] == 0, "the rescue completes the checkpoint whose copy was under way"
    assert job.events("overlapped")
    assert 8 in [each["step"] for each in job.log("checkpoint")]


def test_an_announced_shard_that_never_reaches_the_writer_costs_at_most_one_step(launch, tmp_path):
    job = start(launch, tmp_path, "ddp", "cpu", [], DURING_HAND_OVER)
    assert_same_bits(job)
    assert lost_steps(job) in ([0], [1])


STANDBY = """
import math, torch, torch.distributed as dist, rescue_kit
from trainer_kit import emit, set_flag
from perdure.checkpoint_io.saving import cadence, interval, overlap

overlap.LEAST_BYTES, overlap.HOST_SHARE, overlap.has_spare_core = 1024, math.inf, lambda ranks: OVERLAPS
cadence.next_local_intervals = lambda *_: (interval.LocalIntervals(1000, 1), "a test")
FAULTS = [("forward", "kill", 1), ("updated", "kill", 0), ("forward", "raise", 0), ("forward", "kill", 0)]

def strike(round, place):
    where, how, rank = FAULTS[round.index]
    if where == place:
        set_flag(f"there-{round.index}-{round.rank}")
        if rank == round.rank:
            wait_flag(f"there-{round.index}-{1 - rank}", round)
            rescue_kit.strike(round, how)

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    training, saver = rescue_kit.Training(round, "fsdp", torch.device("cpu")), round.checkpointer.saver
    loop = round.steps(**{name: each for name, each in training.state.items() if name not in ("perdure", "loader")},
                       data=training.state["loader"])
    emit("resumed", round, step=loop.step)
    kept = 0
    for step, _ in loop:
        saver.pipeline.overlap.finish()
        steps = [] if saver.pipeline.pending.unfinished() else [each.step for each in saver.standby_shards.kept]
        is_kept = torch.tensor(int(step - 1 in steps))
        dist.all_reduce(is_kept, dist.ReduceOp.MIN)
        kept += int(is_kept)
        loss = training.forward()
        if kept == 4 and round.index < len(FAULTS):
            strike(round, "forward")
        loss.backward()
        training.update()
        if kept == 4 and round.index < len(FAULTS):
            strike(round, "updated")
        emit("updated", round, step=step)
        if kept == 4 and round.index == len(FAULTS):
            break
    digest, reference = training.digest(), rescue_kit.Training(round, "fsdp", torch.device("cpu"))
    for _ in range(loop.step):
        reference.forward().backward()
        reference.update()
    emit("finished", round, digest=digest, reference=reference.digest())

train()
"""


@pytest.mark.release
@pytest.mark.parametrize("overlaps", [False, True])
def test_a_step_that_was_only_staged_survives_the_death_of_its_process(launch, tmp_path, overlaps):
    local = {"non_persistent_local_ckpt_dir": tmp_path / "local", "non_persistent_save_interval": "auto"}
    job = launch(f"OVERLAPS = {overlaps}{STANDBY}", nproc=2, save=tmp_path / "save", **local)
    assert_same_bits(job)
    lost = lost_steps(job)
    assert lost[0] == lost[2] == lost[3] == 0
    assert lost[1] <= 1


FULL_TIER = """
import torch, torch.distributed as dist, rescue_kit
from trainer_kit import emit, set_flag
from perdure.checkpoint_io.saving import cadence, interval

cadence.next_local_intervals = lambda *_: (interval.LocalIntervals(3, 1), "a test")
FULL_ROUNDS = 3

def wait_for(condition):
    until = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < until
        time.sleep(0.005)

def is_last_step(round, step, first, saver):
    '''Choose the worst moments: after the update that follows a write, or a step for trying a failing tier.'''
    if round.index == 0:
        return step == 11
    if round.index < FULL_ROUNDS:
        return step == first + round.index
    is_after_write = torch.tensor(int(saver.pipeline.pending.steps.get(step - 1) == "local"))
    dist.all_reduce(is_after_write, dist.ReduceOp.MIN)
    return bool(is_after_write)

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    training, saver = rescue_kit.Training(round, "fsdp", torch.device("cpu")), round.checkpointer.saver
    entries = {name: each for name, each in training.state.items() if name not in ("perdure", "loader")}
    loop = round.steps(**entries, data=training.state["loader"])
    emit("resumed", round, step=loop.step)
    first, spills = loop.step + 1, saver.pipeline.context.orders.spills
    if (round.index, round.rank) == (FULL_ROUNDS, 0):
        os.unlink(FILLER)
    for step, _ in loop:
        wait_for(lambda: not saver.pipeline.pending.unfinished())  # as with long steps
        if round.index < FULL_ROUNDS and step > 1:
            wait_for(lambda: spills().is_local_failing)
        is_last = is_last_step(round, step, first, saver)
        if is_last and (round.index, round.rank) == (2, 0):
            rescue_kit.strike(round, "raise")
        training.forward().backward()
        training.update()
        emit("updated", round, step=step)
        if is_last and round.index > FULL_ROUNDS:
            break
        if is_last:
            set_flag(f"there-{round.index}-{round.rank}")
            if round.rank == round.index % 2:
                wait_flag(f"there-{round.index}-{1 - round.rank}", round)
                rescue_kit.strike(round, "kill")
    digest, reference = training.digest(), rescue_kit.Training(round, "fsdp", torch.device("cpu"))
    for _ in range(loop.step):
        reference.forward().backward()
        reference.update()
    emit("finished", round, digest=digest, reference=reference.digest())

train()
"""


def test_a_death_costs_one_step_while_the_local_tier_is_full_and_after_it_has_room_again(launch, tmp_path):
    with tmpfs(tmp_path / "disk", "8m") as disk:
        filler = disk / "filler"
        filler.write_bytes(bytes((8 << 20) - 100_000))
        local = {"non_persistent_local_ckpt_dir": disk / "local", "non_persistent_save_interval": "auto"}
        job = launch(f"FILLER = {str(filler)!r}{FULL_TIER}", nproc=2, save=tmp_path / "save", save_interval=16, **local)
        assert_same_bits(job)
    assert lost_steps(job) == [1, 1, 0, 1], job.output()
    kept = {each.name for each in (tmp_path / "save").glob("iter_*")}
    assert kept.isdisjoint({"iter_0000010", "iter_0000011"}), "standby checkpoints do not accumulate"


@pytest.mark.release
def test_a_bucket_takes_the_standby_checkpoints_of_two_nodes(s3, launch, tmp_path):
    with tmpfs(tmp_path / "disk", "8m") as disk:
        filler = disk / "filler"
        filler.write_bytes(bytes((8 << 20) - 100_000))
        local = {"non_persistent_local_ckpt_dir": disk / "local", "non_persistent_save_interval": "auto"}
        source = f"FILLER = {str(filler)!r}{FULL_TIER}"
        job = launch(source, nproc=1, nodes=("n0", "n1"), save=f"{s3.url}/run", save_interval=16, **local)
        assert_same_bits(job)
    assert lost_steps(job) == [1, 1, 0, 1], job.output()
