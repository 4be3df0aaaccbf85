"""Trainer for test_results.py: a small DDP model on gloo, with injected silent data corruption."""

import os
from collections.abc import Callable, Iterator

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from trainer_kit import emit

import perdure
from perdure.integrations.megatron import rerun_state_machine as rerun

Spoil = Callable[[perdure.Round, int, int], bool]
"""Takes the round, the step and the run count of that step. Returns whether to corrupt the result."""

STEPS, BESIDE = 12, 7
SLOT = os.environ["PERDURE_SLOT"]


def batches() -> Iterator[Tensor]:
    dice = torch.Generator().manual_seed(0)
    while True:
        yield torch.randn(4, 8, generator=dice)


def megatron_runs(step: int, data: rerun.RerunDataIterator) -> Iterator[Iterator[Tensor]]:
    machine = rerun.get_rerun_state_machine()
    machine.current_iteration = step - 1
    while machine.should_run_forward_backward(data):
        yield data
    assert machine.should_checkpoint_and_exit() == (False, False, 0), "the controller decides whether to exit"


def train(spoil: Spoil, *, megatron: bool = False, flip: bool = False) -> None:
    """Train for STEPS steps and record the exact parameters.

    With `megatron`, use Megatron's rerun loop; rank 1 then also rejects a harmless value in step BESIDE. With `flip`,
    corruption flips a different bit of this rank's gradient in each run; otherwise it makes the loss NaN.
    """
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[int(SLOT[1]) % len(cores)]})  # simulates one device per agent

    @perdure.resilient
    def function(round: perdure.Round) -> None:
        emit("entered", round)
        torch.set_num_threads(1)
        dist.init_process_group("gloo")
        torch.manual_seed(0)
        inner = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Dropout(0.5), nn.Linear(8, 1))
        model = DistributedDataParallel(inner)
        data, wrapped = batches(), rerun.RerunDataIterator(batches())
        rerun.initialize_rerun_state_machine(mode=rerun.RerunMode.VALIDATE_RESULTS)
        flipped = 0
        """Mask of the bit to flip in the current run."""

        def change(gradient: Tensor) -> Tensor:
            gradient = gradient.clone()
            gradient.view(torch.int32)[0, 0] ^= flipped
            return gradient

        inner[0].weight.register_hook(change)
        for step in range(1, STEPS + 1):
            again = megatron_runs(step, wrapped) if megatron else round.replayable(step, data, model)
            for runs, once in enumerate(again, 1):
                model.zero_grad()
                loss = model(next(once)).square().mean()
                is_wrong = spoil(round, step, runs)
                flipped = 1 << runs if flip and is_wrong else 0
                if is_wrong and not flip:
                    loss = loss * float("nan")
                loss.backward()
                if megatron:
                    machine = rerun.get_rerun_state_machine()
                    machine.validate_result(loss, torch.isnan, message="loss")
                    size = torch.tensor(700.0 if (step, round.rank) == (BESIDE, 1) else 1.0)
                    machine.validate_result(size, lambda value: value > 100, message="size", fatal=False)
                else:
                    round.validate("loss", loss)
                loss /= 2  # trainers scale the loss in place
            with torch.no_grad():  # importing a torch optimizer takes seconds
                for each in model.parameters():
                    assert each.grad is not None
                    each -= 0.1 * each.grad
                    each.grad = None
            round.ping(step)
        weights = [value for each in model.state_dict().values() for value in each.double().flatten().tolist()]
        emit("trained", round, weights=weights)
        dist.destroy_process_group()

    function()
