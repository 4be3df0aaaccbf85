"""Lightning's `Trainer` with loader workers."""

import lightning
import torch
from framework_kit import enter_directory, finish, reach
from rows import Rows, layers
from torch.utils.data import DataLoader


class Network(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = layers()

    def training_step(self, batch):
        reach("step", self.global_step + 1)
        return self.layers(batch["x"]).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)


if __name__ == "__main__":
    enter_directory()
    lightning.seed_everything(0)
    model = Network()
    trainer = lightning.Trainer(accelerator="cpu", devices=2, max_epochs=2, logger=False, enable_progress_bar=False)
    trainer.fit(model, DataLoader(Rows(), 2, shuffle=True, num_workers=1))
    finish(model, draws=False)
