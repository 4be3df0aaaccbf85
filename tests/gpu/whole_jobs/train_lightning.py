"""Trains the GPT with Lightning in bf16, on two nodes with a GPU each. The script has no code for fault tolerance."""

import lightning.pytorch as pl
import torch
from gpt import build_dataset, build_model, compute_loss
from gpu_kit import own_gpu
from job_kit import OPTIONS, begin, emit, finish, inject_fault
from torch.utils.data import DataLoader


class Gpt(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = build_model()

    def training_step(self, batch, index):
        emit("begins", step=self.global_step + 1)
        inject_fault(self.global_step + 1)
        return compute_loss(self.model, batch[0])

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-4, fused=True)


if __name__ == "__main__":
    begin()
    torch.cuda.set_device(own_gpu())
    pl.seed_everything(0, verbose=False)
    module = Gpt()
    trainer = pl.Trainer(
        accelerator="cuda",
        devices=1,
        num_nodes=2,
        strategy="ddp",
        precision="bf16-mixed",
        max_steps=OPTIONS.steps,
        deterministic=True,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(module, DataLoader(build_dataset(), OPTIONS.batch, shuffle=True, pin_memory=True))
    finish(module)
