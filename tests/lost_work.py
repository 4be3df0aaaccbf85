"""Fails a test whose job loses more work than its stated risk, unless `loses_work(REASON, ...)` expects that."""

import json

import pytest

from perdure.protocol.lost_work import LossReason

from .suites import NOT_QUICK
from .switched_off import logged_in

BY_TIMING = {
    LossReason.NO_RESCUE,
    LossReason.LATE_CHECKPOINT,
    LossReason.TOO_COSTLY,
    LossReason.SECOND_FAULT,
    LossReason.ABRUPT_END,
}
"""The moment of a fault or a busy machine can cause these in any test, so they need no marker."""


def unexpected_losses(folder, expected):
    allowed = BY_TIMING | {LossReason(reason) for reason in expected}
    lines = [json.loads(line) for line in logged_in(folder, "lost_work")]
    return [f"{line['reason']}: {line['text']}" for line in lines if line["reason"] not in allowed]


@pytest.fixture(autouse=True)
def no_work_is_lost(request):
    markers = {marker.name for marker in request.node.iter_markers()}
    folder = None
    if "tmp_path" in request.fixturenames and markers & NOT_QUICK:
        folder = request.getfixturevalue("tmp_path")
    yield
    expected = [reason for marker in request.node.iter_markers("loses_work") for reason in marker.args]
    if "switches_off" in markers:  # the part may fail at the moment at which it is needed
        expected.append(LossReason.UNEXPLAINED)
    if folder is not None and (losses := unexpected_losses(folder, expected)):
        pytest.fail(f"a job has lost more than its stated risk, or the test lacks the marker loses_work: {losses}")
