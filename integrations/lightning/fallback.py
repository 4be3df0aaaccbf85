"""The fallback level for Lightning (`training/boundary/fallback.py`): which setups get it, and the saves that it uses.

`fit_with_callback` needs only Lightning's callbacks and one method of its epoch loop, for versions whose loops the
adapter cannot wrap.
"""

import os
import secrets
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

from ...protocol.frameworks import FRAMEWORKS, inexact_version
from ...protocol.patching.declared import LIGHTNING
from ...protocol.patching.internals import UnsupportedVersion
from ...protocol.patching.patches import Patches, argument
from ...worker_runtime.training.boundary.files import is_url
from ...worker_runtime.training.boundary.training import FrameworkRound
from ...worker_runtime.training.state.misfits import model_misfits, optimizer_misfits, refuse_misfits
from ...worker_runtime.training.state.random_state import preserved_random
from .positions import EpochReplay, Progress, gather_entry
from .search import Searches

OPTIONAL_INTERNALS = ("_checkpoint_io", "_ensure_setup")

OLDEST = (2, 1)
"""Earlier versions have other loops."""


def _version(package: Any) -> tuple[int, ...]:
    return tuple(int(part) for part in package.__version__.split(".")[:2] if part.isdecimal())


def has_known_loops(package: Any) -> bool:
    return _version(package) >= OLDEST and not LIGHTNING[package.__name__].missing()


def model_parallel_strategies(package: Any) -> tuple[Any, ...]:
    """Return `ModelParallelStrategy`, which exists since version 2.3."""
    kind = getattr(package.strategies, "ModelParallelStrategy", None)
    return () if kind is None else (kind,)


def has_known_state(trainer: Any, package: Any) -> bool:
    """Whether the adapter can collect and restore what the trainer's strategy holds."""
    strategies = package.strategies
    known = (strategies.SingleDeviceStrategy, strategies.DDPStrategy, *model_parallel_strategies(package))
    return isinstance(trainer.strategy, known) and not isinstance(trainer.strategy, strategies.DeepSpeedStrategy)


def fallback_reason(trainer: Any, package: Any) -> str:
    """Return why perdure's checkpoints are not known to be safe for `trainer`, or an empty string."""
    if not has_known_state(trainer, package):
        return f"perdure cannot save the state of {type(trainer.strategy).__name__}"
    plugin = getattr(trainer.strategy, "_checkpoint_io", None)  # ModelParallelStrategy's property raises an error
    for owner in (trainer, trainer.strategy, plugin, getattr(plugin, "checkpoint_io", None)):
        for kind in owner.__class__.__mro__:
            methods = sorted(vars(kind).keys() & {"save_checkpoint", "load_checkpoint"})
            if methods and not kind.__module__.startswith(("lightning.", "lightning_fabric.", "pytorch_lightning.")):
                return f"{kind.__name__} defines {methods[0]}, which may keep state that perdure would not save"
    if ".".join(map(str, _version(package))) not in FRAMEWORKS["lightning"].exact_versions:
        return inexact_version("lightning", package.__version__)
    return ""


