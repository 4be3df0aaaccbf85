"""What all hooks of `Wrapper` share."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, NoReturn

from ....protocol.errors import PerdureError


class NotSupported(PerdureError, NotImplementedError):
    """The script uses a part of nvidia-resiliency-ext's `inprocess` that perdure does not provide."""


@dataclass(frozen=True)
class FrozenState:
    """The argument of every hook. Hot spares call no hook, so the active rank and world size equal the other two.

    Attributes:
        iteration: The number of the round, starting at 0.
        fn_exception: The exception that ended the wrapped function on this rank, without its traceback, or None.
    """

    rank: int
    world_size: int
    active_rank: int
    active_world_size: int
    iteration: int
    fn_exception: Exception | None = None


class Hook:
    """The base class of hooks. As it is, it stands for work that perdure does by itself."""

    def __call__(self, state: FrozenState) -> FrozenState:
        return state

    def job_settings(self) -> Mapping[str, object]:
        """Return the settings of the job that have this hook's effect."""
        return {}


class Compose(Hook):
    """Combines hooks. As in nvidia-resiliency-ext, they are called from the last to the first."""

    def __init__(self, *instances: Callable[[FrozenState], FrozenState | None]) -> None:
        self.instances = instances

    def __call__(self, state: FrozenState) -> FrozenState:
        for each in reversed(self.instances):
            state = each(state) or state
        return state

    def job_settings(self) -> Mapping[str, object]:
        return {name: value for each in self.instances for name, value in settings_of(each).items()}


def settings_of(hook: object) -> Mapping[str, object]:
    """Return the settings that stand for `hook`. Raises NotSupported for a hook of the original package."""
    if (module := type(hook).__module__).startswith("nvidia_resiliency_ext"):
        raise NotSupported(f"{module}.{type(hook).__name__} is the original's class: take it from perdure.inprocess")
    return hook.job_settings() if isinstance(hook, Hook) else {}


def refuser(module: str, alternatives: Mapping[str, str]) -> Callable[[str], Any]:
    """Return a module's `__getattr__`, which refuses the space-separated names in the keys of `alternatives`."""

    def refuse(name: str) -> NoReturn:
        path = ".".join(filter(None, ("perdure.inprocess", module)))
        for names, alternative in alternatives.items():
            if name in names.split():
                raise NotSupported(f"{path}.{name} is not supported: {alternative}")
        raise AttributeError(f"module {path!r} has no attribute {name!r}")

    return refuse
