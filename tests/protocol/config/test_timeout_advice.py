"""An expired timeout gets advice that names an existing option."""

import re

import pytest

from perdure.protocol.config.timeout_advice import _ADVICE, advice_for, with_advice
from perdure.protocol.faults import ExpiredTimeout, TimeoutSituation
from perdure.protocol.settings import KNOBS

MEGATRONS = "distributed_timeout_minutes"


@pytest.mark.parametrize("setting", [name for name in _ADVICE if name != MEGATRONS])
def test_the_advice_names_the_option_of_the_timeout(setting):
    advice = advice_for(ExpiredTimeout(setting))
    options = [name.replace("-", "_") for name in re.findall(r"--([a-z-]+)", advice)]
    assert setting in options
    assert set(options) <= set(KNOBS)


def test_megatrons_own_timeout_has_no_option_of_perdure():
    advice = advice_for(ExpiredTimeout(MEGATRONS))
    assert f"Megatron's {MEGATRONS}" in advice
    assert "--" not in advice


def test_the_advice_names_the_section_and_is_appended_to_the_first_line():
    first, second = with_advice("late\nmore", ExpiredTimeout("rank_section_timeouts", "eval")).split("\n")
    assert "--rank-section-timeouts eval=SECONDS" in first
    assert second == "more"


@pytest.mark.parametrize(
    "timeout",
    [None, ExpiredTimeout("recovery_timeout"), ExpiredTimeout("hard_timeout", situation=TimeoutSituation.HOLDS_GIL)],
)
def test_other_messages_are_unchanged(timeout):
    message = "ValueError: late (soft_timeout=60)"
    assert with_advice(message, timeout) == message
