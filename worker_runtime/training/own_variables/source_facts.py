"""Reads from a script's source what the values of its variables do not show. An attribute is named with a leading dot.

A *time* is computed from a clock, like the seconds that the script has spent in this job. It is followed through
arithmetic, and through the results of the file's own functions. It is not followed into containers or arguments,
because a loss that travels beside a duration must not be taken for one.

A *guard* decides whether a variable is assigned, as `best` does in `if loss < best: best, best_path = loss, path`.
A resume that restores the guard must restore that variable too, because the branch may never run again.

A *key* is a guard that says what a cache holds, as `loaded` does in `if shard != loaded: loaded, tokens = shard, ...`.
That branch does run again if the key starts over.
"""

import ast
from collections.abc import Iterator, Sequence
from typing import NamedTuple

_CLOCK_MODULES = frozenset({"time", "datetime", "timeit"})
_ARITHMETIC = frozenset({"abs", "float", "int", "max", "min", "round"})

Function = ast.FunctionDef | ast.AsyncFunctionDef
Key = tuple[ast.AST | None, str]
"""A name with the function or module that binds it. An attribute or a method has None."""


class Scope(NamedTuple):
    """A function or the module, with the names that it binds. shared: those that it declares `global`."""

    node: ast.AST
    names: set[str]
    shared: set[str]
    parent: "Scope | None"

    def key_of(self, name: str) -> Key:
        scope = self
        while scope.parent is not None and (name not in scope.names or name in self.shared):
            scope = scope.parent
        return scope.node, name


class SourceFacts(NamedTuple):
    """The times, the guards of each variable that has any, and the variables that are assigned with each key."""

    times: list[str]
    guards: dict[str, list[str]]
    caches: dict[str, list[str]]


def source_facts(tree: ast.Module, line: int) -> SourceFacts:
    """Return the facts about the variables that the code in `line` sees, and about all attributes."""
    scopes = list(scopes_of(tree, None))
    own = scope_at(scopes, line)
    guards: dict[str, set[str]] = {}
    for scope in scopes:
        for assigned, tested in _branches(scope):
            for name in names_of(assigned, own):
                guards.setdefault(name, set()).update(names_of(tested, own))
    caches: dict[str, list[str]] = {}
    for scope in scopes:
        for keys, assigned in _caches(scope):
            for name in names_of(keys, own):
                caches.setdefault(name, []).extend(names_of(assigned - keys, own))
    times = names_of(Flow(tree, scopes).timed, own)
    return SourceFacts(times, {name: sorted(guards[name]) for name in guards}, caches)


def scope_at(scopes: list[Scope], line: int) -> Scope:
    return [scope for scope in scopes if _contains(scope.node, line)][-1]


def names_of(keys: set[Key], scope: Scope) -> list[str]:
    names = {name for owner, name in keys if scope.key_of(name) == (owner, name)}
    return sorted(names | {f".{name}" for owner, name in keys if owner is None})


def _branches(scope: Scope) -> Iterator[tuple[set[Key], set[Key]]]:
    """For each `if`, yield what it assigns and what it tests, also through a flag like `is_best = loss < best`."""
    assignments = list(assignments_of(scope))
    for node in own_nodes(scope.node):
        if isinstance(node, ast.If):
            tested = accessed([node.test], ast.Load, scope)
            tested |= accessed([value for key, value in assignments if key in tested], ast.Load, scope)
            yield accessed([*node.body, *node.orelse], ast.Store, scope), tested


def _caches(scope: Scope) -> Iterator[tuple[set[Key], set[Key]]]:
    """For each `if` that assigns an operand of a `!=` in its test, yield those operands and all that it assigns."""
    for node in own_nodes(scope.node):
        if not isinstance(node, ast.If):
            continue
        comparisons = (inner for inner in ast.walk(node.test) if isinstance(inner, ast.Compare))
        unequal = [comparison for comparison in comparisons if isinstance(comparison.ops[0], ast.NotEq)]
        operands = (operand for comparison in unequal for operand in (comparison.left, *comparison.comparators))
        variables = [operand for operand in operands if isinstance(operand, ast.Name | ast.Attribute)]
        assigned = accessed(node.body, ast.Store, scope)
        if keys := accessed(variables, ast.Load, scope) & assigned:
            yield keys, assigned


