"""Gives all processes of a job one `save`, because many scripts put the time into that name.

Each process sends its directory with its settings. The controller keeps that of the first processes until an operator
reloads the script, and every round gives it back to its ranks.
"""

import os
from typing import Any, ClassVar

from ....protocol.control.script_requests import MEGATRON_SAVE, SCRIPT_SAVE
from ....protocol.errors import PerdureError
from ....worker_runtime import Round
from ....worker_runtime.training.runtime_notes import report_warning
from ..protocols import CheckpointOptions
from .origin import absolute_location

_jobs_directories: dict[str, str] = {}
"""The job's `save`, by the different one that this process has built."""


class ConfigurationMismatch(PerdureError, RuntimeError):
    """A rank's script has built another training than the job's. The job ends, because a restart would not help."""


def replace_directory(own: object, jobs: object) -> None:
    """Let the job's `save` stand for the one that this process has built, also in later calls of `pretrain()`."""
    _jobs_directories[absolute_location(own)] = absolute_location(jobs)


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


class JobSave:
    """The `save` of one call of `pretrain()`, as this process has built it."""

    _saves: ClassVar[list[object]] = []
    """The `save` of each call so far."""

    def __init__(self, save: object) -> None:
        self._has_first_save = all(earlier == save for earlier in self._saves)
        self._saves.append(save)
        self._own = absolute_location(save) if save else ""

    def settings(self) -> dict[str, str]:
        """Return the addition to the argument of `perdure.configure`."""
        return {MEGATRON_SAVE: self._own}

    def compare(self, round: Round) -> None:
        """Let `jobs_path` lead to the job's directory. Raises ConfigurationMismatch if that is impossible."""
        jobs = os.environ.get(MEGATRON_SAVE)  # unset if the round has begun before the script's settings have arrived
        is_launchers = round.settings.save is not None and SCRIPT_SAVE not in os.environ
        if not jobs or not self._own or jobs == self._own or is_launchers:
            return
        if not self._has_first_save:  # this call may load from the first directory, whose true name is unknown here
            raise ConfigurationMismatch(
                f"the script of rank {round.rank} has checkpoint.save = {self._own} instead of {jobs}, which other or "
                "earlier processes of the job have. Make the script build the same directory in every process"
            )
        replace_directory(self._own, jobs)
        report_warning(f"the script builds another checkpoint.save in each process, so all of them use {jobs}")
