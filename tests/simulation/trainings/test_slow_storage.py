"""Jobs whose durable writes take from zero to ten save intervals. An interval is ten steps, or one second."""

from itertools import pairwise

import pytest

from perdure.controller.core.saves.tracking.speeds import EARLY_S
from perdure.controller.core.state.events import AllocationEnds

from ..world import settings_with
from . import incidents
from .attempt import Attempt
from .disks import Disks
from .scenario import CARRYING_SEEDS, SLOW_SEEDS, Scenario
from .scripting import run_until
from .training import ScriptFault, Training, Where

LOCAL = {"non_persistent_local_ckpt_dir": "/local", "non_persistent_save_interval": 5}
WRITE_TIMES = pytest.mark.parametrize("write_s", [0.0, 0.7, 3.0, 10.0])


def start(write_s: float, steps: int, *, marks_updates: bool = False, **settings) -> Attempt:
    values = {"save": "/save", "save_interval": 10, "save_timeout": 2.0, "save_timeout_mode": "stall", **settings}
    training = Training("t0", Disks(2), settings_with(**values), steps, marks_updates, saves_after_loop=False)
    attempt = Attempt(0, [1, 1], training, [], 1_800_000_000.0, tracing=False)
    attempt.slow_write_s = write_s
    return attempt


def finish(attempt: Attempt) -> tuple[int, list[int]]:
    attempt.run_to_the_end(400.0)
    return attempt.controller.finished.code, sorted(each.step for each in attempt.training.stored())


@pytest.mark.slow
def test_rules_hold_on_slow_storage() -> None:
    attempts = [each for seed in SLOW_SEEDS[:25] for each in Scenario(seed).run().attempts]
    assert {"replaced checkpoint", "rescue", "planned round"} <= {name for each in attempts for name in each.covered}


@pytest.mark.slow
def test_rules_hold_with_writes_that_continue_across_a_restart() -> None:
    attempts = [each for seed in CARRYING_SEEDS[:25] for each in Scenario(seed).run().attempts]
    assert {"restore from memory", "standby checkpoint"} <= {name for each in attempts for name in each.covered}


@WRITE_TIMES
@pytest.mark.parametrize("tiers", [{}, LOCAL], ids=["durable", "both"])
def test_commits_keep_pace_with_the_storage(write_s: float, tiers: dict) -> None:
    code, steps = finish(start(write_s, 400, **tiers))
    assert (code, steps[-1]) == (0, 400)
    assert max(later - step for step, later in pairwise([0, *steps])) <= 10 + 20 * write_s


@WRITE_TIMES
def test_last_step_is_saved_before_the_allocation_ends(write_s: float) -> None:
    attempt = start(write_s, 400, marks_updates=True, **LOCAL)
    run_until(attempt, lambda: attempt.training.furthest_step == 22)
    ends_at = attempt.clock.now + 14.0
    attempt.controller.decide(AllocationEnds(14.0))
    incidents.preempt(attempt)
    run_until(attempt, lambda: attempt.controller.finished)
    assert attempt.clock.now < ends_at
    assert attempt.controller.finished.safe_step == attempt.training.furthest_step


@WRITE_TIMES
def test_planned_restart_waits_for_its_checkpoint(write_s: float) -> None:
    attempt = start(write_s, 30)
    run_until(attempt, lambda: attempt.training.furthest_step == 22)
    incidents.reload(attempt)
    assert finish(attempt)[0] == 0
    first, second = attempt.rounds
    assert second.resume.step == first.step


@pytest.mark.parametrize(("write_s", "resumed"), [(0.0, 50), (3.0, 50), (50.0, None)])
def test_restart_waits_for_a_checkpoint_only_if_its_steps_take_longer(write_s: float, resumed: int | None) -> None:
    attempt = start(write_s, 60, save_interval=50)
    attempt.training.faults.append(ScriptFault(Where.STEP, "RuntimeError", 1, step=53, lasts_s=0.01))
    run_until(attempt, lambda: len(attempt.rounds) == 2)
    first, second = attempt.rounds
    assert (second.resume and second.resume.step) == resumed
    # A write counts as too slow only once it has had the time to show its rate.
    waited_s = EARLY_S if resumed is None else 0.0
    assert second.began_at - first.began_at < 9.0 + waited_s


@pytest.mark.parametrize("write_s", [0.0, 1.0])
def test_durable_tier_takes_over_from_a_full_local_tier(write_s: float) -> None:
    attempt = start(write_s, 200, save_interval=100, **LOCAL)
    attempt.training.disks.local["host1"].capacity = 0
    run_until(attempt, lambda: attempt.training.furthest_step == 180)
    assert attempt.training.best().step >= 140
    assert finish(attempt) == (0, [100, 200])
