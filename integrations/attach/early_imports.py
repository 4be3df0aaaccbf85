"""Imports a script's libraries before the first round, so that hot spares and the fork server have them loaded.

No code of the user runs here. The statements of the script, and of the user's modules that it imports, are read in
order. Libraries read variables such as HF_HOME when they are imported, so the search ends at the first statement that
may change the environment or `sys.path`, unless that assigns a constant. The script imports the rest by itself.
"""

import ast
import importlib.util
import os
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import accumulate
from typing import NamedTuple

from ...protocol.host.source_cache import SourceCache
from .program import Program, locate, source_of

_CHANGE = re.compile(
    r"environ(\[.*\] \S?= |\.(setdefault|update|pop)\()|del \S*environ|putenv|dotenv\w*\(|sys\.path|setup_root|chdir\("
)
_TEXT = r"'[^'\\]*'"
_CONSTANT_CHANGE = re.compile(rf"os\.environ(\[{_TEXT}\] = {_TEXT}|\.setdefault\({_TEXT}, {_TEXT}\))")


class _Statement(NamedTuple):
    """What the search needs to know about a top-level statement."""

    imports: tuple[tuple[str, str], ...] = ()
    """The result of `imported_by`."""
    constant_change: str | None = None
    """The statement itself, if it assigns a constant to an environment variable."""
    may_change: bool = False
    runs_code: bool = False
    """Whether it may make a change now, or call a function that does."""


def _statements(tree: ast.Module, package: str) -> list[_Statement]:
    return [_summary(statement, package) for statement in tree.body]


def _summary(statement: ast.stmt, package: str) -> _Statement:
    if isinstance(statement, ast.Import | ast.ImportFrom):
        return _Statement(imports=tuple(imported_by(statement, package)))
    text = ast.unparse(statement)
    if _CONSTANT_CHANGE.fullmatch(text):
        return _Statement(constant_change=text)
    is_definition = isinstance(statement, ast.FunctionDef | ast.ClassDef)
    return _Statement(may_change=_CHANGE.search(text) is not None, runs_code=not is_definition)


class EarlyImports:
    """One pass over a program's source."""

    def __init__(self, program: Program) -> None:
        self._program = program
        self._cache = SourceCache("statements", _statements, list[_Statement])
        self._seen = set[str]()
        self._may_change = False
        """Whether any function or statement that has been read changes the environment."""

    def run(self, framework: tuple[str, ...]) -> None:
        """Import the program's libraries. framework: the modules to add if the script has imported none of them."""
        with self._cache, suppress(Exception):  # the script raises the error again, if it gets that far
            if not self._read(self._program.source(), "") or self._may_change:
                return
            loaded = [name for name in framework if name.partition(".")[0] in sys.modules]
            for name in (loaded or [name for name in framework if locate(name)])[:1]:
                importlib.import_module(name)

    def _read(self, source: bytes, package: str) -> bool:
        """Import the libraries of one module. Returns False if the search has to end."""
        statements = self._cache.get(source, package)
        if statements is None:
            return False
        for statement in statements:
            if not all(self._import(name, line) for name, line in statement.imports):
                return False
            if statement.constant_change is not None:
                exec(statement.constant_change, {"os": os})
            self._may_change |= statement.may_change
            if self._may_change and statement.runs_code:
                return False
        return True

    def _import(self, name: str, line: str) -> bool:
        modules = with_parents(name)
        if self._program.locate_own(modules[0]) is None:
            exec(line, {})
            return True
        for module in modules:
            spec = None if module in self._seen else locate(module)
            self._seen.add(module)
            if spec is not None and not self._read(source_of(spec), spec.parent or ""):
                return False
        return True


def with_parents(name: str) -> list[str]:
    """Return `a`, `a.b` and `a.b.c` for the module `a.b.c`."""
    return list(accumulate(name.split("."), "{}.{}".format))


def imported_by(statement: ast.Import | ast.ImportFrom, package: str) -> Iterator[tuple[str, str]]:
    """Yield the absolute name of each thing that a statement imports, and a statement that imports it."""
    if isinstance(statement, ast.Import):
        yield from ((each.name, f"import {each.name}") for each in statement.names)
    elif package or not statement.level:
        base = importlib.util.resolve_name("." * statement.level + (statement.module or ""), package)
        yield from ((f"{base}.{each.name}", f"from {base} import {each.name}") for each in statement.names)