class LightningSaves:
    """Lightning's own checkpoints in one call of `Trainer.fit`."""

    def __init__(
        self,
        training: FrameworkRound,
        trainer: Any,
        package: Any,
        searches: Searches,
        progress: Callable[[], Progress | None],
    ) -> None:
        """progress: returns what this rank adds to a checkpoint that is written now (`positions.py`)."""
        self._training = training
        self._trainer = trainer
        self._package = package
        self._progress = progress
        self._committed_step = -1
        outside = searches.outside()
        outside.wrap(trainer.strategy, "remove_checkpoint", self._remove)
        outside.wrap(trainer, "save_checkpoint", self._save)
        outside.wrap(trainer.strategy, "load_model_state_dict", self._load_model)
        outside.wrap(trainer.strategy, "load_optimizer_state_dict", self._load_optimizers)
        training.patches.wrap(package.callbacks.ModelCheckpoint, "load_state_dict", self._keep_best)
        for hook in ("on_train_epoch_end", "on_validation_end"):
            training.patches.wrap(package.callbacks.EarlyStopping, hook, self._check_metric)

    def state(self) -> Any:
        raise AssertionError("the fallback level has no checkpoints of perdure")

    def save_natively(self) -> None:
        trainer = self._trainer
        save = self._training.round.settings.save
        if save is None or is_url(save):
            path = os.path.join(trainer.default_root_dir, "stopped.ckpt")
        else:  # several resilient functions share the directory
            name = f"lightning-step={trainer.global_step}-{trainer.strategy.broadcast(secrets.token_hex(4))}.ckpt"
            path = str(Path(save, name))
        with preserved_random():
            trainer.save_checkpoint(path)

    def restore_stop(self) -> None:
        """Keep a training ended that has ended in this attempt. Lightning's checkpoints lack `should_stop`."""
        native = self._training.native
        if self._trainer.global_step == self._trainer.max_steps:  # `should_stop` would add a validation
            return
        if native.chosen is not None and native.chosen.has_ended and native.is_over(native.chosen.paused_in):
            self._trainer.should_stop = True

    def before_boundary(self) -> None:
        """Count only a checkpoint of the present step as this boundary's."""
        if not self._training.saves:
            self._training.framework_saved = self._committed_step == self._trainer.global_step

    def _save(self, original: Any, filepath: Any, weights_only: Any = None, *args: Any, **more: Any) -> None:
        training = self._training
        trainer = self._trainer
        if training.saves or weights_only or not self._is_resumable(filepath):
            original(filepath, weights_only, *args, **more)
            return
        with training.phases.saving(), Patches() as patches:
            path = trainer.strategy.broadcast(str(filepath))
            training.native.begin(path)
            entry = gather_entry(training, self._progress())
            patches.wrap(trainer._checkpoint_connector, "dump_checkpoint", partial(_dump_with, entry))
            original(filepath, weights_only, *args, **more)
            plugin = getattr(trainer.strategy, "_checkpoint_io", None)
            if hasattr(plugin, "_ensure_setup"):  # AsyncCheckpointIO, which then starts a new thread
                plugin.teardown()  # pyright: ignore[reportOptionalMemberAccess]
            training.native.commit(path, trainer.global_step)
        if not self._precedes_hook_of_module():
            self._committed_step = trainer.global_step

    def _precedes_hook_of_module(self) -> bool:
        """Whether the module may still change in this step, as when it updates a moving average after the callbacks."""
        trainer = self._trainer
        batches = trainer.fit_loop.epoch_loop.batch_progress.current
        if trainer.validating:
            hook = "on_validation_end"
        elif batches.processed > batches.completed:
            hook = "on_train_batch_end"
        else:
            return False
        return getattr(trainer.lightning_module.__class__, hook) is not getattr(self._package.LightningModule, hook)

    def _remove(self, original: Any, filepath: Any) -> None:
        """Put off the removal of a checkpoint that is the last good one, or may turn out to be."""
        delete = partial(self._trainer.strategy.checkpoint_io.remove_checkpoint, filepath)
        if not self._training.native.spares(filepath, delete):
            original(filepath)

    def _is_resumable(self, filepath: Any) -> bool:
        """Whether a restart could resume from a full checkpoint that is written to `filepath` now."""
        trainer = self._trainer
        if trainer.interrupted or is_url(filepath) or trainer.state.fn != "fit":
            return False
        has_pending_gradients = getattr(trainer.fit_loop, "_should_accumulate", bool)  # a checkpoint lacks them
        return not has_pending_gradients() or self._training.native.is_requested

    @property
    def _is_resuming(self) -> bool:
        """Whether Lightning loads a checkpoint of this training, in order to continue it."""
        is_own = self._training.resumes or self._training.native.chosen is not None
        return is_own and self._trainer.state.fn == "fit"

    def _load_model(self, original: Any, checkpoint: Any, *args: Any, **kwargs: Any) -> Any:
        try:
            return original(checkpoint, *args, **kwargs)
        except RuntimeError:
            if self._is_resuming and "state_dict" in checkpoint:
                misfits = model_misfits(self._trainer.lightning_module, checkpoint["state_dict"])
                refuse_misfits(self._training.round, checkpoint["global_step"], misfits)
            raise

    def _load_optimizers(self, original: Any, checkpoint: Any, *args: Any, **kwargs: Any) -> Any:
        try:
            return original(checkpoint, *args, **kwargs)
        except ValueError:
            if self._is_resuming:
                misfits = optimizer_misfits(self._trainer.optimizers, checkpoint["optimizer_states"])
                refuse_misfits(self._training.round, checkpoint["global_step"], misfits)
            raise

    def _check_metric(self, original: Any, *args: Any, **kwargs: Any) -> None:
        """Only a stop because of a metric is final. Other callbacks stop at a time limit or a signal, for example."""
        was_stopping = self._trainer.should_stop
        original(*args, **kwargs)
        if self._trainer.should_stop and not was_stopping:
            self._training.native.paused_in = None

    def _keep_best(self, original: Any, callback: Any, state: dict[str, Any]) -> None:
        """Keep this training's best score, which Lightning forgets if the script has chosen another directory."""
        is_own = self._training.resumes or self._training.native.chosen is not None
        if is_own:
            state = state | {"dirpath": callback.dirpath}
        original(callback, state)


