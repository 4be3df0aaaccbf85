"""A LightningCLI program that does not know its launcher. Its second epoch of five is the best one."""

import os
from pathlib import Path

import lightning
import torch
from framework_kit import finish, reach
from lightning.pytorch.cli import LightningCLI
from torch.utils.data import DataLoader

RANKS = int(os.environ["WORLD_SIZE"])


class Network(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1))

    def training_step(self, batch):
        reach("step", self.global_step + 1)
        return self.layers(batch).square().mean()

    def validation_step(self, batch):
        self.log("score", [3.0, 1.0, 2.0, 4.0, 5.0][self.current_epoch], sync_dist=True)

    def train_dataloader(self):
        return DataLoader(torch.arange(32.0 * RANKS).view(-1, 4) / 64, 2, shuffle=True)

    def val_dataloader(self):
        return DataLoader(torch.zeros(4, 4), 2)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)


if __name__ == "__main__":
    os.chdir(os.environ.get("SCRIPT_DIRECTORY", "."))
    best = lightning.pytorch.callbacks.ModelCheckpoint(monitor="score")
    defaults = {"accelerator": "cpu", "devices": RANKS, "max_epochs": 5, "enable_progress_bar": False}
    defaults["callbacks"] = [best]
    cli = LightningCLI(
        Network, trainer_defaults=defaults | {"logger": {"class_path": "CSVLogger", "init_args": {"save_dir": "."}}}
    )
    finish(cli.model, float(best.best_model_score), Path(best.best_model_path).name)
