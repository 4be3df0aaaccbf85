"""A script for Hugging Face's `Trainer` that leaves its precision and its parallelism to `accelerate launch`."""

import os
from pathlib import Path

import accelerate
import torch
import trainer_site.sitecustomize  # noqa: F401  # the stub drivers have a sitecustomize of their own
import transformers


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 4)

    def forward(self, x):
        y = self.layer(x)
        if trainer.is_world_process_zero():
            Path("setup").write_text(f"{y.dtype} {type(trainer.model_wrapped).__name__}")
        return {"loss": y.float().square().mean()}


options = {"max_steps": 8, "per_device_train_batch_size": 2, "optim": "adamw_torch", "save_strategy": "no"}
if "ACCELERATE_USE_DEEPSPEED" in os.environ:
    import deepspeed_on_cpu  # noqa: F401

    accelerate.PartialState(backend="gloo")
    options["accelerator_config"] = {"use_configured_state": True}
transformers.set_seed(0)
args = transformers.TrainingArguments("out", disable_tqdm=True, report_to="none", **options)
trainer = transformers.Trainer(Net(), args, train_dataset=[{"x": x} for x in torch.randn(24, 4)])
trainer.train()
