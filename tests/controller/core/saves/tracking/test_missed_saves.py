"""A checkpoint that ranks went past without saving is logged and deleted. A merely slow one never is."""

import msgspec
import pytest

from perdure.controller.core.state.events import ProgressReported
from perdure.protocol.checkpoints import SaveEvent
from perdure.protocol.messages.controller_agent import RankBeat, abridged
from perdure.protocol.names import AgentName
from perdure.protocol.settings import Settings

from .....mentions import Mentions
from ...harness import RANK
from ...harness_with_saves import BOTH, DURABLE, LOCAL, SavingHarness, leave
from ...phases.completion import complete

DURABLE_ONLY: Settings = msgspec.structs.replace(RANK, save="/save")


def beat(core: SavingHarness, rank: int, step: int, *saves: tuple[int, int], round: int | None = None) -> None:
    """Send a heartbeat with the progress of one rank."""
    agent, _, index = core.assigned[rank].partition("/")
    beats = (RankBeat(int(index), core.index if round is None else round, step, saves),)
    core.do(ProgressReported(AgentName(agent), beats))


def only_rank_0(core: SavingHarness, *steps: int) -> None:
    for step in steps:
        core.written(step, DURABLE, [0])
    beat(core, 0, steps[-1], *((step, step) for step in steps))


def test_ranks_that_pass_two_checkpoints_are_logged_once_and_the_checkpoints_deleted() -> None:
    core = SavingHarness((2, 2), DURABLE_ONLY).open()
    assert not core.job.wants_beats
    only_rank_0(core, 100, 200)
    assert core.job.wants_beats
    for rank in (3, 1):
        beat(core, rank, 201)
        assert core.logged("save_passed") == [], "rank 2 may still come"
    beat(core, 2, 201)
    assert core.logged("save_passed") == [Mentions("step 100 (round 0)", "ranks 1-3", "without saving", "deleting")]
    assert core.pruned("n0", DURABLE) == [100], "200 may still come"
    only_rank_0(core, 300)
    for rank in (1, 2, 3):
        beat(core, rank, 301)
    assert core.pruned("n0", DURABLE) == [100, 200]
    levels = [said.level for said in core.commands if getattr(said, "event", "") == "save_passed"]
    assert levels.count("warning") == 1
    assert set(levels[1:]) == {"debug"}


def test_a_rank_that_saved_a_later_step_has_passed_the_earlier_one() -> None:
    core = SavingHarness((2, 2), DURABLE_ONLY).open()
    for step in (100, 150, 200):
        core.written(step, DURABLE, [0, 1, 2])
    beat(core, 3, 120, (90, 89), (150, 150))
    assert core.pruned("n0", DURABLE) == [100]


def test_a_slow_rank_a_slow_disk_and_a_stale_heartbeat_cancel_nothing() -> None:
    core = SavingHarness((2, 2), DURABLE_ONLY).open()
    only_rank_0(core, 100, 200, 300)
    beat(core, 1, 99)  # slow: has not reached the step
    beat(core, 1, 200)  # in its next interval, and about to save 200
    beat(core, 2, 900, (100, 100), (200, 200), (300, 300))  # its disk is slow
    beat(core, 3, 900, *((step, step) for step in range(200, 1000, 100)))  # step 100 is no longer in the heartbeat
    beat(core, 1, 10_000, round=7)  # of another round
    beat(core, 1, -1)  # it never pings
    assert core.logged("save_passed") == []
    assert core.pruned("n0", DURABLE) == []


def test_pings_in_other_units_or_that_restart_cancel_nothing() -> None:
    """Checkpoint steps are compared only with checkpoint steps, and pings only with pings."""
    core = SavingHarness((2, 2), DURABLE_ONLY).open()
    core.written(1, DURABLE, [0, 1, 2])
    core.written(2, DURABLE, [0, 1, 2])
    beat(core, 0, 2048, (1, 1024), (2, 2048))
    beat(core, 3, 1030)
    beat(core, 3, 2048)
    assert core.logged("save_passed") == []
    beat(core, 3, 2049)
    assert len(core.logged("save_passed")) == 1


def test_without_pings_a_checkpoint_is_abandoned_after_save_timeout() -> None:
    core = SavingHarness((2, 2), msgspec.structs.replace(DURABLE_ONLY, save_timeout=7.0)).open()
    began = core.now
    core.written(100, DURABLE, [0, 2])
    core.wait()
    assert 6.9 < core.now - began < 7.5
    assert core.logged("save_passed") == [
        Mentions("step 100 (round 0)", "ranks 1, 3", "7 s (save_timeout)", "deleting")
    ]
    assert core.pruned("n0", DURABLE) == [100]
    core.written(100, DURABLE, [1])
    assert core.pruned("n0", DURABLE) == [100], "a late shard makes nothing complete"


