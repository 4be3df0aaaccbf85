"""Fault tolerance for a script that trains with Lightning's `Trainer`. See docs/frameworks.md#lightning.

The adapter wraps Lightning's loops instead of adding a callback, because the callbacks of a batch run before its
validation and its plateau schedulers. In the middle of an epoch, a step boundary follows the epoch loop's
`on_advance_end`. After an epoch's last batch, it precedes the fit loop's next `on_advance_start` or its `on_run_end`.

Every counter of the loops is complete at such a boundary. So a resume turns off Lightning's restart logic, which
guesses the interrupted hook from the counters and starts the epoch's data from the beginning.

A resume from Lightning's own checkpoint takes the same path (`positions.py`). The script writes such a checkpoint in a
hook, so the resume first does what Lightning does between that hook and the boundary.
"""

import copy
import math
import os
import sys
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from itertools import chain, compress
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from ...checkpoint_io.restore.optimizer_casts import optimizer_dtypes_kept
from ...protocol.patching.internals import UnsupportedVersion
from ...protocol.patching.patches import Patches, fields_of, ignored
from ...worker_runtime.training.boundary import files
from ...worker_runtime.training.boundary.checkpoint_record import Committed
from ...worker_runtime.training.boundary.training import FrameworkRound, SavedProgress, SavedValue, resilient_main
from ...worker_runtime.training.boundary.updates import LongWork, StateParts, UnrecordableState
from ...worker_runtime.training.data.dealing import length_of
from ...worker_runtime.training.data.histories import LoaderHistories
from ...worker_runtime.training.data.loader import FrameworkLoader
from ...worker_runtime.training.data.resizing import GlobalBatch, read_entry
from ...worker_runtime.training.small_files import has_flag, set_flag
from ...worker_runtime.training.state.framework_changes import ENTRY, FrameworkChanges, Values
from ...worker_runtime.training.state.random_state import (
    RandomStates,
    for_this_rank,
    get_random,
    preserved_random,
    set_random,
)
from ...worker_runtime.training.state.state import bucket_layouts
from .changes import FitChanges, loaders_of
from .devices import allow_spare_devices
from .fallback import (
    LightningSaves,
    fallback_reason,
    fit_with_callback,
    has_known_loops,
    has_known_state,
    model_parallel_strategies,
)
from .long_work import FitForecast
from .metrics import EpochSums
from .positions import (
    Place,
    Progress,
    has_batches_left,
    has_loader_states,
    is_in_epoch,
    note_unknown_order,
    place_of,
    skip_batches,
    take_progress,
)
from .restart_times import time_restart
from .schedule import FitSchedule
from .search import Searches, is_tuning

PACKAGES = ("lightning.pytorch", "pytorch_lightning")
"""The two names under which Lightning is distributed. Their classes are distinct."""

COUNTS_OF_BATCHES = ("accumulate_grad_batches", "val_check_interval", "limit_train_batches")
"""The trainer's options that count micro-batches if they are integers, and so change with the accumulation."""


def resilient[Main: Callable[..., Any]](function: Main | None = None, /, *, rescue: bool = True, **hooks: Any) -> Main:
    """Decorate the function that builds a `Trainer` and calls `fit`, so that the training survives faults.

    Args:
        function: Must create the module and the trainer. It receives the `Round` only if it has a parameter `round`.
        rescue: Save the last finished step at a fault. This adds a small collective to every step, and on a GPU one
            wait for the current stream.
        **hooks: The keyword arguments of `perdure.resilient`.

    Returns:
        The decorated function. Without `perdure run`, it runs once and the trainer is unchanged.

    Example:
        ```python
        @perdure.lightning.resilient
        def main():
            lightning.Trainer(max_epochs=10).fit(MyModule(), loader)
        ```
    """
    return resilient_main(function, hooks, "Lightning", _attach, rescue=rescue)


def _attach(training: FrameworkRound) -> None:
    names = [name for name in PACKAGES if name in sys.modules]
    for name in names or [name for name in PACKAGES if find_spec(name.partition(".")[0])]:
        attach_package(training, import_module(name))


def attach_package(training: FrameworkRound, package: Any) -> None:
    """Patch `lightning.pytorch` or `pytorch_lightning` for one round."""
    patches = training.patches
    phases = training.phases
    searches = Searches(training, package)
    allow_spare_devices(patches, package)
    time_restart(patches, package)
    can_wrap_loops = has_known_loops(package)

    def fit(original: Any, trainer: Any, *args: Any, **kwargs: Any) -> Any:
        if not is_tuning(trainer):
            if not can_wrap_loops:
                return fit_with_callback(training, package, searches, original, trainer, *args, **kwargs)
            reason = fallback_reason(trainer, package)
            can_restore = has_known_state(trainer, package)
            training.begin_training(trainer.default_root_dir, fallback=reason, can_restore=can_restore)
            _FitAdapter(training, trainer, package, searches)
        return original(trainer, *args, **kwargs)

    patches.wrap(package.Trainer, "fit", fit)
    if training.round.settings.exit_signal_handler:
        # Lightning's handler runs a collective inside the signal handler, and exits without saving.
        with suppress(AttributeError, UnsupportedVersion):  # in a version with unknown loops
            connector = package.trainer.connectors.signal_connector._SignalConnector
            patches.replace(connector, "register_signal_handlers", ignored)
    if not can_wrap_loops:
        return
    searches.outside().wrap(package.Trainer, "save_checkpoint", partial(_save_checkpoint, training))
    for loop, step in (
        (package.loops._EvaluationLoop, "_evaluation_step"),
        (package.loops._PredictionLoop, "_predict_step"),
    ):
        patches.inside(loop, "run", phases.evaluating)
        patches.before(loop, step, phases.progress)
    patches.wrap(package.plugins.TorchCheckpointIO, "save_checkpoint", _save_file)
    for strategy in (*model_parallel_strategies(package), package.strategies.FSDPStrategy):
        patches.wrap(strategy, "save_checkpoint", _save_shards)


