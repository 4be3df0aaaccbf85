"""Worker for `step_cost.py`: trains a model that has the modules of a large one, but tiny tensors.

Each event has the main thread's CPU time, without that of the model and the optimizer. Their work grows with the number
of tensors too, and its noise would hide perdure's.
"""

import argparse
import functools
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from events import Events
from torch import nn
from torch.utils.data import DataLoader

WIDTH = 8


class Clock:
    """The main thread's CPU time outside the excluded functions."""

    def __init__(self) -> None:
        self._excluded_s = 0.0

    def read(self) -> float:
        return time.thread_time() - self._excluded_s

    def exclude(self, function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def excluded(*args: Any, **kwargs: Any) -> Any:
            before = self.read()
            result = function(*args, **kwargs)
            self._excluded_s = time.thread_time() - before
            return result

        return excluded


clock = Clock()


def linear() -> nn.Module:
    return nn.Linear(WIDTH, WIDTH, bias=False)


def mlp() -> nn.Module:
    return nn.Sequential(linear(), linear(), linear(), nn.SiLU())


class Layer(nn.Module):
    def __init__(self, experts: int) -> None:
        super().__init__()
        self.attention = nn.ModuleDict({name: linear() for name in "qkvo"})
        self.mlp = nn.ModuleList(mlp() for _ in range(experts)) if experts else mlp()
        self.attention_norm = nn.RMSNorm(WIDTH)
        self.mlp_norm = nn.RMSNorm(WIDTH)


class ConstantGradients(torch.autograd.Function):
    """Gives every parameter a gradient, at almost no cost."""

    @staticmethod
    def forward(context: Any, *weights: torch.Tensor) -> torch.Tensor:
        context.weights = weights
        return torch.ones(())

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return tuple(map(torch.ones_like, context.weights))


class Model(nn.Module):
    def __init__(self, layers: int, *, experts: int = 0) -> None:
        super().__init__()
        self.embedding = nn.Embedding(16, WIDTH)
        self.layers = nn.ModuleList(Layer(experts) for _ in range(layers))
        self.norm = nn.RMSNorm(WIDTH)
        self.head = linear()

    @clock.exclude
    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": ConstantGradients.apply(*self.parameters())}


class ReplayBuffer:
    """168 MB in one NumPy array, of which each step changes one row."""

    def __init__(self) -> None:
        self.rows = np.ones((1_000_000, 42), np.float32)


SHAPES: dict[str, Callable[[], dict[str, Any]]] = {
    "toy": lambda: {"model": Model(1)},
    "llama": lambda: {"model": Model(80)},
    "pretrained": lambda: {"model": Model(80).eval()},
    "moe": lambda: {"model": Model(48, experts=128)},
    "array": lambda: {"model": Model(1), "replay": ReplayBuffer()},
}


def mark(kind: str, **fields: Any) -> None:
    clock.exclude(events.emit)(kind, cpu_s=clock.read(), is_resumed=is_resumed, **fields)


def begin_step(step: int) -> None:
    mark("step", step=step)
    if step == options.fault and not is_resumed:
        fault_flag.touch()
        raise RuntimeError("an injected fault")


def train_step(step: int, batch: dict[str, torch.Tensor]) -> None:
    begin_step(step)
    optimizer.zero_grad()
    model.train()
    model(**batch)["loss"].backward()
    optimizer.step()
    if "replay" in state:
        state["replay"].rows[step] = step


def train_plain() -> None:
    mark("loop")
    for step, batch in enumerate(loader, 1):
        train_step(step, batch)


def train_steps() -> None:
    import perdure

    mark("loop")
    for step, batch in perdure.steps(options.steps, loader=loader, optimizer=optimizer, **state):
        train_step(step, batch)


def train_lists() -> None:
    import perdure

    history: dict[int, list[float]] = {number: [] for number in range(10)}
    labels: list[torch.Tensor] = []
    mark("loop")
    for step, batch in perdure.steps(options.steps, loader=loader, optimizer=optimizer, **state):
        train_step(step, batch)
        labels += [torch.zeros(32)] * (500 if step == 1 else 1)
        for values in history.values():
            values += [0.5] * (100_000 if step == 1 else 1)


def train_epochs() -> None:
    import perdure

    mark("loop")
    for _, batches in perdure.epochs(1, loader=loader, optimizer=optimizer, **state):
        for step, batch in enumerate(batches, 1):
            train_step(step, batch)


def train_huggingface() -> None:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Steps(TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            begin_step(state.global_step + 1)

    arguments = TrainingArguments(
        str(options.events.with_name("output")),
        max_steps=options.steps,
        per_device_train_batch_size=1,
        use_cpu=True,
        disable_tqdm=True,
        save_strategy="no",
        logging_strategy="no",
        max_grad_norm=0,
        report_to=[],
    )
    Trainer.floating_point_ops = clock.exclude(Trainer.floating_point_ops)
    trainer = Trainer(model, arguments, train_dataset=loader.dataset, callbacks=[Steps()], optimizers=(optimizer, None))
    trainer.accelerator.clip_grad_norm_ = clock.exclude(trainer.accelerator.clip_grad_norm_)
    mark("loop")
    trainer.train()


def train_lightning() -> None:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: dict[str, torch.Tensor]) -> torch.Tensor:
            begin_step(self.global_step + 1)
            return self.model(**batch)["loss"]

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return optimizer

    trainer = lightning.Trainer(
        default_root_dir=options.events.parent,
        max_steps=options.steps,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    mark("loop")
    trainer.fit(Module(), loader)


def exclude_torch() -> None:
    """Exclude what torch does for each tensor. perdure's hooks around these functions still count."""
    torch.optim.Optimizer.zero_grad = clock.exclude(torch.optim.Optimizer.zero_grad)
    torch.autograd._engine_run_backward = clock.exclude(torch.autograd._engine_run_backward)
    Model.train = clock.exclude(Model.train)
    Model.zero_grad = clock.exclude(Model.zero_grad)
    update = clock.exclude(torch.optim.Adam.step)

    @functools.wraps(update)
    def step(self: torch.optim.Adam, closure: Callable[[], Any] | None = None) -> Any:
        # Lightning runs the whole step in the closure.
        loss = None if closure is None else closure()
        update(self)
        return loss

    torch.optim.Adam.step = step


LOOPS = {
    "plain": train_plain,
    "steps": train_steps,
    "lists": train_lists,
    "epochs": train_epochs,
    "huggingface": train_huggingface,
    "lightning": train_lightning,
}

if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("shape", choices=SHAPES)
    parser.add_argument("loop", choices=LOOPS)
    parser.add_argument("--events", type=Path, required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--fault", type=int, help="the step that raises an exception once")
    options = parser.parse_args()
    events = Events(options.events)
    fault_flag = options.events.with_name("has-raised")
    is_resumed = fault_flag.exists()
    exclude_torch()
    torch.manual_seed(0)
    state = SHAPES[options.shape]()
    model = state["model"]
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    loader = DataLoader([{"x": torch.tensor(item)} for item in range(options.steps)], shuffle=True)
    LOOPS[options.loop]()
