"""Keeps Lightning's searches for a learning rate or a batch size apart from the training.

`LearningRateFinder` and `BatchSizeFinder` run trial steps in the trainer's own loops, and then load a temporary
checkpoint to undo them. As callbacks, they do that inside the call of `fit` that trains.

Rules:
1. During a search, the adapter saves, restores and reports no step. Each batch has the timeout of an evaluation.
2. Each checkpoint holds what the searches have found. A resume applies that, and skips the searches in the hooks that
   it repeats, because a search on trained weights has another result.
3. `Tuner` searches in a call of `fit` of its own, before anything is restored. So each round repeats that search.
"""

from collections.abc import Collection
from functools import partial
from importlib import import_module
from typing import Any

from ...protocol.formats import require_format
from ...protocol.patching.patches import Around, Patches, fields_of
from ...worker_runtime.resume_check.check import current_check
from ...worker_runtime.training.boundary.training import FrameworkRound

OPTIONAL_INTERNALS = ("_early_exit", "_LRFinder")

ENTRY = "perdure_searches"
"""The key of the results in Lightning's checkpoint. It exists only after a search, and holds only plain data."""
FORMAT = 1


def is_tuning(trainer: Any) -> bool:
    """Whether `Tuner` has called `fit`, only to search for a learning rate or a batch size."""
    return any(getattr(callback, "_early_exit", False) for callback in trainer.callbacks)


