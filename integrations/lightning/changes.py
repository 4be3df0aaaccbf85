"""Saves and restores what training changes in Lightning's objects beyond their state dicts.

These are the module, the data module, the callbacks, the optimizers, the schedulers and the parts of the loaders. A
resume keeps Lightning's own order, on which the hooks of scripts rely:

| Lightning | `FrameworkChanges` |
|---|---|
| has run `setup` and `configure_model` | takes the module, the data module and the callbacks as built |
| loads those | gives them their saved buffers and shapes first |
| converts the module, and wraps it in DDP | takes the result as built |
| calls `configure_optimizers` and `on_fit_start`, and loads the optimizers | gives those their saved groups first |
| calls `on_train_start`, and in the middle of an epoch `on_train_epoch_start` | applies all other changes afterwards |

DDP and the optimizers must be created from the parameters of the first round, in their order and with their
`requires_grad` flags. So if training has added or renamed any, as pruning does, the module gets those and its state
dict just before `on_fit_start`. With `ModelParallelStrategy`, Lightning loads everything after that hook, and all
objects count as built then.
"""

from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

from torch.utils.data import DataLoader

from ...protocol.patching.patches import Patches, ignored
from ...worker_runtime import Round
from ...worker_runtime.training.data.loader import FrameworkLoader, LoaderWorkers
from ...worker_runtime.training.state.framework_changes import FrameworkChanges, LocalFields, Values, by_class

OPTIONAL_INTERNALS = (
    *("_current_fx_name", "_device_mesh", "_metric_attributes", "_param_requires_grad_state", "_trainer"),
    *("_fs", "_last_time_checked", "_initialized", "_scheduler_state", "_init_n_averaged"),
)


def _local_fields(package: Any) -> LocalFields:
    callbacks = package.callbacks
    wholly = (
        *(package.Trainer, package.strategies.Strategy, package.core.optimizer.LightningOptimizer),
        *(package.loggers.Logger, package.profilers.Profiler),
        *(callbacks.ProgressBar, callbacks.Timer, callbacks.ThroughputMonitor, callbacks.LearningRateMonitor),
    )
    of_module = ("_trainer", "_current_fx_name", "_metric_attributes", "_param_requires_grad_state", "_device_mesh")
    return {
        **dict.fromkeys(wholly),
        package.LightningModule: of_module,
        package.LightningDataModule: ("trainer",),
        callbacks.ModelCheckpoint: ("_fs", "_last_time_checked"),
        # Its first hook in each process moves the average to its device, and creates the scheduler from its state dict.
        callbacks.StochasticWeightAveraging: ("_initialized", "_scheduler_state", "_init_n_averaged"),
        # `search.py` saves these at either level.
        callbacks.LearningRateFinder: ("optimal_lr",),
        callbacks.BatchSizeFinder: ("optimal_batch_size",),
    }


