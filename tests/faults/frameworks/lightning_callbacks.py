"""Trains with the callbacks that the option `callbacks` names. An epoch has 4 steps, and there are 4 epochs."""

import os

import lightning.pytorch as pl
import torch
import torchmetrics
from framework_kit import OPTIONS, enter_directory, finish, reach
from lightning.pytorch import callbacks
from torch import nn
from torch.utils.data import DataLoader, Dataset

import perdure


class Rows(Dataset):
    scale = 1.0

    def __init__(self, count):
        self.rows = torch.randn(count, 8)

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.scale * self.rows[index]


class Data(pl.LightningDataModule):
    def __init__(self):
        super().__init__()
        self.batch_size = 2
        self.rows = Rows(8 * int(os.environ["WORLD_SIZE"]))
        self.loaders = 0

    def train_dataloader(self):
        self.loaders += 1
        factor = self.loaders
        options = {"collate_fn": lambda rows: factor * torch.stack(rows)} | OPTIONS.get("loader", {})
        return DataLoader(self.rows, self.batch_size, shuffle=True, **options)

    def val_dataloader(self):
        return DataLoader(self.rows.rows[:4], 2)


class Network(pl.LightningModule):
    flops_per_batch = 1

    def __init__(self):
        super().__init__()
        self.backbone = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.2))
        self.head = nn.Linear(16, 8)
        self.error = torchmetrics.MeanSquaredError()
        self.errors = []
        self.lr = 0.01
        self.weight = 1.0

    def training_step(self, batch, index):
        output = self.head(self.backbone(batch))
        self.error(output, batch)
        self.log("error", self.error, on_step=False, on_epoch=True)
        if index == 0:  # a resumed epoch does not log this again
            self.log("first", output.mean(), on_step=False, on_epoch=True, sync_dist=True)
        return self.weight * (output - batch).square().mean()

    def on_before_optimizer_step(self, optimizer):
        if not any(isinstance(callback, pl.tuner.lr_finder._LRCallback) for callback in self.trainer.callbacks):
            reach("step", self.global_step + 1)

    def on_train_epoch_end(self):
        self.errors.append(round(self.error.compute().item(), 6))
        self.errors.append(round(float(self.trainer.callback_metrics.get("first", 0)), 6))

    def validation_step(self, batch, index):
        self.log("validation", (self.head(self.backbone(batch)) - batch).square().mean(), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.Adam([weight for weight in self.parameters() if weight.requires_grad], self.lr)
        return [optimizer], [torch.optim.lr_scheduler.LambdaLR(optimizer, lambda epoch: 0.9**epoch)][: self.schedulers]


class Gradual(callbacks.BaseFinetuning):
    def freeze_before_training(self, module):
        self.freeze(module.backbone, train_bn=False)

    def finetune_function(self, module, epoch, optimizer):
        if epoch in (1, 2):
            self.unfreeze_and_add_param_group(module.backbone[epoch - 1], optimizer)


class Writer(callbacks.BasePredictionWriter):
    def write_on_batch_end(self, *arguments):
        pass


class Repeating(pl.Callback):
    """None of its start hooks is safe to repeat, and it has no state dict."""

    def __init__(self):
        self.is_first = False
        self.epochs = 0

    def on_train_start(self, trainer, module):
        self.first_rate = trainer.optimizers[0].param_groups[0]["lr"]
        self.anchor = module.head.bias.detach().clone()
        self.seen = seen = {"calls": 0}
        module.head.register_forward_hook(lambda *_: seen.update(calls=seen["calls"] + 1))
        module.head.weight.data.mul_(0.5)
        module.head.bias.requires_grad_(False)

    def on_train_epoch_start(self, trainer, module):
        self.is_first = True
        self.epochs += 1

    def on_train_batch_end(self, trainer, module, *arguments):
        module.head.bias.requires_grad_(trainer.global_step > 1)
        module.weight = self.epochs + self.is_first + self.first_rate + self.seen["calls"] + self.anchor.sum().item()
        trainer.datamodule.rows.scale *= 0.9
        self.is_first = False


class Growing(pl.Callback):
    """Replaces the head in the second epoch, and trains it in a further group."""

    def on_train_epoch_start(self, trainer, module):
        if trainer.current_epoch == 1:
            module.head = nn.Sequential(nn.Linear(16, 16), nn.Linear(16, 8))
            trainer.optimizers[0].add_param_group({"params": module.head.parameters()})


class Hooking(pl.Callback):
    """Adds a hook that nothing can restore."""

    def on_train_batch_end(self, trainer, module, *arguments):
        if trainer.global_step == 2:
            module.head.register_forward_hook(lambda layer, inputs, output: 2 * output)


def halve_weight(trainer, module):
    module.weight /= 2


GROUPING = {"BackboneFinetuning", "BaseFinetuning", "Growing"}
"""These add parameter groups, which a scheduler cannot follow."""
FACTORIES = {
    "BackboneFinetuning": lambda: callbacks.BackboneFinetuning(1, backbone_initial_ratio_lr=0.2),
    "BaseFinetuning": Gradual,
    "BasePredictionWriter": Writer,
    "BatchSizeFinder": lambda: callbacks.BatchSizeFinder(steps_per_trial=1, max_trials=1, max_val=2),
    "EarlyStopping": lambda: callbacks.EarlyStopping("validation", min_delta=100, patience=3),
    "EMAWeightAveraging": lambda: callbacks.EMAWeightAveraging(decay=0.8),
    "GradientAccumulationScheduler": lambda: callbacks.GradientAccumulationScheduler({3: 2}),
    "LambdaCallback": lambda: callbacks.LambdaCallback(on_train_epoch_start=halve_weight),
    "LearningRateFinder": lambda: callbacks.LearningRateFinder(num_training_steps=14, early_stop_threshold=None),
    "ModelCheckpoint": lambda: callbacks.ModelCheckpoint("out", monitor="validation", save_top_k=2, save_last=True),
    "ModelPruning": lambda: callbacks.ModelPruning("l1_unstructured", amount=0.2, parameter_names=["weight"]),
    "OnExceptionCheckpoint": lambda: callbacks.OnExceptionCheckpoint("out"),
    "SpikeDetection": lambda: callbacks.SpikeDetection(rtol=1e9),
    "StochasticWeightAveraging": lambda: callbacks.StochasticWeightAveraging(0.002, 2, annealing_epochs=3),
    "ThroughputMonitor": lambda: callbacks.ThroughputMonitor(len),
    "Timer": lambda: callbacks.Timer("01:00:00:00"),
    "Repeating": Repeating,
    "Growing": Growing,
    "Hooking": Hooking,
}


@perdure.lightning.resilient(rescue=OPTIONS.get("rescue", True))
def main():
    enter_directory()
    names = OPTIONS["callbacks"]
    used = [FACTORIES.get(name, getattr(callbacks, name, None))() for name in names]
    module = Network()
    module.schedulers = int(GROUPING.isdisjoint(names))
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        callbacks=used,
        max_epochs=4,
        logger=pl.loggers.CSVLogger("."),
        log_every_n_steps=1,
        enable_progress_bar=any("ProgressBar" in name for name in names),
        reload_dataloaders_every_n_epochs=OPTIONS.get("reload", 0),
    )
    trainer.fit(module, Data())
    reach("end", 0)
    trained = sum(weight.requires_grad for weight in module.parameters())
    best = os.path.basename(getattr(trainer.checkpoint_callback, "best_model_path", ""))
    spikes = [callback.running_mean.compute().item() for callback in used if hasattr(callback, "running_mean")]
    finish(module, trainer.global_step, trained, module.errors, best, spikes)


pl.seed_everything(0, verbose=False)
main()
