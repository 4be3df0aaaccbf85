"""Commands that stay the parent of the trainer, and `uv run` in front of `perdure run`."""

import signal
import sys

import pytest

from ...integrations.extra_packages import python_path

pytestmark = pytest.mark.fault

TRAINER = """
    @perdure.resilient
    def train(round):
        emit("trains", round)
        step = 0
        while not round.should_stop(step):
            step += 1
            round.ping(step)
            time.sleep(0.01)

    train()
"""


def uv_run():
    return [f"{python_path('uv')}/bin/uv", "run", "--no-project", "--offline", "--no-cache"]


@pytest.mark.cold
@pytest.mark.parametrize("wrapper", ["uv", "shell"])
def test_the_agent_follows_the_trainer_below_a_wrapper(launch, wrapper):
    if wrapper == "uv":
        command = [*uv_run(), "python", "train.py"]
    else:
        command = ["sh", "-c", f"{sys.executable} train.py; exit $?"]
    env = {"VIRTUAL_ENV": sys.prefix}
    job = launch(TRAINER, nproc=2, prefix=uv_run(), command=command, env=env, restart_mode="process")
    job.kill(job.wait_round(0, "trains")[1])
    job.wait_round(1, "trains")
    assert "SIGKILL" in job.wait_log("recovered")["text"]
    job.signal_agent()
    assert job.wait_end() == 128 + signal.SIGTERM
    assert "the agent is gone" not in job.output()
