"""Reads from a script's source which of its lists and dicts must start over in each process.

A list that comes back is usually right. These are the uses in which it would make a working script fail:

- A condition reads times from it, as in `if sum(durations) > limit:`. Other times come back, because they may have to
  be as many as the losses beside them.
- It names files that the script deletes. The steps that a resume repeats have deleted some of them already.
- The data uses it. A resume reads the earlier batches again, and so repeats their changes.
- A `finally` block appends it to a file, which therefore has the entries of each earlier process.
"""

import ast
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from .source_facts import Flow, Function, Key, Scope, accessed, assignments_of, names_of, own_nodes, scope_at, scopes_of

WHOLE = ""
"""Stands for a key that the source does not show."""
_DELETIONS = frozenset({"unlink", "rmtree", "rmdir"})
_DATA_METHODS = frozenset({"__iter__", "__next__", "__getitem__"})
_APPEND_MODES = ("a", "ab", "at", "a+")

_Code = list[tuple[ast.AST, Scope]]


class HistoryFacts(NamedTuple):
    """Names are those of `source_facts`.

    of_one_process: the variables that start over.
    timed_keys: for each variable, the keys under which a condition finds times in it.
    tested: the variables whose contents a condition reads, also through other variables.
    filled_together: the variables that one block adds to, also through the functions that it always calls, or that one
        call takes. A rank fills all of them or none.
    """

    of_one_process: list[str]
    timed_keys: dict[str, list[str]]
    tested: list[str]
    filled_together: list[list[str]]


def history_facts(tree: ast.Module, line: int) -> HistoryFacts:
    """line: that of the loop's `for` statement."""
    scopes = list(scopes_of(tree, None))
    own = scope_at(scopes, line)
    code = [(node, scope) for scope in scopes for node in own_nodes(scope.node)]
    conditions = _with_origins(list(_conditions(code)), code)
    tested = _read_by(conditions)
    tested_keys = {WHOLE, *(_key_in(node) for root, _ in conditions for node in ast.walk(root))}
    timed_keys: dict[str, list[str]] = {}
    for variables, key in _stored_times(code, Flow(tree, scopes)):
        if key in tested_keys:
            for name in names_of(variables & tested, own):
                timed_keys.setdefault(name, []).append(key)
    deleted = _read_by(_with_origins(list(_deletions(code)), code))
    of_one_process = deleted | _read_by(list(_arguments_for(deleted, scopes, code)))
    of_one_process |= _used_by_data(scopes, own, line)
    of_one_process |= _appended_at_exit(code, line) - tested
    behind_conditions = _read_by(_with_origins(conditions, code))
    groups = [names_of(group, own) for group in _filled_together(scopes, code) if len(group) > 1]
    return HistoryFacts(names_of(of_one_process, own), timed_keys, names_of(behind_conditions, own), groups)


def _filled_together(scopes: Sequence[Scope], code: _Code) -> Iterator[set[Key]]:
    functions = {scope.node.name: scope for scope in scopes if isinstance(scope.node, Function)}
    yield from (_filled_by(scope.node.body, scope, functions) for scope in scopes if isinstance(scope.node, Function))
    for node, scope in code:
        if isinstance(node, ast.Call):
            arguments = (*node.args, *(keyword.value for keyword in node.keywords))
            yield _read_by([(each, scope) for each in arguments if isinstance(each, ast.Name | ast.Attribute)])
        if isinstance(node, ast.For | ast.While | ast.If | ast.Try):
            yield _filled_by(node.body, scope, functions)
            yield _filled_by(node.orelse, scope, functions)


def _filled_by(block: list[ast.stmt], own: Scope, functions: dict[str, Scope]) -> set[Key]:
    places: _Code = []
    uncalled = dict(functions)
    pending = [(statement, own) for statement in block]
    while pending:
        statement, scope = pending.pop()
        match statement:
            case ast.Expr(value=ast.Call(func=ast.Attribute(value=place, attr="append" | "extend"))):
                places.append((place, scope))
            case ast.With(body=body):
                pending += ((inner, scope) for inner in body)
            case ast.AugAssign(target=place) | ast.Assign(targets=[ast.Subscript(value=place)]):
                places.append((place, scope))
            case ast.Expr(value=ast.Call(func=function)) | ast.Assign(value=ast.Call(func=function)):
                called = uncalled.pop(ast.unparse(function).rpartition(".")[2], None)
                if called is not None:
                    pending += ((inner, called) for inner in _unconditional(called.node))
            case _:
                pass
    return _read_by(places)


def _unconditional(function: ast.AST) -> Iterator[ast.stmt]:
    """Yield the statements before one that may return, as `if rank != 0: return` does."""
    assert isinstance(function, Function)
    for statement in function.body:
        if any(isinstance(node, ast.Return) for node in ast.walk(statement)):
            return
        yield statement


def _read_by(code: _Code) -> set[Key]:
    """Return the variables that this code reads, other than for their length."""
    keys = set[Key]()
    pending = list(code)
    while pending:
        node, scope = pending.pop()
        match node:
            case ast.Call(func=ast.Name(id="len")):
                continue
            case ast.Name(id=name):
                keys.add(scope.key_of(name))
            case ast.Attribute(attr=name):
                keys.add((None, name))
            case _:
                pass
        pending += ((child, scope) for child in ast.iter_child_nodes(node))
    return keys


