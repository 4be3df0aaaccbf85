"""A launcher that applies a recipe's variables and replaces itself by the trainer, as Bridge's bootstrap.py does."""

import signal
from pathlib import Path

import pytest

from .jobs import DEADLINE_S, SHORT, options, tracked_step

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

BOOTSTRAP = """
import os, sys
variables = {**os.environ, "CUDA_DEVICE_MAX_CONNECTIONS": "1"}
os.execvpe(sys.executable, [sys.executable, os.environ["RECIPE"], *sys.argv[1:]], variables)
"""


@pytest.mark.release
def test_the_trainer_saves_at_a_preemption(pretrain, tmp_path):
    script = tmp_path / "bootstrap.py"
    script.write_text(BOOTSTRAP)
    given = options("dp", ("preempt:0:6",), train=SHORT) | {"enable": False}
    recipe = str(Path(__file__).with_name("tiny_bridge.py"))
    job = pretrain(given, nproc=1, script=script, env={"RECIPE": recipe}, framework="megatron")
    assert job.wait_end(DEADLINE_S) == 128 + signal.SIGTERM
    assert tracked_step(job) == 6
