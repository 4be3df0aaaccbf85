"""Trainer for test_replicas.py: a small DDP model on gloo, with an optional bit flip."""

from collections.abc import Iterator
from itertools import islice

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from trainer_kit import emit, wait_flag

import perdure

STEPS = 12
FLIPS_AFTER = 7


def batches(first: int, rank: int) -> Iterator[Tensor]:
    for step in range(first, STEPS + 1):
        yield torch.randn(4, 8, generator=torch.Generator().manual_seed(3 * step + rank))


def train(*, flips: bool) -> None:
    """Train for STEPS steps and record the parameters.

    With `flips`, flip one bit on rank 1 in the function's first round, then wait for the mismatch to be detected.
    """

    @perdure.resilient
    def function(round: perdure.Round) -> None:
        torch.set_num_threads(1)
        dist.init_process_group("gloo")
        torch.manual_seed(0)
        model = DistributedDataParallel(nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8), nn.Dropout(0.5)))
        state = {"model": model.state_dict()}
        start = (round.checkpointer.restore(state) if flips else None) or 0
        emit("entered", round, resumed=start)
        model(torch.zeros(4, 8)).sum().backward()  # DDP changes its reduction order after the first pass
        data, is_first = batches(start + 1, round.rank), start == 0
        for step in range(start + 1, STEPS + 1):
            model.zero_grad()
            torch.manual_seed(3 * step + round.rank)
            for once in round.replayable(step, data, model):
                loss = model(next(once)).square().mean()
                loss.backward()
                round.validate("loss", loss)
            with torch.no_grad():  # importing a torch optimizer takes seconds
                for each in model.parameters():
                    assert each.grad is not None
                    each -= 0.1 * each.grad
                if flips and is_first and (round.rank, step) == (1, FLIPS_AFTER):
                    next(islice(model.parameters(), 2, None)).view(torch.int32)[3, 5] ^= 1
            round.ping(step)
            if flips and step % 3 == 0:
                saving = round.checkpointer.save(step, state)
                assert saving is not None
                assert saving.wait(30), saving.failures
            if flips and is_first and step == 9:
                wait_flag("published", round)
            if flips and is_first and step == 10:
                wait_flag("nothing: the round is to be ended", round)
        emit("trained", round, weights=[each.flatten().tolist() for each in model.parameters()])
        dist.destroy_process_group()

    function()
