"""Decides whether a round of Megatron Bridge resumes from a checkpoint, or does the *first load* of its training.

Options such as `finetune`, `load_optim`, `ckpt_step`, or a `load` other than `save`, say how a training begins. Bridge
would apply them again after every fault and requeue. So each checkpoint records them in its `Origin`. A checkpoint with
the current options was written after they took effect, and is resumed in full. Changed options take effect once more.
"""

import hashlib
import os
import time
from collections.abc import Iterable
from pathlib import PurePath
from typing import Any

import msgspec

from .settings import is_url

ORIGIN = "perdure_origin"
"""The entry of perdure's checkpoints that holds the `Origin` as JSON."""
ORIGIN_FILE = "perdure_origin.json"
FULL_LOAD = {"finetune": False, "load_optim": True, "load_rng": True, "ckpt_step": None}
"""The values with which Bridge loads all of its newest checkpoint."""


class Origin(msgspec.Struct, frozen=True):
    """How a checkpoint came about.

    options: the result of `first_load_options`.
    created: the Unix time of the save, or 0 if it is unknown.
    lacks: `optim` and `rng`, if `save_optim` or `save_rng` left that state out.
    layout: the model-parallel layout if perdure's writer saved the sharded state dict, and otherwise empty.
    checkpoint_version: Megatron's version of that state dict.
    attempt: identifies the job's attempt and the call of `pretrain()` in it.
    recipe, last_step: the result of `recipe_digest`, and `train_iters`.
    element: the Slurm array's ID, the element's index and the job's name; empty outside of a job array.
    """

    options: dict[str, Any] = {}
    created: float = 0.0
    lacks: tuple[str, ...] = ()
    layout: str = ""
    checkpoint_version: float = 0.0
    attempt: str = ""
    recipe: str = ""
    last_step: int | None = None
    element: tuple[str, ...] = ()
    format: int = 1

    def stamped(self, **fields: Any) -> str:
        """Return the JSON for a checkpoint that is saved now."""
        return msgspec.json.encode(msgspec.structs.replace(self, created=time.time(), **fields)).decode()


class ResumeCandidate(msgspec.Struct, frozen=True):
    """A checkpoint that a round could resume from.

    origin: None if Bridge alone or an earlier release of perdure wrote it.
    root: the directory from which Bridge reads it. Empty if perdure restores it, as `round.resume`.
    """

    step: int
    origin: Origin | None
    root: str = ""


def decode_origin(text: str | bytes) -> Origin:
    """Raises ValueError if `text` is damaged."""
    try:
        return msgspec.json.decode(text, type=Origin)
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from error


def is_same_directory(one: object, other: object) -> bool:
    return bool(one and other) and os.path.realpath(str(one)) == os.path.realpath(str(other))


def first_load_options(checkpoint: Any, stage: int, rollback_id: object = None) -> dict[str, Any]:
    """Return the options that keep Bridge from resuming in full from `save`. Empty if there are none.

    stage: the number of earlier calls of `pretrain()` in the script with this `save`.
    """
    options = {name: getattr(checkpoint, name) for name, full in FULL_LOAD.items() if getattr(checkpoint, name) != full}
    if not is_same_directory(checkpoint.load, checkpoint.save):
        options |= {name: _path_text(getattr(checkpoint, name)) for name in ("load", "pretrained_checkpoint")}
    if options and rollback_id:
        options["rollback_id"] = rollback_id
    return options | {"stage": stage} if options and stage else options


def origin_of(config: Any, stage: int, attempt: str, rollback_id: object) -> Origin:
    """Return the origin of a round's checkpoints, given Bridge's configuration before it is finalized."""
    options, model = first_load_options(config.checkpoint, stage, rollback_id), config.model
    if "load_optim" in options and "load" not in options:  # each change of the layout needs that option again
        options["layout"] = f"TP {model.tensor_model_parallel_size}, PP {model.pipeline_model_parallel_size}"
    return Origin(
        options,
        attempt=attempt,
        recipe=recipe_digest(config),
        last_step=config.train.train_iters,
        element=current_element(),
    )


def current_element() -> tuple[str, ...]:
    """Return `Origin.element` for this process."""
    element = tuple(os.environ.get(name, "") for name in ("SLURM_ARRAY_JOB_ID", "SLURM_ARRAY_TASK_ID", "PERDURE_JOB"))
    return element if all(element) else ()


def recipe_digest(config: Any) -> str:
    """Hash the plain values that define an experiment: the model, the optimizer, the data, the seed and so on."""

    def plain(value: Any) -> object:
        if type(value) in (list, tuple):
            return [plain(each) for each in value]
        return str(value) if isinstance(value, int | float | str | PurePath) else None

    blocks = (getattr(config, name, None) for name in ("model", "optimizer", "scheduler", "dataset", "rng", "peft"))
    fields = [plain(sorted(getattr(block, "__dict__", {}).items())) for block in blocks]
    return hashlib.sha256(repr([fields, config.train.global_batch_size]).encode()).hexdigest()[:16]


def is_evaluation(config: Any) -> bool:
    return any(getattr(getattr(config, each, None), "skip_train", False) for each in ("train", "validation"))


def is_other_experiment(candidate: ResumeCandidate, current: Origin) -> bool:
    """Whether `candidate` ends a training with another recipe, in a `save` that the job was not asked to resume."""
    saved = candidate.origin
    if saved is None or saved.attempt == current.attempt or not current.options.keys() & {"load", "finetune"}:
        return False
    return saved.recipe != current.recipe and saved.last_step == candidate.step


def is_siblings(candidate: ResumeCandidate, current: Origin) -> bool:
    """Whether another element of the job array has written `candidate`, and this one does not simply continue it."""
    theirs = candidate.origin.element if candidate.origin else ()
    differs = [one != other for one, other in zip(theirs, current.element, strict=False)]
    return differs == [False, True, True] and (bool(current.options) or candidate.step == current.last_step)


def _path_text(path: object) -> str | None:
    """Relative paths stay relative, so that a training can move together with its working directory."""
    return None if not path else str(path) if is_url(path) else os.path.normpath(str(path))


def is_own(candidate: ResumeCandidate, options: dict[str, Any], attempt: str | None = None) -> bool:
    """Return whether a training with these first-load options continues from `candidate`."""
    if candidate.origin is not None and candidate.origin.attempt == attempt:
        return True  # a script may derive its options from the files that it finds, so a new process may have others
    if candidate.origin is None and not candidate.root:  # Bridge uses a local checkpoint whatever `load` is
        return "ckpt_step" not in options
    return not options or (candidate.origin is not None and candidate.origin.options == options)


def choose_candidate(
    candidates: Iterable[ResumeCandidate], options: dict[str, Any], attempt: str | None = None
) -> ResumeCandidate | None:
    """Return the checkpoint to resume from, or None for a first load.

    The latest save wins, because a higher step may be one that the user has rolled back from. A checkpoint without the
    optimizer or the random state comes last.
    """
    own = [each for each in candidates if is_own(each, options, attempt)]
    own = [each for each in own if not (each.origin and each.origin.lacks)] or own
    has_times = all(each.origin and each.origin.created for each in own)
    return max(own, key=lambda each: each.origin.created if each.origin and has_times else each.step, default=None)
