"""Refuses a rank whose script has built another training than the job's.

Each process sends the fields that determine the training with its settings. The controller keeps those of the first
processes until an operator reloads the script, and every round gives them back to its ranks. So one comparison in each
rank covers other ranks, earlier rounds and processes that have died. It needs no collective, in which ranks with
different parallel sizes would hang.

The fields are read as the script has built them. What Megatron derives from the world size, and what the launcher or an
operator changes, comes later.

Another `save` is no other training, because many scripts put the time into it. Such a process uses the job's directory.
"""

import json
import os
from collections.abc import Mapping
from typing import Any, ClassVar

from ...protocol.control.script_requests import SCRIPT_SAVE, TRAINING_FIELDS
from ...protocol.errors import PerdureError
from ...worker_runtime import Round
from ...worker_runtime.training.runtime_notes import report_warning
from .checkpoints.origin import absolute_location
from .protocols import CheckpointOptions

EVALUATION = ("eval_interval", "eval_iters", "eval_global_batch_size", "eval_micro_batch_size")
FIELDS = {
    "train": (
        *("global_batch_size", "micro_batch_size", "rampup_batch_size", "step_batch_size_schedule"),
        *("decrease_batch_size_if_needed", "train_iters", "train_samples", "num_epochs", *EVALUATION),
    ),
    "validation": EVALUATION,
    "optimizer": ("optimizer", "lr", "min_lr", "weight_decay", "clip_grad", "adam_beta1", "adam_beta2", "adam_eps"),
    "scheduler": (
        *("lr_decay_style", "lr_decay_iters", "lr_decay_samples"),
        *("lr_wsd_decay_style", "lr_wsd_decay_iters", "lr_wsd_decay_samples"),
        *("lr_warmup_iters", "lr_warmup_samples", "lr_warmup_fraction", "lr_warmup_init"),
        *("start_weight_decay", "end_weight_decay", "weight_decay_incr_style"),
    ),
    "model": (
        *("tensor_model_parallel_size", "pipeline_model_parallel_size", "virtual_pipeline_model_parallel_size"),
        *("context_parallel_size", "expert_model_parallel_size", "expert_tensor_parallel_size"),
        *("num_layers", "hidden_size", "seq_length"),
    ),
    "dataset": ("dataloader_type", "data_sharding", "seed", "random_seed", "split"),
}
"""The compared fields, by the block of Bridge's configuration. Each version of Megatron has only some of them."""
SAVE = "checkpoint.save"

_jobs_directories: dict[str, str] = {}
"""The job's `save`, by the different one that this process has built."""


def jobs_path(path: Any) -> Any:
    """Return the path in the job's `save` that stands for one in this process's own. Return others unchanged."""
    for own, jobs in _jobs_directories.items():
        if path and f"{absolute_location(path)}/".startswith(f"{own}/"):
            return jobs + absolute_location(path).removeprefix(own)
    return path


def use_jobs_paths(checkpoint: CheckpointOptions) -> None:
    """Apply `jobs_path` to the block `checkpoint`. A later call of `pretrain()` may load what the first has saved."""
    for name in ("save", "load", "pretrained_checkpoint", "non_persistent_global_ckpt_dir", "dataloader_save"):
        path = getattr(checkpoint, name, None)
        if jobs_path(path) != path:
            setattr(checkpoint, name, jobs_path(path))


class ConfigurationMismatch(PerdureError, RuntimeError):
    """A rank's script has built another training than the job's. The job ends, because a restart would not help."""


class TrainingFields:
    """The fields of one call of `pretrain()`.

    Args:
        blocks: An object with the fields of each block in `FIELDS`, by the block's name.
        save: The script's checkpoint directory.
    """

    _saves: ClassVar[list[object]] = []
    """The `save` of each call so far."""

    def __init__(self, blocks: Mapping[str, Any], save: object) -> None:
        self._is_first_call = not self._saves
        self._has_first_save = all(earlier == save for earlier in self._saves)
        self._saves.append(save)
        self._values: dict[str, str] = {}
        """The text of each field that is set."""
        for block, names in FIELDS.items():
            for name in names:
                value = getattr(blocks[block], name, None)
                if value is not None:
                    self._values[f"{block}.{name}"] = _text(value)
        if save:
            self._values[SAVE] = absolute_location(save)

    def settings(self) -> dict[str, str]:
        """Return the addition to the argument of `perdure.configure`."""
        return {TRAINING_FIELDS: json.dumps(self._values)}

    def check(self, round: Round) -> None:
        """Compare this process's fields with the job's. Raises ConfigurationMismatch."""
        text = os.environ.get(TRAINING_FIELDS)
        if not text:  # the round has begun before the script's settings have arrived
            return
        own = self._values
        jobs: dict[str, str] = json.loads(text)
        names = own.keys() | jobs.keys()
        if not self._is_first_call:
            # A script may reuse a configuration. Megatron has then filled its unset fields, but not in a hot spare.
            names = own.keys() & jobs.keys()
        if round.settings.save is not None and SCRIPT_SAVE not in os.environ:  # it is the launcher's
            names.discard(SAVE)
        elif self._has_first_save and SAVE in own and jobs.get(SAVE, own[SAVE]) != own[SAVE]:
            # A call with a second directory may load from the first, whose true name is unknown here.
            _jobs_directories[own[SAVE]] = jobs[SAVE]
            names.discard(SAVE)
            report_warning(f"the script builds another {SAVE} in each process, so all of them use {jobs[SAVE]}")
        differences = [
            f"{name} = {own.get(name)} instead of {jobs.get(name)}"
            for name in sorted(names)
            if own.get(name) != jobs.get(name)
        ]
        if differences:
            raise ConfigurationMismatch(
                f"the script of rank {round.rank} has {', '.join(differences)}, which other or earlier processes of "
                "the job have. Make the script build the same values in every process. To change them on purpose, run "
                "`perdure reload` after the edit, or start a new job"
            )


def _text(value: object) -> str:
    """Return a text that is the same in all processes. That of an arbitrary object may contain its address."""
    if isinstance(value, bool | int | float | str | list | tuple):
        return f"{value}"
    return type(value).__name__
