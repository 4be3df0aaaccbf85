"""Attaches the adapter to an unedited script, for `--framework huggingface`."""

import os
from functools import partial
from importlib import import_module
from typing import Any

from ...protocol.patching.patches import Call
from ..attach.interface import TrainingMethod, UneditedScript
from . import adapter


def attach(script: UneditedScript, module: Any) -> None:
    adapter.attach(script.training)
    patches = script.training.patches
    patches.wrap(module.Trainer, "__init__", partial(_create_trainer, script))
    search = partial(script.detach, "searches for hyperparameters")  # a restart would draw other trials
    patches.before(module.Trainer, "hyperparameter_search", search)


def _create_trainer(script: UneditedScript, original: Any, trainer: Any, /, *args: Any, **kwargs: Any) -> None:
    """Guard `train` of a subclass of `Trainer`, after the adapter has wrapped it in `original`."""
    original(trainer, *args, **kwargs)
    script.guard(TrainingMethod(trainer.__class__, "train", _output_directory, _requested_checkpoint))


def _output_directory(trainer: Any) -> str:
    return trainer.args.output_dir


def _requested_checkpoint(trainer: Any, call: Call) -> object:
    requested = call.get(0, "resume_from_checkpoint")
    directory = _output_directory(trainer)
    if requested is True and os.path.isdir(directory):
        return import_module("transformers.trainer_utils").get_last_checkpoint(directory)
    return requested
