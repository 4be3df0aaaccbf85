"""The order of a step's effects in Megatron, with either checkpoint writer."""

import pytest

from ...faults.steps.effects import RECORDER, Transcript
from .jobs import BRIDGES, DEADLINE_S, options
from .writer_jobs import WRITER

pytestmark = [pytest.mark.fault, pytest.mark.release, pytest.mark.xdist_group("bridge")]


@pytest.mark.parametrize(
    ("name", "writer", "settings"),
    [("megatron", WRITER, {"standby_interval": 1, "rescue": "on"}), ("megatron_own_writer", BRIDGES, {})],
)
def test_bridge_evaluates_saves_and_stops(pretrain, tmp_path, pytestconfig, name, writer, settings):
    transcript = Transcript(tmp_path)
    given = options(checkpoint=writer | {"async_save": False}, validation={"eval_interval": 3})
    job = pretrain(given, nproc=1, through=[RECORDER], env=transcript.env, exit_interval=7, **settings)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    transcript.add_job()
    transcript.assert_is_golden(name, pytestconfig)
