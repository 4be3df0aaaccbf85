"""A Lightning script that knows nothing of perdure."""

import lightning.pytorch as pl
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

from perdure.tests.rehearsals import toy


class Network(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = toy.mlp()
        self.register_buffer("seen", torch.zeros(()))

    def training_step(self, batch):
        self.seen += 1
        return F.cross_entropy(self.layers(batch[0]), batch[1]) / self.seen

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


torch.manual_seed(0)
trainer = pl.Trainer(max_steps=100, accelerator="cpu", logger=False, enable_checkpointing=False)
trainer.fit(Network(), DataLoader(toy.vectors(16), 4))
