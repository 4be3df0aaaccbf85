"""A trainer that marks its updates, and fails at chosen places or at random moments. Ranks import it; tests do not.

The model has dropout and batch norm, and each rank has its own generators and data. After the last fault, the ranks
train again from the first step, and report the digests of both runs.
"""

import hashlib
import os
import random
import signal
import threading
import time
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler
from trainer_kit import emit, has_flag, set_flag, wait_flag

import perdure
from perdure.checkpoint_io.saving import rescue
from perdure.tests.steady import stretch_limits
from perdure.worker_runtime.rank.rescue import state_backups
from perdure.worker_runtime.rank.rescue.transfers import await_backup
from perdure.worker_runtime.rank.vote import vote

WIDTH = 160
"""Makes the weight matrices too large to be copied in each step."""
STEPS_OF_A_ROUND = 3


class Seen(dict):
    """The trainer's own values, in a wrapper that also holds the model."""

    def __init__(self, model):
        super().__init__(batches=0)
        self.model = model

    def state_dict(self):
        return dict(self)

    def load_state_dict(self, state):
        self.update(state)


class Training:
    inside = staticmethod(lambda seen: None)

    def __init__(self, round, kind, device):
        torch.manual_seed(0)
        layers = [nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH), nn.Dropout(0.1), nn.Linear(WIDTH, WIDTH)]
        self.model, self.device = nn.Sequential(*layers).to(device), device
        samples = torch.randn(80, WIDTH)
        if kind == "ddp":
            self.model = nn.parallel.DistributedDataParallel(self.model)
        else:
            from torch.distributed.fsdp import fully_shard

            shape, names = ((2, round.world_size // 2), ("r", "s")) if kind == "hsdp" else ((round.world_size,), ("s",))
            fully_shard(self.model, mesh=dist.init_device_mesh(device.type, shape, mesh_dim_names=names))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.999)
        loader = perdure.ResumableLoader(DataLoader(samples, 4, sampler=DistributedSampler(samples)))
        torch.manual_seed(100 + round.rank)
        self.state = perdure.exact_state(
            model=self.model, optimizer=self.optimizer, scheduler=self.scheduler, loader=loader, seen=Seen(self.model)
        )
        self.data = loader.cycle()

    def forward(self):
        self.optimizer.zero_grad()
        return self.model(next(self.data).to(self.device)).square().mean()

    def update(self):
        self.optimizer.step()
        self.scheduler.step()
        self.state["seen"]["batches"] += 1
        self.inside(self.state["seen"])

    def digest(self):
        tensors = [*self.model.parameters(), *self.model.buffers(), torch.rand(4)]
        local = (each.to_local() if hasattr(each, "to_local") else each for each in tensors)
        data = b"".join(each.detach().cpu().clone().numpy().tobytes() for each in local)
        return hashlib.sha1(data + repr(self.state["seen"]).encode()).hexdigest()


def strike(round, how):
    emit("strikes", round, how=how)
    if how == "kill":
        await_backup()
        os.kill(os.getpid(), signal.SIGKILL)
    elif how == "node":
        wait_flag("never", round)  # the test ends the agent
    elif how == "raise":
        raise ValueError(f"planned for round {round.index}")
    elif how == "device":
        torch._assert_async(torch.zeros(1, device="cuda"))
        torch.cuda.synchronize()
    else:
        with round.section("stall"):
            time.sleep(1000)


class Faults:
    """The faults of one round, each as (place, how, rank)."""

    current = None

    def __init__(self, round, faults, step):
        self.round, self.faults, self.step, self.is_armed = round, faults, step, False
        Faults.current = self
        if any(how == "random" for _, how, _ in faults):
            # A random kill may prevent the rescue. Pass all earlier rounds, or the job would end for lack of progress.
            while has_flag(f"reached-{self.step - 2}"):
                self.step += 1

    def at(self, place):
        for where, how, rank in self.faults if self.is_armed else ():
            if (where, rank) != (place, self.round.rank):
                continue
            if how == "random":
                delay_s = random.Random(self.round.index).uniform(0, 2 * (time.monotonic() - self.began))
                threading.Timer(delay_s, os.kill, (os.getpid(), signal.SIGKILL)).start()
            elif how == "late":  # let the other ranks pass the barrier, and fail before this rank notices that it has
                for other in set(range(self.round.world_size)) - {rank}:
                    wait_flag(f"updated-{self.round.index}-{other}")
                raise RuntimeError("Connection reset by peer")
            else:
                for other in (
                    range(self.round.world_size) if place == "evaluation" else ()
                ):  # none is still at the barrier
                    wait_flag(f"updated-{self.round.index}-{other}")
                victims = [other for there, _, other in self.faults if there == place]
                with self.round.atomic() if len(victims) > 1 else nullcontext():  # no fault may prevent another
                    set_flag(f"at-{place}-{self.round.index}-{rank}")
                    for other in victims:
                        wait_flag(f"at-{place}-{self.round.index}-{other}")
                    strike(self.round, how)


def _with_places(function, before, after=None):
    def call(*args, **kwargs):
        Faults.current.at(before)
        result = function(*args, **kwargs)
        Faults.current.at(after)
        return result

    return call


def _nothing(*arguments):
    pass


def run(kind, plans, *, steps=None, device="cpu", begin=_nothing, change=_nothing, inside=_nothing, end=_nothing):
    """Train under perdure.

    plans: each round's faults, which occur in its third step.
    begin, inside, change, end: called before a step, in its update, after its update, and after its save.
    """
    Training.inside = staticmethod(inside)
    state_backups.BackupExchange.send = _with_places(state_backups.BackupExchange.send, "capsule", "sent")
    stretch_limits()
    vote.maximum = _with_places(vote.maximum, "barrier", "passed")
    rescue.RescueWriter.write = _with_places(rescue.RescueWriter.write, "rescue")

    @perdure.resilient
    def train(round):
        emit("entered", round)
        where = torch.device("cpu")
        if device == "cuda":
            from gpu_kit import own_gpu  # only the jobs on GPUs have its directory in their path

            where = own_gpu()
            torch.cuda.set_device(where)
        dist.init_process_group("gloo" if device == "cpu" else "nccl")
        training = Training(round, kind, where)
        step = round.checkpointer.restore(training.state) or 0
        emit("resumed", round, step=step)
        faults = Faults(round, plans[round.index] if round.index < len(plans) else (), step + STEPS_OF_A_ROUND)
        while faults.faults or step < (steps or faults.step):
            step += 1
            begin(training, step)
            _step(round, training, faults, step)
            change(training, step)
            round.ping(step)
            if round.checkpointer.due(step):
                round.checkpointer.save(step, training.state)
            end(training, step)
        digest, reference = training.digest(), Training(round, kind, where)
        for each in range(1, step + 1):
            reference.forward().backward()
            reference.update()
            change(reference, each)
            end(reference, each)
            round.ping(step)
        emit("finished", round, step=step, digest=digest, reference=reference.digest())

    train()


def _step(round, training, faults, step):
    emit("boundary", round, step=step - 1)
    faults.at("next")
    faults.is_armed = step == faults.step
    faults.at("start")
    faults.began = time.monotonic()
    loss = training.forward()
    faults.at("forward")
    loss.backward()
    faults.at("backward")
    if faults.is_armed and ("backward", "nan", None) in faults.faults:
        next(training.model.parameters()).grad.fill_(torch.nan)
    set_flag(f"reached-{step}")
    with round.update(step, training.state):
        faults.at("update")
        training.update()
    emit("updated", round, step=step)
    if faults.is_armed:
        set_flag(f"updated-{round.index}-{round.rank}")
    faults.at("updated")
