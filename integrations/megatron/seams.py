"""Replaces functions and classes of Megatron at run time. A *seam* is one such place.

Megatron has no extension points for most of its resiliency features, and its internals change between versions. So all
seams are declared up front, and are checked together before the first one is replaced: a half-patched trainer could
hang or resume from the wrong state.
"""

import functools
import inspect
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from ... import PerdureError

Seams = Mapping[str, Iterable[str]]
"""For each module, the dotted names that it must have. `name(a, b)` also requires these parameters."""

Replacement = Callable[..., Any]
"""Receives the original function, followed by the arguments of the call."""


class UnsupportedVersion(PerdureError, RuntimeError):
    """The installed Megatron lacks a function or parameter that perdure relies on. The message lists all of them."""


def check(framework: str, tested: str, seams: Seams) -> None:
    """Import the modules of `seams`. Raises UnsupportedVersion if anything is missing."""
    missing = [f"{module}.{seam}" for module, names in seams.items() for seam in names if not _exists(module, seam)]
    if missing:
        raise UnsupportedVersion(
            f"perdure.megatron does not support this version of {framework}, which lacks {'; '.join(missing)}. "
            f"Use a version that perdure was checked against ({tested}), or run without perdure.megatron"
        )


def parts_of(seam: str) -> tuple[str, list[str]]:
    """Split a seam into its dotted name and its required parameters."""
    name, _, parameters = seam.removesuffix(")").partition("(")
    return name, parameters.split(", ") if parameters else []


def _exists(module: str, seam: str) -> bool:
    name, parameters = parts_of(seam)
    try:
        found: Any = functools.reduce(getattr, name.split("."), import_module(module))
    except AttributeError:
        return False
    except ModuleNotFoundError as error:
        if not f"{module}.".startswith(f"{error.name}."):
            raise  # a dependency of the module is missing
        return False
    return not parameters or inspect.signature(found).parameters.keys() >= set(parameters)


def replace(holder: Any, name: str, replacement: Replacement, *, everywhere: bool = False) -> None:
    """Route calls of the function `name` of a module or class through `replacement`.

    everywhere: also replace the references that Megatron's modules and the script have imported by name.
    """
    original = getattr(holder, name)

    @functools.wraps(original)
    def replaced(*args: Any, **kwargs: Any) -> Any:
        return replacement(original, *args, **kwargs)

    setattr(holder, name, replaced)
    for module_name, module in list(sys.modules.items()) if everywhere else ():
        if (
            module_name.partition(".")[0] in ("megatron", "__main__")
            and getattr(module, "__dict__", {}).get(name) is original
        ):
            setattr(module, name, replaced)


def fields_of(holder: object) -> dict[str, Any]:
    """Return a copy of the attributes of one of Megatron's objects."""
    return dict(vars(holder))


def argument(function: Callable[..., Any], name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Return the value that a call of `function` passes for the parameter `name`, or None if it passes none."""
    at = _position(function, name)
    return args[at] if at < len(args) else kwargs.get(name)


@functools.cache
def _position(function: Callable[..., Any], name: str) -> int:
    return list(inspect.signature(function).parameters).index(name)


def skipped(original: object, *args: object, **kwargs: object) -> None:
    """The replacement for a function whose work perdure does."""


def when_imported(name: str, action: Callable[[], None]) -> None:
    """Call `action` now if the module `name` is loaded, and otherwise right after its import."""
    if name in sys.modules:
        action()
        return
    if _WATCHER not in sys.meta_path:
        sys.meta_path.insert(0, _WATCHER)
    _WATCHER.actions[name] = action


class _ImportWatcher:
    """The `sys.meta_path` finder behind `when_imported`. The other finders locate the module."""

    def __init__(self) -> None:
        self.actions: dict[str, Callable[[], None]] = {}

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in self.actions:
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        specs = (finder.find_spec(name, path, target) for finder in later if hasattr(finder, "find_spec"))
        spec = next((each for each in specs if each is not None), None)
        if spec is not None and spec.loader is not None:
            replace(spec.loader, "exec_module", self._execute)
        return spec

    def _execute(self, original: Callable[[ModuleType], None], module: ModuleType) -> None:
        original(module)
        if action := self.actions.pop(module.__name__, None):
            action()


_WATCHER = _ImportWatcher()
