"""The two jobs that 0.8.0 has left on two nodes show the same history, and continue to the weights of a plain run."""

import shutil
import sys
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from perdure.checkpoint_io.directory.training_file import IN_HOME, read_training
from perdure.cli.main import main
from perdure.protocol.host.private_tier import private_directory

from .test_stopped_job import assert_prints, each_command
from .two_nodes import implied_tier, restore_tier, run_nodes, unpack

SAMPLE = Path(__file__).with_name("job-ce72d90c")
BEST_MODEL = [[-656.0, -661.5, -662.0, -638.5]]
"""The weights at step 6, the only checkpoint that the script has chosen."""
UNDISTURBED = ("rank 0 ends with 9da378f65bb7fbc1", "rank 1 ends with 5791b78794f090f6")
"""What `torchrun --nproc-per-node 2 train.py --plain` prints."""

stopped = pytest.mark.parametrize("job", ["stored.tar.xz"], indirect=True)
killed = pytest.mark.parametrize("job", ["killed.tar.xz"], indirect=True)


@pytest.fixture
def job(request, tmp_path, monkeypatch):
    """Unpack an archive into the working directory."""
    unpack(SAMPLE / request.param, tmp_path, "train.py", "perdure.toml")
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture
def local_tier(job):
    with implied_tier(job) as directory:
        yield directory


def continue_job(job):
    """Run both nodes to the end, check the result, and return their output."""
    output = run_nodes(job, "--", sys.executable, "train.py")
    assert all(line in output for line in UNDISTURBED), output
    return output


@pytest.mark.parametrize(("job", "prefix"), [("stored.tar.xz", ""), ("killed.tar.xz", "killed-")], indirect=["job"])
@each_command
def test_the_commands_print_what_the_release_printed(job, prefix, capsys, monkeypatch, command, printed):
    assert_prints(command, SAMPLE / f"{prefix}{printed}", SAMPLE / f"{prefix}status.json", capsys, monkeypatch)


@pytest.mark.parametrize("job", ["stored.tar.xz", "killed.tar.xz"], indirect=True)
def test_an_export_has_the_scripts_checkpoint_and_no_newer_extra_one(job):
    assert main(["checkpoints", "export", "best"]) == 0
    assert [weight.tolist() for weight in load_file(job / "best/model.safetensors").values()] == [BEST_MODEL]


@pytest.mark.fault
@stopped
def test_the_job_continues_from_its_rescue(job, local_tier):
    assert "the resume from step 12 is verified" in continue_job(job)
    assert not local_tier.exists()


@pytest.mark.fault
@killed
def test_the_killed_job_continues_from_save_with_its_history_of_faults(job, local_tier):
    output = continue_job(job)
    assert "resumes from step 39" in output
    assert "(local tier)" not in output
    rate = read_training(job / "checkpoints" / IN_HOME).training.standbys.rate
    assert (rate.faults, rate.memory_losses) == (2, 1)


@pytest.mark.fault
@killed
def test_the_killed_job_continues_from_its_implied_local_tier_and_removes_it(job, local_tier):
    shutil.rmtree(job / "checkpoints/iter_0000039")
    (stored,) = (job / "shm").iterdir()
    assert stored.name == Path(private_directory(0, "/tmp/sample-0.8.0/checkpoints")).name
    restore_tier(job, local_tier)
    output = continue_job(job)
    assert "resumes from step 39 (local tier)" in output
    assert "step 40 has no earlier loss to compare with" in output, "no step had followed it"
    assert not local_tier.exists()