def test_pending_checkpoints_are_logged_counted_and_deleted_at_the_end() -> None:
    core = SavingHarness((2, 2), DURABLE_ONLY).open()
    core.published(50)
    core.written(100, DURABLE, [0])
    complete(core)
    leave(core)
    assert core.logged("save_passed")[0].startswith(
        "step 100 (round 0): ranks 1-3 exited without saving; every rank must save"
    )
    assert core.pruned("n0", DURABLE) == [100]
    assert core.finished is not None
    assert core.finished.saves == "1 of 2 checkpoints committed (not the newest, step 100)"
    assert core.finished.level == "error"


def test_a_step_interrupted_by_a_fault_and_saved_again_is_not_missing() -> None:
    core = SavingHarness((2, 2), BOTH).open()
    core.written(100, DURABLE, [0, 1])
    core.restart()
    core.written(100, LOCAL)
    core.published(100)
    complete(core)
    leave(core)
    assert core.finished is not None
    assert (core.finished.saves, core.finished.level) == (
        "1 of 1 checkpoints committed, 1 of 1 checkpoints complete on the local tier", "info",
    )  # fmt: skip


@pytest.mark.parametrize(("saves", "told"), [(2, 0), (3, 1)])
def test_a_job_that_ends_before_detection_names_the_ranks_that_never_save(saves: int, told: int) -> None:
    """A slow rank may have two checkpoints in progress."""
    core = SavingHarness((2, 2), DURABLE_ONLY).open()
    for number in range(saves):
        core.written(100 * (number + 1), DURABLE, [0])
    core.stop_at_once()
    leave(core)
    assert core.finished is not None
    assert [text.partition(" or later")[0] for text in core.logged("save_passed")] == [
        "step 100 (round 0): ranks 1-3 did not save this step"
    ] * told


def test_a_rank_that_died_while_saving_is_not_reported_as_passing() -> None:
    core = SavingHarness((2, 2), msgspec.structs.replace(DURABLE_ONLY, num_in_job_restarts=0)).open()
    for step in (100, 200, 300):
        core.written(step, DURABLE, [0, 1, 2])
    core.gone(core.assigned[3])
    core.settle()
    leave(core)
    assert core.finished is not None
    assert core.logged("save_passed") == []


def test_a_job_without_checkpoints_logs_nothing_about_them() -> None:
    core = SavingHarness((2, 2), BOTH).open()
    complete(core)
    leave(core)
    assert core.finished is not None
    assert core.finished.saves == ""


def test_unfinished_checkpoints_are_swept_after_the_ranks_exit() -> None:
    """One agent sweeps the durable tier and each node its local tier, including files that were never reported."""
    core = SavingHarness((2, 2), BOTH).open()
    kept = core.written(100, LOCAL)
    core.written(120, LOCAL, [0])
    core.written(130, DURABLE, [0])
    core.stop_at_once()
    sweeps = {agent: core.orders(agent).sweep for agent in ("n0", "n1")}
    assert [sweep.tier for sweep in sweeps["n0"]] == [DURABLE, LOCAL]
    assert [sweep.tier for sweep in sweeps["n1"]] == [LOCAL]
    assert all(sweep.attempt_id == core.state.attempt_id for agent in sweeps.values() for sweep in agent)
    assert [sweep.keep for sweep in sweeps["n0"]] == [(), (kept,)]
    assert core.written(130, DURABLE, [1, 2, 3]) == core.orders("n0").commit[0].save
    assert core.orders("n0").sweep[0].keep == (core.save(130),), "it has become complete after all"


def test_a_checkpoint_skipped_by_all_ranks_counts_as_missing() -> None:
    core = SavingHarness((2, 2), DURABLE_ONLY).open()
    for rank in range(4):
        agent = core.assigned[rank].split("/")[0]
        core.report_saves(agent, core.save_report(core.save(100), SaveEvent.FAILED, DURABLE, rank, why="skipped"))
    complete(core)
    leave(core)
    assert core.finished is not None
    assert (core.finished.saves, core.finished.level) == ("0 of 1 checkpoints committed", "error")


def test_an_abridged_heartbeat_applies_to_each_rank() -> None:
    core = SavingHarness((5,), DURABLE_ONLY).open()
    once, twice = ((10, 10),), ((10, 10), (20, 20))
    beats = [RankBeat(index, core.index, 25, saves) for index, saves in enumerate((twice, twice, (), once, once))]
    assert [each.saves for each in abridged(beats)] == [twice, None, (), once, None]
    core.do(ProgressReported(AgentName("n0"), abridged(beats)))
    assert list(core.job.state.round.checkpoints.beats.values()) == beats
