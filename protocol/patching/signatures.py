"""Finds the parameters of a function that another library has wrapped.

A wrapper that takes `*args` and lacks `functools.wraps` hides the parameters of the function that it calls. A patch
that seeks an argument by its name would then fail the user's call. But such a wrapper must refer to that function, and
the function still has the name under which it was defined.
"""

import functools
import inspect
from collections.abc import Callable
from contextlib import suppress
from types import FunctionType, MethodType
from typing import Any, cast


def with_parameters(function: Callable[..., Any], name: str) -> Callable[..., Any]:
    """Return an equivalent of the attribute `function` that has the signature of the function defined as `name`.

    That is `function` itself if it shows its parameters, or if they cannot be determined.
    """
    if isinstance(function, MethodType):
        return MethodType(with_parameters(function.__func__, name), function.__self__)
    if not _hides_parameters(function):
        return function
    signatures = _defined_signatures(function, name)
    if len(signatures) != 1:
        return function

    @functools.wraps(function)
    def forward(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    forward.__name__ = name  # a later search finds it by that
    vars(forward)["__signature__"] = signatures[0]
    return forward


def _hides_parameters(function: Callable[..., Any]) -> bool:
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):  # a function in C
        return False
    return any(each.kind is each.VAR_POSITIONAL for each in parameters)


def _defined_signatures(wrapper: Callable[..., Any], name: str) -> list[inspect.Signature]:
    """Return the signatures of the functions called `name` that `wrapper` refers to, also through further wrappers."""
    signatures: list[inspect.Signature] = []
    pending: list[Any] = [wrapper]
    seen: dict[int, object] = {}
    while pending:
        candidate = pending.pop()
        if id(candidate) in seen or isinstance(candidate, type) or not callable(candidate):
            continue
        seen[id(candidate)] = candidate
        with suppress(Exception):  # a foreign object may raise anything when it is inspected
            if _hides_parameters(candidate):
                pending += _references(candidate)
            elif candidate.__name__ == name:
                signatures.append(inspect.signature(candidate))
    return signatures


def _references(wrapper: Any) -> list[Any]:
    if isinstance(wrapper, FunctionType):
        variables = inspect.getclosurevars(wrapper)
        return [*variables.nonlocals.values(), *variables.globals.values()]
    if isinstance(wrapper, functools.partial):
        bound = cast("functools.partial[Any]", wrapper)
        return [bound.func, *bound.args, *bound.keywords.values()]
    return list(cast("dict[str, Any]", vars(wrapper)).values())
