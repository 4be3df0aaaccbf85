"""Attaches the adapter to an unedited script, for `--framework lightning`."""

from typing import Any

from ...protocol.patching.patches import Call
from ..attach.interface import TrainingMethod, UneditedScript
from .adapter import attach_package


def attach(script: UneditedScript, module: Any) -> None:
    attach_package(script.training, module)
    script.guard(TrainingMethod(module.Trainer, "fit", _output_directory, _requested_checkpoint))


def _output_directory(trainer: Any) -> str:
    return trainer.default_root_dir


def _requested_checkpoint(trainer: Any, call: Call) -> object:
    return call.get(4, "ckpt_path")
