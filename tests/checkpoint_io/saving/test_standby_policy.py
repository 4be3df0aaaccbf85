"""Whether a training keeps standby checkpoints, for each combination of the facts that matter."""

import pytest

from perdure.checkpoint_io.saving.standby_policy import (
    AUTO,
    AsLocalTierWishes,
    Every,
    Facts,
    Off,
    can_replace_writes,
    choose_interval,
)

HARM = "a rank has no optimizer"
WISHED = AsLocalTierWishes()
EVERY_OBSTACLE = {"has_group": False, "harm": HARM, "allows_rescues": False, "saves_periodically": False}

# The facts; the interval, or a part of the reason for none; whether the local tier may count on standby checkpoints.
TABLE = {
    "the default": (Facts(), AUTO, True),
    "off": (Facts(None, is_requested=True), "standby_interval is off", False),
    "off, although the local tier wishes": (Facts(None, has_local_wish=True), "standby_interval is off", False),
    "a number applies in spite of all": (Facts(5, is_requested=True, **EVERY_OBSTACLE), Every(5), True),
    "a number overrules the local tier": (Facts(5, is_requested=True, has_local_wish=True), Every(5), True),
    "a number whose copies fail": (Facts(5, is_requested=True, keeps_failing=True), Every(5), False),
    "no process group": (Facts(has_group=False), "set standby_interval to a number", False),
    "a request needs a group too": (Facts(is_requested=True, has_group=False), "no common process group", False),
    "the default could harm": (Facts(harm=HARM), f"{HARM}; to keep them anyway", False),
    "a wish does not overrule harm": (Facts(harm=HARM, has_local_wish=True), HARM, False),
    "a request overrules harm": (Facts(is_requested=True, harm=HARM), AUTO, True),
    "no rescues": (Facts(allows_rescues=False), "rescues are turned off", True),
    "a request needs no rescues": (Facts(is_requested=True, allows_rescues=False), AUTO, True),
    "no save interval": (Facts(saves_periodically=False), "the job has no save_interval", True),
    "a request needs no save interval": (Facts(is_requested=True, saves_periodically=False), AUTO, True),
    "the local tier wishes": (Facts(has_local_wish=True), WISHED, True),
    "a wish replaces a requested auto": (Facts(is_requested=True, has_local_wish=True), WISHED, True),
    "a wish needs no rescues": (Facts(allows_rescues=False, has_local_wish=True), WISHED, True),
    "failing copies leave the wish": (Facts(keeps_failing=True, has_local_wish=True), AUTO, False),
}


@pytest.mark.parametrize("case", TABLE)
def test_the_interval_or_the_reason_for_none(case):
    facts, expected, replaces_writes = TABLE[case]
    interval = choose_interval(facts)
    if isinstance(expected, str):
        assert isinstance(interval, Off)
        assert expected in interval.reason
    else:
        assert interval == expected
    assert can_replace_writes(facts) == replaces_writes
