"""Generated training states and a trainer that checks the resume invariant on them. Everything follows from a seed."""

import collections
import os
import random
import signal
import threading

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor
from trainer_kit import emit, wait_flag

import perdure

LARGE = (130, 131)
"""Large enough to be written once if several ranks have the same bytes."""
DTYPES = (torch.float32, torch.bfloat16, torch.float64, torch.int64, torch.uint8)
MOMENTS = ("in restore", "before save", "in save", "after save", "while written")
ERRORS = (ValueError, KeyError, ArithmeticError, LookupError)


class Holder:
    """Returns whatever it holds as its state dict."""

    def __init__(self, held):
        self.held = held

    def state_dict(self):
        return {"held": self.held}

    def load_state_dict(self, state):
        self.held = state["held"]


def noise(shape, dtype, *key):
    generator = torch.Generator().manual_seed(random.Random(repr(key)).getrandbits(60))
    return (torch.rand(shape, generator=generator) * 200).to(dtype)


class States:
    """`at(step)` is the state of this rank after `step`; step 0 is what a new process builds."""

    def __init__(self, seed, rank, mesh):
        self.seed, self.rank, self.mesh = seed, rank, mesh

    def at(self, step):
        kinds = [getattr(self, name) for name in sorted(vars(States)) if name.startswith("make_")]
        choice = random.Random(self.seed)
        kinds += choice.choices(kinds, k=4)
        choice.shuffle(kinds)
        state = {}
        for number, make in enumerate(kinds):
            entry = make(random.Random(f"{self.seed}-{number}"), number, step)
            for _ in range(choice.randrange(3)):
                entry = choice.choice([{"inner": entry}, {7: entry, "empty": {}}, [{"first": step}, entry]])
            state[f"{make.__name__}{number}"] = entry
        return state

    def make_replica(self, choice, number, step):
        return noise(choice.choice([LARGE, (3,), (), (0, 4)]), choice.choice(DTYPES), number, step)

    def make_per_rank(self, choice, number, step):
        shape = choice.choice([LARGE, (LARGE[0] + self.rank, LARGE[1]), (2, 2)])
        return noise(shape, choice.choice(DTYPES), number, step, self.rank)

    def make_tensor_parallel(self, choice, number, step):
        return noise(LARGE, torch.float32, number, step, self.rank % 2).t()

    def make_diverging(self, choice, number, step):
        """Equal on all ranks, except for one element in some steps."""
        tensor = noise(LARGE, torch.float32, number, step)
        if step and random.Random(f"{self.seed}-{number}-{step}").random() < 0.6:
            tensor.view(-1)[choice.randrange(tensor.numel())] = -1.0 - self.rank
        return tensor

    def make_tied(self, choice, number, step):
        tensor = noise(LARGE, torch.float32, number, step, choice.choice([0, self.rank]))
        return {"embedding": tensor, "head": tensor}

    def make_values(self, choice, number, step):
        pair = noise((3,), torch.float32, number, step, self.rank), f"rank {self.rank}"
        return {"position": step * 10 + self.rank, "pair": pair, "late": None if not step else {"step": step}}

    def make_dtensor(self, choice, number, step):
        """One or two rows leave some ranks with an empty shard."""
        whole = noise((choice.choice([1, 2, 7]), 5), torch.float32, number, step)
        return distribute_tensor(
            whole, self.mesh, [choice.choice([Shard(0), Shard(1), Replicate()])], src_data_rank=None
        )

    def make_lazy(self, choice, number, step):
        """An object whose state has another structure in every step and on every rank."""
        return Holder(self._anything(random.Random(f"{self.seed}-{number}-{step}-{self.rank}"), 3))

    def make_lazy_dtensor(self, choice, number, step):
        return Holder({0: {"moment": self.make_dtensor(choice, number, step)}} if step else {})

    def _anything(self, choice, depth):
        kind = choice.randrange(6 if depth else 3)
        if kind == 0:
            return choice.choice([None, 1.5, "text", [1, 2], (), b"bytes"])
        if kind < 3:
            return noise(choice.choice([LARGE, (2,), (3,), ()]), choice.choice(DTYPES), choice.random())
        if kind == 3:
            return [self._anything(choice, depth - 1) for _ in range(choice.randrange(3))]
        keys = choice.sample(["a", "b", 0, 1, (2, 3)], choice.randrange(4))
        return choice.choice([dict, collections.OrderedDict])((key, self._anything(choice, depth - 1)) for key in keys)


def difference(found, wanted, name="state"):
    """Describe the first difference in type, structure or bits; empty if there is none."""
    if type(found) is not type(wanted):
        return f"{name} is a {type(found).__name__}, not a {type(wanted).__name__}"
    if isinstance(wanted, Holder):
        return difference(found.held, wanted.held, name)
    if isinstance(wanted, DTensor):
        same = (found.placements, found.device_mesh) == (wanted.placements, wanted.device_mesh)
        return difference(found.to_local(), wanted.to_local(), name) if same else f"{name} has other placements"
    if isinstance(wanted, torch.Tensor):
        return "" if found.dtype == wanted.dtype and torch.equal(found, wanted) else f"{name} has other data"
    if isinstance(wanted, dict | list | tuple):
        keys, own = (list(each) if isinstance(each, dict) else [*range(len(each))] for each in (wanted, found))
        if keys != own:
            return f"{name} has the keys {own}, not {keys}"
        return next(filter(None, (difference(found[key], wanted[key], f"{name}.{key}") for key in keys)), "")
    return "" if found == wanted else f"{name} is {found!r}, not {wanted!r}"


def train(seed, steps, faults, hold=False):
    """Restore, compare with what was saved, and save in every step. The first `faults` rounds each end in a fault."""

    @perdure.resilient
    def function(round):
        dist.init_process_group("gloo")
        states = States(seed, round.rank, init_device_mesh("cpu", (round.world_size,)))
        choice = random.Random(f"{seed}-{round.index}")
        # The first fault waits for a complete checkpoint, so that every later round has something to restore.
        moment = choice.choice(MOMENTS) if round.index else "when written"
        victim, delay_s, after = choice.randrange(round.world_size), choice.random() / 50, choice.randint(1, 2)
        error = choice.choice([None, ERRORS[round.index % len(ERRORS)]])
        if round.index % 3 == 2:  # three SIGKILLs in a row without progress would end the job as a crash loop
            moment, error = choice.choice(["before save", "after save"]), ERRORS[round.index % len(ERRORS)]
        due = (round.resume.step if round.resume else 0) + after

        def fault(now, step=None):
            if round.index >= faults or (now, round.rank) != (moment, victim) or step not in (None, due):
                return
            if now in ("in restore", "in save", "while written"):
                threading.Timer(delay_s, os.kill, (os.getpid(), signal.SIGKILL)).start()
            elif error is not None:
                raise error("on purpose")
            else:
                os.kill(os.getpid(), signal.SIGKILL)

        state = states.at(0)
        fault("in restore")
        start = round.checkpointer.restore(state) or 0
        emit("resumed", round, step=start, wrong=difference(state, states.at(start)))
        for step in range(start + 1, steps + 1):
            state = states.at(step)
            round.ping(step)
            fault("before save", step)
            fault("in save", step)
            saving = round.checkpointer.save(step, state)
            fault("after save", step)
            fault("while written", step)
            if not round.index and saving is not None:
                saving.wait(120)
            dist.barrier()
            fault("when written", step)
        if hold:
            emit("holding", round)
            wait_flag("release", round)

    function()
