"""Finds the variables that a script computes from a clock, such as the time that it has spent in this job.

A value does not show that it is a duration, so this reads the source. A time is followed through arithmetic, and
through the results of the file's own functions. It is not followed into containers or arguments, because a loss that
travels beside a duration must not be taken for one.
"""

import ast
from collections.abc import Iterator
from typing import NamedTuple

_CLOCK_MODULES = frozenset({"time", "datetime", "timeit"})
_ARITHMETIC = frozenset({"abs", "float", "int", "max", "min", "round"})

_Function = ast.FunctionDef | ast.AsyncFunctionDef
_Key = tuple[ast.AST | None, str]
"""A name with the function or module that binds it. An attribute or a method has None."""


class _Scope(NamedTuple):
    """A function or the module, with the names that it binds. shared: those that it declares `global`."""

    node: ast.AST
    names: set[str]
    shared: set[str]
    parent: "_Scope | None"

    def key_of(self, name: str) -> _Key:
        scope = self
        while scope.parent is not None and (name not in scope.names or name in self.shared):
            scope = scope.parent
        return scope.node, name


def clock_variables(tree: ast.Module, line: int) -> list[str]:
    """Return the names of such variables as the code in `line` sees them, and such attributes with a leading dot."""
    scopes = list(_scopes(tree, None))
    flow = _Flow(tree)
    assignments = [(scope, *pair) for scope in scopes for pair in _assignments(scope)]
    count = -1
    while count != len(flow.timed):
        count = len(flow.timed)
        flow.timed.update([key for scope, key, value in assignments if flow.is_timed(value, scope)])
    own = [scope for scope in scopes if _contains(scope.node, line)][-1]
    names = {name for owner, name in flow.timed if own.key_of(name) == (owner, name)}
    return sorted(names | {f".{name}" for owner, name in flow.timed if owner is None})


class _Flow:
    """Decides whether an expression is a time.

    Attributes:
        timed: The variables that are known to hold one, and the functions that return one.
    """

    def __init__(self, tree: ast.Module) -> None:
        self.timed = set[_Key]()
        self._clocks = set(_imported_clocks(tree))

    def is_timed(self, value: ast.expr, scope: _Scope) -> bool:
        match value:
            case ast.Name(id=name):
                is_clock = name in self._clocks and name not in scope.names
                return is_clock or scope.key_of(name) in self.timed
            case ast.Attribute(value=owner, attr=name):
                return (None, name) in self.timed or self.is_timed(owner, scope)
            case ast.Call(func=ast.Name(id=name), args=operands) if name in _ARITHMETIC:
                pass
            case ast.Call(func=operand) | ast.UnaryOp(operand=operand) | ast.NamedExpr(value=operand):
                operands = [operand]
            case ast.BinOp(left=left, right=right) | ast.IfExp(body=left, orelse=right):
                operands = [left, right]
            case _:
                return False
        return any(self.is_timed(operand, scope) for operand in operands)


def _imported_clocks(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.asname or alias.name for alias in node.names if alias.name in _CLOCK_MODULES)
        elif isinstance(node, ast.ImportFrom) and node.module in _CLOCK_MODULES:
            yield from (alias.asname or alias.name for alias in node.names)


def _scopes(node: ast.AST, parent: _Scope | None) -> Iterator[_Scope]:
    """Yield the scope of `node`, and then those inside it."""
    scope = _Scope(node, set(), set(), parent)
    outer = set[str]()
    functions: list[_Function] = []
    for inner in _own_nodes(node):
        if isinstance(inner, ast.Name) and isinstance(inner.ctx, ast.Store):
            scope.names.add(inner.id)
        elif isinstance(inner, ast.arg):
            scope.names.add(inner.arg)
        elif isinstance(inner, ast.Global):
            scope.shared.update(inner.names)
        elif isinstance(inner, ast.Nonlocal):
            outer.update(inner.names)
        elif isinstance(inner, _Function):
            scope.names.add(inner.name)
            functions.append(inner)
    scope.names.difference_update(outer)
    yield scope
    for function in functions:
        yield from _scopes(function, scope)


def _own_nodes(scope: ast.AST) -> Iterator[ast.AST]:
    """Like `ast.walk`, without the insides of further functions."""
    pending = list(ast.iter_child_nodes(scope))
    while pending:
        node = pending.pop()
        yield node
        if not isinstance(node, _Function | ast.Lambda):
            pending += ast.iter_child_nodes(node)


def _assignments(scope: _Scope) -> Iterator[tuple[_Key, ast.expr]]:
    """Yield each target with its value. A function counts as the target of what it returns."""
    for node in _own_nodes(scope.node):
        if isinstance(node, ast.Assign):
            for target in node.targets:
                yield from _paired(target, node.value, scope)
        elif isinstance(node, ast.AugAssign | ast.AnnAssign | ast.NamedExpr) and node.value is not None:
            yield from _paired(node.target, node.value, scope)
        elif isinstance(node, ast.Return) and node.value is not None and isinstance(scope.node, _Function):
            yield _key_of_function(scope.node, scope), node.value


def _key_of_function(function: _Function, scope: _Scope) -> _Key:
    is_method = [argument.arg for argument in function.args.args[:1]] == ["self"]
    if is_method or scope.parent is None:
        return None, function.name
    return scope.parent.key_of(function.name)


def _paired(target: ast.expr, value: ast.expr, scope: _Scope) -> Iterator[tuple[_Key, ast.expr]]:
    if isinstance(target, ast.Name):
        yield scope.key_of(target.id), value
    elif isinstance(target, ast.Attribute):
        yield (None, target.attr), value
    elif isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
        for inner_target, inner_value in zip(target.elts, value.elts, strict=False):
            yield from _paired(inner_target, inner_value, scope)


def _contains(scope: ast.AST, line: int) -> bool:
    if isinstance(scope, _Function):
        return scope.lineno <= line <= (scope.end_lineno or line)
    return True
