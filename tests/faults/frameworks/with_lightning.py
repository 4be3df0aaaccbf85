"""A tiny network with dropout, batch norm and augmented data, trained by Lightning. An epoch has 6 steps."""

import importlib
import itertools
import os
from pathlib import Path

import torch
from framework_kit import OPTIONS, SAVE_EVERY, STEPS, enter_directory, finish, noise, rank, reach
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset

import perdure

pl = importlib.import_module(OPTIONS.get("package", "lightning.pytorch"))
if OPTIONS.get("old"):
    pl.__version__ = "2.0.0"


class Augmented(Dataset):
    def __init__(self, count):
        self.rows = torch.randn(count, 4, 8)

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        is_random = len(self) > 6 or torch.utils.data.get_worker_info()  # in the validation, only workers draw
        return self.rows[index] + (noise() if is_random else 0)


class Stream(IterableDataset):
    def __iter__(self):
        return (torch.randn(4, 8) + rank() for _ in range(22))


class Network(pl.LightningModule):
    weight = 1

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 17), nn.BatchNorm1d(4), nn.Dropout(0.2), nn.Linear(17, 8))

    def configure_model(self):
        if OPTIONS.get("fsdp"):
            torch.distributed.fsdp.fully_shard(self.layers, mesh=self.device_mesh["data_parallel"])

    def on_train_epoch_start(self):
        self.weight = 1 + self.current_epoch
        self.trainer.optimizers[0].param_groups[0]["weight_decay"] *= 2  # a resume must not do this twice

    def training_step(self, batch, index):
        rows = sum(each for each in batch if each is not None) if isinstance(batch, list) else batch
        loss = self.weight * (self.layers(rows) - rows).square().mean()
        self.log("train", loss, on_step=False, on_epoch=True, sync_dist=True, batch_size=2)
        self.log("own", loss, batch_size=2)  # differs between the ranks
        return loss

    def on_before_optimizer_step(self, optimizer):
        reach("step", self.global_step + 1)

    def validation_step(self, batch, index):
        reach("evaluation", self.global_step)
        self.log("validation", (self.layers(batch) - batch).square().mean(), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.01)
        schedulers = torch.optim.lr_scheduler
        if OPTIONS.get("swa"):  # allows only one scheduler
            return optimizer
        plateau = schedulers.ReduceLROnPlateau(optimizer, "max", patience=0, factor=0.9)
        return [optimizer], [
            {"scheduler": schedulers.ExponentialLR(optimizer, 0.99), "interval": "step"},
            {"scheduler": plateau, "monitor": "train"},
        ]


class Sparse(pl.Callback):
    def state_dict(self):
        return {"table": torch.eye(2).to_sparse_csr() if rank() else torch.eye(2)}


class TimeLimit(pl.Callback):
    """Stops after a number of batches in each process and round, as a callback with a clock would."""

    def __init__(self):
        self.batches = itertools.count(1)  # no checkpoint holds the state of an iterator

    def on_train_batch_end(self, trainer, *_):
        trainer.should_stop |= next(self.batches) == OPTIONS["limit"]


class Remembering(pl.strategies.DDPStrategy):
    def load_checkpoint(self, *args, **kwargs):
        Path("loaded").touch()
        return super().load_checkpoint(*args, **kwargs)


def die_in_save():
    """Make the end of a checkpoint's file a place for faults, as if Lightning's copy from /tmp were cut off."""
    module = importlib.import_module(pl.plugins.TorchCheckpointIO.__module__)
    save = module._atomic_save

    def half_save(checkpoint, path):
        Path(path).write_bytes(b"half")
        reach("save", checkpoint["global_step"])
        save(checkpoint, path)

    module._atomic_save = half_save


@perdure.lightning.resilient(rescue=OPTIONS.get("rescue", True))
def main():
    enter_directory()
    world_size = int(os.environ["WORLD_SIZE"])
    options = {"batch_size": 2, **OPTIONS.get("loader", {})}
    loader = DataLoader(Augmented(22 * world_size), shuffle=True, **options)
    validation = DataLoader(Augmented(6), **options)
    if OPTIONS.get("stream"):
        loader = DataLoader(Stream(), **options)
    if mode := OPTIONS.get("combined"):
        loader = pl.utilities.CombinedLoader(
            [loader, DataLoader(Augmented(6 * world_size), shuffle=True, **options)], mode
        )
    callbacks = [pl.callbacks.ModelCheckpoint("out", "{step:02}", every_n_train_steps=SAVE_EVERY, save_top_k=-1)]
    if OPTIONS.get("last"):
        callbacks = [pl.callbacks.ModelCheckpoint("last", every_n_train_steps=6, save_last=True)]
    if "saves" in OPTIONS:
        callbacks = [pl.callbacks.ModelCheckpoint("out", **OPTIONS["saves"])]
    if OPTIONS.get("sparse"):
        callbacks.append(Sparse())
    if OPTIONS.get("limit"):
        callbacks.append(TimeLimit())
    if OPTIONS.get("average"):
        callbacks.append(pl.callbacks.WeightAveraging())
    if OPTIONS.get("swa"):
        callbacks.append(pl.callbacks.StochasticWeightAveraging(0.002, swa_epoch_start=1, annealing_epochs=5))
    if OPTIONS.get("patience"):
        callbacks.append(pl.callbacks.EarlyStopping("validation", min_delta=10, patience=OPTIONS["patience"]))
    sharded = OPTIONS.get("fsdp") and pl.strategies.ModelParallelStrategy(world_size, 1)
    sharded = Remembering() if OPTIONS.get("own_strategy") else sharded
    scaler = OPTIONS.get("scaler") and torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=3)
    options = {"max_steps": STEPS, "accumulate_grad_batches": 2, "strategy": sharded or "ddp", "logger": False}
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=world_size,
        callbacks=callbacks,
        plugins=[pl.plugins.MixedPrecision("16-mixed", "cpu", scaler)] if scaler else [],
        enable_progress_bar=False,
        enable_model_summary=False,
        **options | OPTIONS.get("args", {}),
    )
    model, found = Network(), sorted(Path("out").glob("*.ckpt")) if OPTIONS.get("resumes", True) else []
    if OPTIONS.get("resampled"):
        loader = None
        model.train_dataloader = lambda: DataLoader(Augmented(22 * world_size).rows + trainer.current_epoch, 2)
    trainer.fit(model, loader, validation, ckpt_path=found[-1] if found else None)
    reach("end", 0)
    best = getattr(trainer.lr_scheduler_configs[-1].scheduler, "best", None)
    finish(model, trainer.global_step, trainer.current_epoch, best, scaler and scaler.get_scale())


pl.seed_everything(0, verbose=False)
torch.manual_seed(rank())
die_in_save()
main()
