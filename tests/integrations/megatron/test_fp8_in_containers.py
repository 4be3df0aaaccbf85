"""The guide's command for pyxis runs an unedited FP8 script. The host has no perdure."""

import json

import pytest

from ...slurm.harness import until
from ...slurm.readme import GRACE_PARTITION, preempted, submitted_in_container
from .fp8_jobs import engine_environment
from .jobs import resumed_from
from .slurm_jobs import FP8, WITHIN_S, fail_gpu, final_state, job_in, node_of, plain_final_state, wheel_environment

pytestmark = [pytest.mark.slurm, pytest.mark.timed, pytest.mark.stub, pytest.mark.release]

EVENTS = [*("barrier:5", "hold:0:5"), *("barrier:8", "kill:1:8"), *("barrier:10", "hold:0:10")]


def test_an_xid_a_kill_and_a_preemption_leave_plain_bridges_bits_and_one_export(gpus, temporary, tmp_path):
    env = wheel_environment(gpus, temporary, tmp_path) | engine_environment(gpus)
    job = job_in(tmp_path / "job", FP8)
    # As a library, this module lets the fork server import Bridge, which a complete installation does by itself.
    (libraries,) = tmp_path.glob("venv/lib/python3.*/site-packages")
    (job.folder / "bridge_imports.py").rename(libraries / "bridge_imports.py")
    image = {"directories": [tmp_path / "venv", gpus.directory, temporary]}
    job_env = env | {"SBATCH_PARTITION": GRACE_PARTITION}
    with submitted_in_container(job, job_env, nodes=2, nproc=1, arguments=[json.dumps(EVENTS)], **image):
        broken = fail_gpu(job, gpus, rank=0, step=5)
        assert node_of(job, "hold:0:10") != broken
        until(lambda: len(job.log("recovered")) == 2, job.describe)
        recovered = [(line["rank"], line["kind"]) for line in job.log("recovered")]
        with preempted(job):
            until(lambda: job.log("stop_step") or job.verdict(), job.describe)
            (job.folder / "continue:10").touch()
        until(lambda: job.slurm_state()["JobState"] in ("COMPLETED", "FAILED"), job.describe, WITHIN_S)
        assert job.wait_end() == ("COMPLETED", "0:0"), job.describe()

    assert recovered == [(0, "health_check"), (1, "signal")], job.describe()
    _, *resumed = resumed_from(job)
    assert len(resumed) == 3, job.describe()
    assert min(resumed) > 0, job.describe()
    gpus.lost(0, on=False, node=broken)
    exports, states = final_state(job)
    assert len(exports) == 1
    assert (exports, states) == plain_final_state(tmp_path / "plain", env)
