"""Finds Megatron's `pretrain` and `finetune` in a Python source, under any name that its imports give them."""

import ast
from collections.abc import Iterator

from ...integrations.attach.program import is_main_block

FUNCTIONS = frozenset(
    {
        "megatron.bridge.training.pretrain.pretrain",
        "megatron.bridge.training.finetune.finetune",
        "megatron.training.api.pretrain",
        "megatron.training.pretrain",
        "megatron.training.training.pretrain",
    }
)
_BRIDGES_MODULES = ("megatron.bridge.training.pretrain", "megatron.bridge.training.finetune")


def in_program(source: str) -> bool:
    """Return whether the source of `__main__` imports or uses one of the functions."""
    tree = _parse(source)
    return _imports_function(tree) or any(_uses(tree, _bindings(tree)))


def in_module(source: str) -> bool:
    """Like `in_program`, for a module that the program imports.

    Megatron-LM's tools import the model from `pretrain_gpt.py`, which trains only if it is `__main__`. A module that
    only imports a function may do so for other modules.
    """
    tree = _parse(source)
    uses = set(_uses(tree, _bindings(tree)))
    main_blocks = [statement for statement in tree.body if is_main_block(statement)]
    only_as_program = {node for block in main_blocks for node in ast.walk(block)}
    if uses:
        return not uses <= only_as_program
    return _imports_function(tree)


def _parse(source: str) -> ast.Module:
    """Return the syntax tree, or an empty one if the source cannot name the functions."""
    if "megatron" in source and ("pretrain" in source or "finetune" in source):
        try:
            return ast.parse(source)
        except (SyntaxError, ValueError, RecursionError):
            pass
    return ast.Module([], [])


def _bindings(tree: ast.Module) -> dict[str, set[str]]:
    """Return the dotted names for which each name may stand, according to the imports."""
    bindings: dict[str, set[str]] = {}
    for node in ast.walk(tree):
        for name, target in _bound_by(node):
            bindings.setdefault(name, set()).add(target)
    return bindings


def _bound_by(node: ast.AST) -> Iterator[tuple[str, str]]:
    if isinstance(node, ast.Import):
        for alias in node.names:
            package = alias.name.partition(".")[0]
            yield (alias.asname, alias.name) if alias.asname else (package, package)
    elif isinstance(node, ast.ImportFrom):
        for alias in node.names:
            names = ("pretrain", "finetune") if alias.name == "*" else (alias.name,)
            yield from ((alias.asname or name, f"{node.module}.{name}") for name in names)


def _imports_function(tree: ast.Module) -> bool:
    imports = (node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom))
    return any(f"{node.module}.{alias.name}" in FUNCTIONS for node in imports for alias in node.names)


def _uses(tree: ast.Module, bindings: dict[str, set[str]]) -> Iterator[ast.AST]:
    """Yield the expressions for one of the functions, and the strings by which one may be imported."""
    for node in ast.walk(tree):
        is_dotted_name = isinstance(node, ast.Constant) and node.value in (*FUNCTIONS, *_BRIDGES_MODULES)
        if is_dotted_name or not FUNCTIONS.isdisjoint(_meanings(node, bindings)):
            yield node


def _meanings(node: ast.AST, bindings: dict[str, set[str]]) -> set[str]:
    if isinstance(node, ast.Name):
        return bindings.get(node.id, set())
    if isinstance(node, ast.Attribute):
        return {f"{owner}.{node.attr}" for owner in _meanings(node.value, bindings)}
    return set()
