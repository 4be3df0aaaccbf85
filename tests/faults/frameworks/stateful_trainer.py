"""A subclass of Hugging Face's `Trainer`, a callback and a collator that keep state without any state dict.

An epoch has 4 steps.
"""

import copy
import os
import signal
import time
from pathlib import Path

import torch
import transformers
from framework_kit import OPTIONS, enter_directory, finish, reach

import perdure


class Net(torch.nn.Sequential):
    def forward(self, x, return_loss=True):
        return {"loss": super().forward(x).square().mean()}


class Collator:
    def __init__(self):
        self.scale = 1.0
        self.calls = 0

    def __call__(self, rows):
        self.calls += not OPTIONS.get("workers")
        return {"x": torch.stack([row["x"] for row in rows]) * self.scale + self.calls / 100}


class Distilling(transformers.Trainer):
    factor = 1.0

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.teacher = copy.deepcopy(self.model).requires_grad_(False)
        self.losses = []

    def compute_loss(self, model, inputs, **kwargs):
        self.factor *= 0.9
        loss = self.factor * (super().compute_loss(model, inputs, **kwargs) - self.teacher(**inputs)["loss"] / 2).abs()
        self.losses.append(loss.item())
        return loss * (1 + sum(self.losses))


class Schedule(transformers.TrainerCallback):
    def __init__(self):
        self.trainer = None
        self.epochs = 0
        self.saves = 0
        self.is_signaled = False
        signal.signal(signal.SIGWINCH, self.note_signal)

    def note_signal(self, *arguments):
        self.is_signaled = True

    def on_train_begin(self, args, state, control, model, **kwargs):
        self.deadline = time.monotonic() + 1000.5
        self.expected_deadline = str(self.deadline)
        self.last_step = state.max_steps
        self.steps = 0
        model[0].requires_grad_(False)

    def on_epoch_begin(self, args, state, control, **kwargs):
        self.epochs += 1

    def on_pre_optimizer_step(self, args, state, control, **kwargs):
        reach("step", state.global_step + 1)

    def on_step_end(self, args, state, control, model, **kwargs):
        if str(self.deadline) != self.expected_deadline or self.last_step != state.max_steps:
            Path("stale").touch()
        if self.is_signaled:
            Path("stale").touch()
        if state.global_step == 7 == state.max_steps:
            self.note_signal()
        self.steps += 1
        model[0].requires_grad_(self.steps > 2)
        self.trainer.data_collator.scale = 1 + (self.steps + self.epochs + self.saves) / 10
        for average, weight in zip(self.trainer.teacher.parameters(), model.parameters(), strict=True):
            average.lerp_(weight.detach(), 0.1)

    def on_save(self, args, state, control, **kwargs):
        if state.global_step % 5 == 0:
            self.saves += 1


@perdure.huggingface.resilient(rescue=OPTIONS.get("rescue", True))
def main():
    enter_directory()
    model = Net(torch.nn.Linear(4, 4), torch.nn.Dropout(0.2), torch.nn.Linear(4, 4))
    rows = [{"x": x} for x in torch.randn(8 * int(os.environ["WORLD_SIZE"]), 4)]
    options = {"per_device_train_batch_size": 2, "learning_rate": 0.01, "lr_scheduler_type": "constant"}
    options |= {"max_steps": OPTIONS.get("steps", 14), "save_steps": 5, "ddp_find_unused_parameters": True}
    options["dataloader_num_workers"] = OPTIONS.get("workers", 0)
    args = transformers.TrainingArguments("out", use_cpu=True, ddp_backend="gloo", disable_tqdm=True, **options)
    schedule = Schedule()
    schedule.trainer = Distilling(model, args, Collator(), rows, callbacks=[schedule])
    schedule.trainer.train()
    reach("end", 0)
    finish(model, schedule.steps, schedule.saves, len(schedule.trainer.losses))


transformers.set_seed(0)
main()