def accessed(roots: Sequence[ast.AST], access: type[ast.expr_context], scope: Scope) -> set[Key]:
    keys = set[Key]()
    for node in (node for root in roots for node in ast.walk(root)):
        if isinstance(node, ast.Name) and isinstance(node.ctx, access):
            keys.add(scope.key_of(node.id))
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, access):
            keys.add((None, node.attr))
    return keys


class Flow:
    """Decides whether an expression is a time.

    Attributes:
        timed: The variables that are known to hold one, and the functions that return one.
    """

    def __init__(self, tree: ast.Module, scopes: list[Scope]) -> None:
        self.timed = set[Key]()
        self._clocks = set(_imported_clocks(tree))
        assignments = [(scope, *pair) for scope in scopes for pair in assignments_of(scope)]
        count = -1
        while count != len(self.timed):
            count = len(self.timed)
            self.timed.update([key for scope, key, value in assignments if self.is_timed(value, scope)])

    def is_timed(self, value: ast.expr, scope: Scope) -> bool:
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


def scopes_of(node: ast.AST, parent: Scope | None) -> Iterator[Scope]:
    """Yield the scope of `node`, and then those inside it."""
    scope = Scope(node, set(), set(), parent)
    outer = set[str]()
    functions: list[Function] = []
    for inner in own_nodes(node):
        if isinstance(inner, ast.Name) and isinstance(inner.ctx, ast.Store):
            scope.names.add(inner.id)
        elif isinstance(inner, ast.arg):
            scope.names.add(inner.arg)
        elif isinstance(inner, ast.Global):
            scope.shared.update(inner.names)
        elif isinstance(inner, ast.Nonlocal):
            outer.update(inner.names)
        elif isinstance(inner, Function):
            scope.names.add(inner.name)
            functions.append(inner)
    scope.names.difference_update(outer)
    yield scope
    for function in functions:
        yield from scopes_of(function, scope)


def own_nodes(scope: ast.AST) -> Iterator[ast.AST]:
    """Like `ast.walk`, without the insides of further functions."""
    pending = list(ast.iter_child_nodes(scope))
    while pending:
        node = pending.pop()
        yield node
        if not isinstance(node, Function | ast.Lambda):
            pending += ast.iter_child_nodes(node)


def assignments_of(scope: Scope) -> Iterator[tuple[Key, ast.expr]]:
    """Yield each target with its value. A function counts as the target of what it returns."""
    for node in own_nodes(scope.node):
        if isinstance(node, ast.Assign):
            for target in node.targets:
                yield from _paired(target, node.value, scope)
        elif isinstance(node, ast.AugAssign | ast.AnnAssign | ast.NamedExpr) and node.value is not None:
            yield from _paired(node.target, node.value, scope)
        elif isinstance(node, ast.Return) and node.value is not None and isinstance(scope.node, Function):
            yield _key_of_function(scope.node, scope), node.value


def _key_of_function(function: Function, scope: Scope) -> Key:
    is_method = [argument.arg for argument in function.args.args[:1]] == ["self"]
    if is_method or scope.parent is None:
        return None, function.name
    return scope.parent.key_of(function.name)


def _paired(target: ast.expr, value: ast.expr, scope: Scope) -> Iterator[tuple[Key, ast.expr]]:
    if isinstance(target, ast.Name):
        yield scope.key_of(target.id), value
    elif isinstance(target, ast.Attribute):
        yield (None, target.attr), value
    elif isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
        for inner_target, inner_value in zip(target.elts, value.elts, strict=False):
            yield from _paired(inner_target, inner_value, scope)


def _contains(scope: ast.AST, line: int) -> bool:
    if isinstance(scope, Function):
        return scope.lineno <= line <= (scope.end_lineno or line)
    return True
