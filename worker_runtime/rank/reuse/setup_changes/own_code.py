"""Distinguishes the user's modules and classes from those of libraries by where they are stored."""

import os
import sys
from collections.abc import Iterable
from pathlib import Path
from types import ModuleType
from typing import Any

from .....protocol.user_code import LIBRARIES, has_libraries, is_installed
from .values import is_a


class OwnCode:
    """The user's packages: those of the training function, and all that are not installed."""

    def __init__(self, functions: Iterable[object]) -> None:
        """functions: the training function, and what a framework's decorator has wrapped in it."""
        self._packages: dict[str, bool] = {"__mp_main__": False}  # multiprocessing's alias of the script
        self._judged: set[str] = set()
        """The names of the modules that `modules` has seen. There are thousands, so each is judged once."""
        self._own: list[str] = []
        for function in functions:
            package = _package_of(getattr(function, "__module__", None))
            self._packages[package] = not _is_library(package)

    def has(self, module: object) -> bool:
        """Return whether `module` is the name of one of the user's modules."""
        package = _package_of(module)
        if package not in self._packages and package in sys.modules:
            self._packages[package] = not _is_library(package) and _is_source(sys.modules[package])
        return self._packages.get(package, False)

    def modules(self) -> list[tuple[str, ModuleType]]:
        """Return the user's imported modules with their names, the script first."""
        imported = sys.modules.copy()
        new = imported.keys() - self._judged
        self._judged |= new
        self._own += sorted(filter(self.has, new))
        self._own.sort(key=lambda name: name != "__main__")
        return [(name, imported[name]) for name in self._own if is_a(imported.get(name), ModuleType)]


def _package_of(module: object) -> str:
    return str(module).partition(".")[0]


def _is_library(package: str) -> bool:
    return package in LIBRARIES or package in sys.stdlib_module_names


def _is_source(package: object) -> bool:
    """Whether a top-level module or package is Python source that is not installed."""
    if not is_a(package, ModuleType):
        return False
    names: dict[str, Any] = object.__getattribute__(package, "__dict__")  # `getattr` makes a lazy module import
    if _package_of(names.get("__package__")) in LIBRARIES:  # `__main__` of `python -m perdure...`
        return False
    place = names.get("__file__")
    if not isinstance(place, str) or os.path.basename(place) == "__init__.py":
        place = next(iter(names.get("__path__") or ()), None)
    elif not place.endswith(".py"):
        return False
    if not isinstance(place, str):
        return False
    directory = Path(os.path.dirname(place))
    return not is_installed(directory) and not has_libraries(directory)
