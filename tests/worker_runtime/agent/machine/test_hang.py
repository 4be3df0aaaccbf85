"""What counts as a hang, for each mixture of pings and sections."""

import msgspec
import pytest

from perdure.protocol.settings import OFF, Settings
from perdure.worker_runtime.agent.machine.hang import Limits, RankProgress, RankSection, check_hang

SETTINGS = Settings(rank_section_timeouts="setup=600,step=180,checkpointing=420,eval=off")
LIMITS = Limits(SETTINGS)
"""Interrupt after 60 s without progress, kill after 90 s."""


def found(progress: RankProgress, now: float, limits: Limits = LIMITS, *, works: bool = True) -> str:
    verdict = check_hang(progress, now, limits, with_ping=works)
    return "kill" if verdict.hard else "interrupt" if verdict.soft else ""


def limit(progress: RankProgress, limits: Limits = LIMITS, *, works: bool = True) -> tuple[float, float]:
    """Return the seconds at which a rank without further progress is interrupted and killed."""
    verdicts = [found(progress, float(now), limits, works=works) for now in range(2000)]
    first = next((now for now, verdict in enumerate(verdicts) if verdict), OFF)
    return first, next((now for now, verdict in enumerate(verdicts) if verdict == "kill"), OFF)


def sections(*names: str, entered: float = 0.0) -> tuple[RankSection, ...]:
    return tuple(RankSection(name, entered) for name in names)


def test_without_sections_the_older_timestamp_counts() -> None:
    assert limit(RankProgress(auto=100, ping=None, pause_until=0)) == (160, 190)
    assert limit(RankProgress(auto=100, ping=70, pause_until=0)) == (130, 160)
    assert limit(RankProgress(auto=100, ping=70, pause_until=200)) == (260, 290)
    assert limit(RankProgress(auto=1e9, ping=None, pause_until=0)) == (OFF, OFF), "an endless loop without a ping"


def test_a_section_has_its_own_timeout_regardless_of_the_timestamps() -> None:
    silent = RankProgress(auto=0, ping=0, pause_until=0, sections=sections("step", entered=10))
    assert limit(silent) == (190, 220)
    assert limit(RankProgress(1e9, 1e9, 0, sections=sections("step", entered=10))) == (190, 220)
    assert limit(RankProgress(0, 0, 100, sections=sections("step", entered=10))) == (280, 310), "it was in a pause"
    assert limit(RankProgress(0, 0, 0, sections=sections("eval"))) == (OFF, OFF)
    assert limit(RankProgress(0, 0, 0, sections=sections("of an earlier controller"))) == (OFF, OFF)


@pytest.mark.parametrize("names", [("setup", "step"), ("step", "setup"), ("checkpointing", "step", "eval")])
def test_every_open_section_is_checked_and_the_most_overdue_is_named(names: tuple[str, ...]) -> None:
    progress = RankProgress(0, 0, 0, step=7, sections=sections(*names))
    assert limit(progress) == (180, 210)
    text = check_hang(progress, 181.5, LIMITS, with_ping=True).text
    state = "not executing Python (in native code, or frozen)"
    assert text == f"in section 'step' for 181.50 s: {state} (rank_section_timeouts: step=180)"


def test_the_first_sections_of_a_process_may_take_longer() -> None:
    for before, ends in ((0, (600, 630)), (2, (600, 630)), (3, (180, 210))):
        assert limit(RankProgress(0, 0, 0, sections=(RankSection("step", 0.0, before),))) == ends
    slow = Limits(msgspec.structs.replace(SETTINGS, section_warmup_timeout=0.0))
    assert limit(RankProgress(0, 0, 0, sections=(RankSection("step", 0.0, 0),)), slow) == (180, 210)


def test_a_trainer_with_sections_has_the_out_of_section_timeout() -> None:
    """An earlier stray ping does not change the timeout."""
    for ping in (None, 5.0, 100.0):
        progress = RankProgress(auto=0, ping=ping, pause_until=0, left=100, uses_sections=True)
        assert limit(progress) == (400, 430)
    later = RankProgress(auto=0, ping=150, pause_until=0, left=100, uses_sections=True)
    assert limit(later) == (450, 480)
    assert "outside of sections" in check_hang(later, 451, LIMITS, with_ping=True).text


def test_a_perdure_checkpoint_does_not_change_later_timeouts() -> None:
    """The checkpoint is a section, and its duration does not count as time without pings."""
    after = RankProgress(auto=1e9, ping=100, pause_until=0, left=300, uses_sections=False)
    assert limit(after) == (360, 390)


def test_the_first_times_between_sections_may_be_longer() -> None:
    """Frameworks leave the first steps, which compile, out of any section."""
    for completed, ends in ((1, (700, 730)), (3, (700, 730)), (4, (400, 430))):
        assert limit(RankProgress(0, None, 0, left=100, uses_sections=True, completed=completed)) == ends


