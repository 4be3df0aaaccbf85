"""Lets a resume from Lightning's own checkpoint continue with the next batch.

Lightning saves its count of batches, but reads the loader from its beginning. So each checkpoint from which a restart
may resume gets the entry `ENTRY`, with every rank's *progress*: its loaders' positions and its generators. The entry is
inside the checkpoint, so that the two are replaced, linked and deleted together.

A checkpoint of an earlier release has no entry, and a `CheckpointIO` may drop it. The epoch's used batches are then
read again and discarded. `EpochReplay` does the same for the versions whose loops the adapter cannot wrap.
"""

import base64
import enum
import io
import pickle
from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist

from ...protocol.formats import require_format
from ...worker_runtime.training.boundary.training import FrameworkRound
from ...worker_runtime.training.data.dealing import order_rule
from ...worker_runtime.training.data.resizing import note_other_batches
from ...worker_runtime.training.state.random_state import RandomStates, get_random, set_random

ENTRY = "perdure_progress"
"""It holds only strings and numbers, which every `CheckpointIO` can store and `torch.load` accepts."""
FORMAT = 1

Progress = dict[str, Any]


class Place(enum.StrEnum):
    """Where the loops are when a checkpoint is written. A resume first does what remains until the step boundary."""

    BOUNDARY = "boundary"
    BATCH_END = "batch_end"
    VALIDATION = "validation"
    EPOCH_END = "epoch_end"


def place_of(loops: Mapping[str, Any], *, is_validating: bool) -> Place:
    """loops: the state dict of the fit loop."""
    batches = loops["epoch_loop.batch_progress"]["current"]
    epochs = loops["epoch_progress"]["current"]
    if epochs["processed"] > epochs["completed"]:
        return Place.EPOCH_END
    if is_validating:
        return Place.VALIDATION
    if batches["processed"] > batches["completed"]:
        return Place.BATCH_END
    return Place.BOUNDARY


def is_in_epoch(loops: Mapping[str, Any]) -> bool:
    epochs = loops["epoch_progress"]["current"]
    return epochs["started"] > epochs["processed"]


def has_batches_left(loops: Mapping[str, Any]) -> bool:
    return is_in_epoch(loops) and not loops["epoch_loop.batch_progress"]["is_last_batch"]


def has_loader_states(loops: Mapping[str, Any]) -> bool:
    """Whether Lightning continues the loaders by itself, through their `load_state_dict`."""
    return bool(loops["state_dict"].get("combined_loader"))


# ---- the entry ------------------------------------------------------------------------------------------------


def gather_entry(training: FrameworkRound, progress: Progress | None) -> dict[str, Any]:
    """Return what rank 0 adds to the checkpoint. All ranks call this."""
    own = None if progress is None else _encode(training, progress)
    ranks = [own]
    if dist.is_initialized():
        ranks *= dist.get_world_size()
        vars(dist)["gather_object"](own, ranks if dist.get_rank() == 0 else None)
    if training.round.rank != 0 or None in ranks or len(ranks) != training.round.world_size:
        return {}
    return {ENTRY: {"format": FORMAT, "is_extra": training.native.is_requested, "ranks": ranks}}


def _encode(training: FrameworkRound, progress: Progress) -> str | None:
    file = io.BytesIO()
    try:
        torch.save(progress, file)
    except (pickle.PicklingError, TypeError, AttributeError) as error:
        text = f"the loader's position cannot be saved ({error}), so a resume reads the epoch's batches again"
        training.round.log(text, "warning")
        return None
    return base64.b64encode(file.getvalue()).decode()


def take_progress(training: FrameworkRound, trainer: Any, checkpoint: dict[str, Any]) -> Progress | None:
    """Remove the entry from a loaded checkpoint, and return this rank's part if it applies. All ranks call this.

    A new `save` directory that begins with one of the script's own checkpoints is another training, perhaps with other
    data. It gets Lightning's own resume.
    """
    entry = checkpoint.pop(ENTRY, None)
    is_chosen = training.native.chosen is not None
    size = training.round.world_size
    parts: list[str | None] = [None] * size
    if entry is not None and (is_chosen or entry["is_extra"] or training.round.settings.save is None):
        require_format("the ranks' progress", entry["format"], FORMAT)
        parts = [entry["ranks"][rank % len(entry["ranks"])] for rank in range(size)]
    own = [parts[training.round.rank]]
    if dist.is_initialized():  # with DeepSpeed, the ranks load different files
        vars(dist)["scatter_object_list"](own, parts if dist.get_rank() == 0 else None)
    if own[0] is None:
        return None
    try:
        # The script's choice may come from anywhere, so it must not be able to run code.
        progress = torch.load(io.BytesIO(base64.b64decode(own[0])), map_location="cpu", weights_only=not is_chosen)
    except pickle.UnpicklingError:
        progress = None
    is_loaded_by_all = trainer.strategy.reduce_boolean_decision(progress is not None, all=True)
    return progress if is_loaded_by_all else None


