"""How timeouts are learned from measured durations, and which runs use them."""

import itertools

import msgspec
import pytest

from perdure.controller.core.state.learning import Learning, next_limit
from perdure.protocol.config.section_limits import BETWEEN_HEARTBEATS, ENOUGH, OUTSIDE, LearnedLimits, SeenTime
from perdure.protocol.messages.controller_agent import SectionTimes
from perdure.protocol.settings import OFF, Settings

LEARNS = Settings(calc_ft_timeouts=True)


def seen(usual_s: float, count: int = ENOUGH, first_s: float = 0.0) -> SeenTime:
    return SeenTime("step", count, usual_s, first_s)


@pytest.mark.parametrize(
    ("limit_s", "times", "new"),
    [
        (180, seen(20), 100),  # five times what is usual
        (180, seen(1), 90),  # never less than half
        (100, seen(1), 60),  # never less than soft_timeout
        (20, seen(1), 20),  # unless the user has set less
        (180, seen(60), 300),
        (180, seen(100), 360),  # never more than twice
        (180, seen(34), 180),  # nearly the same
        (180, seen(1, count=2), 180),  # too few samples to lower it
        (180, seen(60, count=2), 300),  # but enough to raise it
        (600, seen(0, count=0, first_s=100), 600),  # has section_warmup_timeout anyway
        (600, seen(0, count=0, first_s=200), 1000),
        (OFF, seen(1), OFF),
    ],
)
def test_the_next_timeout(limit_s: float, times: SeenTime, new: float) -> None:
    assert next_limit(limit_s, times, LEARNS) == new


def test_a_timeout_stays_below_the_nccl_watchdog() -> None:
    assert next_limit(420, seen(150), LEARNS, group_timeout_s=600) == 600
    assert next_limit(700, seen(300), LEARNS, group_timeout_s=600) == 700, "somebody has set it so"


def test_nothing_is_learned_without_interrupts() -> None:
    off = msgspec.structs.replace(LEARNS, soft_timeout=OFF, hard_timeout=OFF)
    assert next_limit(180, seen(1), off) == 180


def test_the_slowest_rank_counts_in_whatever_order_reports_come() -> None:
    reports = [
        SectionTimes(8, (SeenTime("step", 16, 2.0, 60.0),)),
        SectionTimes(8, (SeenTime("step", 16, 30.0, 5.0), SeenTime(OUTSIDE, 16, 100.0, 3.0)), 600.0),
        SectionTimes(8, (SeenTime("step", 3, 1.0, 5.0),)),
    ]
    found: set[str] = set()
    for order in itertools.permutations([*reports, reports[0]]):
        learning = Learning()
        for report in order:
            learning.take(report)
        ((limits, changes),) = learning.learned("train.py 1", LEARNS)
        assert limits.limits["step"] == 150
        assert limits.limits["rank_out_of_section_timeout"] == 500
        assert changes == [
            "step: 180 s -> 150 s, because it took up to 30 s",
            "rank_out_of_section_timeout: 300 s -> 500 s, because it took up to 100 s",
        ]
        found.add(repr(limits))
    assert len(found) == 1


def test_heartbeats_are_learned_too() -> None:
    learning = Learning()
    learning.take(SectionTimes(8, (SeenTime(BETWEEN_HEARTBEATS, 16, 35.0, 500.0),)))
    ((limits, _),) = learning.learned("train.py 1", LEARNS)
    assert limits.limits["rank_heartbeat_timeout"] == 175
    assert limits.limits["initial_rank_heartbeat_timeout"] == 2500


def test_only_a_similar_run_uses_the_learned_timeouts() -> None:
    first = Learning()
    first.take(SectionTimes(8, (seen(1),)))
    ((limits, _),) = first.learned("train.py 1", LEARNS)
    second = Learning()
    second.known = (LearnedLimits("train.py 1", 8, "something else"), limits)
    assert second.present("train.py 1", 8, LEARNS) == msgspec.structs.replace(limits, learned="")
    assert second.present("train.py 2", 8, LEARNS) is None
    assert second.present("train.py 1", 7, LEARNS) is None
    assert second.present("train.py 1", 8, Settings()) is None, "learning is off"
    shorter = msgspec.structs.replace(LEARNS, rank_section_timeouts="setup=600,step=100,checkpointing=420")
    assert second.present("train.py 1", 8, shorter) is None, "a newly configured timeout applies"


def test_a_timeout_decreases_gradually_over_runs() -> None:
    known: tuple[LearnedLimits, ...] = ()
    steps: list[float] = []
    for _ in range(4):
        run = Learning()
        run.known = known
        run.take(SectionTimes(8, (seen(1),)))
        ((limits, _),) = run.learned("train.py 1", LEARNS)
        known = (limits,)
        steps.append(limits.limits["step"])
    assert steps == [90, 60, 60, 60]


def test_hand_edited_timeouts_obey_the_same_rules() -> None:
    learning = Learning()
    learning.take(SectionTimes(8, (seen(1),)))
    ((limits, _),) = learning.learned("train.py 1", LEARNS)
    learning.known = (msgspec.structs.replace(limits, limits={"step": 3.0, "nonsense": 5.0}),)
    present = learning.present("train.py 1", 8, LEARNS)
    assert present is not None
    assert present.limits["step"] == 60, "soft_timeout"
    assert present.limits["setup"] == 600, "it was deleted"
    assert "nonsense" not in present.limits
    assert present.applied_to(LEARNS).rank_section_timeouts == "setup=600,step=60,checkpointing=420"