def _with_origins(uses: _Code, code: _Code) -> _Code:
    """Add the expressions that are assigned to the variables which `uses` reads."""
    read = _read_by(uses)
    origins: _Code = []
    for node, scope in code:
        match node:
            case ast.Assign(targets=[target, *_], value=value) | ast.For(target=target, iter=value):
                if not read.isdisjoint(accessed([target], ast.Store, scope)):
                    origins.append((value, scope))
            case _:
                pass
    return uses + origins


def _conditions(code: _Code) -> Iterator[tuple[ast.AST, Scope]]:
    for node, scope in code:
        if isinstance(node, ast.Compare):
            yield node, scope
        elif isinstance(node, ast.If | ast.While):
            yield from ((call, scope) for call in ast.walk(node.test) if isinstance(call, ast.Call))


def _deletions(code: _Code) -> Iterator[tuple[ast.AST, Scope]]:
    for node, scope in code:
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name | ast.Attribute):
            function = ast.unparse(node.func)
            if function in ("os.remove", "remove") or function.rpartition(".")[2] in _DELETIONS:
                yield node, scope


def _arguments_for(parameters: set[Key], scopes: Sequence[Scope], code: _Code) -> Iterator[tuple[ast.AST, Scope]]:
    """Yield what calls of the file's own functions pass for these parameters."""
    functions = {scope.node.name: scope.node for scope in scopes if isinstance(scope.node, Function)}
    for node, scope in code:
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in functions:
            function = functions[node.func.id]
            given = dict(zip((parameter.arg for parameter in function.args.args), node.args, strict=False))
            given |= {keyword.arg: keyword.value for keyword in node.keywords if keyword.arg}
            yield from ((value, scope) for name, value in given.items() if (function, name) in parameters)


def _stored_times(code: _Code, flow: Flow) -> Iterator[tuple[set[Key], str]]:
    """Yield the variable and the key of each time that is put into a container."""
    for node, scope in code:
        for place, key, value in _stores(node):
            if not flow.is_timed(value, scope):
                continue
            while isinstance(place, ast.Subscript):
                key = key or _key_in(place.slice)
                place = place.value
            yield _read_by([(place, scope)]), key


def _stores(node: ast.AST) -> Iterator[tuple[ast.expr, str, ast.expr]]:
    """Yield the container, the key and the value of what `node` may put into a container."""
    match node:
        case ast.Assign(targets=[ast.Subscript() as place], value=value):
            yield place, WHOLE, value
        case ast.AugAssign(target=ast.Subscript() as place, value=value):
            yield place, WHOLE, value
        case ast.Call(func=ast.Attribute(value=place), args=values, keywords=keywords):
            yield from ((place, keyword.arg or WHOLE, keyword.value) for keyword in keywords)
            yield from ((place, WHOLE, value) for value in values)
            for record in (value for value in values if isinstance(value, ast.Dict)):
                yield from ((place, _key_in(key), value) for key, value in zip(record.keys, record.values, strict=True))
        case _:
            pass


def _key_in(node: ast.AST | None) -> str:
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return node.value
    return WHOLE


def _used_by_data(scopes: Sequence[Scope], own: Scope, line: int) -> set[Key]:
    """Return what generators and datasets use, and the arguments of the calls that lead to the loop's arguments."""
    readers = [scope for scope in scopes if scope is not own and _is_reader(scope.node)]
    used = _read_by([(scope.node, scope) for scope in readers])
    values = [node.iter for node in own_nodes(own.node) if isinstance(node, ast.For) and node.lineno == line]
    calls = [(key, value) for key, value in assignments_of(own) if isinstance(value, ast.Call) and value.lineno < line]
    arguments = set[Key]()
    while values:
        arguments |= accessed([argument for value in values for argument in _arguments(value)], ast.Load, own)
        values = [value for key, value in calls if key in arguments]
        calls = [(key, value) for key, value in calls if key not in arguments]
    return used | arguments


def _arguments(value: ast.expr) -> Iterator[ast.expr]:
    if isinstance(value, ast.Name | ast.Attribute):
        yield value
    elif isinstance(value, ast.Call):
        for argument in (*value.args, *(keyword.value for keyword in value.keywords)):
            yield from _arguments(argument)


def _is_reader(function: ast.AST) -> bool:
    if not isinstance(function, Function):
        return False
    if function.name in _DATA_METHODS:
        return True
    is_generator = any(isinstance(node, ast.Yield | ast.YieldFrom) for node in own_nodes(function))
    return is_generator and not function.decorator_list  # a context manager has a decorator


def _appended_at_exit(code: _Code, line: int) -> set[Key]:
    calls = (node for node, _ in code if isinstance(node, ast.Call))
    modes = (mode for call in calls for mode in (*call.args, *(keyword.value for keyword in call.keywords)))
    if not any(_key_in(mode) in _APPEND_MODES for mode in modes):
        return set()
    final: _Code = []
    for node, scope in code:
        if isinstance(node, ast.Try) and node.finalbody and node.lineno <= line < node.finalbody[0].lineno:
            final += ((statement, scope) for statement in node.finalbody)
    called = {name for _, name in _read_by(final)}
    final += (each for each in code if isinstance(each[1].node, Function) and each[1].node.name in called)
    return _read_by(final)
