"""A small transformer under Lightning, with DDP."""

import lightning
import steps
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader

import perdure


class Network(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(*(nn.TransformerEncoderLayer(128, 2, 512, batch_first=True) for _ in range(2)))

    def training_step(self, batch, index):
        return (self.layers(batch) - batch).square().mean()

    def on_train_batch_end(self, *args):
        steps.finished(self.global_step)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


@perdure.lightning.resilient
def main():
    torch.manual_seed(0)
    loader = DataLoader(torch.randn(1, 64, 128).expand(4096, -1, -1), batch_size=8, shuffle=True)
    saving = ModelCheckpoint(steps.FOLDER, every_n_train_steps=steps.SAVE_EVERY, save_top_k=0, save_last=True)
    quiet = {"logger": False, "enable_progress_bar": False, "default_root_dir": steps.FOLDER}
    trainer = lightning.Trainer(accelerator="cpu", devices=2, max_steps=steps.FOREVER, callbacks=[saving], **quiet)
    trainer.fit(Network(), loader, ckpt_path="last")


main()
