"""A disk that the checkpoints will fill is reported once, with the command that prevents it."""

import msgspec
import pytest

from perdure.protocol.checkpoints import SaveEvent
from perdure.protocol.control.script_requests import FrameworkCheckpoint, PlannedSteps

from ...harness_with_saves import BOTH, DURABLE, SavingHarness


def warnings_of(fitting, *, commits=3, last_step=None, between_s=1.0, **settings) -> list[str]:
    """Commit every tenth step, with room for `fitting` further checkpoints."""
    core = SavingHarness(settings=msgspec.structs.replace(BOTH, **settings)).open()
    if last_step is not None:
        core.do(PlannedSteps(0, last_step))
    for number in range(1, commits + 1):
        core.now += between_s
        save = core.written(10 * number, DURABLE)
        free_bytes = fitting and fitting * 4000
        core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, DURABLE, free_bytes=free_bytes))
    return core.logged("disk_space")


def test_a_planned_length_is_compared_at_the_first_commit() -> None:
    (text,) = warnings_of(50, commits=1, last_step=1000, save_interval=10)
    assert "hold 50 more checkpoints" in text
    assert "about 99 more until step 1000" in text
    assert "`perdure set most_recent_k=3" in text


@pytest.mark.parametrize(
    ("fitting", "options", "expected"),
    [
        (50, {"last_step": 1000}, "about 98 more"),
        (500, {"between_s": 400.0}, "about 216 a day"),
        (5, {}, "keeps every checkpoint"),
        (4, {"most_recent_k": 8}, "most_recent_k=8 needs room for 8 more"),
    ],
)
def test_checkpoints_that_will_not_fit_are_reported_once(fitting, options, expected) -> None:
    (text,) = warnings_of(fitting, **options)
    assert expected in text


@pytest.mark.parametrize(
    ("fitting", "options"),
    [(5, {"last_step": 50}), (500, {}), (5, {"most_recent_k": 3}), (None, {}), (2000, {"last_step": 10**9})],
)
def test_enough_room_logs_nothing(fitting, options) -> None:
    assert warnings_of(fitting, **options) == []


def test_the_checkpoints_of_the_fallback_level_count() -> None:
    core = SavingHarness().open()
    core.do(FrameworkCheckpoint(10, 0, nbytes=1000, seconds=1.0, free_bytes=2500))
    (text,) = core.logged("disk_space")
    assert "--most-recent-k 2" in text
