"""The timeouts of a trainer that calls `Round.report_activity`, and the ranks that its work covers."""

from dataclasses import replace

import pytest

from perdure.protocol.config.given_sections import SECTIONS, as_fields
from perdure.protocol.messages.controller_agent import Directive, Phase, SlotPhase
from perdure.protocol.messages.log_line import LogLine
from perdure.protocol.names import Slot
from perdure.protocol.settings import OFF, Settings
from perdure.worker_runtime.agent.machine.hang import Limits, RankProgress, RankSection, check_hang
from perdure.worker_runtime.agent.machine.long_work import sample
from perdure.worker_runtime.agent.machine.slot import LocalSlot

from ....mentions import Mentions
from .long_work import NOW, is_covered

DEFAULT = Limits(Settings())
SOFT_IS_SET = Limits(Settings(), given=["soft_timeout"])
SHORT_SETUP = Limits(Settings(**as_fields({SECTIONS: "setup=100"})))
LONG_SOFT = Limits(Settings(soft_timeout=900, hard_timeout=930), given=["soft_timeout"])
OWN_STEP = Limits(
    Settings(soft_timeout=900, hard_timeout=930, **as_fields({SECTIONS: "step=200"})), given=["soft_timeout"]
)
LONG_OUTSIDE = Limits(Settings(rank_out_of_section_timeout=1500), given=["rank_out_of_section_timeout"])

TRAINING = RankProgress(auto=10, ping=1, pause_until=0, entered=0, active=10)
FIRST_STEP = replace(TRAINING, ping=None)
IN_PASS = replace(FIRST_STEP, pass_limit_s=1800)
IN_PASS_WITH_SECTIONS = replace(IN_PASS, uses_sections=True, sections=(RankSection("setup", 5),))
BETWEEN_SECTIONS = replace(TRAINING, uses_sections=True, left=10)
IN_STEP = replace(BETWEEN_SECTIONS, sections=(RankSection("step", 10),))
IN_SAVE = replace(TRAINING, sections=(RankSection("checkpointing", 10),))
EXPORTING = replace(TRAINING, has_trained=True)


def interrupted_at(progress, limits, *, runs_python):
    for now in range(10, 2000):
        if runs_python:
            progress = replace(progress, auto=now)
        if check_hang(progress, now, limits, with_ping=True).soft:
            return now
    return OFF


@pytest.mark.parametrize(
    ("progress", "limits", "if_blocked", "if_running"),
    [
        (TRAINING, DEFAULT, 70, 610),
        (TRAINING, SHORT_SETUP, 70, 110),
        (FIRST_STEP, DEFAULT, 600, OFF),
        (IN_PASS, DEFAULT, 1810, OFF),
        (IN_PASS, SOFT_IS_SET, 1810, OFF),
        (replace(IN_PASS, pass_limit_s=60), DEFAULT, 600, OFF),
        (replace(IN_PASS, stopped=True), DEFAULT, 70, OFF),
        (replace(IN_PASS, pause_until=1000, pause_max_s=990), DEFAULT, 1810, OFF),
        (IN_PASS_WITH_SECTIONS, DEFAULT, 1810, 1810),
        (replace(IN_PASS_WITH_SECTIONS, pass_limit_s=60), DEFAULT, 605, 605),
        (IN_STEP, DEFAULT, 190, 190),
        (IN_STEP, SOFT_IS_SET, 70, 190),
        (IN_STEP, LONG_SOFT, 910, 910),
        (IN_STEP, OWN_STEP, 210, 210),
        (BETWEEN_SECTIONS, DEFAULT, 310, 310),
        (BETWEEN_SECTIONS, SOFT_IS_SET, 70, 310),
        (IN_SAVE, SOFT_IS_SET, 430, 430),
        (EXPORTING, SOFT_IS_SET, 610, OFF),
        (replace(EXPORTING, uses_sections=True), SOFT_IS_SET, 610, OFF),
        (replace(EXPORTING, uses_sections=True), LONG_OUTSIDE, 1510, 1510),
        (EXPORTING, SHORT_SETUP, 110, 110),
    ],
)
def test_the_soft_timeout_limits_only_the_time_without_python(progress, limits, if_blocked, if_running):
    assert interrupted_at(progress, limits, runs_python=False) == if_blocked
    assert interrupted_at(progress, limits, runs_python=True) == if_running


@pytest.mark.parametrize("progress", [IN_SAVE, EXPORTING, replace(FIRST_STEP, sections=(RankSection("setup", 10),))])
def test_a_stopped_process_has_the_soft_timeout_in_every_phase(progress):
    assert interrupted_at(replace(progress, stopped=True), SOFT_IS_SET, runs_python=False) == 70


