"""Hugging Face's `Trainer` with loader workers."""

import torch
from framework_kit import enter_directory, finish, reach
from rows import Rows, layers
from transformers import Trainer, TrainerCallback, TrainingArguments, set_seed


class Network(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = layers()

    def forward(self, x):
        return {"loss": self.layers(x).square().mean()}


class Faults(TrainerCallback):
    def on_step_begin(self, args, state, control, **kwargs):
        reach("step", state.global_step + 1)


if __name__ == "__main__":
    enter_directory()
    set_seed(0)
    arguments = TrainingArguments(
        "out",
        use_cpu=True,
        num_train_epochs=2,
        per_device_train_batch_size=2,
        dataloader_num_workers=1,
        disable_tqdm=True,
        report_to="none",
    )
    model = Network()
    Trainer(model, arguments, train_dataset=Rows(), callbacks=[Faults]).train()
    finish(model, draws=False)
