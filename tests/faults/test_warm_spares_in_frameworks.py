"""A warm spare of an unedited script takes over, and the training ends with the bits of a run without perdure."""

import os
import sys

import pytest

from perdure.bin.launch.framework_option import attached

from ..gpu.scripts import GpuScript, node_environments
from ..gpu.test_frameworks import FrameworksPopen
from ..integrations.extra_packages import python_path
from ..suites import in_release
from .framework_scripts import DEADLINE_S, SCRIPTS, Script
from .test_integrations import _preload  # noqa: F401

pytestmark = pytest.mark.fault

FAULTS = {"step 3": "hold 0", "step 5": "kill 0"}
SETTINGS = {"warm_spares": True, "active_world_size": 2, "soft_timeout": 300, "hard_timeout": 310}
SETTINGS |= {"barrier_timeout": 400, "completion_timeout": 320, "recovery_timeout": 60}


def take_over(run, **settings):
    job = run.start_job(FAULTS, **SETTINGS | settings)
    line = job.wait_log("warm_up", deadline_s=DEADLINE_S)
    assert "the spare is warm after" in line["text"], job.output()[-6000:]
    (run.work / "release-3").touch()
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    (recovery,) = job.log("recovered")
    assert f"{line['slot']} takes rank 0" in recovery["text"]
    return job


@pytest.mark.xdist_group("integrations")
@pytest.mark.parametrize(
    ("framework", "words", "packages"),
    [
        ("lightning", ["unedited_cli.py", "fit"], "lightning-cli"),
        in_release("huggingface", ["unedited_hydra.py", "+steps=10"], "hydra"),
    ],
    ids=["lightning", "huggingface"],
)
def test_on_cpus(launch, tmp_path, framework, words, packages):
    run = Script(launch, tmp_path, framework, 2, {"trackers": ["tensorboard"]})
    run.env["PYTHONPATH"] = python_path(packages)
    run.command = [sys.executable, str(SCRIPTS / words[0]), *words[1:]]
    expected = run.run_alone()
    run.command = attached(framework, run.command, os.environ)
    take_over(run, nproc=3, granularity="rank")  # so the spare's LOCAL_RANK is beyond Lightning's devices
    assert [each.split()[0] for each in run.digests()] == [each.split()[0] for each in expected]
    assert len([*run.work.glob("lightning_logs/*"), *run.work.glob("outputs/*/*")]) == 1


@pytest.mark.gpus(3)
@pytest.mark.xdist_group("frameworks on GPUs")
def test_a_reserve_node_on_gpus(launch, tmp_path, gpus):
    run = GpuScript(launch, tmp_path, gpus, "cuda_trainer", popen=FrameworksPopen)
    expected = run.run_alone()
    run.command = attached("huggingface", run.command, os.environ)
    nodes = node_environments(gpus, 3)
    take_over(run, nproc=1, nodes=list(nodes), node_env=nodes, granularity="node")
    assert run.digests() == expected
