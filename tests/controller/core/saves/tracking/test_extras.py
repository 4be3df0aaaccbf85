"""An extra checkpoint is stored as one, so that it displaces no regular checkpoint in a later job either."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.saves.tracking import extras
from perdure.protocol.checkpoints import SaveEvent, ShardFailure
from perdure.protocol.control.script_requests import TrainingPhase
from perdure.protocol.exit_codes import ExitCode

from ...harness_with_saves import BOTH, DURABLE, LOCAL, SavingHarness
from ..after_fault.rescues import fail, leave, offer


def new_job(**settings):
    return SavingHarness((1, 1), replace(BOTH, min_world_size=2, replacement_timeout=0, **settings))


def write(job, step, tier, **fields):
    for rank in (0, 1):
        node = f"host{rank}" if tier is LOCAL else ""
        job.report_saves(f"n{rank}", job.save_report(job.save(step), SaveEvent.WRITTEN, tier, rank, node, **fields))


def commit(job):
    """Carry out the one pending commit, and return the marks that it orders."""
    (order,) = job.orders("n0").commit
    job.report_saves("n0", job.save_report(order.save, SaveEvent.COMMITTED, DURABLE))
    return order.extra_kind, order.is_resume_only


def final_copy(job, *, alone=True):
    write(job, 18, LOCAL, alone=alone)
    job.gone("n1/0")
    job.settle()
    for agent in job.nodes:
        job.report_saves(agent, *(order.report(SaveEvent.WRITTEN) for order in job.orders(agent).copy))


def rescue(job):
    job.fault("n1/0")
    offer(job, step=18)
    write(job, 18, DURABLE)


def spill(job):
    job.state.round.transfers.spills = (18,)
    write(job, 18, DURABLE)


KINDS = {
    "final_copy": final_copy,
    "rescue": rescue,
    "standby": lambda job: write(job, 18, DURABLE, is_standby=True),
    "precaution": lambda job: write(job, 18, DURABLE, is_precaution=True),
    "spill": spill,
}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("settings", [{}, {"save_interval": 100}, {"trainer_save_dir": "/save"}], ids=str)
def test_the_commit_stores_the_kind(kind, settings):
    job = new_job(**settings).open()
    write(job, 7, DURABLE)
    assert commit(job) == (None, False)
    KINDS[kind](job)
    assert commit(job) == (kind, not settings)


def test_a_final_copy_of_the_scripts_own_checkpoint_is_a_regular_one():
    job = new_job().open()
    final_copy(job, alone=False)
    assert commit(job) == (None, False)


def test_a_rescue_that_takes_a_local_checkpoint_to_save_is_an_extra_one():
    job = new_job().open()
    fail(job, 18, ShardFailure.ERROR)
    rescue(job)
    assert commit(job) == ("rescue", True)


def later_job(most_recent_k, regular, marked):
    job = new_job(most_recent_k=most_recent_k)
    job.inventory["n0"] = [job.found(step, is_extra=step in marked) for step in (*regular, *marked)]
    return job.open()


@pytest.mark.parametrize(
    ("most_recent_k", "regular", "marked", "deleted"),
    [(1, [5, 7], [20, 32], [5, 20]), (2, [5, 7], [20, 32], []), (1, [], [20, 32], [20]), (None, [7], [20, 32], [])],
)
def test_an_earlier_extra_displaces_only_its_like(most_recent_k, regular, marked, deleted):
    job = later_job(most_recent_k, regular, marked)
    write(job, 40, DURABLE, is_precaution=True)
    commit(job)
    assert sorted(job.pruned("n0", DURABLE)) == deleted


def test_an_earlier_extra_is_kept_as_long_as_a_regular_checkpoint():
    job = later_job(2, [5, 7], [20])
    job.published(30)
    assert job.pruned("n0", DURABLE) == [5]
    job.published(40)
    assert sorted(job.pruned("n0", DURABLE)) == [5, 7, 20]


def test_a_damaged_earlier_extra_prevents_a_start_from_step_0():
    job = new_job()
    job.inventory["n0"] = [job.found(20, event=SaveEvent.BAD, is_extra=True)]
    job.arrive()
    assert job.ending[0] == ExitCode.CHECKPOINTS_SPENT


@pytest.mark.parametrize("how", ["saves that step", "ends there"])
def test_a_rescue_is_adopted_if_it_stands_for_the_scripts_checkpoint(how):
    job = new_job(most_recent_k=1).open()
    job.published(7)
    rescue(job)
    commit(job)
    leave(job)
    assert extras.to_unmark(job.state) == ()
    if how == "saves that step":
        write(job, 18, DURABLE)
    else:
        job.do(TrainingPhase(job.index, has_ended=True, step=18))
    assert extras.to_unmark(job.state) == (job.save(18, round=0),)
    job.gone("n1/0")
    job.settle()
    assert [sweep.adopted for sweep in job.orders("n0").sweep if sweep.tier is DURABLE] == [(job.save(18, round=0),)]
