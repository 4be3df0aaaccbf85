"""A real job starts in a bucket that has an outage, wants unquoted ETags, and has archived checkpoints."""

import pytest

from perdure.protocol.exit_codes import ExitCode

pytestmark = pytest.mark.fault

TRAINER = """
import torch

@perdure.resilient
def train(round):
    state = {"weight": torch.zeros(8)}
    done = round.checkpointer.restore(state) or 0
    emit("entered", round, step=done)
    for step in (done + 1, done + 2):
        round.ping(step)
        round.checkpointer.save(step, state, last=step == done + 2).wait(120)

train()
"""


def test_a_start_waits_for_an_outage_and_needs_only_the_newest_checkpoint(s3, launch):
    options = {"nproc": 1, "save": f"{s3.url}/run", "save_interval": 1, "env": {"PERDURE_SIGNING_KEY": "k" * 32}}
    s3.proxy.refuse_quoted_etags()
    job = launch(TRAINER, **options)
    assert job.wait_end() == 0, job.output()

    s3.proxy.refuse("InvalidObjectState", "GET", "^[^?]*iter_0000001/")
    outage = s3.proxy.refuse("RequestTimeout")  # unlike SlowDown, the client does not repeat it for 10 s
    job = launch(TRAINER, **options)
    job.wait_log("unwritable", "waiting for the storage")
    outage.release()
    assert (job.wait_end(), job.events("entered")[0].more["step"]) == (0, 2), job.output()

    s3.proxy.refuse("InvalidObjectState", "GET", "^[^?]*iter_0000004/")
    job = launch(TRAINER, **options)
    assert (job.wait_end(), job.events("entered")) == (ExitCode.USAGE, []), job.output()
    assert "archived (InvalidObjectState)" in job.output()
