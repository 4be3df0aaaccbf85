"""Reads the restarts of a real job, as `perdure inspect` shows them."""

import pytest

from perdure.controller.history.reader import HistoryReader
from perdure.controller.model.restarts import restarts_of


def restarts_in(job):
    return restarts_of(HistoryReader(job.run_dir).read())


def assert_divided(restart):
    """Assert that a restart has all six parts, and that they add up."""
    assert None not in restart.parts_s.values(), restart
    assert restart.parts_s["restore"] > 0, restart
    assert restart.parts_s["first_step"] > 0, restart
    assert sum(restart.parts_s.values()) == pytest.approx(restart.total_s, abs=1e-4)
