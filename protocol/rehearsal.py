"""Keeps a rehearsal away from the user's checkpoints, and declares what it needs to know about each framework.

`perdure rehearse` moves its own checkpoints with the setting `save`. A script also names directories in its code: for
the drop-in functions, and for a framework. The code that receives such a path asks `active_redirect` for another.
"""

import os
from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from .patching.patches import Call, Patches


@dataclass(frozen=True)
class CheckpointRedirect:
    """Maps the paths and URLs of a script's checkpoints to paths below the directory `scratch`."""

    scratch: str

    def is_redirected(self, path: object) -> bool:
        return Path(str(path)).is_relative_to(self.scratch)

    def path_to_save(self, path: object) -> str:
        """Return the path in scratch space that stands for a path or URL."""
        if self.is_redirected(path):
            return str(path)
        return self.scratch + os.path.abspath(str(path))

    def find_saved(self, path: object) -> Path | None:
        """Return what this rehearsal has saved instead of `path`. None means that a load may read `path` itself."""
        saved = Path(self.path_to_save(path))
        return saved if saved.exists() else None


class _Process:
    redirect: CheckpointRedirect | None = None


def active_redirect() -> CheckpointRedirect | None:
    """Return the redirect of this process, or None if the process is no rank of a rehearsal."""
    return _Process.redirect


def activate_redirect(redirect: CheckpointRedirect | None) -> None:
    _Process.redirect = redirect


class FrameworkFunction(NamedTuple):
    """A function or method of a framework, as the attribute `name` of a module or class."""

    owner: Any
    name: str


class RehearsalAdapter(ABC):
    """What a rehearsal needs to know about one framework. Its `FrameworkSpec` names the subclass.

    A script may run a framework inside `perdure.resilient` with its own callbacks, and so without the framework's
    integration. Its checkpoints need the same protection. Therefore the rehearsal installs this adapter when the
    framework is imported, beneath any integration and for the life of the process.

    Attributes:
        training: The function whose calls `redirect` and `trained_objects` receive.
        forward: The function whose arguments are the batch of a step, if the framework has one.
        own_save: The function that writes the framework's checkpoint, if the rehearsal should measure it.
    """

    training: FrameworkFunction
    forward: FrameworkFunction | None = None
    own_save: FrameworkFunction | None = None

    def __init__(self, module: Any, paths: CheckpointRedirect) -> None:
        """module: the framework's module that has just been imported."""
        self._module = module
        self._paths = paths

    def install(self, patches: Patches) -> None:  # noqa: B027
        """Redirect the directories that the framework chooses outside the call of `training`."""

    def redirect(self, call: Call) -> None:  # noqa: B027
        """Change a call of `training`, so that it neither loads nor writes the user's checkpoints."""

    @abstractmethod
    def trained_objects(self, call: Call) -> dict[str, Any]:
        """Return the models, optimizers and schedulers that a call of `training` has now, named for the report."""
