"""Applies the right hang timeout to each phase of a framework's training.

| phase | timeout |
|---|---|
| until the round's first step has finished | `setup` |
| a step | `soft_timeout` for each micro-batch; the section `step` if the user has set or learns its timeout |
| a batch of an evaluation | `eval` if the user has defined it, otherwise `setup` |
| the framework's own save | the section `checkpointing` |
| the script after training | `setup` |
| an unedited script outside its training | none, or a long one; see `watch_only_training` |

Long work is a pause and not a section. Any section but `checkpointing` would enable the out-of-section timeout, which
then replaces a shorter `soft_timeout`.
"""

import enum
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, ExitStack, contextmanager

from ....protocol.config.given_sections import DEFAULT_LIMITS, has_total_limit
from ....protocol.patching.patches import ignored
from ...rank.heartbeats.sampling import LONGEST_S, evaluation_timeout_s
from ...rank.round import Round, limit_collectives, scope_of
from ...resume_check.check import current_check

SETUP_FACTOR = 3
"""The set-up of a resume may take this many times as long as an earlier one, or as the default of `setup`."""


def _resumed_setup_s(earlier_setup_s: float) -> float:
    return SETUP_FACTOR * max(earlier_setup_s, DEFAULT_LIMITS["setup"])


@contextmanager
def relaxed_setup(round: Round, collective_s: float) -> Generator[None]:
    """Apply the rule of `TrainingPhases.watch_only_training` to the set-up of a framework that has its own phases.

    collective_s: the timeout of the framework's collectives. perdure switches off the watchdog that would enforce it.
    """
    limit_s = LONGEST_S
    if round.resume is not None:
        limit_s = max(_resumed_setup_s(scope_of(round).longest_setup_s), collective_s)
    try:
        limit_collectives(round, min(collective_s, LONGEST_S))
        with round.pause(max=min(limit_s, LONGEST_S)):
            yield
    finally:
        limit_collectives(round, 0)


def pass_limit_s(round: Round, collective_s: float) -> float:
    """Return how long each pass of the round's first step may take; 0 if the user has limited the whole step.

    collective_s: the timeout of the framework's collectives
    """
    settings = round.settings
    if has_total_limit(settings, "setup"):
        return 0.0
    if settings.is_section_given("setup"):  # the value of Bridge's guide, which limits the time without progress
        return settings.section_timeouts["setup"]
    return collective_s


class _Phase(enum.Enum):
    DEFAULT = enum.auto()
    """No section and no pause: `setup` applies until the first ping, and then `soft_timeout`."""
    STEP_SECTION = enum.auto()
    EVALUATION = enum.auto()
    SAVING = enum.auto()
    AFTER_TRAINING = enum.auto()


class TrainingPhases:
    """Keeps the rank in one phase at a time."""

    def __init__(self, round: Round) -> None:
        self._round = round
        self._phase = _Phase.DEFAULT
        self._entered = ExitStack()
        """The section or the pause of the present phase."""
        self._suspension = ExitStack()
        """The pause of `suspend_timeouts`, which lasts across phases."""
        self._watches_only_training = False
        self._before_long_work: Callable[[], None] = ignored

    def begin_step(self) -> None:
        settings = self._round.settings
        if settings.is_section_given("step") or settings.calc_ft_timeouts:
            self._enter(_Phase.STEP_SECTION)
        else:
            self._enter(_Phase.DEFAULT)

    def leave_step(self) -> None:
        self._enter(_Phase.DEFAULT)

    def end_training(self) -> None:
        if self._watches_only_training:
            self.suspend_timeouts()
        else:
            self._enter(_Phase.AFTER_TRAINING)

    def evaluating(self) -> AbstractContextManager[None]:
        return self._during(_Phase.EVALUATION)

    def saving(self) -> AbstractContextManager[None]:
        current_check().before_save()
        return self._during(_Phase.SAVING)

    def progress(self) -> None:
        """Restart the timeout after a micro-batch, or a batch of an evaluation."""
        if self._phase is _Phase.DEFAULT:
            with self._round.pause(max=1):  # a ping would end the setup, and count as a step for straggler detection
                pass
        elif self._phase in (_Phase.EVALUATION, _Phase.AFTER_TRAINING):
            self._enter(self._phase)

    @contextmanager
    def announcing_long_work(self, action: Callable[[], None]) -> Generator[None]:
        """Call `action` before each evaluation and save that begins in the `with` block."""
        previous = self._before_long_work
        try:
            self._before_long_work = action
            yield
        finally:
            self._before_long_work = previous

    # ---- for a script that was not written for perdure --------------------------------------------------------

    def watch_only_training(self, earlier_setup_s: float | None = None) -> None:
        """Suspend the timeouts until the training begins and after its end, unless the user has limited `setup`.

        earlier_setup_s: at a resume, the training's longest set-up so far. The script may repeat all its preparations.
            But a set-up is most likely to hang after a fault, so its time is limited.
        """
        settings = self._round.settings
        if has_total_limit(settings, "setup"):
            return
        self._watches_only_training = True
        if earlier_setup_s is None:
            self.suspend_timeouts()
        elif not settings.is_section_given("setup"):
            self.suspend_timeouts(_resumed_setup_s(earlier_setup_s))

    def suspend_timeouts(self, limit_s: float = LONGEST_S) -> None:
        """Turn off hang detection until `resume_timeouts`, which the beginning of a training calls."""
        self.leave_step()
        self._suspension.close()
        self._suspension.enter_context(self._round.pause(max=limit_s))

    def resume_timeouts(self) -> None:
        self._suspension.close()

    # ---- changing the phase -----------------------------------------------------------------------------------

    @contextmanager
    def _during(self, phase: _Phase) -> Generator[None]:
        previous = self._phase
        self._before_long_work()
        self._enter(phase)
        try:
            yield
        finally:
            self._enter(previous)

    def _enter(self, phase: _Phase) -> None:
        self._entered.close()
        self._phase = phase
        round = self._round
        match phase:
            case _Phase.DEFAULT:
                return
            case _Phase.STEP_SECTION:
                context = round.section("step")
            case _Phase.SAVING:
                context = round.section("checkpointing")
            case _Phase.EVALUATION:
                context = round.pause(max=evaluation_timeout_s(round.settings))
            case _Phase.AFTER_TRAINING:
                context = round.pause(max=min(round.settings.section_timeouts["setup"], LONGEST_S))
        self._entered.enter_context(context)
