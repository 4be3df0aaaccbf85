"""Two epochs over 96 numbered samples with Hugging Face or Lightning. Each rank records what its steps train on."""

import json
import os

import torch
from framework_kit import OPTIONS, enter_directory, rank
from torch.utils.data import DataLoader, IterableDataset

import perdure

ROWS = [{"ids": number} for number in range(96)]


def record(step, optimizer, ids):
    with open(f"samples-{rank()}", "a") as file:
        print(json.dumps([step, optimizer.param_groups[0]["lr"], ids.tolist()]), file=file)


class Stream(IterableDataset):
    def __iter__(self):
        rows = list(ROWS)
        while rows:
            yield rows.pop(int(torch.randint(len(rows), ())))


def huggingface():
    import transformers

    class Network(torch.nn.Embedding):
        def forward(self, ids):
            record(trainer.state.global_step + 1, trainer.optimizer, ids)
            return {"loss": torch.dropout(super().forward(ids), 0.1, True).square().mean()}

    class OwnSaves(transformers.Trainer):
        def _save_checkpoint(self, *args, **kwargs):
            super()._save_checkpoint(*args, **kwargs)

    enter_directory()
    options = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "num_train_epochs": 2}
    options |= {"use_cpu": True, "save_strategy": "no", "disable_tqdm": True, "learning_rate": 1.0}
    args = transformers.TrainingArguments("out", **options | OPTIONS.get("args", {}))
    kind = OwnSaves if OPTIONS.get("fallback") else transformers.Trainer
    trainer = kind(Network(96, 2), args, train_dataset=Stream() if OPTIONS.get("stream") else ROWS)
    if OPTIONS.get("scheduler"):
        trainer.lr_scheduler = transformers.get_linear_schedule_with_warmup(trainer.create_optimizer(), 0, 48)
    trainer.train()


def lightning():
    import lightning.pytorch as pl

    class Network(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.table = torch.nn.Embedding(96, 2)

        def training_step(self, batch):
            record(self.global_step + 1, self.optimizers(), batch["ids"])
            return self.table(batch["ids"]).square().mean()

        def configure_optimizers(self):
            optimizer, steps = torch.optim.SGD(self.parameters(), 1.0), self.trainer.estimated_stepping_batches
            scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    class OwnSaves(pl.Trainer):
        def save_checkpoint(self, *args, **kwargs):
            super().save_checkpoint(*args, **kwargs)

    enter_directory()
    kind = OwnSaves if OPTIONS.get("fallback") else pl.Trainer
    size = int(os.environ["WORLD_SIZE"])
    trainer = kind(accelerator="cpu", devices=size, max_epochs=2, accumulate_grad_batches=2, barebones=True)
    trainer.fit(Network(), DataLoader(ROWS, 2, shuffle=True))


getattr(perdure, OPTIONS["name"]).resilient(globals()[OPTIONS["name"]])()
