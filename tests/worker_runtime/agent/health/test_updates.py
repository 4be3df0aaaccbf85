"""What an agent reports about its GPUs between two faults."""

import pytest

from perdure.protocol.reports.node_health import Damage, HealthFinding, Problem
from perdure.worker_runtime.agent.health.updates import HealthUpdates, Progress, read_progress
from perdure.worker_runtime.shared import beat_page

FATAL = HealthFinding(Problem.BROKEN_GPU, "GPU 0 had Xid 119", 0, Damage.FATAL)
MEMORY = HealthFinding(Problem.BROKEN_GPU, "GPU 0 had Xid 48", 0, Damage.MEMORY)
S = 10**9


def pinged_at(at):
    return {0: Progress(step=7, at=at, stalls_at=at + 5)}


def test_a_fatal_error_without_further_progress_is_a_stall():
    updates = HealthUpdates("n0")
    assert updates.news([FATAL], 0, pinged_at(10), now=11) is None
    update = updates.news([FATAL], 0, pinged_at(10), now=16)
    assert (update.stalled, update.step) == ({0: 6}, 7)
    assert updates.news([FATAL], 0, pinged_at(10), now=18) is None


def test_a_fatal_error_that_the_training_has_outlasted_explains_no_later_stall():
    updates = HealthUpdates("n0")
    assert updates.news([FATAL], 0, pinged_at(10), now=11) is None
    update = updates.news([FATAL], 0, pinged_at(12), now=13)
    assert (update.findings, update.stalled) == ((FATAL,), {})
    assert updates.news([FATAL], 0, pinged_at(12), now=100) is None


@pytest.mark.parametrize(("finding", "ranks"), [(MEMORY, pinged_at(10)), (FATAL, {})])
def test_a_memory_error_and_the_error_of_a_spare_are_reported_at_once(finding, ranks):
    update = HealthUpdates("n0").news([finding], 0, ranks, now=11)
    assert (update.findings, update.stalled) == ((finding,), {})


@pytest.mark.parametrize(
    ("words", "stalls_at"),
    [
        ({}, 130),
        ({"W_STEP": 1001}, 115),
        ({"W_STEP": 1001, "W_AUTO": 100 * S}, 105),
        ({"W_ACTIVE": 110 * S}, 140),
        ({"W_STRIDE": 0}, 145),
        ({"W_PAUSE_UNTIL": 900 * S}, 145),
        ({"W_COMPILING": 101 * S}, 145),
        ({"W_STRIDE": 0, "W_AUTO": 0}, None),
        ({"W_HAS_TRAINED": 1}, None),
    ],
)
def test_when_a_rank_with_steps_of_20_s_has_stalled(words, stalls_at):
    usual = {"W_FIRST_STEP": 1, "W_FIRST_PING": 20 * S, "W_STRIDE": 1, "W_STEP": 5, "W_PING": 100 * S}
    page = beat_page.BeatPage.create()
    try:
        for name, value in (usual | {"W_AUTO": 115 * S} | words).items():
            page.words[getattr(beat_page, name)] = value
        progress = read_progress(page, now=120)
    finally:
        page.close()
    assert (progress and progress.stalls_at) == stalls_at