def test_heartbeats_have_their_own_timeouts() -> None:
    """With and without the runtime."""
    for auto in (None, 1e9, 0.0):
        assert limit(RankProgress(auto, None, 0, watched=10)) == (1810, 1840), "until the first one"
        assert limit(RankProgress(auto, None, 0, watched=10, heartbeat=500)) == (800, 830)
        assert limit(RankProgress(auto, None, 600, watched=10, heartbeat=500)) == (900, 930), "it was in a pause"
    text = check_hang(RankProgress(None, None, 0, watched=10), 1810.5, LIMITS, with_ping=True).text
    assert text.startswith("no first heartbeat or section for 1800.50 s")
    assert text.endswith("(initial_rank_heartbeat_timeout=1800)")


def test_a_trainer_is_hung_only_when_all_kinds_of_progress_are_overdue() -> None:
    """One overdue kind of report does not interrupt a trainer that still sends another kind."""
    for auto in (None, 0.0):
        only_sections = RankProgress(auto, None, 0, left=5000, uses_sections=True, watched=10)
        assert limit(only_sections)[0] == OFF, "far beyond initial_rank_heartbeat_timeout"
        assert not check_hang(only_sections, 5299, LIMITS, with_ping=True).soft
        assert check_hang(only_sections, 5300, LIMITS, with_ping=True).soft
        one_heartbeat = RankProgress(auto, None, 0, left=1000, uses_sections=True, watched=10, heartbeat=20)
        assert limit(one_heartbeat) == (1300, 1330)
        in_section = RankProgress(auto, None, 0, sections=sections("step", entered=1000), watched=10, heartbeat=20)
        assert limit(in_section) == (1180, 1210)
    assert limit(RankProgress(1000, 1000, 0, watched=10, heartbeat=20)) == (1060, 1090), "the trainer still pings"
    assert limit(RankProgress(1e9, 20, 0, watched=10, heartbeat=1000)) == (1300, 1330), "one stray ping"


def test_a_process_without_the_runtime_is_checked_after_its_first_report() -> None:
    assert limit(RankProgress(None, None, 0)) == (OFF, OFF)
    assert check_hang(RankProgress(None, None, 0), 5.0, LIMITS, with_ping=True).again_at == 65, (
        "a hang may begin at once"
    )


def test_an_interrupted_rank_must_leave_its_sections() -> None:
    assert limit(RankProgress(auto=0, ping=0, pause_until=0, sections=sections("setup")), works=False) == (60, 90)


def test_a_rank_that_stays_hung_after_the_interrupt_is_killed() -> None:
    """This holds in a section with a long timeout, and just after one."""
    for progress in (
        RankProgress(auto=0, ping=0, pause_until=0, sections=sections("setup")),
        RankProgress(auto=0, ping=0, pause_until=0, left=95, uses_sections=True),
    ):
        verdicts = [
            check_hang(progress, float(now), LIMITS, with_ping=True, hangs_since=100.0) for now in range(100, 200)
        ]
        assert [verdict.hard for verdict in verdicts].index(True) == 30, "hard_timeout - soft_timeout"


def test_the_shortest_timeout_separates_running_from_blocked_ranks() -> None:
    """Otherwise a waiting rank would also seem to be running, and be taken for the root cause."""
    quick = Limits(msgspec.structs.replace(SETTINGS, rank_section_timeouts="setup=600,step=20,checkpointing=420"))
    assert RankProgress(99.9, None, 0).interpreter_runs(100.0, quick)
    assert not RankProgress(80.1, None, 0).interpreter_runs(100.0, quick)


def test_disabled_timeouts() -> None:
    outside = RankProgress(auto=1e9, ping=5, pause_until=0, left=100, uses_sections=True)
    assert limit(outside, Limits(msgspec.structs.replace(SETTINGS, soft_timeout=OFF))) == (400, 400)
    step = RankProgress(0, 0, 0, sections=sections("step"))
    assert limit(step, Limits(msgspec.structs.replace(SETTINGS, hard_timeout=OFF))) == (180, OFF)
    assert limit(step, Limits(msgspec.structs.replace(SETTINGS, soft_timeout=OFF))) == (180, 180)
    none = Limits(msgspec.structs.replace(SETTINGS, soft_timeout=OFF, hard_timeout=OFF))
    assert limit(step, none) == (OFF, OFF)
    assert none.shortest_s == OFF


def test_the_next_check_is_never_later_than_a_timeout() -> None:
    """Checking only at `again_at` detects each timeout exactly."""
    for progress in (
        RankProgress(0, 0, 0, sections=sections("setup", "step")),
        RankProgress(0, 30, 0, left=40, uses_sections=True),
        RankProgress(0, 30, 0),
    ):
        at, seen = 1.0, [""]
        while seen[-1] != "kill":
            verdict = check_hang(progress, at, LIMITS, with_ping=True)
            assert verdict.again_at > at
            at = verdict.again_at
            seen.append(found(progress, at))
            assert seen[-1] == found(progress, at - 1e-6) or at in limit(progress)
        assert at == limit(progress)[1]
