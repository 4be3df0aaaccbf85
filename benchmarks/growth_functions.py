"""The workloads of `growth.py` for the public functions that also work without a job."""

import math
from collections.abc import Callable, Iterator
from typing import Any

import torch
from growth_commands import run_command
from growth_stopwatch import Stopwatch, Workload
from torch import nn
from torch.utils.data import DataLoader

import perdure
from perdure import checkpoint_io
from perdure.integrations.megatron.rerun_state_machine import RerunDataIterator, RerunMode, RerunStateMachine
from perdure.worker_runtime.rank.entry import unsupervised_round

WIDTH = 4


def trained(parameters: int) -> dict[str, Any]:
    """Return a model with so many tiny parameters, and its optimizer after one step."""
    model = nn.Sequential(*(nn.LayerNorm(WIDTH) for _ in range(parameters // 2)))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    give_gradients(model)
    optimizer.step()
    return {"model": model, "optimizer": optimizer}


def give_gradients(model: nn.Module) -> None:
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)


# ---- checkpoints ----------------------------------------------------------------------------------------------

State = Callable[[int], dict[str, Any]]


def tensors(count: int) -> dict[str, Any]:
    return {"model": {f"layers.{number}.weight": torch.ones(WIDTH) for number in range(count)}}


def megabytes(count: int) -> dict[str, Any]:
    return {"model": {"weight": torch.ones(count, 250_000)}}


def numbers(count: int) -> dict[str, Any]:
    return {"counts": {f"sample{number}": number for number in range(count)}}


def groups(count: int) -> dict[str, Any]:
    """Each parameter has its own group, as for a learning rate that decays by layer."""
    model = nn.ParameterList(torch.ones(WIDTH) for _ in range(count))
    optimizer = torch.optim.SGD([{"params": [parameter]} for parameter in model.parameters()], momentum=0.9)
    give_gradients(model)
    optimizer.step()
    return {"model": model, "optimizer": optimizer}


def saving(state_of: State) -> Workload:
    def workload(size: int, stopwatch: Stopwatch) -> None:
        state = state_of(size)
        with stopwatch:
            checkpoint_io.save(state, checkpoint_id=stopwatch.folder / "saved")

    return workload


def loading(state_of: State) -> Workload:
    def workload(size: int, stopwatch: Stopwatch) -> None:
        state = state_of(size)
        checkpoint_io.save(state, checkpoint_id=stopwatch.folder / "saved")
        with stopwatch:
            checkpoint_io.load(stopwatch.folder / "saved", state)

    return workload


def read_back(count: int, stopwatch: Stopwatch) -> None:
    checkpoint_io.save(tensors(count), checkpoint_id=stopwatch.folder / "saved")
    with stopwatch:
        checkpoint_io.read_back(stopwatch.folder / "saved")


def export(count: int, stopwatch: Stopwatch) -> None:
    save = stopwatch.folder / "saved"
    checkpoint_io.save(tensors(count), checkpoint_id=save)
    run_command(stopwatch, "checkpoints", "export", f"--save={save}", stopwatch.folder / "exported")


def exact_state(parameters: int, stopwatch: Stopwatch) -> None:
    entries = trained(parameters)
    with stopwatch:
        perdure.exact_state(**entries)


def exact_attributes(layers: int, stopwatch: Stopwatch) -> None:
    """Each layer has an attribute that changes, and that its state dict lacks."""
    model: Any = nn.Sequential(*(nn.Dropout(0.5) for _ in range(layers)))
    with stopwatch:
        state = perdure.exact_state(model=model)
        for layer in model:
            layer.p = 0.25
        checkpoint_io.save(state, checkpoint_id=stopwatch.folder / "saved")
        model[-1].p = 0.0
        checkpoint_io.load(stopwatch.folder / "saved", state)
    assert model[-1].p == 0.25, "the attribute was not restored"


# ---- data -----------------------------------------------------------------------------------------------------


class Stream(torch.utils.data.IterableDataset[int]):
    def __init__(self, samples: int) -> None:
        self.samples = samples

    def __iter__(self) -> Iterator[int]:
        return iter(range(self.samples))


def _loader(samples: int) -> DataLoader[Any]:
    dataset: Any = range(samples)
    return DataLoader(dataset, batch_size=8, shuffle=True)


def iterate_and_save(samples: int, stopwatch: Stopwatch) -> None:
    loader = perdure.ResumableLoader(_loader(samples))
    with stopwatch:
        for _ in loader:
            loader.state_dict()


def cycle_and_save(epochs: int, stopwatch: Stopwatch) -> None:
    loader = perdure.ResumableLoader(_loader(16))
    with stopwatch:
        for _ in zip(range(2 * epochs), loader.cycle(), strict=False):
            loader.state_dict()


def resuming(loader_of: Callable[[int], DataLoader[Any]]) -> Workload:
    def workload(samples: int, stopwatch: Stopwatch) -> None:
        loader = perdure.ResumableLoader(loader_of(samples))
        batches = iter(loader)
        for _ in range(samples // 16):
            next(batches)
        state = loader.state_dict()
        with stopwatch:
            resumed = perdure.ResumableLoader(loader_of(samples))
            resumed.load_state_dict(state)
            next(iter(resumed))

    return workload


resume_sampler = resuming(_loader)
resume_stream = resuming(lambda samples: DataLoader(Stream(samples), batch_size=8))


def see_samples(batches: int, stopwatch: Stopwatch) -> None:
    seen = perdure.SeenSamples()
    with stopwatch:
        for number in range(batches):
            seen.add(range(64 * number, 64 * number + 64))
        seen.load_state_dict(seen.state_dict())


def run_steps(steps: int, stopwatch: Stopwatch) -> None:
    entries = trained(2)
    with stopwatch:
        for _ in unsupervised_round().steps(steps, loader=_loader(64), **entries):
            entries["optimizer"].step()


def run_epochs(epochs: int, stopwatch: Stopwatch) -> None:
    entries = trained(2)
    with stopwatch:
        for _, loader in unsupervised_round().epochs(epochs, loader=_loader(16), **entries):
            for _ in loader:
                entries["optimizer"].step()


# ---- checks of results ----------------------------------------------------------------------------------------


def update_rms(parameters: int, stopwatch: Stopwatch) -> None:
    optimizer = trained(parameters)["optimizer"]
    with stopwatch:
        perdure.update_rms(optimizer)


def probe_determinism(parameters: int, stopwatch: Stopwatch) -> None:
    """The step is not deterministic, so the probe also traces its operations."""
    model = trained(parameters)["model"]
    model.zero_grad()
    generator = torch.Generator()
    with stopwatch:
        perdure.determinism_probe(lambda: model(torch.rand(WIDTH, generator=generator))[0].backward(), model, runs=2)


def _check_steps(stopwatch: Stopwatch, *, steps: int, parameters: int, checks: int) -> None:
    model = trained(parameters)["model"]
    model.zero_grad()
    round = unsupervised_round()
    data = iter(range(steps))
    with stopwatch:
        for step in range(1, steps + 1):
            for batches in round.replayable(step, data, model):
                next(batches)
                for number in range(checks):
                    round.validate(f"check {number}", torch.ones(()), spikes=True)


def check_steps(steps: int, stopwatch: Stopwatch) -> None:
    _check_steps(stopwatch, steps=steps, parameters=2, checks=1)


def check_model(parameters: int, stopwatch: Stopwatch) -> None:
    _check_steps(stopwatch, steps=5, parameters=parameters, checks=1)


def check_values(checks: int, stopwatch: Stopwatch) -> None:
    _check_steps(stopwatch, steps=5, parameters=2, checks=checks)


def check_microbatches(microbatches: int, stopwatch: Stopwatch) -> None:
    checker = perdure.StepChecker()
    batches = checker.record(iter(torch.ones(microbatches, WIDTH)))
    with stopwatch:
        for _ in checker.runs(1, [batches], twice=True):
            for _ in range(microbatches):
                checker.validate("loss", next(batches).sum(), math.isnan)


def rerun_microbatches(microbatches: int, stopwatch: Stopwatch) -> None:
    machine = RerunStateMachine(mode=RerunMode.VALIDATE_RESULTS)
    batches = RerunDataIterator(iter(torch.ones(2 * microbatches, WIDTH)))
    with stopwatch:
        for _ in range(2):
            while machine.should_run_forward_backward(batches):
                for _ in range(microbatches):
                    machine.validate_result(next(batches).sum(), torch.isnan, "loss")