def _dump_with(entry: dict[str, Any], original: Any, *args: Any, **kwargs: Any) -> dict[str, Any]:
    checkpoint = original(*args, **kwargs)
    checkpoint.update(entry)
    return checkpoint


def fit_with_callback(
    training: FrameworkRound, package: Any, searches: Searches, original: Any, trainer: Any, *args: Any, **kwargs: Any
) -> Any:
    """Connect a call of `Trainer.fit` to the round, in a version of Lightning with unknown loops."""
    reason = inexact_version("lightning", package.__version__)
    training.begin_training(trainer.default_root_dir, fallback=reason)
    replay = EpochReplay(training, trainer)
    saves = LightningSaves(training, trainer, package, searches, replay.progress)
    with suppress(AttributeError, UnsupportedVersion):
        searches.follow(trainer)
    searches.outside().wrap(trainer.fit_loop.epoch_loop, "on_run_start", replay.start_epoch)
    evaluation = ExitStack()

    class Boundaries(package.Callback):
        def on_load_checkpoint(self, _: Any, __: Any, checkpoint: dict[str, Any]) -> None:
            if searches.running is None:
                replay.load(checkpoint)

        def on_train_start(self, *_: Any) -> None:
            searches.are_repeated = False
            training.begin_steps(lambda: trainer.global_step, trainer.lightning_module)
            saves.restore_stop()

        def on_train_batch_end(self, *_: Any, **__: Any) -> None:
            training.phases.progress()
            saves.before_boundary()
            training.end_step(trainer.global_step, saves)

        def on_validation_start(self, *_: Any) -> None:
            evaluation.enter_context(training.phases.evaluating())

        def on_validation_batch_start(self, *_: Any, **__: Any) -> None:
            training.phases.progress()

        def on_validation_end(self, *_: Any) -> None:
            evaluation.close()

        def on_train_end(self, *_: Any) -> None:
            saves.before_boundary()
            training.end_last_step(trainer.global_step, saves)

    checkpoint = training.native.choose(argument(original, "ckpt_path", (trainer, *args), kwargs))
    with evaluation, Patches() as patches:
        patches.replace(trainer, "callbacks", [*trainer.callbacks, Boundaries()])
        result = original(trainer, *args[:4], **kwargs | {"ckpt_path": checkpoint})
    training.phases.end_training()
    return result
