"""The order of a step's effects in each kind of loop. Megatron's is tested beside its other jobs."""

import sys

import pytest

from ...suites import in_release
from ..decorated_trainers import ON_GPUS
from ..decorated_trainers import script as script
from .effects import HERE, RECORDER, SETTINGS, Transcript

pytestmark = pytest.mark.fault

USUAL_LOOPS = ["steps", "epochs", "hand_written", "hand_written_with_update"]
RARE_LOOPS = ["hand_written_with_parts", "steps_with_update", "steps_after_restore"]


@pytest.mark.parametrize("loop", [*USUAL_LOOPS, *map(in_release, RARE_LOOPS)])
def test_a_loop_that_stops_and_resumes(launch, tmp_path, pytestconfig, loop):
    transcript = Transcript(tmp_path)
    command = [sys.executable, RECORDER, str(HERE / "tiny_loops.py"), loop]
    settings = SETTINGS | {"save": tmp_path / "saved", "save_interval": 3}
    for _ in range(2):
        job = launch("", command=command, nproc=1, torch=True, env=transcript.env, **settings)
        assert job.wait_end() == 0, job.output()
        transcript.add_job()
    transcript.assert_is_golden(loop, pytestconfig)


@pytest.mark.release
@pytest.mark.parametrize("level", ["exact", "fallback"])
@pytest.mark.parametrize("framework", ["huggingface", "lightning", pytest.param("torchtitan", marks=ON_GPUS)])
def test_a_framework_that_evaluates_saves_and_stops(script, tmp_path, pytestconfig, framework, level):
    transcript = Transcript(tmp_path)
    run = script(framework, 1)
    run.command.insert(1, RECORDER)
    run.env |= transcript.env
    if level == "exact":
        run.run_job({}, **SETTINGS | {"exit_interval": 19, "save_interval": 4})
    else:
        run.run_job({}, save=False, exit_interval=11)
    transcript.add_job()
    transcript.assert_is_golden(f"{framework}_{level}", pytestconfig)
