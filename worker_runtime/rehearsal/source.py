"""Reads a script's source to find the lines that can fail, and the variables that its loop carries between steps."""

import ast
import functools
import linecache
from collections.abc import Iterable, Iterator
from typing import NamedTuple

_NEVER_FAILED = frozenset({"__enter__", "__exit__", "__del__", "state_dict", "load_state_dict"})
_SCOPES = (ast.FunctionDef, ast.ClassDef, ast.Lambda, ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)


class LoopVariables(NamedTuple):
    """The variables of a function or module that runs a loop.

    targets: Those that the `for` statement binds.
    temporaries: Those that are not bound before the loop, so that a step has to assign them before it uses them.
    """

    targets: frozenset[str] = frozenset()
    temporaries: frozenset[str] = frozenset()


@functools.cache
def _parsed(file: str) -> ast.Module:
    try:
        return ast.parse("".join(linecache.getlines(file)))
    except (SyntaxError, ValueError):  # the file has been edited since its import
        return ast.Module([], [])


@functools.cache
def fallible_lines(file: str) -> frozenset[int]:
    """Return the lines before which an injected exception behaves like a real one.

    Python also reports the line of a `with` statement just before `__exit__`, and places lines such as `try`, `break`
    and `return None` outside the enclosing handler. An exception there would skip cleanup that no real error skips.
    """
    fallible = set[int]()
    cleanup = set[int]()
    for node in ast.walk(_parsed(file)):
        match node:
            case ast.With(items=items):
                cleanup.update(range(node.lineno, (items[-1].context_expr.end_lineno or node.lineno) + 1))
            case ast.Try(finalbody=[first, *_]):
                cleanup.update(range(first.lineno, (node.end_lineno or 0) + 1))
            case ast.FunctionDef(name=name) if name in _NEVER_FAILED:
                cleanup.update(range(node.lineno, (node.end_lineno or 0) + 1))
            case ast.Assign() | ast.AugAssign() | ast.AnnAssign() | ast.For():
                fallible.add(node.lineno)
            case ast.Expr(value=value) | ast.Return(value=ast.expr() as value) | ast.If(test=value):
                fallible.update(node.lineno for each in ast.walk(value) if isinstance(each, ast.Call))
            case _:
                pass
    return frozenset(fallible - cleanup)


@functools.cache
def loop_variables(file: str, line: int) -> LoopVariables:
    """Return the variables for the innermost loop around `line` in its function. Outside a loop, both are empty."""
    scope = _parsed(file)
    loop = None
    for node in ast.walk(scope):  # breadth first, so inner nodes come later
        if isinstance(node, ast.FunctionDef | ast.For | ast.While) and node.lineno <= line <= (node.end_lineno or 0):
            scope, loop = (node, None) if isinstance(node, ast.FunctionDef) else (scope, node)
    if loop is None:
        return LoopVariables()
    targets = _assigned(ast.walk(loop.target) if isinstance(loop, ast.For) else ())
    nodes = list(_own_nodes(scope))
    parameters = frozenset(node.arg for node in nodes if isinstance(node, ast.arg))
    earlier = parameters | _assigned(node for node in nodes if getattr(node, "lineno", line) < loop.lineno)
    return LoopVariables(targets, (_assigned(nodes) - earlier) | targets)


def loop_lines(file: str, line: int) -> list[int]:
    """Return the fallible lines in the body of the outermost loop around `line`, except those that handle errors."""
    loops = (node for node in ast.walk(_parsed(file)) if isinstance(node, ast.For | ast.While))
    body = next((loop.body for loop in loops if loop.lineno <= line <= (loop.end_lineno or 0)), list[ast.stmt]())
    nodes = [node for statement in body for node in ast.walk(statement)]
    handling = {each for node in nodes if isinstance(node, ast.ExceptHandler) for each in ast.walk(node)}
    lines = {node.lineno for node in nodes if isinstance(node, ast.stmt) and node not in handling}
    return sorted(lines & fallible_lines(file))


def _own_nodes(parent: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes below `parent`, except those of scopes with their own variables."""
    for node in ast.iter_child_nodes(parent):
        if not isinstance(node, _SCOPES):
            yield node
            yield from _own_nodes(node)


def _assigned(nodes: Iterable[ast.AST]) -> frozenset[str]:
    return frozenset(node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store))
