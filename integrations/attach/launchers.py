"""Runs a program that may replace itself with `os.exec*` before the first round, because exec would end a round.

A launcher makes that call before it imports the framework. Whether the program is one is a guess from its source. If it
imports the framework instead, the process starts again and runs it in rounds. So a wrong guess repeats only the code
above that import, and not the script's preparations, which may take hours or work only once.
"""

import ast
import builtins
import itertools
import os
import re
import sys
from contextlib import suppress
from typing import Any

from ...protocol.frameworks import FRAMEWORKS, split_python_command, with_runner
from ...protocol.host.source_cache import SourceCache
from ...protocol.patching.patches import PERMANENT, Call
from .early_imports import imported_by, with_parents
from .execs import Exec, ExecCarrier, before_trainer, warn
from .program import Program, is_main_block, source_of

_EXECS = {f"exec{kind}{more}" for kind in "lv" for more in ("", "e", "p", "pe")}
_NAMES_EXEC = re.compile(rb"\bexec[lv]p?e?\b")
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_TOP_LEVEL = "<module>"


def may_exec(program: Program, framework: str) -> bool:
    """Whether the user's top-level code leads to `os.exec*` before it imports the framework, judging by names."""
    sources = _sources(program, framework)
    if not any(_NAMES_EXEC.search(source) for source in sources):
        return False
    uses: dict[str, set[str]] = {}
    with SourceCache("names", _used_names, dict[str, set[str]]) as cache:
        for index, source in enumerate(sources):
            found = cache.get(source, framework, is_main=index == 0) or {}
            for definition, names in found.items():
                uses.setdefault(definition, set()).update(names)
    reached = [_TOP_LEVEL]
    for name in reached:  # this list grows
        reached += uses.pop(name, ())
    return not _EXECS.isdisjoint(reached)


def _used_names(tree: ast.Module, framework: str, *, is_main: bool) -> dict[str, set[str]]:
    """Return the names that the top-level code uses, and those that each function or class uses."""
    uses: dict[str, set[str]] = {_TOP_LEVEL: set()}
    for statement in _until_framework(tree, framework).body:
        if isinstance(statement, _FUNCTIONS):
            uses.setdefault(statement.name, set()).update(_names_in(statement))
        elif is_main or not is_main_block(statement):
            uses[_TOP_LEVEL] |= _names_in(statement)
    return uses


def _names_in(statement: ast.stmt) -> set[str]:
    names: set[str] = set()
    for node in ast.walk(statement):
        if isinstance(node, ast.Name):
            names.add(node.id)
        elif isinstance(node, ast.Attribute):
            names.add(node.attr)
        elif isinstance(node, ast.alias) and node.asname:
            names.add(node.name)
    return names


def _is_in_framework(module: str, framework: str) -> bool:
    package = module.partition(".")[0]
    return any(name.partition(".")[0] == package for name in FRAMEWORKS[framework].modules)


def _until_framework(tree: ast.Module, framework: str) -> ast.Module:
    """Return the statements above the first one that imports the framework."""

    def is_other(statement: ast.stmt) -> bool:
        if not isinstance(statement, ast.Import | ast.ImportFrom):
            return True
        return not any(_is_in_framework(name, framework) for name, _ in imported_by(statement, ""))

    return ast.Module(list(itertools.takewhile(is_other, tree.body)), [])


def _sources(program: Program, framework: str) -> list[bytes]:
    """Return the source of the program, and then of the user's modules that it imports above the framework."""
    modules = [(program.source(), program.package())]
    seen: set[str] = set()
    with SourceCache("imports", _imported_modules, set[str]) as cache:
        for source, package in modules:  # this list grows
            imported = cache.get(source, package, framework) or set()
            for name in imported - seen:
                seen.add(name)
                spec = program.locate_own(name)
                if spec is not None:
                    modules.append((source_of(spec), spec.parent or ""))
    return [source for source, _ in modules]


def _imported_modules(tree: ast.Module, package: str, framework: str) -> set[str]:
    """Return the names that `tree` imports above the framework, and their parent packages."""
    names: list[str] = []
    for node in ast.walk(_until_framework(tree, framework)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            with suppress(ImportError):  # a relative import beyond the top-level package
                names += [name for name, _ in imported_by(node, package)]
    return {module for name in names for module in with_parents(name)}


def run_as_launcher(program: Program, arguments: list[str], carrier: ExecCarrier) -> None:
    """Run the program outside of rounds. arguments: the words that name it."""
    handover = carrier.handover
    interpreter, _ = split_python_command(sys.orig_argv)
    words = with_runner(handover.framework, [sys.executable, *interpreter[1:]], arguments)
    environ = dict(os.environ)
    directory = os.getcwd()

    def start_again() -> None:
        if os.getpid() == handover.pid:
            warn("the script has not made the call of os.exec that its source has, so it starts again in a round")
            os.chdir(directory)
            carrier.replace_process(Exec(sys.executable, words, environ))

    def watch_import(call: Call) -> None:
        if not call.get(4, "level") and _is_in_framework(call.get(0, "name"), handover.framework):
            start_again()

    def create_group(original: Any, *args: Any, **kwargs: Any) -> Any:
        start_again()
        return original(*args, **kwargs)

    def watch_groups(module: Any) -> None:
        PERMANENT.wrap(module, "init_process_group", create_group, also_in=("torch",))

    PERMANENT.when_imported("torch.distributed", watch_groups)
    before_trainer(handover.framework, start_again)  # `importlib` does not call `__import__`
    PERMANENT.intercept(builtins, "__import__", watch_import)  # a finder would miss a framework that is preloaded
    program.run()
