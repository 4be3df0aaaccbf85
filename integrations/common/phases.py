"""Applies the right hang timeout to each phase of a framework's training.

| phase | timeout |
|---|---|
| until the round's first step has finished | `setup` |
| a step | `soft_timeout` for each micro-batch; the section `step` if the user has set or learns its timeout |
| a batch of an evaluation | `eval` if the user has defined it, otherwise `setup` |
| the framework's own save | the section `checkpointing` |
| the script after training | `setup` |

Long work is a pause and not a section. Any section but `checkpointing` would enable the out-of-section timeout, which
then replaces a shorter `soft_timeout`.
"""

from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import lru_cache, partial

from ... import Round

Phase = Callable[[], AbstractContextManager[None]]

LONGEST_S = 1e8
"""The length of a pause whose timeout is off."""


@lru_cache(2)
def _timeouts(text: str) -> dict[str, float]:
    pairs = (pair.partition("=") for pair in text.split(","))
    return {name: LONGEST_S if limit == "off" else min(float(limit), LONGEST_S) for name, _, limit in pairs}


def _timeout_s(round: Round, *names: str) -> float:
    """Return the timeout of the first of the sections `names` that has one. An operator may change it at any time."""
    timeouts = _timeouts(round.settings.rank_section_timeouts)
    return next(timeouts[name] for name in names if name in timeouts)


class TrainingPhases:
    """Keeps the rank in one phase at a time."""

    def __init__(self, round: Round) -> None:
        self._round = round
        self._default_step_s = _timeouts(type(round.settings)().rank_section_timeouts)["step"]
        self._evaluation: Phase = lambda: round.pause(max=_timeout_s(round, "eval", "evaluation", "setup"))
        self._saving: Phase = lambda: round.section("checkpointing")
        self._long_work: Phase = lambda: round.pause(max=_timeout_s(round, "setup"))
        self._phase: Phase = nullcontext
        self._entered = ExitStack()
        self.before_long_work: Callable[[], None] = lambda: None
        """Called before each evaluation and save."""

    def begin_step(self) -> None:
        round = self._round
        uses_section = _timeout_s(round, "step") != self._default_step_s or round.settings.calc_ft_timeouts
        self._enter(partial(round.section, "step") if uses_section else nullcontext)

    def end_step(self) -> None:
        self._enter(nullcontext)

    def end_training(self) -> None:
        self._enter(self._long_work)

    def evaluating(self) -> AbstractContextManager[None]:
        return self._during(self._evaluation)

    def saving(self) -> AbstractContextManager[None]:
        return self._during(self._saving)

    def progress(self) -> None:
        """Restart the timeout after a micro-batch, or a batch of an evaluation."""
        if self._phase in (self._evaluation, self._long_work):
            self._enter(self._phase)
        elif self._phase is nullcontext:
            with self._round.pause(max=1):  # a ping would end the setup, and count as a step for straggler detection
                pass

    def _enter(self, phase: Phase) -> None:
        self._entered.close()
        self._phase = phase
        self._entered.enter_context(phase())

    @contextmanager
    def _during(self, phase: Phase) -> Generator[None]:
        before = self._phase
        self.before_long_work()
        self._enter(phase)
        try:
            yield
        finally:
            self._enter(before)