class Searches:
    """The searches of one round.

    Attributes:
        running: The callback whose search is running, or None.
        are_repeated: Whether a resume is repeating hooks that have run before its checkpoint was saved.
    """

    def __init__(self, training: FrameworkRound, package: Any) -> None:
        self.running: Any = None
        self.are_repeated = False
        self._training = training
        self._package = package
        self._trainer: Any = None
        self._results: dict[str, dict[str, Any]] = {}
        """The latest result of each callback, by its `state_key`."""
        self._unapplied: dict[str, dict[str, Any]] = {}
        """The restored results that the model does not have yet."""
        callbacks = package.callbacks
        training.patches.wrap(callbacks.LearningRateFinder, "lr_find", self._search)
        training.patches.wrap(callbacks.BatchSizeFinder, "scale_batch_size", self._search)

    @property
    def is_trying_batch_sizes(self) -> bool:
        return isinstance(self.running, self._package.callbacks.BatchSizeFinder)

    @property
    def awaits_batch_size(self) -> bool:
        """Whether a resume has yet to apply the batch size, so that the present loaders will be replaced."""
        return any("optimal_batch_size" in result for result in self._unapplied.values())

    def outside(self) -> Patches:
        """Return patches for the rest of the round whose wrappers do nothing during a search."""
        return self._training.patches.enter_context(_PatchesOutsideSearches(self))

    def finished_steps(self) -> int:
        """Return the trainer's `global_step` without the trial steps."""
        if self.running is not None:
            return self._training.step
        return self._trainer.global_step

    def follow(self, trainer: Any) -> None:
        """Save and restore the results of the searches in the call of `fit` that begins now."""
        self._trainer = trainer
        self._results = {}
        connector = trainer._checkpoint_connector
        patches = self.outside()
        patches.wrap(connector, "dump_checkpoint", self._save)
        patches.before(connector, "restore_callbacks", self._restore)
        patches.before(connector, "restore_training_state", self._apply)

    # ---- searching --------------------------------------------------------------------------------------------

    def _search(self, original: Any, finder: Any, trainer: Any, pl_module: Any) -> None:
        if self.are_repeated and trainer.state.fn == "fit" and not is_tuning(trainer):
            self._skip(finder)
            return
        self._training.note_search()
        phases = self._training.phases
        # A search without a suggestion leaves the earlier result in the model.
        assigned: dict[str, Any] = dict(self._results.get(finder.state_key, {}).get("assigned", {}))
        with phases.evaluating(), Patches() as patches:
            patches.before(trainer.fit_loop.epoch_loop, "advance", phases.progress)
            for name in ("lr_finder", "batch_size_scaling"):
                patches.wrap(self._module(f"tuner.{name}"), "lightning_setattr", partial(_assign, assigned))
            try:
                self.running = finder
                current_check().is_in_trial = True
                original(finder, trainer, pl_module)
            finally:
                self.running = None
                current_check().is_in_trial = False
        self._results[finder.state_key] = {"assigned": assigned, **self._result_of(finder)}

    def _result_of(self, finder: Any) -> dict[str, Any]:
        if isinstance(finder, self._package.callbacks.BatchSizeFinder):
            return {"optimal_batch_size": finder.optimal_batch_size}
        if finder.optimal_lr is None:
            return {}
        return {"optimal_lr": fields_of(finder.optimal_lr)}

    def _module(self, name: str) -> Any:
        return import_module(f"{self._package.__name__}.{name}")

    # ---- saving and restoring ---------------------------------------------------------------------------------

    def _save(self, original: Any, *args: Any, **kwargs: Any) -> dict[str, Any]:
        checkpoint = original(*args, **kwargs)
        if self._results:
            checkpoint[ENTRY] = {"format": FORMAT, "results": dict(self._results)}
        return checkpoint

    def _restore(self) -> None:
        training = self._training
        is_own_checkpoint = training.resumes or training.native.chosen is not None
        if not is_own_checkpoint or self._trainer.state.fn != "fit":
            return
        self.are_repeated = True
        saved = self._trainer._checkpoint_connector._loaded_checkpoint.get(ENTRY)
        if saved is None:
            return
        require_format("the record of the searches", saved["format"], FORMAT)
        self._results = dict(saved["results"])
        self._unapplied = dict(saved["results"])

    def _skip(self, finder: Any) -> None:
        # The optimizer has the learning rate in any case, but an earlier release has not saved the batch size.
        if isinstance(finder, self._package.callbacks.BatchSizeFinder) and finder.state_key not in self._results:
            self._training.refuse(
                f"the checkpoint does not hold the batch size that {finder.state_key} has found, and a search would "
                "undo the resume: remove that callback, and set the batch size in the script"
            )
        self._apply()

    def _apply(self) -> None:
        """Apply the restored results. That follows `configure_optimizers`, as the searches did."""
        trainer = self._trainer
        if self.awaits_batch_size:
            trainer.fit_loop._combined_loader = None
            trainer.fit_loop.epoch_loop.val_loop._combined_loader = None
        for result in self._unapplied.values():
            for name, value in result["assigned"].items():
                self._module("utilities.parsing").lightning_setattr(trainer.lightning_module, name, value)
        for callback in trainer.callbacks:
            result = self._unapplied.get(callback.state_key, {})
            if "optimal_batch_size" in result:
                callback.optimal_batch_size = result["optimal_batch_size"]
            if "optimal_lr" in result:
                kind = self._module("tuner.lr_finder")._LRFinder
                callback.optimal_lr = kind.__new__(kind)
                callback.optimal_lr.__dict__.update(result["optimal_lr"])
        self._unapplied = {}


class _PatchesOutsideSearches(Patches):
    """Patches whose wrappers call only the original function during a search."""

    def __init__(self, searches: Searches) -> None:
        super().__init__()
        self._searches = searches

    def wrap(self, owner: Any, name: str, around: Around, *, also_in: Collection[str] = ()) -> None:
        def around_unless_searching(original: Any, /, *args: Any, **kwargs: Any) -> Any:
            if self._searches.running is not None:
                return original(*args, **kwargs)
            return around(original, *args, **kwargs)

        super().wrap(owner, name, around_unless_searching, also_in=also_in)


def _assign(assigned: dict[str, Any], original: Any, model: Any, name: str, value: Any) -> None:
    original(model, name, value)
    assigned[name] = value
