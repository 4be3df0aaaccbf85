"""Decides whether a round of Megatron Bridge resumes from a checkpoint, or does the *first load* of its training.

Options such as `finetune`, `load_optim`, `ckpt_step`, or a `load` other than `save`, say how a training begins. Bridge
would apply them again after every fault and requeue. So each checkpoint records them in its `Origin`. A checkpoint with
the current options was written after they took effect, and is resumed in full. Changed options take effect once more.
"""

import os
import time
from collections.abc import Iterable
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
    """

    options: dict[str, Any] = {}
    created: float = 0.0
    lacks: tuple[str, ...] = ()
    layout: str = ""
    checkpoint_version: float = 0.0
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
    if "ckpt_step" in options and rollback_id:
        options["rollback_id"] = rollback_id
    return options | {"stage": stage} if options and stage else options


def _path_text(path: object) -> str | None:
    """Relative paths stay relative, so that a training can move together with its working directory."""
    return None if not path else str(path) if is_url(path) else os.path.normpath(str(path))


def is_own(candidate: ResumeCandidate, options: dict[str, Any]) -> bool:
    """Return whether a training with these first-load options continues from `candidate`."""
    if candidate.origin is None and not candidate.root:  # Bridge uses a local checkpoint whatever `load` is
        return "ckpt_step" not in options
    return not options or (candidate.origin is not None and candidate.origin.options == options)


def choose_candidate(candidates: Iterable[ResumeCandidate], options: dict[str, Any]) -> ResumeCandidate | None:
    """Return the checkpoint to resume from, or None for a first load.

    The latest save wins, because a higher step may be one that the user has rolled back from. A checkpoint without the
    optimizer or the random state comes last.
    """
    own = [each for each in candidates if is_own(each, options)]
    own = [each for each in own if not (each.origin and each.origin.lacks)] or own
    has_times = all(each.origin and each.origin.created for each in own)
    return max(own, key=lambda each: each.origin.created if each.origin and has_times else each.step, default=None)
