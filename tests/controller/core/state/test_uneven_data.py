"""Uneven data explains a hang only if all ranks wait, and one needs a batch that another lacks."""

import pytest

from perdure.controller.core.state.uneven_data import explain_uneven_data
from perdure.protocol.reports.position import BatchCount, DataPhase, Operation, Position

WAITING = (Operation("0", "default", "all_reduce", 7),)
READING = Position(begun=WAITING, batches=BatchCount(10, 0, DataPhase.READING))


def test_a_rank_that_has_skipped_a_batch_runs_out_first():
    short = Position(batches=BatchCount(10, 1, DataPhase.LOOP_ENDED))
    found = explain_uneven_data({0: READING, 1: READING, 2: short}, 3)
    assert "10 on ranks 0-1, 10 (1 skipped) on rank 2" in found.text
    assert not found.culprits


@pytest.mark.parametrize(
    "other",
    [
        pytest.param(Position(), id="silent"),
        pytest.param(Position(batches=BatchCount(9, 0, DataPhase.EPOCH_ENDED)), id="hung in its evaluation"),
        pytest.param(Position(begun=WAITING, batches=BatchCount(9, 0, DataPhase.READING)), id="a step behind"),
        pytest.param(Position(begun=WAITING, batches=BatchCount(10, 0, DataPhase.EPOCH_ENDED)), id="equally many"),
    ],
)
def test_other_hangs_are_not_blamed_on_the_data(other):
    assert explain_uneven_data({0: READING, 1: other}, 2) is None
