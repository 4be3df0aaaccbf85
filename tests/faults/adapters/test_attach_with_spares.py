"""With these adapters the whole script runs in a round, so a hot spare runs none of it and reads no RANK ahead."""

import os
import sys

import pytest

from perdure.cli.launch.framework_option import attached

from ..decorated_trainers import _preload  # noqa: F401

pytestmark = [pytest.mark.fault, pytest.mark.release, pytest.mark.xdist_group("integrations")]

SCRIPT = """
from lightning.pytorch.utilities import rank_zero_only
import os, perdure
from trainer_kit import emit, wait_flag

rank = os.environ["RANK"]
emit("entered", perdure.current_round())
wait_flag("finish")
rank_zero_only(emit)("exported", read=rank)
"""


def test_only_the_hot_spare_that_has_become_rank_0_runs_the_end_of_the_script(launch, tmp_path):
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    command = attached("lightning", [sys.executable, str(script)], os.environ)
    job = launch("", command=command, torch=True, nproc=3, active_world_size=1, respawn=False)
    job.kill(job.wait_round(0)[0])
    successor = job.wait_round(1)[0]
    job.set_flag("finish")
    assert job.wait_end() == 0
    assert [(event.pid, event.more["read"]) for event in job.events("exported")] == [(successor.pid, "0")]
    assert len(job.events("entered")) == 2
