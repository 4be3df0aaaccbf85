"""The health of a job that is ending."""

import pytest

from perdure.controller.history.attempt import AttemptHistory
from perdure.controller.history.records import VERSION, HistoryHeader, LoggedLine
from perdure.controller.model.health import health_of
from perdure.controller.model.types import HealthState


@pytest.mark.parametrize(("code", "state"), [(0, HealthState.FINISHING), (143, HealthState.STOPPED)])
def test_the_exit_code_decides_and_not_the_wording(tmp_path, code, state):
    attempt = AttemptHistory(tmp_path, HistoryHeader(1.0, VERSION, "job", 1, 1, {}, None, None, None))
    attempt.add(LoggedLine(2.0, "ending", "any text", fields={"code": code}))
    assert health_of(attempt, 2.0, (), (), "run").state is state
