"""The controller's knowledge of checkpoints does not grow with the job's age, and its decisions stay the same."""

import pickle

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from perdure.controller.core.agents import directives
from perdure.controller.core.state.saves import RECENT, StepTally
from perdure.protocol.checkpoints import (
    RESUME_CANDIDATES,
    SaveEvent,
    SaveId,
    abandoned_by_rollback,
    resume_candidates,
)

from ...harness_with_saves import BOTH, DURABLE, LOCAL, SavingHarness


def save_steps(core, steps, *, deletes_on=("n0", "n1")):
    """Save each step on both tiers, with daemons that carry out their deletions."""
    for step in steps:
        core.written(step, LOCAL)
        core.published(step)
        for agent in deletes_on:
            for order in core.orders(agent).prune:
                node = core.nodes[agent] if order.tier is LOCAL else ""
                core.report_saves(agent, core.save_report(order.save, SaveEvent.PRUNED, order.tier, node=node))


@pytest.mark.parametrize("settings", [{}, {"most_recent_k": 5}, {"replica_check_interval": None}], ids=str)
def test_state_has_the_same_size_later(settings):
    core = SavingHarness(settings=replace(BOTH, **settings)).open()
    save_steps(core, range(1000, 1250))
    early = len(pickle.dumps(core.state.saves))
    save_steps(core, range(1250, 1500))
    assert len(pickle.dumps(core.state.saves)) < 1.05 * early
    assert core.state.saves.tallies[DURABLE].saved_count == core.state.saves.tallies[LOCAL].tried_count == 500
    core.restart()
    assert core.resumed == (1499, "local")


def test_records_do_not_wait_for_a_node_that_never_deletes():
    core = SavingHarness(settings=replace(BOTH, most_recent_k=1)).open()
    save_steps(core, range(1, 60), deletes_on=["n0"])
    assert len(core.state.saves.records) < 15
    assert core.pruned("n1", LOCAL) == list(range(1, 58))


def test_late_shard_of_a_long_deleted_checkpoint_is_deleted_again():
    core = SavingHarness().open()
    save_steps(core, range(1, 2 * RECENT))
    core.written(1, LOCAL, ranks=[3])
    assert core.pruned("n1", LOCAL) == [1]
    assert not core.job.wants_beats, "the shard was taken for the start of a new checkpoint"


def test_scan_that_finds_forgotten_checkpoints_neither_logs_nor_counts_them_again():
    core = SavingHarness(settings=replace(BOTH, replica_check_interval=None)).open()
    save_steps(core, range(1, 200))
    logged = len(core.logged("checkpoint"))
    core.inventory["n0"] = [core.save_report(core.save(step), SaveEvent.COMMITTED, DURABLE) for step in range(1, 200)]
    core.report_inventory("n0")
    assert len(core.logged("checkpoint")) == logged == core.state.saves.tallies[DURABLE].saved_count
    assert len(core.state.saves.records) == RESUME_CANDIDATES
    assert core.pruned("n0", DURABLE) == []


def test_commit_replaces_a_forgotten_checkpoint_of_an_earlier_job():
    core = SavingHarness(settings=replace(BOTH, ckpt_step=5))
    core.inventory["n0"] = [core.found(step) for step in range(1, 200)]
    core.open()
    assert core.resumed == (5, "durable")
    save = core.written(6, DURABLE)
    assert core.orders("n0").commit[0].over is None
    core.report_saves("n0", core.found(6), core.save_report(save, SaveEvent.COMMIT_FAILED, DURABLE))
    assert [(order.save, order.over) for order in core.orders("n0").commit] == [(save, core.found(6).save)]
    core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, DURABLE))
    assert (len(core.logged("checkpoint")), core.logged("unpublished")) == (1, [])
    core.restart()
    assert core.resume().save == save


def test_many_deletions_are_ordered_in_batches(monkeypatch):
    monkeypatch.setattr(directives, "PRUNES_AT_ONCE", 10)
    core = SavingHarness(settings=replace(BOTH, most_recent_k=1))
    core.inventory["n0"] = [core.found(step) for step in range(1, 36)]
    core.open().published(40)
    batches = []
    while batch := core.orders("n0").prune:
        batches.append(len(batch))
        core.report_saves("n0", *(core.save_report(order.save, SaveEvent.PRUNED, DURABLE) for order in batch))
    assert batches == [10, 10, 10, 5]


def test_step_that_is_saved_again_counts_once():
    tally = StepTally()
    for step in (1, 2, 2, 3):
        tally.note(0, step, tried=True)
    for step in (2, 2, 3, 4):
        tally.note(0, step, saved=True)
    assert (tally.saved_count, tally.tried_count) == (2, 3)
    tally.note(1, 2, tried=True, saved=True)
    assert (tally.saved_count, tally.tried_count) == (3, 4), "the same step of another resilient function counts"


def best_first(saves):
    left = abandoned_by_rollback(saves)
    return sorted(saves, key=lambda save: (save not in left, save.step, save.attempt_id), reverse=True)


@given(st.lists(st.tuples(st.integers(0, 300), st.integers(1, 100)), min_size=1, max_size=5))
def test_candidates_give_the_same_fallback_order_as_all_checkpoints(jobs):
    saves = [SaveId(first + i, attempt_id, 0) for attempt_id, (first, count) in enumerate(jobs) for i in range(count)]
    candidates = resume_candidates(saves)
    assert len(candidates) <= 2 * RESUME_CANDIDATES + 1 + len(jobs)
    assert best_first(candidates)[:RESUME_CANDIDATES] == best_first(saves)[:RESUME_CANDIDATES]
