"""Validates the function that `perdure.resilient` decorates, and finds its parameter for the `Round`.

The `Round` goes to the parameter that is named `round` or annotated with `Round`, or else to the first parameter after
`self`. An unusable function is refused when it is decorated or called, because later every rank would report the error
as a training fault.
"""

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

from .round import Round

NAME = "round"
_POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
_LAZY = (
    (inspect.iscoroutinefunction, "a coroutine function (async def)", "call asyncio.run(...) inside a plain function"),
    (inspect.isasyncgenfunction, "an asynchronous generator", "call asyncio.run(...) inside a plain function"),
    (inspect.isgeneratorfunction, "a generator (it contains yield)", "collect the values and return them"),
)


class TrainingFunction:
    """A function that is decorated with `resilient`, and how it receives its `Round` argument."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.name = _name_of(function)
        self._function = function
        self._signature: inspect.Signature | str = ""
        if not callable(function) or inspect.isclass(function):
            self._refuse(f"a function is needed, not {'a class' if inspect.isclass(function) else repr(function)}")
        try:
            self._signature = inspect.signature(function)
        except (TypeError, ValueError):
            self._signature = inspect.signature(_any)  # a C function checks its own arguments
        # A callable instance is a coroutine function or generator if its __call__ is one.
        called = inspect.getattr_static(type(function), "__call__", None)
        for is_lazy, what, fix in _LAZY:
            if is_lazy(function) or is_lazy(called):
                self._refuse(f"it is {what}, so calling it does not run its body; {fix}")
        self._at, self._parameter = self._place(list(self._signature.parameters.values()))

    def bind(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Callable[[Round], Any]:
        """Return a callable that takes a `Round` and runs the function. Raises TypeError if the arguments do not
        match."""
        signature, parameter = self._signature, self._parameter
        assert isinstance(signature, inspect.Signature)
        if parameter is not None and parameter.name in kwargs:
            self._refuse(f"the caller passed the argument {parameter.name}; omit it, because perdure passes it")
        try:
            signature.bind(*self._positional_args(None, args), **self._keyword_args(None, args, kwargs))
        except TypeError as error:
            self._refuse(f"the arguments do not match its signature: {error}; {self._round_hint()}")
        return partial(self._run, args, kwargs)

    def _round_hint(self) -> str:
        name = self._parameter.name if self._parameter is not None else NAME
        return f"omit {name}, because perdure passes it"

    def _run(self, args: tuple[Any, ...], kwargs: dict[str, Any], round: Round) -> Any:
        value = self._function(*self._positional_args(round, args), **self._keyword_args(round, args, kwargs))
        if inspect.iscoroutine(value) or inspect.isgenerator(value) or inspect.isasyncgen(value):
            kind = type(value).__name__
            if not inspect.isasyncgen(value):
                value.close()  # else Python would warn that it was never awaited
            self._refuse(f"it returned a {kind} that has not run; run that inside the function and return the result")
        return value

    def _positional_args(self, round: Round | None, args: tuple[Any, ...]) -> tuple[Any, ...]:
        at = self._at
        return (*args[:at], round, *args[at:]) if at is not None and at <= len(args) else args

    def _keyword_args(self, round: Round | None, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        at, parameter = self._at, self._parameter
        return {**kwargs, parameter.name: round} if parameter and (at is None or at > len(args)) else kwargs

    def _place(self, parameters: list[inspect.Parameter]) -> tuple[int | None, inspect.Parameter | None]:
        """Return the position of the `Round` argument (None if it is passed by keyword) and its parameter."""
        named = (each for each in parameters if each.name == NAME)
        annotated = (each for each in parameters if _is_round(each.annotation))
        first = (each for each in parameters[_is_self(parameters) :][:1] if _must_be_given(each))
        parameter = next(named, None) or next(annotated, None) or next(first, None)
        if parameter is not None:
            return parameters.index(parameter) if parameter.kind in _POSITIONAL else None, parameter
        if not any(each.kind is inspect.Parameter.VAR_POSITIONAL for each in parameters):
            self._refuse(f"it has no parameter {NAME}")
        # `*args` of a decorator without functools.wraps, which hides the parameters.
        return 0, None

    def _refuse(self, why: str) -> NoReturn:
        raise TypeError(
            f"perdure.resilient cannot run {self.name}{self._signature}: {why}. "
            f"It must look like `def train({NAME}, ...)`, or as a method like `def train(self, {NAME}, ...)`"
        ) from None


def _name_of(function: object) -> str:
    named = function
    while isinstance(named, partial):
        named = named.func  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]
    return getattr(named, "__qualname__", None) or type(named).__qualname__  # pyright: ignore[reportUnknownArgumentType]


def _is_self(parameters: list[inspect.Parameter]) -> bool:
    return bool(parameters) and parameters[0].name in ("self", "cls")


def _must_be_given(parameter: inspect.Parameter) -> bool:
    return parameter.kind in _POSITIONAL and parameter.default is inspect.Parameter.empty


def _is_round(annotation: object) -> bool:
    if isinstance(annotation, str):
        return annotation.strip("\"' ").rpartition(".")[2] == "Round"
    return annotation is Round


def _any(*args: Any, **kwargs: Any) -> None: ...
