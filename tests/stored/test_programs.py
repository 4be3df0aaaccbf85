"""The programs in the latest release's manual survive an exception and a kill, and end with plain torch's weights.

A prelude injects the faults through the libraries that a program calls, so the program's text stays as it was.
"""

from itertools import count, islice
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

from perdure import checkpoint_io

from ..suites import in_release

pytestmark = pytest.mark.fault

PROGRAMS = Path(__file__).parent / "programs"
PRELUDE = """
def _prepare():
    import os, signal, sys, torch

    def inject_fault():
        if os.environ["RANK"] != "0":
            return
        with open("calls", "a") as file:
            file.write(".")
        if os.path.getsize("calls") == 25:
            raise OSError("injected")
        if os.path.getsize("calls") == 55:
            os.kill(os.getpid(), signal.SIGKILL)

    def square(tensor, original=torch.Tensor.square):
        if sys._getframe(1).f_globals is globals():
            inject_fault()
        return original(tensor)

    torch.Tensor.square = square
    torch.manual_seed(0)

_prepare()
"""


@pytest.fixture
def run_program(launch, tmp_path):
    """Return a function that runs a program through the faults, and fills `state` from the checkpoint of `step`."""

    def run(name, step, state, **options):
        source = (PROGRAMS / f"{name}.txt").read_text()
        save = tmp_path / "checkpoints"
        job = launch(source, head=PRELUDE, env={"CUDA_VISIBLE_DEVICES": ""}, save=save, async_save=False, **options)
        assert job.wait_end(600) == 0, job.output()
        assert len(job.log("recovered")) == 2, job.output()
        assert (job.folder / "calls").stat().st_size < step + 25, "the program has started over"
        checkpoint_io.load(save / f"iter_{step:07}", state)

    return run


def batches_of_all_ranks(dataset, ranks):
    for epoch in count():
        if ranks == 1:
            yield from zip(DataLoader(dataset, 32, shuffle=True))
            continue
        samplers = [DistributedSampler(dataset, ranks, rank) for rank in range(ranks)]
        for sampler in samplers:
            sampler.set_epoch(epoch)
        yield from zip(*(DataLoader(dataset, 32, sampler=sampler) for sampler in samplers), strict=True)


def trained_without_perdure(ranks, steps):
    torch.manual_seed(0)
    dataset = torch.randn(1024, 8)
    model = torch.nn.Linear(8, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    for batches in islice(batches_of_all_ranks(dataset, ranks), steps):
        optimizer.zero_grad()
        for batch in batches:
            (model(batch).square().mean() / ranks).backward()
        optimizer.step()
    return model


@pytest.mark.parametrize(
    ("name", "ranks", "steps", "is_stopped"),
    [
        ("readme", 1, 100, True),
        ("trainer", 2, 100, True),
        in_release("readme", 1, 3200, False),
        in_release("trainer", 2, 1000, False),
    ],
)
@pytest.mark.filterwarnings("ignore:perdure.*not restored")
def test_a_program_with_perdures_loop(run_program, name, ranks, steps, is_stopped):
    model = torch.nn.Linear(8, 1)
    saved = model if ranks == 1 else torch.nn.ModuleDict({"module": model})
    exit_interval = steps if is_stopped else None
    run_program(name, steps, {"model": saved}, nproc=ranks, save_interval=20, exit_interval=exit_interval)
    expected = trained_without_perdure(ranks, steps)
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=0)
