"""The line of a hang calls only a rank blocked that cannot be working."""

import pytest

from perdure.controller.core.state import wording
from perdure.protocol.reports.position import Position


@pytest.mark.parametrize(
    ("facts", "is_blocked"),
    [({}, True), ({"may_be_working": True}, False), ({"may_be_working": True, "in_collective": True}, True)],
)
def test_a_working_rank_is_not_called_blocked(facts, is_blocked):
    text = wording.stands(Position("pack.py:9", **facts))
    assert "pack.py:9" in text
    assert ("blocked" in text) == is_blocked
