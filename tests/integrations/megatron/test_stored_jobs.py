"""The Bridge jobs that 0.9.0 and 0.10.0 have left continue as the READMEs of their samples in tests/stored say."""

import os
import re
import shutil
import socket

import pytest

from ...mentions import Mentions
from ...stored.test_jobs_of_0_9 import SAMPLE
from ...stored.test_jobs_of_0_10 import SAMPLE as SAMPLE_OF_0_10
from ...stored.two_nodes import implied_tier, restore_tier, run_nodes, unpack
from .conftest import BridgePopen, environment, visible_gpus
from .jobs import DEADLINE_S

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

FLAGS = ("--framework=megatron", "--active-world-size=1", "--min-world-size=1", "--replication=1", "--preload=off")


def archive(name):
    return pytest.mark.parametrize("job", [name], indirect=True)


@pytest.fixture
def job(request, tmp_path):
    directory = tmp_path / "job"
    unpack(SAMPLE / f"{request.param}.tar.xz", directory, "bridge.py", "tiny_gpt.py")
    return directory


@pytest.fixture
def local_tier(job):
    with implied_tier(job) as directory:
        yield directory


@pytest.fixture
def run(job, local_tier, gpus, temporary):
    """Return a function that runs bridge.py with a rank and a spare, and returns the output."""

    def run_bridge(*arguments, flags=()):
        script = ("--", BridgePopen.python, "bridge.py", *arguments)
        node_envs = [visible_gpus(index, 1) for index in range(2)]
        env = environment(gpus, temporary)
        return run_nodes(job, *FLAGS, *flags, *script, env=env, node_envs=node_envs, popen=BridgePopen)

    return run_bridge


@pytest.fixture
def run_plain(job, gpus, temporary, tmp_path):
    """Return a function that runs bridge.py without perdure, in a copy of the unchanged sample."""
    directory = shutil.copytree(job, tmp_path / "plain")

    def run_bridge(*arguments):
        env = {name: value for name, value in os.environ.items() if not name.startswith(("PERDURE_", "SLURM"))}
        env |= environment(gpus, temporary) | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
        env |= {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1"}
        command = [BridgePopen.python, "bridge.py", *arguments, "checkpoint.save=None"]
        log = directory / "output"
        with socket.socket() as reserved, open(log, "wb") as file:
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # the rank can still listen on this port
            reserved.bind(("127.0.0.1", 0))
            env["MASTER_PORT"] = str(reserved.getsockname()[1])
            with BridgePopen(command, env=env, cwd=directory, stdout=file, stderr=file) as rank:
                try:
                    assert rank.wait(DEADLINE_S) == 0, log.read_text()
                finally:
                    rank.kill()
        return log.read_text()

    return run_bridge


def final_weights(output):
    (weights,) = re.findall(r"step 18 has the weights (\w+)", output)
    return weights


def computed_steps(output):
    return sorted({int(step) for step in re.findall(r"computes step (\d+)", output)})


@archive("bridge-skips")
def test_the_finished_job_trains_nothing(run):
    assert computed_steps(run("skips", flags=["--skip-bad-batches=2"])) == []


@archive("bridge-skips")
def test_another_model_starts_over_in_the_finished_jobs_directory(run):
    output = run("skips", "model.transformer.hidden_dropout=0.2", "train.train_iters=3")
    assert computed_steps(output) == [1, 2, 3]


@archive("bridge-skips")
def test_a_rollback_repeats_the_skip_but_not_the_withdrawn_one(run, run_plain):
    output = run("skips", flags=["--save=checkpoints", "--ckpt-step=8"])
    assert computed_steps(output) == [9, *range(11, 19)]
    resume = ("checkpoint.load='checkpoints'", "checkpoint.ckpt_step=8", "train.iterations_to_skip=[10]")
    expected = run_plain("skips", *resume, "inprocess_restart=None", "checkpoint.non_persistent_ckpt_type=None")
    assert final_weights(output) == final_weights(expected)


@archive("bridge-full")
def test_the_job_with_failed_saves_continues_from_its_local_tier_and_saves_early(job, local_tier, run):
    restore_tier(job, local_tier)
    output = run("full", "train.exit_interval=16")
    assert computed_steps(output) == list(range(12, 17))
    saved = [int(path.name.removeprefix("iter_")) for path in (job / "checkpoints").glob("iter_*")]
    assert any(11 <= step < 16 for step in saved), saved


@archive("bridge-full")
def test_without_its_local_tier_the_job_continues_from_save_and_names_a_changed_seed(run, run_plain):
    output = run("full", "dataset.random_seed=7")
    assert computed_steps(output) == list(range(5, 19))
    assert final_weights(output) == final_weights(run_plain("full", "dataset.random_seed=7"))
    (warning,) = (line for line in output.splitlines() if "WARN" in line and "seed" in line)
    assert warning == Mentions("7")


ENERGON_SAMPLES = {7: "[36, 161]", 8: "[131, 7]", 9: "[116, 165]", 10: "[106, 98]"}


@pytest.fixture
def energon_job(tmp_path):
    directory = tmp_path / "job"
    unpack(SAMPLE_OF_0_10 / "energon.tar.xz", directory, "bridge.py", "tiny_gpt.py", "tiny_energon.py")
    return directory


@pytest.fixture
def run_energon(energon_job, gpus, temporary):
    """Return a function that continues the job without --framework, and returns the output."""
    script = ("--preload=off", "--", BridgePopen.python, "bridge.py")
    env = environment(gpus, temporary)
    return lambda: run_nodes(energon_job, *script, env=env, node_envs=[visible_gpus(0, 1)], popen=BridgePopen)


def test_the_energon_job_continues_from_its_standby_checkpoint(run_energon):
    output = run_energon()
    assert "the resume from step 6 is verified" in output
    assert {int(step): text for step, text in re.findall(r"step (\d+) reads (.*)", output)} == ENERGON_SAMPLES


@pytest.mark.loses_work("missing_checkpoint")
def test_the_energon_job_catches_up_without_its_loaders_state(energon_job, run_energon):
    for directory in (*energon_job.glob("checkpoints/standby_*"), energon_job / "checkpoints/energon"):
        shutil.rmtree(directory)
    output = run_energon()
    assert "step 5 reads" in output
    assert all(f"step {step} reads {text}" in output for step, text in ENERGON_SAMPLES.items()), output
