"""The comparison of a step with several passes, and the limits of its tolerance."""

import pytest
from msgspec.structs import replace

from perdure.protocol.checkpoints import SaveId
from perdure.worker_runtime.resume_check.comparing import compare, is_evidence, weigh
from perdure.worker_runtime.resume_check.records import ITEMS, Batch, Conditions, Entry, StepRecord

EXACT = Conditions(2, 7, script=4, arguments=5, kernels="cpu", is_update_deterministic=True)
INEXACT = replace(EXACT, kernels="")


def batch(data, whole):
    return Batch(data, whole, further=0)


def result(recorded, step, conditions=EXACT, index=0, **changes):
    entry = Entry(SaveId(10, 7, 0), "durable", conditions, [recorded, recorded])
    return compare(entry, index, step, replace(conditions, **changes)).comparison.name


@pytest.mark.parametrize(
    ("recorded", "losses", "expected"),
    [
        pytest.param([1.0, 2.0, 3.0], [1.0, 2.5, 3.0], "OTHER_LOSS", id="a later micro-batch differs"),
        pytest.param([100.0], [102.0], "CLOSE_LOSS", id="the tolerance is relative"),
        pytest.param([None, 2.0], [1.0, 2.0], "NO_RECORD", id="a recorded loss was not finite"),
        pytest.param([1.0, 2.0], [1.01, 1.0, 2.0], "SAME_LOSS", id="a warm-up has a close loss"),
        pytest.param([1.0] * ITEMS, [9.0] * (ITEMS - 1) + [1.0], "SAME_LOSS", id="warm-ups fill the record"),
        pytest.param([1.0] * ITEMS, [9.0] * ITEMS, "OTHER_LOSS", id="a full record differs"),
    ],
)
def test_all_losses_of_a_step_are_compared(recorded, losses, expected):
    assert result(StepRecord(recorded), StepRecord(losses), INEXACT) == expected


@pytest.mark.parametrize(
    ("index", "is_deterministic", "expected"),
    [(0, False, "OTHER_LOSS"), (1, False, "CLOSE_LOSS"), (1, True, "OTHER_LOSS"), (2, True, "NO_RECORD")],
)
def test_an_update_that_is_not_deterministic_excuses_only_the_second_step(index, is_deterministic, expected):
    conditions = replace(EXACT, is_update_deterministic=is_deterministic)
    assert result(StepRecord([2.5]), StepRecord([2.5001]), conditions, index) == expected


def test_other_arguments_excuse_nothing_within_a_launch():
    assert result(StepRecord([2.5]), StepRecord([3.0]), arguments=9) == "OTHER_LOSS"


@pytest.mark.parametrize(("now", "expected"), [(batch(8, 9), "OTHER_BATCH"), (batch(1, 9), "SAME_LOSS")])
def test_a_loss_of_zero_needs_the_same_samples(now, expected):
    assert result(StepRecord([0.0], [batch(1, 2)]), StepRecord([0.0], [now])) == expected


@pytest.mark.parametrize(
    ("rates", "conditions", "expected"),
    [
        ([0.1 + 0.2], EXACT, "SAME_LOSS"),
        ([0.301], EXACT, "OTHER_RATES"),
        ([0.301], INEXACT, "SAME_LOSS"),
        ([0.3, 0.5], EXACT, "SAME_LOSS"),
    ],
)
def test_the_recorded_learning_rates_may_differ_by_rounding(rates, conditions, expected):
    assert result(StepRecord([2.5], rates=[[0.3]]), StepRecord([2.5], rates=[rates]), conditions) == expected


def test_a_warm_up_may_add_a_batch():
    same = batch(1, 2)
    assert result(StepRecord([1.0], [same]), StepRecord([9.0, 1.0], [same, same])) == "SAME_LOSS"


@pytest.mark.parametrize("fields", [{"batches": [Batch(1, 2)]}, {"taken": [(0, Batch(1, 2, is_readable=True))]}])
@pytest.mark.parametrize(("loss", "expected"), [(1.0, "SAME_LOSS"), (1.01, "NO_RECORD"), (2.0, "NO_RECORD")])
def test_the_hashes_of_an_earlier_release_leave_only_the_same_bits_to_verify(fields, loss, expected):
    recorded = StepRecord([1.0], **fields)
    step = StepRecord([loss], [batch(8, 9)], taken=[(0, batch(8, 9))])
    assert result(recorded, step, INEXACT) == expected
    assert not weigh(Entry(SaveId(10, 7, 0), "durable", INEXACT, [recorded]), 0, step, INEXACT).is_adverse


def test_a_step_after_other_ranges_were_skipped_proves_nothing():
    earlier = replace(EXACT, edition=1)
    skipped = ((11, 20),)
    assert result(StepRecord([1.0]), StepRecord([2.0]), earlier, skipped=skipped) == "NO_RECORD"
    assert result(StepRecord([1.0]), StepRecord([1.0]), earlier, skipped=skipped) == "NO_RECORD"
    assert result(StepRecord([1.0]), StepRecord([2.0]), replace(earlier, skipped=skipped)) == "OTHER_LOSS"
    entry = Entry(SaveId(10, 7, 0), "durable", earlier, [StepRecord([1.0])])
    assert is_evidence(entry, earlier)
    assert not is_evidence(entry, replace(earlier, skipped=skipped))
