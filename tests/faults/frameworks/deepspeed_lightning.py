"""A tiny network under Lightning's `DeepSpeedStrategy` on CPUs. An epoch has 6 steps of two batches."""

import deepspeed_on_cpu  # noqa: F401
import lightning.pytorch as pl
import torch
from framework_kit import OPTIONS, enter_directory, finish, rank, reach
from torch import nn
from torch.utils.data import DataLoader


class Network(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.2), nn.Linear(16, 8))

    def training_step(self, batch, index):
        if not index % 2:
            reach("step", self.global_step + 1)
        return nn.functional.mse_loss(self.layers(batch), batch)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.01)
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, total_iters=self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


enter_directory()
pl.strategies.deepspeed.CUDAAccelerator = pl.accelerators.CPUAccelerator  # the strategy refuses any other
pl.strategies.deepspeed._validate_device_index_selection = lambda devices: None
pl.strategies.DeepSpeedStrategy.root_device = torch.device("cpu", 0)  # DeepSpeed needs an index
pl.seed_everything(0, verbose=False)
rows = torch.randn(48, 8)
model = Network()
strategy = pl.strategies.DeepSpeedStrategy(stage=OPTIONS["stage"], reduce_bucket_size=1000, allgather_bucket_size=1000)
trainer = pl.Trainer(
    accelerator="cpu", devices=2, strategy=strategy, max_epochs=3, accumulate_grad_batches=2, logger=False
)
model.on_train_start = lambda: torch.manual_seed(rank())
trainer.fit(model, DataLoader(rows, 2, shuffle=True))
finish(model, trainer.global_step)
