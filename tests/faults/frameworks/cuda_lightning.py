"""A tiny network under Lightning on GPUs, in fp16 with loss scaling, with no code for fault tolerance."""

import lightning.pytorch as pl
import torch
from framework_kit import OPTIONS, STEPS, begin_round, enter_directory, finish, rank, reach
from torch import nn
from torch.utils.data import DataLoader


class Network(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.LayerNorm(16), nn.Dropout(0.2), nn.Linear(16, 8))

    def configure_model(self):
        if OPTIONS.get("fsdp"):
            torch.distributed.fsdp.fully_shard(self.layers, mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch, index):
        reach("step", self.global_step + 1)
        loss = nn.functional.mse_loss(self.layers(batch), batch)
        self.log("train", loss, on_step=False, on_epoch=True, sync_dist=True)
        return loss

    def validation_step(self, batch, index):
        self.log("validation", nn.functional.mse_loss(self.layers(batch), batch), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.01)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "max", patience=0, factor=0.9)
        return [optimizer], [{"scheduler": plateau, "monitor": "train"}]


enter_directory()
begin_round()
pl.seed_everything(0, verbose=False)
rows = torch.randn(24, 8)
model = Network()
torch.cuda.manual_seed_all(rank())
options = {"strategy": "ddp", "precision": "16-mixed"}
if OPTIONS.get("fsdp"):
    options = {"strategy": pl.strategies.ModelParallelStrategy(2, 1), "precision": "bf16-mixed"}
if OPTIONS.get("fsdp1"):
    options = {"strategy": pl.strategies.FSDPStrategy(state_dict_type=OPTIONS["fsdp1"])}
trainer = pl.Trainer(
    accelerator="cuda",
    devices=2,
    max_steps=STEPS,
    deterministic=True,
    callbacks=[pl.callbacks.ModelCheckpoint("out", every_n_train_steps=10)],
    logger=False,
    enable_progress_bar=False,
    enable_model_summary=False,
    **options,
)
trainer.fit(model, DataLoader(rows, 2, shuffle=True, pin_memory=True), DataLoader(rows[:4], 2))
finish(
    model, trainer.global_step, trainer.lr_scheduler_configs[0].scheduler.best, trainer.precision_plugin.state_dict()
)
