"""The controller reads the rejected results of earlier jobs without blocking on the file system."""

import os

from perdure.controller.journal.cases_file import NAME

TRAINER = """
@perdure.resilient
def train(round):
    pass

train()
"""


def test_an_agent_joins_while_the_read_hangs_and_the_job_runs_after_its_deadline(launch, tmp_path):
    save = tmp_path / "save"
    save.mkdir()
    os.mkfifo(save / NAME)  # opening it blocks
    job = launch(TRAINER, nproc=1, save=save)
    assert job.wait_end() == 0
    joined = job.wait_log("agent", "joined")
    given_up = job.wait_log("journal", NAME)
    assert joined["seq"] < given_up["seq"] < job.wait_log("running")["seq"]
