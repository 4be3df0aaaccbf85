"""A message that names an expired timeout gets advice that names an existing option."""

import re

import pytest

from perdure.protocol.config.timeout_advice import _ADVICE, advice_for, with_advice
from perdure.protocol.settings import KNOBS

MEGATRONS = "distributed_timeout_minutes"


@pytest.mark.parametrize("setting", [name for name in _ADVICE if name != MEGATRONS])
def test_the_advice_names_the_option_of_the_timeout(setting):
    for message in (f"late ({setting}=60)", f"not done within 60 s ({setting})"):
        options = [name.replace("-", "_") for name in re.findall(r"--([a-z-]+)", advice_for(message))]
        assert setting in options
        assert set(options) <= set(KNOBS)


def test_megatrons_own_timeout_has_no_option_of_perdure():
    advice = advice_for(f"late ({MEGATRONS}=10)")
    assert f"Megatron's {MEGATRONS}" in advice
    assert "--" not in advice


def test_the_advice_names_the_section_and_is_appended_to_the_first_line():
    first, second = with_advice("in section 'eval' (rank_section_timeouts: eval=5, hard_timeout=9)\nmore").split("\n")
    assert "--rank-section-timeouts eval=SECONDS" in first
    assert second == "more"


def test_other_messages_are_unchanged():
    message = "ValueError: soft_timeout (save_timeout)"
    assert with_advice(message) == message
