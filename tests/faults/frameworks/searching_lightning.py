"""A Lightning script that searches for its batch size and its learning rate, with no code for fault tolerance."""

import lightning.pytorch as pl
import torch
from framework_kit import OPTIONS, enter_directory, finish, reach
from torch.utils.data import DataLoader


class Network(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Dropout(0.2))
        self.rows = torch.randn(48, 8)
        self.lr = 0.01
        self.batch_size = 3

    def train_dataloader(self):
        return DataLoader(self.rows, self.batch_size, shuffle=True)

    def val_dataloader(self):
        return DataLoader(self.rows[:8], self.batch_size)

    def training_step(self, batch):
        return (self.layers(batch) - batch).square().mean()

    def validation_step(self, batch):
        self.log("validation", self.training_step(batch))

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), self.lr)
        steps = self.trainer.estimated_stepping_batches  # with the batch size from before the search
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class Faults(pl.Callback):
    """A search removes the callbacks, so this sees only the steps of the training."""

    def on_before_optimizer_step(self, trainer, *_):
        reach("step", trainer.global_step + 1)


class SearchesAgain(pl.callbacks.LearningRateFinder):
    def on_train_epoch_start(self, trainer, module):
        if trainer.current_epoch == 1 and OPTIONS.get("again"):
            self.lr_find(trainer, module)


class OwnTrainer(pl.Trainer):
    def save_checkpoint(self, *args, **kwargs):
        super().save_checkpoint(*args, **kwargs)


enter_directory()
pl.seed_everything(0, verbose=False)
sizes = pl.callbacks.BatchSizeFinder(max_trials=3)  # finds 8, so an epoch has 6 steps
rates = SearchesAgain(min_lr=1e-4, max_lr=0.3, num_training_steps=15, early_stop_threshold=None)
kind = OwnTrainer if OPTIONS.get("fallback") else pl.Trainer
options = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
finders = [] if OPTIONS.get("tuner") else [sizes, rates]
trainer = kind(accelerator="cpu", max_epochs=4, callbacks=[*finders, Faults()], **options)
model = Network()
if OPTIONS.get("tuner"):
    tuner = pl.tuner.Tuner(trainer)
    tuner.scale_batch_size(model, max_trials=3)
    rates.optimal_lr = tuner.lr_find(model, min_lr=1e-4, max_lr=0.3, num_training=15, early_stop_threshold=None)
trainer.fit(model)
finish(model, trainer.global_step, model.lr, model.batch_size, sizes.optimal_batch_size, rates.optimal_lr.suggestion())