class _FitAdapter:
    """Connects one call of `Trainer.fit` to the round."""

    def __init__(self, training: FrameworkRound, trainer: Any, package: Any, searches: Searches) -> None:
        self._training = training
        self._trainer = trainer
        self._searches = searches
        self._is_sharded = isinstance(trainer.strategy, model_parallel_strategies(package))
        self._loaders: list[FrameworkLoader[Any]] = []
        self._histories = WeakKeyDictionary[Any, LoaderHistories]()
        """By the `CombinedLoader` of the validation, which Lightning may replace."""
        self._buckets: Mapping[str, Any] = {}
        self._batch: GlobalBatch | None = None
        self._in_epoch = False
        """Whether the latest step boundary is in the middle of an epoch."""
        self._restored: dict[str, Any] | None = None
        """What remains to be restored when the loops begin."""
        self._restored_changes: FrameworkChanges | None = None
        """Set together with `_restored`, unless the checkpoint is Lightning's own."""
        self._loaded_numbers: dict[str, Any] = {}
        """The module's attributes that its `on_load_checkpoint` has set from Lightning's own checkpoint."""
        self._epoch_random: RandomStates | None = None
        """The generators before the running epoch's start hooks."""
        self._last_progress: dict[int, Progress | None] = {}
        """The progress at the training's last boundary, by its step, for the script's later checkpoints."""
        self._sums = EpochSums(trainer, training.log)
        self._has_ended = False
        self._loaders_created: tuple[int, RandomStates] | None = None
        """The epoch and the generators with which `train_dataloader` was last called."""
        self._created_with: Values = {}
        """The numbers that training had changed before that call."""
        self._has_loops = False
        """Whether a resume has restored the loops' counters."""
        self._has_first_loaders = False
        """Whether it has created the loaders before that, and not as the saved run has last created them."""
        self._reload_callbacks: Callable[[], None] = ignored
        self._package = package
        bases = (package.LightningModule, package.plugins.Precision, package.Callback, package.callbacks.ModelPruning)
        self._inert_hook_modules = {each.on_save_checkpoint.__module__ for each in bases}
        """The modules that define an `on_save_checkpoint` which does nothing in perdure's checkpoints."""
        self._abandoned: set[str] = set()
        """Lightning's files from the steps that this round repeats."""
        self._saves = LightningSaves(training, trainer, package, searches, self._own_progress)
        self._forecast = FitForecast(trainer)
        loop = trainer.fit_loop
        connector = trainer._checkpoint_connector
        patches = training.patches  # these apply during a search too, because the training uses its last loaders
        patches.wrap(package.loops.fetchers._DataFetcher, "setup", self._track_loaders)
        patches.wrap(package.loops.fetchers._DataFetcher, "__iter__", self._iterate)
        patches.wrap(loop._data_source, "dataloader", self._create_loaders)
        patches.wrap(loop._data_source, "dataloader", self._keep_global_batch)
        patches.callback(self._close_loaders)
        searches.follow(trainer)
        patches = self._patches = searches.outside()
        self._changes = FitChanges(training.round, trainer, package, patches)
        self._schedule = FitSchedule(training, trainer, patches)
        patches.wrap(connector, "_select_ckpt_path", self._choose_checkpoint)
        patches.wrap(connector, "resume_start", self._restore)
        patches.wrap(package.callbacks.ModelCheckpoint, "file_exists", self._is_taken)
        patches.wrap(loop, "run", self._run)
        patches.inside(loop, "on_advance_start", self._changes.starting_epoch)
        patches.wrap(loop, "on_advance_start", self._begin_epoch)
        patches.wrap(loop.epoch_loop, "on_advance_end", self._end_batch)
        patches.wrap(loop, "on_advance_end", self._end_epoch)
        patches.before(loop, "on_run_end", self._finish)
        if training.resumes:
            patches.wrap(trainer.strategy, "setup", self._keep_buffers)
            patches.wrap(trainer.strategy, "load_optimizer_state_dict", self._keep_dtypes)

    # ---- saving -----------------------------------------------------------------------------------------------

    def state(self) -> Mapping[str, Any]:
        checkpoint = self._dump(with_tensors=not self._is_sharded)
        progress = self._progress() | self._data_state() | {"random": get_random()}
        return _state(self._sharded_objects() | self._changes_entry(), checkpoint, progress)

    def _changes_entry(self) -> dict[str, Any]:
        self._changes.watch_optimizers()
        return {ENTRY: self._changes.entry}

    def _save_hooks(self) -> list[Any]:
        """Return the objects whose `on_save_checkpoint` may change the checkpoint."""
        trainer = self._trainer
        owners = (trainer.lightning_module, trainer.precision_plugin, *trainer.callbacks)
        inert = self._inert_hook_modules
        return [owner for owner in owners if getattr(owner.on_save_checkpoint, "__module__", "") not in inert]

    def parts(self) -> StateParts:
        trainer = self._trainer
        hooks = self._save_hooks()
        if hooks:  # they would run twice in every step, and on a checkpoint without tensors
            owner = type(hooks[0]).__name__
            raise UnrecordableState(f"{owner} defines on_save_checkpoint, which needs the whole checkpoint")
        checkpoint = self._dump(with_tensors=False)
        progress = self._progress()
        objects = self._sharded_objects() or {"model": trainer.lightning_module, "optimizers": list(trainer.optimizers)}
        objects |= self._changes_entry()
        return StateParts(objects, self._data_state(), {"checkpoint": checkpoint, "progress": progress})

    def assemble(self, parts: StateParts, random: RandomStates) -> Mapping[str, Any]:
        objects, own, shared, _ = parts
        checkpoint = dict(shared["checkpoint"])
        if not self._is_sharded:
            checkpoint["state_dict"] = objects["model"].state_dict()
            checkpoint["optimizer_states"] = [each.state_dict() for each in objects["optimizers"]]
            objects = {ENTRY: objects[ENTRY]}
        return _state(objects, checkpoint, shared["progress"] | own | {"random": random})

    def _dump(self, *, with_tensors: bool) -> dict[str, Any]:
        """Return Lightning's checkpoint. For the tensors, ModelParallelStrategy would copy or gather the shards."""
        with Patches() as patches:
            # That hook would merge the masks into the weights, which would then grow back.
            patches.replace(self._package.callbacks.ModelPruning, "on_save_checkpoint", ignored)
            if not with_tensors:
                patches.replace(self._trainer.strategy, "lightning_module_state_dict", dict)
                patches.replace(self._trainer.strategy, "optimizer_state", ignored)
            return self._trainer._checkpoint_connector.dump_checkpoint(weights_only=False)

    def _data_state(self) -> dict[str, Any]:
        state: dict[str, Any] = {"loaders": self._positions(), "validation": None}
        if self._validation_loaders():
            state["validation"] = self._validation_histories().record()
        return state

    def _validation_histories(self) -> LoaderHistories:
        combined = self._trainer.fit_loop.epoch_loop.val_loop._combined_loader
        if combined not in self._histories:
            self._histories[combined] = LoaderHistories(*combined.flattened)
        return self._histories[combined]

    def _positions(self) -> list[dict[str, Any]]:
        unused = len(getattr(self._trainer.fit_loop._data_fetcher, "batches", ())) if self._in_epoch else 0
        return [each.state_dict(unused if each.running else 0) for each in self._loaders]

    def _progress(self) -> dict[str, Any]:
        trainer = self._trainer
        loop = self._trainer.fit_loop
        return {
            "in_epoch": self._in_epoch,
            "buckets": {name: each.state_dict() for name, each in self._buckets.items()},
            "persistent": [getattr(each, "_iterator", None) is not None for each in self._validation_loaders()],
            "should_stop": trainer.should_stop,
            "paused_in": self._training.native.paused_in,
            "accumulation": trainer.accumulate_grad_batches,
            "global_batch": self._batch and self._batch.state_dict(),
            "schedule": self._schedule.state(),
            "created": self._loaders_created,
            "created_with": self._created_with,
            "reloaded": loop._last_train_dl_reload_epoch,
            "metrics": {name: each.detach() for name, each in trainer._logger_connector._callback_metrics.items()},
            **self._sums.state(in_epoch=self._in_epoch),
        }

    def _own_progress(self) -> Progress | None:
        """Return what this rank adds to one of Lightning's checkpoints, or None at a place that has no progress."""
        trainer = self._trainer
        if last := self._last_progress.get(trainer.global_step):
            return last | {"has_ended": self._has_ended and not self._training.native.is_requested}
        loop = trainer.fit_loop
        loops = loop.state_dict()
        epochs = loop.epoch_progress.current
        batches = loop.epoch_loop.batch_progress.current
        is_starting = self._restored is not None or not trainer.global_step or epochs.ready > epochs.started
        if is_starting or batches.ready > batches.processed:
            return None
        place = place_of(loops, is_validating=trainer.validating)
        self._in_epoch = is_in_epoch(loops)
        for loader in self._loaders if place is Place.EPOCH_END else ():
            loader.end_epoch()
        own = {
            "place": place.value,
            "epochs": loops["epoch_progress"],
            "world_size": self._training.round.world_size,
            "epoch_random": self._epoch_random,
            "random": get_random(),
        }
        return self._progress() | self._data_state() | own

    def _check_updates(self) -> None:
        """Leave the updates unmarked if they do not fit into one block, or if `assemble` would not match `state`."""
        trainer = self._trainer
        base = self._package.strategies.Strategy
        kind = trainer.strategy.__class__
        methods = ("lightning_module_state_dict", "optimizer_state")
        if not trainer.lightning_module.automatic_optimization:
            self._training.forgo_rescue("with manual optimization, perdure cannot know when an update begins")
        elif not self._is_sharded and any(getattr(kind, name) is not getattr(base, name) for name in methods):
            self._training.forgo_rescue(f"{kind.__name__} collects the state in its own way")
        else:
            self._patches.after(trainer.precision_plugin, "_after_closure", self._begin_update)
            self._patches.wrap(trainer.strategy, "teardown", self._tear_down_in_place)

    def _tear_down_in_place(self, original: Any) -> None:
        """After a fault, leave the model and the optimizers on their device.

        Lightning moves them to the CPU before it passes an exception on. The rescue runs after that, and refuses
        tensors that have been replaced since the step boundary.
        """
        with Patches() as patches:
            if self._trainer.interrupted:
                patches.replace(self._trainer.lightning_module, "cpu", ignored)
                patches.replace(self._package.strategies.strategy, "_optimizers_to_device", ignored)
            original()

    def _begin_update(self) -> None:
        self._in_epoch = True
        self._training.begin_update(self._trainer.global_step + 1, self)

    def work_after(self, step: int) -> LongWork:
        return self._forecast.work_after(step)

    def save_natively(self) -> None:
        self._saves.save_natively()

    def _find_abandoned(self) -> None:
        trainer = self._trainer
        steps = self._training.record(trainer.default_root_dir).steps() if trainer.is_global_zero else {}
        abandoned = {path for path, step in steps.items() if step >= trainer.global_step}
        for each in trainer.checkpoint_callbacks:
            known = (*getattr(each, "best_k_models", ()), getattr(each, "best_model_path", ""))
            abandoned -= set(map(os.path.abspath, known))
        self._abandoned = trainer.strategy.broadcast(abandoned)

    def _is_taken(self, original: Any, callback: Any, path: Any, trainer: Any) -> bool:
        """Let a repeated step overwrite its file. Lightning would write `last-v1.ckpt`, and leave `last.ckpt` stale."""
        if os.path.abspath(path) in self._abandoned:
            self._abandoned.remove(os.path.abspath(path))
            return False
        return original(callback, path, trainer)

    def _validation_loaders(self) -> list[Any]:
        return loaders_of(self._trainer.fit_loop.epoch_loop.val_loop)

    def _sharded_objects(self) -> dict[str, Any]:
        """Return what ModelParallelStrategy loads in place instead of from the checkpoint's dict."""
        strategy = self._trainer.strategy
        return {"model": strategy.model, "optimizers": list(strategy.optimizers)} if self._is_sharded else {}

    # ---- restoring --------------------------------------------------------------------------------------------

    def _choose_checkpoint(self, original: Any, function: Any, requested: Any, **more: Any) -> Any:
        training = self._training
        if function != "fit":
            return original(function, requested, **more)
        if training.resumes:
            if requested:
                training.note_ignored(f"ckpt_path={str(requested)!r}")
            return None
        return original(function, training.native.choose(requested), **more)

    def _restore(self, original: Any, *args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs)
        training = self._training
        if self._trainer.state.fn != "fit":
            return
        if not training.resumes:
            if training.saves:
                self._changes.begin(resumes=False, has_save_hooks=bool(self._save_hooks()))
            self._restore_own(self._trainer._checkpoint_connector._loaded_checkpoint)
            return
        changes = self._changes.begin(resumes=True, has_save_hooks=bool(self._save_hooks()))
        saved = {"tensors": SavedValue(), "trainer": SavedValue(), "progress": SavedProgress()}
        training.round.checkpointer.restore({**self._sharded_objects(), **saved, ENTRY: changes})
        self._trainer._checkpoint_connector._loaded_checkpoint = saved["trainer"].value | saved["tensors"].value
        self._restored_changes = changes
        self._continue_from(saved["progress"].value, saved["trainer"].value)

    def _restore_own(self, checkpoint: dict[str, Any]) -> None:
        """Take over the resume from one of Lightning's checkpoints, if it belongs to this training."""
        training = self._training
        trainer = self._trainer
        if not checkpoint:
            return
        progress = take_progress(training, trainer, checkpoint)
        chosen = training.native.chosen
        if progress is not None and "loaders" in progress:
            checkpoint["loops"]["fit_loop"]["epoch_progress"] = progress["epochs"]
            progress["should_stop"] &= chosen is not None
            if training.round.rank >= progress["world_size"]:  # a new rank keeps its own random numbers
                progress["validation"] = None
        elif chosen is not None:
            loops = checkpoint["loops"]["fit_loop"]
            if has_batches_left(loops):
                training.native.refuse_other_world()
            if has_loader_states(loops):
                return
            progress = _progress_of_counters(loops, chosen)
        else:
            return
        # Some strategies load their checkpoint after `configure_optimizers`, which may have created the loaders.
        has_later_loaders = progress["created"] is None or progress["created"][0] > 0
        self._has_first_loaders = trainer.fit_loop._combined_loader is not None and has_later_loaders
        self._patches.inside(trainer._checkpoint_connector, "restore_model", self._noting_loaded_numbers)
        self._continue_from(progress, {"callbacks": checkpoint.get("callbacks")})

    @contextmanager
    def _noting_loaded_numbers(self) -> Generator[None]:
        module = self._trainer.lightning_module
        before = fields_of(module)
        yield
        changed = {name: value for name, value in fields_of(module).items() if value is not before.get(name)}
        self._loaded_numbers = {name: value for name, value in changed.items() if isinstance(value, int | float)}

    def _continue_from(self, progress: Progress, checkpoint: dict[str, Any]) -> None:
        """Turn off Lightning's restart logic, and prepare the loops for `progress`."""
        trainer = self._trainer
        self._patches.replace(trainer, "_run_sanity_check", ignored)  # as after Lightning's own resume
        self._patches.before(trainer, "_run_stage", self._forget_restart)
        self._patches.wrap(trainer.fit_loop.epoch_loop._results, "update_metrics", self._sums.update)
        self._restored = progress | {"random": progress["random"] and for_this_rank(progress["random"])}
        self._loaders_created = progress["created"]
        self._created_with = progress.get("created_with", {})
        load = self._package.trainer.call._call_callbacks_load_state_dict
        self._reload_callbacks = partial(load, trainer, checkpoint)
        for callback in self._trainer.callbacks:
            # Its first hook creates the scheduler again, which changes the learning rate.
            if isinstance(callback, self._package.callbacks.StochasticWeightAveraging):
                self._training.patches.wrap(callback, "on_train_epoch_start", partial(self._resume_averaging, callback))

    def _resume_averaging(self, callback: Any, original: Any, *args: Any) -> None:
        with _kept_hyperparameters(self._trainer.optimizers if callback._scheduler_state is not None else []):
            original(*args)

    def _create_loaders(self, original: Any) -> Any:
        """Call `train_dataloader`, in a resume with the epoch, numbers and generators of the saved run's last call."""
        if self._restored is None or self._loaders_created is None:
            self._loaders_created = self._trainer.current_epoch, get_random()
            self._created_with = self._changes.numbers()
            return original()
        epoch, random = self._loaders_created
        if not self._has_loops and (epoch or self._searches.awaits_batch_size):
            # `configure_optimizers` sizes its schedule by the training's first loaders.
            self._has_first_loaders = True
            return original()
        changes = self._restored_changes
        numbers = nullcontext() if changes is None else changes.with_numbers(self._created_with)
        with Patches() as patches, preserved_random(), numbers:
            patches.replace(self._trainer.fit_loop.epoch_progress.current, "completed", epoch)
            set_random(random)
            return original()

    def _keep_global_batch(self, original: Any) -> Any:
        """Adjust the accumulation as soon as the batch size is known, before Lightning derives numbers of steps."""
        trainer = self._trainer
        loader = original()
        is_trial = self._searches.is_trying_batch_sizes
        if self._searches.awaits_batch_size or (self._batch is not None and not is_trial):
            return loader
        is_scheduled = any(
            isinstance(each, self._package.callbacks.GradientAccumulationScheduler) for each in trainer.callbacks
        )
        adjustable = trainer.lightning_module.automatic_optimization and not is_scheduled
        given = trainer.accumulate_grad_batches
        sampling = trainer.distributed_sampler_kwargs
        batch = self._batch = GlobalBatch(
            given, loader, adjustable=adjustable, replicas=sampling and sampling["num_replicas"]
        )
        if self._training.resumes and not is_trial:
            saved = self._restored or read_entry("progress", SavedProgress()).value
            batch.resume(saved.get("global_batch"))
            self._schedule.resume(saved.get("schedule"), is_resized=batch.size != batch.saved.size)
            for name in COUNTS_OF_BATCHES if batch.accumulation != given else ():
                if type(count := getattr(trainer, name)) is int:
                    setattr(trainer, name, math.ceil(count * batch.accumulation / given))
        return loader

    def _keep_dtypes(self, original: Any, checkpoint: Any) -> None:
        with optimizer_dtypes_kept(self._trainer.lightning_module, checkpoint["state_dict"]):
            original(checkpoint)

    def _keep_buffers(self, original: Any, trainer: Any) -> None:
        """Keep this rank's own restored tensors, which the construction of DDP overwrites with those of rank 0.

        These are the buffers, and the parameters that were unfrozen later, whose gradients DDP does not average.
        """
        module = trainer.lightning_module
        kept: dict[str, Any] = {}
        if self._changes.entry is not None:
            unfrozen = set(self._changes.entry.unfrozen())
            kept = {name: buffer.clone() for name, buffer in module.named_buffers()}
            kept |= {name: weight.detach().clone() for name, weight in module.named_parameters() if weight in unfrozen}
        original(trainer)
        for name, tensor in chain(module.named_buffers(), module.named_parameters()):
            if name in kept:
                tensor.detach().copy_(kept[name])

    def _restore_validation(self, started: list[bool], histories: tuple[Any, ...] | None) -> None:
        """Persistent workers without a history start here, so that they draw no seed from the restored generators."""
        if not any(started) and not histories:
            return
        self._trainer.validating = True
        self._trainer.fit_loop.epoch_loop.val_loop.setup_data()
        self._trainer.training = True
        if self._validation_loaders():
            self._validation_histories().restore(histories)
        for loader in compress(self._validation_loaders(), started):
            if getattr(loader, "_iterator", None) is None:
                iter(loader)

    def _forget_restart(self) -> None:
        loop = self._trainer.fit_loop
        self._has_loops = True
        if self._has_first_loaders:
            loop._combined_loader = None
        for each in (loop, loop.epoch_loop, loop.epoch_loop.val_loop):
            each._restarting = False
            getattr(each, "on_iteration_done", ignored)()  # since version 2.5

    def _track_loaders(self, original: Any, fetcher: Any, combined: Any) -> None:
        """Give the training's fetcher wrapped loaders. The trainer and its own checkpoints keep the user's."""
        if combined is self._trainer.fit_loop._combined_loader:
            # Lightning loads one batch ahead if it does not know the length.
            lookahead = int(None in map(length_of, combined.flattened))
            self._loaders = [FrameworkLoader(each, lookahead=lookahead) for each in combined.flattened]
            self._changes.watch_loaders()
            self._changes.watch_workers(self._loaders)
            combined = copy.copy(combined)
            combined._flattened = list(self._loaders)
        original(fetcher, combined)

    def _iterate(self, original: Any, fetcher: Any) -> Any:
        iterator = original(fetcher)
        loop = self._trainer.fit_loop
        if fetcher is loop._data_fetcher:  # a CombinedLoader gets its length from its iterator
            loop._combined_loader._iterator = fetcher.combined_loader._iterator
        return iterator

    def _close_loaders(self) -> None:
        for loader in self._loaders:
            loader.close()

    def _restore_position(self, saved: dict[str, Any]) -> None:
        if saved["loaders"] is None:
            return
        for loader, position in zip(self._loaders, saved["loaders"], strict=True):
            loader.load_state_dict(position)
        set_random(saved["random"])

    def _continue_epoch(self, saved: dict[str, Any], once: Patches, original: Any, fetcher: Any) -> None:
        """Replace the start of the epoch loop, in the first epoch after a restore."""
        once.close()
        trainer = self._trainer
        epoch_loop = trainer.fit_loop.epoch_loop
        if saved["loaders"] is not None:
            self._seek(saved, fetcher)
        with Patches() as patches:
            patches.replace(epoch_loop, "_restarting", value=True)  # keeps the iterator
            original(fetcher)
        if saved["loaders"] is None:
            skip_batches(trainer, fetcher, self._training.phases.progress)
            if not fetcher.done:
                note_unknown_order(self._training, trainer, loaders_of(trainer.fit_loop))
        if saved.get("place") == Place.BATCH_END:
            epoch_loop.on_advance_end(fetcher)
        elif saved.get("place") == Place.VALIDATION:
            with Patches() as patches:
                patches.replace(epoch_loop.val_loop, "run", ignored)
                epoch_loop.on_advance_end(fetcher)

    def _seek(self, saved: dict[str, Any], fetcher: Any) -> None:
        """Give the fetcher an iterator that continues at the saved positions."""
        loop = self._trainer.fit_loop
        if self._batch is None or self._batch.accumulation == self._batch.saved.accumulation:
            self._trainer.accumulate_grad_batches = saved["accumulation"]  # a callback may have changed it
        self._restore_position(saved)
        counters = loop.epoch_loop.batch_progress.current
        # In a world of another size, the position differs. The loader that sets the epoch's length decides.
        if self._may_have_moved(saved):
            whole = [each for each in self._loaders if length_of(each) == loop.max_batches] or self._loaders
            position = max(each.position for each in whole)
            counters.ready = counters.started = counters.processed = counters.completed = position
        iterables = fetcher.combined_loader._flattened
        iterables[:] = [each if each.running else () for each in self._loaders]
        iter(fetcher)
        fetcher.combined_loader._flattened = list(self._loaders)

    def _may_have_moved(self, saved: dict[str, Any]) -> bool:
        """Whether the loaders' position must replace Lightning's count of the epoch's batches."""
        round = self._training.round
        if self._restored_changes is not None:
            return len(self._loaders) == 1 or (round.resume is not None and round.resume.world_size != round.world_size)
        has_other_batch = self._batch is not None and self._batch.size != self._batch.saved.size
        is_running = any(loader.running for loader in self._loaders)
        return is_running and (has_other_batch or saved["world_size"] != round.world_size)

    def _finish_hook(self, saved: dict[str, Any]) -> None:
        """Complete the counters of a batch or an epoch in whose last hook Lightning's checkpoint was written."""
        loop = self._trainer.fit_loop
        if saved.get("place") == Place.BATCH_END:
            loop.epoch_loop.batch_progress.increment_completed()
        elif saved.get("place") == Place.EPOCH_END:
            if saved["metrics"] and loop.epoch_loop._num_ready_batches_reached():
                loop.epoch_loop.update_lr_schedulers("epoch", update_plateau_schedulers=True)
            loop.epoch_progress.increment_completed()

    # ---- the loops --------------------------------------------------------------------------------------------

    def _run(self, original: Any) -> None:
        training = self._training
        trainer = self._trainer
        saved = self._restored
        if any(hasattr(each, "consolidate_state_dict") for each in trainer.optimizers):
            training.use_native_checkpoints("perdure cannot save the state of a ZeroRedundancyOptimizer")
        self._check_updates()
        self._buckets = bucket_layouts("model", trainer.strategy.model)
        training.begin_steps(self._searches.finished_steps, trainer.lightning_module)
        if training.saves:
            hooks = [owner.on_save_checkpoint for owner in self._save_hooks()]
            training.save_hooks.watch([trainer.lightning_module, *trainer.optimizers, *trainer.callbacks], hooks)
        self._find_abandoned()
        self._saves.restore_stop()
        if saved is not None:
            for name in self._buckets.keys() & saved["buckets"].keys():
                self._buckets[name].load_state_dict(saved["buckets"][name])
            device = trainer.strategy.root_device
            trainer._logger_connector._callback_metrics.update(
                {n: each.to(device) for n, each in saved["metrics"].items()}
            )
            self._sums.restore(saved)
            self._finish_hook(saved)
            # A stop that has taken effect ends only its own attempt. One that waits for `min_epochs` still applies.
            is_pending = not trainer.fit_loop._can_stop_early
            if saved["should_stop"] and (is_pending or training.native.is_over(saved.get("paused_in", 0))):
                trainer.should_stop = True
            elif training.round.index:
                trainer.should_stop |= trainer.strategy.broadcast(
                    trainer.is_global_zero and has_flag(self._stop_flag())
                )
            if self._restored_changes is not None:
                self._restored_changes.follows_pause = saved["should_stop"] and not trainer.should_stop
        original()
        if saved is not None and not self._has_ended and not saved.get("has_ended"):
            self._repeat_end(saved)
        training.phases.end_training()
        training.finish()  # Lightning runs no hook after its own checkpoint of the last step

    def _repeat_end(self, saved: dict[str, Any]) -> None:
        """Run the last hooks of a training that was restored after its last step. They may still change the model."""
        loop = self._trainer.fit_loop
        loop.on_run_start()
        if saved["in_epoch"]:
            loop.on_advance_start()
            loop.advance()
            loop.on_advance_end()
        else:
            self._changes.complete()
            if saved["random"] is not None:
                set_random(saved["random"])
        loop.on_run_end()

    def _begin_epoch(self, original: Any) -> None:
        saved = self._restored
        self._restored = None
        reload_callbacks = self._reload_callbacks
        self._reload_callbacks = ignored
        loop = self._trainer.fit_loop
        self._searches.are_repeated = saved is not None and saved["in_epoch"]
        if saved is None:
            self._saves.before_boundary()
            self._training.end_step(self._trainer.global_step, self)  # now known not to be the last one
            self._epoch_random = get_random()
            original()
            return
        if saved["reloaded"] is not None:
            loop._last_train_dl_reload_epoch = saved["reloaded"]
        if self._restored_changes is None and self._batch is not None:
            self._batch.adjustable = False  # the strategy may have been configured with the script's accumulation
            self._batch.resume(saved["global_batch"])
        self._restore_validation(saved["persistent"], saved.get("validation"))
        if not saved["in_epoch"]:
            self._changes.complete()
            self._restore_position(saved)
            self._epoch_random = get_random()
            original()
            return
        # Run the epoch's start hooks again, because they often set what no checkpoint holds, as in the trainer.
        for counters in (loop.epoch_progress.total, loop.epoch_progress.current):
            counters.ready -= 1
            counters.started -= 1
        with _kept_hyperparameters(self._trainer.optimizers), self._repeating_hooks(saved):
            original()
        self._searches.are_repeated = False
        with nullcontext() if self._restored_changes is None else self._restored_changes.loading():
            reload_callbacks()
        self._changes.complete()
        once = self._training.patches.enter_context(Patches())
        once.replace(loop.epoch_loop, "reset", ignored)
        once.wrap(loop.epoch_loop, "on_run_start", partial(self._continue_epoch, saved, once))

    @contextmanager
    def _repeating_hooks(self, saved: dict[str, Any]) -> Generator[None]:
        """Give an epoch's start hooks their first random numbers, and keep what Lightning's checkpoint has restored."""
        if self._restored_changes is not None:  # these undo all of the hooks' changes
            yield
            return
        module = self._trainer.lightning_module
        buffers = [(buffer, buffer.clone()) for buffer in module.buffers()]
        self._epoch_random = saved["epoch_random"]
        if self._epoch_random is not None:
            set_random(self._epoch_random)
        yield
        for buffer, value in buffers:
            buffer.detach().copy_(value)
        module.__dict__.update(self._loaded_numbers)

    def _end_batch(self, original: Any, *args: Any) -> None:
        original(*args)
        trainer = self._trainer
        loop = self._trainer.fit_loop
        self._training.phases.progress()
        if loop.epoch_loop._num_ready_batches_reached():
            return
        self._in_epoch = True
        self._saves.before_boundary()
        if trainer.global_step == trainer.max_steps or (trainer.should_stop and loop._can_stop_early):
            # Saved before Lightning counts the epoch as complete, so that a later job can continue it.
            self._end_last_step()
        else:
            self._training.end_step(trainer.global_step, self)

    def _end_epoch(self, original: Any) -> None:
        # The hooks at an epoch's end often evaluate or write samples.
        with self._training.phases.evaluating(), self._sums.ending_epoch():
            original()
        self._in_epoch = False
        for loader in self._loaders:
            loader.end_epoch()

    def _finish(self) -> None:
        self._has_ended = True
        self._changes.complete()
        self._saves.before_boundary()
        self._end_last_step()

    def _end_last_step(self) -> None:
        training = self._training
        trainer = self._trainer
        if trainer.should_stop and trainer.is_global_zero and training.saves and trainer.global_step == training.step:
            # The stop has come after the step's boundary, as during an accumulation. No step is saved twice.
            set_flag(self._stop_flag())
        if not training.saves and trainer.global_step not in self._last_progress:
            self._last_progress = {trainer.global_step: self._own_progress()}
        training.end_last_step(trainer.global_step, self)

    def _stop_flag(self) -> str:
        return f"stopped {self._training.round.attempt_id} {self._trainer.global_step}"