@pytest.mark.parametrize("progress", [IN_PASS, IN_PASS_WITH_SECTIONS])
def test_a_hung_pass_of_the_first_step_names_megatrons_timeout(progress):
    result = check_hang(progress, 1811, DEFAULT, with_ping=True)
    assert result.text == Mentions("a pass of the first step", "distributed_timeout_minutes=30")
    assert result.timeout.setting == "distributed_timeout_minutes"


def test_a_step_may_last_as_long_as_its_microbatches_advance():
    assert not check_hang(replace(TRAINING, auto=5000, active=4500), 5000, DEFAULT, with_ping=True).soft


def test_a_hung_rank_that_swallows_the_interrupt_is_killed():
    running = replace(TRAINING, auto=100, active=100)
    assert check_hang(running, 100, DEFAULT, with_ping=True, hangs_since=70).hard


WORKING = replace(TRAINING, auto=NOW, active=NOW - 300)
WAITING = replace(TRAINING, auto=NOW - 40, active=NOW - 40, collective=NOW)
HOLDS_GIL = replace(WAITING, collective=None, uses_nccl=True, runtime_ran=NOW - 40)


@pytest.mark.parametrize(
    ("other", "covers"),
    [
        (WORKING, True),
        (replace(WORKING, ping=None), True),
        (replace(EXPORTING, auto=NOW), True),
        (replace(WORKING, ping=None, active=NOW - 601), False),
        (replace(IN_PASS, auto=NOW - 900, active=NOW - 900), True),
        (replace(IN_PASS, auto=NOW - 900, active=NOW - 900, pass_limit_s=800), False),
        (replace(WORKING, auto=NOW - 61), False),
        (replace(WORKING, in_loader=True), False),
        (WAITING, False),
        (HOLDS_GIL, False),
    ],
)
@pytest.mark.parametrize("waiting", [WAITING, HOLDS_GIL])
def test_an_active_rank_covers_those_that_wait(waiting, other, covers):
    assert is_covered(waiting, other) == covers


@pytest.mark.parametrize(
    ("now", "changes", "hangs"),
    [
        (7209, {"collective": 7209}, False),
        (7211, {"collective": 7210}, True),
        (7211, {"collective": 7210, "watched_since": 5000}, False),
        (7211, {"collective": 20}, False),  # it has since held the GIL, as Megatron's index builder does
        (90000, {}, False),
    ],
)
def test_in_a_relaxed_setup_only_a_wait_in_a_collective_has_a_timeout(now, changes, hangs):
    setup = RankProgress(auto=10, ping=None, pause_until=1e8, entered=0, pause_max_s=1e8, collective_limit_s=7200)
    result = check_hang(replace(setup, **changes), now, DEFAULT, with_ping=True)
    assert (result.soft, result.hard) == (hangs, False)
    if hangs:
        assert result.stale_s == 7201
        assert "(distributed_timeout_minutes=120)" in result.text


POLLING = replace(WORKING, active=NOW - 61)
POLLING_IN_STEP = replace(POLLING, uses_sections=True, sections=(RankSection("step", NOW - 61),))


def warnings_about(page, limits, *, others_wait=True, waited_until=0.0):
    """Return the log lines of two samples of a node's only rank."""
    local = LocalSlot.new(Slot("n0/0"), 0, 1, 0.0)
    local.change(phase=SlotPhase.RUNNING, round=0)
    local.waited_until = waited_until
    directive = Directive(0, Phase.RUN, waiting=others_wait)
    actions = []
    for now in (NOW, NOW + 1):
        actions += sample([local], {local.slot: page}, directive, limits, now, connected=True)
    return [action.text for action in actions if isinstance(action, LogLine)]


@pytest.mark.parametrize(("page", "until"), [(POLLING, "600 s"), (POLLING_IN_STEP, "180 s")])
def test_a_polling_rank_that_extends_the_users_soft_timeout_is_reported_once(page, until):
    assert warnings_about(page, SOFT_IS_SET) == [Mentions("soft_timeout=60", until, "--rank-section-timeouts")]
    assert warnings_about(page, SOFT_IS_SET, others_wait=False) == []
    assert warnings_about(page, DEFAULT) == []
    assert warnings_about(page, SOFT_IS_SET, waited_until=NOW - 1) == [], "it has waited for another rank's pause"


@pytest.mark.parametrize(
    "page",
    [
        replace(POLLING, active=NOW - 50),
        replace(POLLING, ping=None),
        replace(POLLING, has_trained=True),
        replace(POLLING, pause_until=NOW + 100, pause_max_s=200),
        replace(POLLING, sections=(RankSection("checkpointing", NOW - 61),)),
    ],
    ids=["in_time", "setup", "export", "pause", "save"],
)
def test_work_that_the_soft_timeout_does_not_limit_gets_no_warning(page):
    assert warnings_about(page, SOFT_IS_SET) == []
