"""Builds the record of a run."""

import pytest

from perdure.protocol.checkpoints import Resume, SaveId
from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.settings import Settings
from perdure.protocol.training import new_attempt_id
from perdure.worker_runtime.identity.record import RunRecord

RESUME = Resume(SaveId(5, 1, 0), 1)


def record(save, attempt, *, job="job", training=7, resume=None, warn=pytest.fail, **settings):
    attempt_id = new_attempt_id(training, 1_800_000_000 + attempt, 0)
    return RunRecord(
        Enter(0, 0, 1, 0, 1, "", 0, job, attempt_id, resume, Settings(save=save and str(save), **settings)), warn
    )
