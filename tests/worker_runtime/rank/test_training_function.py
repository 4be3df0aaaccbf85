"""Tests which functions `perdure.resilient` accepts, and how it passes their arguments."""

import asyncio
import functools
from collections.abc import Callable
from typing import Any

import pytest

import perdure
from perdure.worker_runtime.rank.round import Round


@pytest.fixture(autouse=True)
def unsupervised(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PERDURE_RANK_FD", raising=False)


Seen = tuple[tuple[object, ...], dict[str, object]]


def _arguments(*args: object, **kwargs: object) -> Seen:
    """Return a function's arguments, with the class `Round` in place of the instance."""
    return (
        tuple(Round if isinstance(each, Round) else each for each in args),
        {name: Round if isinstance(each, Round) else each for name, each in kwargs.items()},
    )


def plain(round: Round, a: int, b: int = 2) -> Seen:
    return _arguments(round, a, b)


def only_by_name(a: int, *, round: Round) -> Seen:
    return _arguments(a, round=round)


def only_by_position(round: Round, /, a: int) -> Seen:
    return _arguments(round, a)


def last(a: int, b: int, round: Round) -> Seen:
    return _arguments(a, b, round)


def annotated(a: int, current: "perdure.Round") -> Seen:
    return _arguments(a, current)


def otherwise_named(current: Any, a: int) -> Seen:
    return _arguments(current, a)


def through(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return wrapper


def blind(function: Callable[..., Any]) -> Callable[..., Any]:
    return lambda *args, **kwargs: function(*args, **kwargs)


class Called:
    def __call__(self, round: Round, a: int) -> Seen:
        return _arguments(round, a)


resilient: Any = perdure.resilient


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (resilient(plain), ((Round, 1, 2), {})),
        (resilient()(plain), ((Round, 1, 2), {})),
        (resilient(only_by_name), ((1,), {"round": Round})),
        (resilient(only_by_position), ((Round, 1), {})),
        (resilient(functools.partial(last, b=5)), ((1, 5, Round), {})),
        (resilient(annotated), ((1, Round), {})),
        (resilient(otherwise_named), ((Round, 1), {})),
        (resilient(through(plain)), ((Round, 1, 2), {})),
        (resilient(blind(plain)), ((Round, 1, 2), {})),
        (through(resilient(plain)), ((Round, 1, 2), {})),
        (resilient(Called()), ((Round, 1), {})),
        (resilient(lambda round, a: _arguments(round, a)), ((Round, 1), {})),
    ],
)
def test_the_round_goes_to_its_parameter(function: Callable[..., Any], expected: Seen) -> None:
    assert function(1) == expected


class Trainer:
    lr = 1

    @resilient
    def train(self, round: Round, a: int) -> Seen:
        return _arguments(self.lr, round, a)

    @through
    @resilient
    def around(self, round: Round, a: int) -> Seen:
        return _arguments(self.lr, round, a)

    @resilient
    @through
    def below(self, round: Round, *, a: int) -> Seen:
        return _arguments(self.lr, round, a)

    @resilient
    @staticmethod
    def static(round: Round, a: int) -> Seen:
        return _arguments(round, a)

    @staticmethod
    @resilient
    def also_static(round: Round, a: int) -> Seen:
        return _arguments(round, a)

    @resilient
    @classmethod
    def of_class(cls, round: Round, a: int) -> Seen:
        return _arguments(cls.lr, round, a)

    @classmethod
    @resilient
    def also_of_class(cls, round: Round, a: int) -> Seen:
        return _arguments(cls.lr, round, a)


class Heir(Trainer):
    lr = 2

    def train(self, a: int) -> Seen:  # pyright: ignore[reportIncompatibleMethodOverride]
        return super().train(a)


def test_methods() -> None:
    trainer: Any = Trainer()
    for call in (trainer.train, trainer.around, functools.partial(Trainer.train, trainer)):
        assert call(3) == ((1, Round, 3), {})
    assert trainer.below(a=3) == ((1, Round, 3), {})
    assert Heir().train(3) == ((2, Round, 3), {})
    for call in (trainer.static, Trainer.static, trainer.also_static, Trainer.also_static):
        assert call(3) == ((Round, 3), {})
    for call in (Heir.of_class, Heir().of_class, Heir.also_of_class):
        assert call(3) == ((2, Round, 3), {})


async def coroutine(round: Round) -> None: ...


async def asynchronous_generator(round: Round):
    yield 1


def generator(round: Round):
    yield 1


class CalledLater:
    async def __call__(self, round: Round) -> None: ...


def nothing() -> None: ...


def with_default(a: int = 1) -> None: ...


class Self:
    def train(self) -> None: ...


@pytest.mark.parametrize(
    ("function", "why"),
    [
        (coroutine, r"coroutine\(round.*: it is a coroutine function.*asyncio\.run"),
        (functools.partial(coroutine), "coroutine function"),
        (CalledLater(), "CalledLater.*coroutine function"),
        (asynchronous_generator, "asynchronous generator"),
        (generator, "it contains yield"),
        (nothing, r"nothing\(\).*: it has no parameter round"),
        (with_default, "it has no parameter round"),
        (Self.train, r"Self\.train\(self\).*no parameter round"),
        (Self, "not a class"),
        (5, "not 5"),
    ],
)
def test_an_unusable_function_is_refused_when_decorated(function: Any, why: str) -> None:
    with pytest.raises(TypeError, match=why) as raised:
        resilient(function)
    assert "It must look like `def train(round, ...)`" in str(raised.value)


@pytest.mark.parametrize(
    ("args", "kwargs", "why"),
    [
        ((), {}, "missing a required argument: 'a'"),
        ((1, 2, 3), {}, "too many positional arguments"),
        ((1,), {"c": 3}, "unexpected keyword argument 'c'"),
        ((1,), {"round": 3}, "the caller passed the argument round"),
    ],
)
def test_wrong_arguments_are_refused_before_a_round_begins(args: Any, kwargs: Any, why: str) -> None:
    with pytest.raises(TypeError, match=rf"plain\(round.*\).*{why}"):
        resilient(plain)(*args, **kwargs)


def test_a_returned_coroutine_or_generator_is_refused() -> None:
    for function, kind in (
        (blind(coroutine), "coroutine"),
        (blind(generator), "generator"),
        (blind(asynchronous_generator), "async_generator"),
    ):
        with pytest.raises(TypeError, match=f"it returned a {kind} that has not run"):
            resilient(function)()
    assert resilient(lambda round: asyncio.run(coroutine(round)))() is None


def test_rounds_do_not_nest() -> None:
    inner = resilient(plain)
    outer = resilient(lambda round: inner(1))
    with pytest.raises(RuntimeError, match=r"plain was called inside of .*<lambda>.*do not nest"):
        outer()
    assert inner(1) == ((Round, 1, 2), {})


def test_a_round_that_is_over_has_no_effect() -> None:
    kept: list[Round] = []
    resilient(lambda round: kept.append(round))()
    (round,) = kept
    assert round.over
    round.ping(1)
    with round.section("step"), round.pause(max=1):
        pass
    for use in (
        round.atomic().__enter__,
        functools.partial(round.should_stop, 1),
        lambda: round.checkpointer,
    ):
        with pytest.raises(RuntimeError, match="round 0 is over"):
            use()
