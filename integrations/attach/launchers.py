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
import warnings
from contextlib import suppress
from typing import Any

from ...protocol.frameworks import FRAMEWORKS, split_python_command, with_runner
from ...protocol.patching.patches import PERMANENT, Call
from .early_imports import imported_by, with_parents
from .execs import Exec, ExecCarrier, before_trainer, warn
from .program import Program, is_main_block, locate, source_of

_EXECS = {f"exec{kind}{more}" for kind in "lv" for more in ("", "e", "p", "pe")}
_NAMES_EXEC = re.compile(rb"\bexec[lv]p?e?\b")
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)


def may_exec(program: Program, framework: str) -> bool:
    """Whether the user's top-level code leads to `os.exec*` before it imports the framework, judging by names."""
    modules = _modules(program, framework)
    if not any(_NAMES_EXEC.search(source) for source, _ in modules):
        return False
    used: set[str] = set()
    unused: list[ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef] = []
    for _, tree in modules:
        for statement in tree.body:
            if isinstance(statement, _FUNCTIONS):
                unused.append(statement)
            elif tree is modules[0][1] or not is_main_block(statement):
                used |= _names_in(statement)
    while reached := [definition for definition in unused if definition.name in used]:
        for definition in reached:
            unused.remove(definition)
            used |= _names_in(definition)
    return not used.isdisjoint(_EXECS)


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


def _modules(program: Program, framework: str) -> list[tuple[bytes, ast.Module]]:
    """Return the source and the tree of the program, and then of the user's modules that it imports anywhere.

    Each tree ends where it imports the framework.
    """
    waiting = [(program.source(), program.package())]
    modules: list[tuple[bytes, ast.Module]] = []
    seen: set[str] = set()
    for source, package in waiting:  # this list grows
        with suppress(SyntaxError, ValueError, ImportError), warnings.catch_warnings(action="ignore"):
            tree = _until_framework(ast.parse(source), framework)
            modules.append((source, tree))
            for name in _imported_modules(tree, package) - seen:
                seen.add(name)
                spec = locate(name)
                if spec is not None and program.is_users(spec):
                    waiting.append((source_of(spec), spec.parent or ""))
    return modules


def _imported_modules(tree: ast.Module, package: str) -> set[str]:
    """Return the names that `tree` imports, and their parent packages."""
    statements = (node for node in ast.walk(tree) if isinstance(node, ast.Import | ast.ImportFrom))
    names = [name for statement in statements for name, _ in imported_by(statement, package)]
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
