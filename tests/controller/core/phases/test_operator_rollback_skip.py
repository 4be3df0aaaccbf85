"""`perdure rollback --skip` leaves out ranges of steps, in this attempt and in all that follow."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.phases.operator_rollback import SLOWEST_SKIP_S
from perdure.controller.core.state import failed_step
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.control.operator_request import Action
from perdure.protocol.control.script_requests import FrameworkCheckpoint
from perdure.protocol.skips import Experiment, SkipOptions, SkipRange

from ....mentions import Mentions
from . import test_operator_rollback_with_megatron as megatrons_writer
from .rollbacks import come_back, next_attempt, reenter, roll_back, save_present, store_record, trained

BRIDGE = SkipOptions(0, 100_000, own=(2,), is_bridge=True, has_tracker=False, experiment=Experiment("recipe", "job"))


def megatron(options=BRIDGE, **knobs):
    core = trained(**knobs)
    core.do(options)
    return core


def request(core, step, *ranges):
    core.ask(Action.ROLLBACK, step=step, skip_ranges=tuple(SkipRange(*each) for each in ranges))


def go_back(core, step, *ranges):
    """Take a rollback up to the round that tries it."""
    request(core, step, *ranges)
    core.reply(35, 35)
    save_present(core)


def skip(core, step, *ranges):
    go_back(core, step, *ranges)
    come_back(core)
    store_record(core)


def skipped(core):
    return [(each.first, each.last) for each in core.order("n0").skip_ranges]


@pytest.mark.parametrize("limit", [None, 0, 1])
def test_later_rounds_and_attempts_skip_the_range_whatever_the_limit_is(limit):
    core = megatron(skip_bad_batches=limit)
    skip(core, 10, (12, 15))
    assert core.outcome() == Mentions("resumes from step 10", "skips steps 12-15")
    assert core.logged("skip") == [Mentions("steps 12-15", "train.iterations_to_skip=[2,12,13,14,15]")]
    assert Mentions("perdure rollback 10 --skip 12-15 by ada") in core.logged("rollback")
    core.restart()
    later = next_attempt(core, skip_bad_batches=limit)
    later.do(BRIDGE)
    assert skipped(core) == skipped(later) == [(12, 15)]
    assert later.logged("skip") == [later.state.training.remarks["skipped_steps"]] == [Mentions("steps 12-15")]


def test_a_requeue_before_the_rollback_has_taken_effect_skips_nothing():
    core = megatron()
    go_back(core, 10, (12, 15))
    reenter(core)
    later = next_attempt(core)
    assert (skipped(core), skipped(later), later.resumed) == ([(12, 15)], [], (36, "durable"))


def test_a_rollback_that_is_undone_leaves_the_earlier_range():
    core = megatron(num_in_job_restarts=20)
    skip(core, 20, (40, 50))
    go_back(core, 10, (12, 15))
    reenter(core)
    core.do(BRIDGE)
    assert skipped(core) == [(12, 15)]
    while core.outcome() is None:
        core.again(error="ValueError")
    assert "the rollback is undone" in core.outcome()
    core.do(BRIDGE)
    assert skipped(core) == skipped(next_attempt(core)) == [(40, 50)]
    assert core.state.training.remarks["skipped_steps"] == Mentions("steps 40-50")


@pytest.mark.parametrize(
    ("step", "ranges", "expected"),
    [
        pytest.param(10, [(11, 12)], [(11, 12)], id="from an earlier step"),
        pytest.param(20, [(26, 40), (50, 50)], [(26, 40), (50, 50)], id="from the same step"),
        pytest.param(33, [(41, 45)], [(22, 33), (41, 45)], id="from within the range"),
        pytest.param(60, [(61, 70)], [(22, 50), (61, 70)], id="from a later step"),
    ],
)
def test_a_later_range_replaces_what_lies_after_its_checkpoint(step, ranges, expected):
    core = megatron()
    skip(core, 20, (22, 50))
    core.published(33)
    core.published(60)
    skip(core, step, *ranges)
    assert skipped(core) == skipped(next_attempt(core)) == expected


def test_other_rollbacks_keep_the_range():
    core = megatron()
    skip(core, 20, (22, 50))
    roll_back(core, 10)
    assert core.outcome() == Mentions("skips steps 22-50")
    later = next_attempt(core, ckpt_step=10)
    later.published(15)
    assert skipped(core) == skipped(later) == skipped(next_attempt(later)) == [(22, 50)]


@pytest.mark.parametrize(
    ("options", "given", "reason"),
    [
        (BRIDGE, (10, 15), "--skip 10-15 does not lie after step 10: begin it at 11"),
        (BRIDGE, (11, 100_000), "does not end before the last step, 100000"),
        (None, (11, 15), "only for a Megatron training"),
    ],
)
def test_a_refused_range_changes_nothing(options, given, reason):
    core = megatron(options) if options else trained()
    record = core.state.training.record
    request(core, 10, given)
    assert core.outcome() == Mentions("ERROR", reason)
    assert (core.phase, core.order("n0").orders) == (JobPhase.RUNNING, None)
    assert core.state.training.record == record


@pytest.mark.parametrize(
    ("is_bridge", "option"),
    [(True, "train.iterations_to_skip=[2,$(seq -s, 11 99999)]"), (False, "--iterations-to-skip 2 $(seq 11 99999)")],
)
def test_a_long_range_has_a_short_line_and_a_long_deadline(is_bridge, option):
    core = megatron(replace(BRIDGE, is_bridge=is_bridge))
    go_back(core, 10, (11, 99_999))
    assert core.state.operator.tentative_rollback.limit_s > 99_989 * SLOWEST_SKIP_S
    come_back(core)
    assert core.logged("skip") == [Mentions(option)]
    assert failed_step.next_step(core.state, 10) == 100_000


@pytest.mark.parametrize(("is_new_start", "expected"), [(True, []), (False, [(12, 15)])])
def test_only_another_experiment_that_starts_over_discards_the_range(is_new_start, expected):
    core = megatron()
    skip(core, 10, (12, 15))
    later = next_attempt(core)
    later.do(replace(BRIDGE, experiment=Experiment("other recipe", "later job"), is_new_start=is_new_start))
    assert skipped(next_attempt(later)) == expected
    assert bool(later.logged("skip")) == bool(expected)


def test_a_return_brings_back_the_ranges_of_its_branch():
    core = megatron()
    skip(core, 10, (50, 55))
    assert skipped(core) == [(50, 55)]
    roll_back(core, 30)
    assert (skipped(core), skipped(next_attempt(core))) == ([], [])
    assert core.outcome() == Mentions("steps 50-55 no longer applies")


@pytest.mark.parametrize("is_late", [False, True])
def test_with_megatrons_writer_one_record_has_the_range_and_the_rollback(is_late):
    core = megatrons_writer.trained()
    core.do(BRIDGE)
    request(core, 10, (12, 15))
    core.reply(35, 35)
    core.reply(35, 35)
    core.do(FrameworkCheckpoint(36, core.index, seconds=1.0, is_kept=True))
    reenter(core)
    assert (skipped(core), skipped(next_attempt(core))) == ([(12, 15)], [])
    if is_late:
        while core.outcome() is None:
            core.wait()
        reenter(core)
        assert (skipped(core), megatrons_writer.order(core).base, core.orders("n0").training.rollbacks) == (
            [],
            None,
            (),
        )
        return
    core.reply(-1, -1)
    assert (skipped(next_attempt(core)), core.orders("n0").training.unmarked_until) == ([(12, 15)], 36)
    megatrons_writer.record(core)
    assert (skipped(next_attempt(core)), core.orders("n0").training.unmarked_until) == ([(12, 15)], None)


@pytest.mark.parametrize(("options", "reason"), [(BRIDGE, "keeps no record"), (None, "cannot skip a step")])
def test_a_megatron_job_that_cannot_remember_or_skip_the_range_refuses_it(options, reason):
    core = megatrons_writer.trained(save=None)
    if options is not None:
        core.do(options)
    request(core, 10, (12, 15))
    assert core.outcome() == Mentions("ERROR", reason, "nothing has changed")


def test_the_next_resilient_function_skips_nothing():
    core = megatron()
    skip(core, 10, (12, 15))
    core.next_function()
    core.do(BRIDGE)
    assert skipped(core) == []
    assert core.state.training.remarks["skipped_steps"] == Mentions("steps 12-15")