# ---- reading the used batches again ---------------------------------------------------------------------------


def skip_batches(trainer: Any, fetcher: Any, note_progress: Callable[[], None]) -> None:
    """Advance a fetcher, whose count of batches Lightning has restored, to the first unused batch of the epoch."""
    batches = trainer.fit_loop.epoch_loop.batch_progress
    used = batches.current.ready
    if batches.is_last_batch:
        fetcher.batches = []
        fetcher.done = True
        return
    if trainer.current_epoch:  # as in an undisturbed run, because the sampler has its epoch only now
        iter(fetcher)
    else:
        fetcher.fetched -= used
    # For a `training_step` that takes the iterator, the fetcher itself yields only that iterator.
    source = getattr(fetcher, "iterator_wrapper", fetcher)
    for _ in range(used):
        next(source, None)
        note_progress()


def note_unknown_order(training: FrameworkRound, trainer: Any, loaders: list[Any]) -> None:
    """Report a shuffled epoch whose seed is lost. That of the first epoch follows from the script's set-up."""
    epoch = trainer.current_epoch
    if epoch and any(order_rule(loader)[0] == "random" for loader in loaders):
        problem = f"the checkpoint lacks the random numbers that have shuffled epoch {epoch}"
        outcome = "The rest of the epoch has another order"
        note_other_batches(problem, "resume from the end of an epoch", outcome, training.round.world_size)


class EpochReplay:
    """Reads the interrupted epoch again with its first random numbers, in a version with unknown loops."""

    def __init__(self, training: FrameworkRound, trainer: Any) -> None:
        self._training = training
        self._trainer = trainer
        self._start: RandomStates | None = None
        """The generators with which the running epoch has begun to read."""
        self._saved: Progress | None = None
        self._is_due = False

    def progress(self) -> Progress | None:
        if self._start is None:
            return None
        trainer = self._trainer
        batches = trainer.fit_loop.epoch_loop.batch_progress
        is_stopping = trainer.should_stop or trainer.global_step == trainer.max_steps
        is_unfinished = not batches.is_last_batch and batches.current.ready < trainer.num_training_batches
        return {
            "world_size": self._training.round.world_size,
            "reading_random": self._start,
            "random": get_random(),
            "is_cut_short": is_stopping and is_unfinished,
        }

    def load(self, checkpoint: dict[str, Any]) -> None:
        """Call this before Lightning restores its loops."""
        training = self._training
        saved = take_progress(training, self._trainer, checkpoint)
        if saved is None and training.native.chosen is None:
            return
        loops = checkpoint["loops"]["fit_loop"]
        if saved is not None and saved.get("is_cut_short"):  # Lightning has counted that epoch as complete
            for epochs in loops["epoch_progress"].values():
                epochs["processed"] = epochs["completed"] = epochs["started"] - 1
        if has_batches_left(loops):
            training.native.refuse_other_world()
        if saved is not None and saved["world_size"] == training.round.world_size and "reading_random" in saved:
            self._saved = saved
        self._is_due = not has_loader_states(loops)
        is_at_batch_end = place_of(loops, is_validating=False) is Place.BATCH_END
        if is_at_batch_end and not hasattr(self._trainer.fit_loop.epoch_loop, "restarted_on_train_batch_end"):
            for name in ("total", "current"):  # these versions would count the batch again
                loops["epoch_loop.batch_progress"][name]["completed"] += 1

    def start_epoch(self, original: Any, fetcher: Any) -> None:
        """Wrap the epoch loop's `on_run_start`, which creates the epoch's iterator."""
        trainer = self._trainer
        saved = self._saved
        is_due = self._is_due
        self._saved = None
        self._is_due = False
        is_continued = is_due and trainer.fit_loop.epoch_loop.batch_progress.current.ready > 0
        if saved is not None:
            set_random(saved["reading_random" if is_continued else "random"])
        self._start = get_random()
        original(fetcher)
        if not is_due:
            return
        if trainer.current_epoch:  # some versions have just created an iterator, and `skip_batches` creates another
            set_random(self._start)
        skip_batches(trainer, fetcher, self._training.phases.progress)
        if is_continued and saved is not None:
            set_random(saved["random"])
        elif is_continued and not fetcher.done:
            note_unknown_order(self._training, trainer, [trainer.train_dataloader])