def _progress_of_counters(loops: Mapping[str, Any], chosen: Committed) -> Progress:
    """Return the progress for one of Lightning's checkpoints that holds no more than the loops' counters."""
    # Within an epoch, only perdure saves at a boundary.
    place = place_of(loops, is_validating=False)
    if place is Place.BOUNDARY and is_in_epoch(loops) and not chosen.is_extra:
        place = Place.VALIDATION
    unknown = dict.fromkeys(("loaders", "random", "epoch_random", "created", "reloaded", "global_batch"))
    empty: dict[str, Any] = {"buckets": {}, "metrics": {}, "sums": {}, "persistent": [], "should_stop": False}
    return unknown | empty | {"place": place, "in_epoch": is_in_epoch(loops), "has_ended": chosen.has_ended}


@contextmanager
def _kept_hyperparameters(optimizers: list[Any]) -> Generator[None]:
    """Undo a block's changes to the learning rates and the other options of existing parameter groups."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    kept = [{name: copy.deepcopy(each) for name, each in group.items() if name != "params"} for group in groups]
    yield
    for group, options in zip(groups, kept, strict=True):
        group.update(options)


def _state(objects: dict[str, Any], checkpoint: dict[str, Any], progress: dict[str, Any]) -> dict[str, Any]:
    """Return the state for perdure's checkpoint. Takes the tensors out of Lightning's `checkpoint`."""
    tensors = {name: checkpoint.pop(name) for name in ("state_dict", "optimizer_states")}
    on_cpu = {
        "metrics": _on_cpu(progress["metrics"]),
        "sums": {n: _on_cpu(each) for n, each in progress["sums"].items()},
    }
    saved = {"tensors": SavedValue(tensors), "trainer": SavedValue(checkpoint)}
    return {**objects, **saved, "progress": SavedProgress(progress | on_cpu)}


def _on_cpu(tensors: dict[str, Any]) -> dict[str, Any]:
    return {name: each.cpu() for name, each in tensors.items()}


def _save_checkpoint(
    training: FrameworkRound,
    original: Any,
    trainer: Any,
    filepath: Any,
    weights_only: Any = None,
    *args: Any,
    **more: Any,
) -> None:
    if trainer.interrupted:  # ModelCheckpoint(save_on_exception=True) and OnExceptionCheckpoint
        training.log(f"{filepath} is not saved after an exception, because the state may be in the middle of a step")
        return
    with training.phases.saving():
        original(trainer, filepath, weights_only, *args, **more)
    if trainer.state.fn != "fit" or not training.has_trained:
        return
    training.framework_saved |= not weights_only
    if trainer.is_global_zero and not files.is_url(filepath) and not files.is_url(trainer.default_root_dir):
        with suppress(OSError):  # the script may never write to that directory
            training.record(trainer.default_root_dir).add(str(filepath), trainer.global_step, is_latest=False)


def _save_file(original: Any, plugin: Any, checkpoint: Any, path: Any, *args: Any, **kwargs: Any) -> None:
    """Save one file atomically. Lightning moves a temporary file, which is a copy if that is on another disk."""
    if files.is_url(path):
        original(plugin, checkpoint, path, *args, **kwargs)
        return
    hidden = files.hidden_name(Path(path))
    original(plugin, checkpoint, hidden, *args, **kwargs)
    hidden.replace(path)


def _save_shards(original: Any, strategy: Any, checkpoint: Any, filepath: Any, *args: Any, **kwargs: Any) -> None:
    """Save a checkpoint that may be a directory with the files of all ranks atomically."""
    if files.is_url(filepath):
        original(strategy, checkpoint, filepath, *args, **kwargs)
        return
    final = Path(strategy.broadcast(filepath))
    hidden = files.hidden_name(final)
    if strategy.is_global_zero:
        files.remove(hidden)
    strategy.barrier()
    original(strategy, checkpoint, hidden, *args, **kwargs)
    strategy.barrier()
    if strategy.is_global_zero:
        files.commit(hidden, final)