class FitChanges:
    """The changes in one call of `Trainer.fit`.

    Attributes:
        entry: The entry for the state. None until the objects are built, and at the fallback level.
    """

    def __init__(self, round: Round, trainer: Any, package: Any, patches: Patches) -> None:
        """patches: do nothing during a search."""
        self.entry: FrameworkChanges | None = None
        self._round = round
        self._trainer = trainer
        self._package = package
        self._patches = patches
        self._phase = ExitStack()
        """The phase of the set-up that is running. Lightning has no method that spans one."""
        self._load_weights: Callable[[], None] = ignored
        """Lightning's load of the module's state dict, if it has to wait."""

    # ---- the set-up -----------------------------------------------------------------------------------------------

    def begin(self, *, resumes: bool, has_save_hooks: bool) -> FrameworkChanges:
        """Take the objects as built, just before Lightning loads any.

        has_save_hooks: an `on_save_checkpoint` may remove tensors from the checkpoint.
        """
        trainer = self._trainer
        module = trainer.lightning_module
        for owner in (module, trainer.datamodule):
            getattr(owner, "hparams", None)  # the first use creates it
        length = trainer.max_epochs, trainer.max_steps
        entry = FrameworkChanges(self._round, {"model": module}, _local_fields(self._package), length=length)
        self.entry = entry
        if has_save_hooks:
            entry.watch_weights(module.state_dict(keep_vars=True).values())
        if trainer.strategy.restore_checkpoint_after_setup:
            self.watch_optimizers()
        validation = trainer.fit_loop.epoch_loop.val_loop._data_source.instance
        entry.watch_others({"datamodule": trainer.datamodule, "val_dataloaders": validation}, is_data=True)
        self.watch_loaders()
        entry.watch_others(by_class("callbacks", trainer.callbacks))
        self._follow_set_up(entry)
        if resumes:
            entry.read_record()
            entry.postpone_layers(is_postponed=not trainer.strategy.restore_checkpoint_after_setup)
            self._enter(entry.loading())
        for callback in trainer.callbacks:
            if entry.is_restoring and _loads_like(callback, self._package.callbacks.SpikeDetection):
                self._patches.replace(callback, "load_state_dict", ignored)  # it raises AttributeError in 2.6
        return entry

    def _follow_set_up(self, entry: FrameworkChanges) -> None:
        trainer = self._trainer
        connector = trainer._checkpoint_connector
        patches = self._patches
        patches.wrap(trainer.strategy, "load_model_state_dict", partial(self._load_or_postpone, entry))
        patches.after(connector, "restore_callbacks", self._phase.close)
        patches.inside(trainer.strategy, "setup", lambda: self._setting_up(entry))
        patches.before(trainer.strategy, "setup_optimizers", self._phase.close)
        patches.after(trainer.strategy, "setup_optimizers", self.watch_optimizers)
        patches.inside(connector, "restore_training_state", entry.loading)
        patches.before(connector, "restore_training_state", self._phase.close)
        patches.inside(trainer.fit_loop, "on_run_start", lambda: entry.repeatable(is_start=True))

    def _load_or_postpone(self, entry: FrameworkChanges, original: Any, *args: Any, **kwargs: Any) -> None:
        """This follows `on_load_checkpoint`, in which a script may have added the layers itself."""
        if entry.lacks_layers():
            self._load_weights = partial(original, *args, **kwargs)
        else:
            original(*args, **kwargs)

    def _enter(self, phase: AbstractContextManager[None]) -> None:
        self._phase.close()
        self._phase.enter_context(phase)

    @contextmanager
    def _setting_up(self, entry: FrameworkChanges) -> Generator[None]:
        if self._trainer.state.fn != "fit":
            yield
            return
        self._enter(entry.converting())
        yield
        entry.postpone_layers(is_postponed=False)
        self._enter(entry.loading())
        self._load_weights()
        self._load_weights = ignored
        self._enter(entry.repeatable(is_start=True))  # for `on_fit_start`

    def watch_optimizers(self) -> None:
        """Follow the present optimizers, which a script may replace at any time."""
        if self.entry is None:
            return
        trainer = self._trainer
        self.entry.watch({f"optimizers[{number}]": optimizer for number, optimizer in enumerate(trainer.optimizers)})
        self.entry.watch_others({"lr_scheduler_configs": trainer.lr_scheduler_configs})

    def watch_loaders(self) -> None:
        """Follow the parts of the present training loaders. They may outlive a loader that is created again."""
        if self.entry is None:
            return
        parts: dict[str, Any] = {}
        for number, loader in enumerate(loaders_of(self._trainer.fit_loop)):
            name = f"train_dataloaders[{number}]"
            if issubclass(loader.__class__, DataLoader):
                parts |= {
                    f"{name}.{part}": getattr(loader, part, None) for part in ("dataset", "collate_fn", "sampler")
                }
            else:
                parts[name] = loader
        self.entry.watch_others(parts, is_data=True)

    def watch_workers(self, loaders: list[FrameworkLoader[Any]]) -> None:
        """Follow what the workers of the training loaders have copied."""
        if self.entry is not None:
            self.entry.watch_others({f"workers[{at}]": LoaderWorkers(loader) for at, loader in enumerate(loaders)})

    # ---- the loops ------------------------------------------------------------------------------------------------

    def numbers(self) -> Values:
        """Return the changed numbers, from which `train_dataloader` may be about to create a loader."""
        if self.entry is None:
            return {}
        return self.entry.numbers()

    def starting_epoch(self) -> AbstractContextManager[None]:
        if self.entry is None:
            return nullcontext()
        return self.entry.repeatable(is_start=False)

    def complete(self) -> None:
        if self.entry is not None:
            self.watch_optimizers()
            self.entry.complete()


def loaders_of(loop: Any) -> list[Any]:
    """Return the script's loaders for one of Lightning's loops. There are none until the loop has set up its data."""
    return getattr(loop._combined_loader, "flattened", [])


def _loads_like(callback: Any, kind: Any) -> bool:
    return issubclass(callback.__class__, kind) and callback.__class__.load_state_dict is kind.load_state_dict
