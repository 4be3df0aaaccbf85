"""Checks that torch or a framework has the private names that a feature of perdure uses.

Many of these names are first used during a recovery. Without a check at the start, a job would train after an
incompatible upgrade, and fail at its first fault. So each feature declares its names as `Internals`, and
`tests/protocol/patching/test_declared.py` fails if the source uses a private name that is not declared.
"""

import functools
import inspect
import os
import re
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from ..errors import PerdureError

Names = Mapping[str, Iterable[str]]
"""For each module, the dotted names that it must have.

`Class.name` may also be an attribute that the class assigns to its instances. `name(a, b)` also requires these
parameters, and `old|new` accepts either name.
"""

_ASSIGNMENT = re.compile(rb"(, [\w.]+)*(: \w| = )")
"""Matches what follows the target of an assignment."""


class UnsupportedVersion(PerdureError, RuntimeError):
    """The installed torch or framework lacks names that a feature in use relies on. The message lists all of them."""


class Internals(NamedTuple):
    """The names of one package that one feature of perdure relies on."""

    feature: str
    package: str
    """The package's name in messages."""
    names: Names
    advice: str
    """What is lost without these names, or what the user can do about it."""
    since: tuple[int, ...] = ()
    """The first version of torch that has these names."""

    def missing(self) -> list[str]:
        """Import the modules, and return the full names of what they lack."""
        return [each for module in self.names for each in self.missing_in(module)]

    def missing_in(self, module: str) -> list[str]:
        """Import one of the modules, and return the full names of what it lacks."""
        names = self.names[module]
        try:
            found = sys.modules.get(module) or import_module(module)
        except ModuleNotFoundError as error:
            if not f"{module}.".startswith(f"{error.name}."):
                raise  # a dependency of the module is missing
            return [f"{module}.{name}" for name in names] or [module]
        return [f"{module}.{name}" for name in names if not any(_exists(found, each) for each in name.split("|"))]

    def missing_in_source(self, module: str) -> list[str]:
        """Like `missing_in`, but only search the source of a module that is not loaded for the private names."""
        if module in sys.modules:
            return self.missing_in(module)
        if (path := source_of(module)) is None:
            return [module] if is_removed(module) else []
        words = set(re.findall(r"\w+", path.read_text("utf-8", "replace")))
        return [
            f"{module}.{name}"
            for name in self.names[module]
            if not any(words.issuperset(re.findall(r"\b_\w+", each)) for each in name.split("|"))
        ]

    def describe(self, missing: Iterable[str]) -> str:
        lacks = "; ".join(missing)
        return f"{self.feature} does not support this version of {self.package}, which lacks {lacks}. {self.advice}"

    def require(self) -> None:
        """Import the modules, and raise `UnsupportedVersion` if they lack anything. Call it before the first patch."""
        if missing := self.missing():
            raise UnsupportedVersion(self.describe(missing))


def members(owner: str, names: str) -> tuple[str, ...]:
    """Return `owner.name` for each of the space-separated `names`."""
    return tuple(f"{owner}.{name}" for name in names.split())


def parts_of(declared: str) -> tuple[str, list[str]]:
    """Split a declared name into its dotted name and its required parameters."""
    name, _, parameters = declared.removesuffix(")").partition("(")
    return name, parameters.split(", ") if parameters else []


def source_of(module: str) -> Path | None:
    """Return the source file of an installed module without importing the module or its packages."""
    package, *inner = module.split(".")
    if package in sys.modules:
        roots: Iterable[str] = getattr(sys.modules[package], "__path__", ())
    else:
        roots = getattr(find_spec(package), "submodule_search_locations", None) or ()
    files = (os.path.join(root, *inner) + end for root in roots for end in (".py", "/__init__.py"))
    return next((Path(each) for each in files if os.path.isfile(each)), None)


def is_removed(module: str) -> bool:
    """Return whether the module's package is installed with its source, and lacks the module."""
    return module not in sys.modules and not source_of(module) and bool(source_of(module.partition(".")[0]))


def _exists(module: object, declared: str) -> bool:
    name, parameters = parts_of(declared)
    *path, last = name.split(".")
    try:
        owner = functools.reduce(getattr, path, module)
    except AttributeError:
        return False
    if not hasattr(owner, last):
        return isinstance(owner, type) and any(
            last in _annotated(each) or _assigns(each.__module__, last) for each in owner.__mro__
        )
    return not parameters or inspect.signature(getattr(owner, last)).parameters.keys() >= set(parameters)


def _annotated(kind: type) -> Iterable[str]:
    """Return the names that a class annotates. From Python 3.14 on, they are no longer in its `__dict__`."""
    if sys.version_info < (3, 14):
        return vars(kind).get("__annotations__", ())
    annotationlib = import_module("annotationlib")
    return annotationlib.get_annotations(kind, format=annotationlib.Format.STRING)


@functools.cache
def _assigns(module: str, name: str) -> bool:
    """Return whether a module's source assigns the attribute `name`.

    An attribute of instances may not exist until training has begun, so only the source shows it at the start.
    """
    path: str = getattr(sys.modules.get(module), "__file__", None) or ""
    if path.endswith(".py"):
        with suppress(OSError):
            _, *uses = Path(path).read_bytes().split(f".{name}".encode())
            return any(map(_ASSIGNMENT.match, uses))
    return path.endswith((".py", ".pyc"))  # without the source, a refusal might be wrong
