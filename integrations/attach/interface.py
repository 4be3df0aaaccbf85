"""What an adapter's `script.py` can ask of the runner of an unedited script.

The runner calls `attach(script, module)` there, when the script imports one of the modules in the `FrameworkSpec`.
"""

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from ...protocol.patching.patches import Call
from ...worker_runtime.training.boundary.training import FrameworkRound


class TrainingMethod(NamedTuple):
    """The method of a framework's trainer that runs one whole training."""

    owner: type
    name: str
    output_directory: Callable[[Any], str]
    """Returns a trainer's output directory, which distinguishes the trainings of one script."""
    requested_checkpoint: Callable[[Any, Call], object]
    """Returns the checkpoint from which a call of the method asks a trainer to resume, or None."""


class UneditedScript(Protocol):
    training: FrameworkRound

    def guard(self, method: TrainingMethod) -> None:
        """Protect only the first call of `method`, and remove the adapter before any later one."""

    def detach(self, reason: str) -> None:
        """Remove the adapter for the rest of the round. `reason` continues a sentence that begins with "the script"."""
