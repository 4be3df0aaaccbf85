"""The jobs that 0.10.0 has left show the same history, and continue as job-b52da807/README.md says.

tests/integrations/megatron/test_stored_jobs.py continues that of Megatron Bridge.
"""

import shutil
import sys
from pathlib import Path

import pytest

from ..mentions import Mentions
from .test_jobs_of_0_9 import UNDISTURBED
from .test_stopped_job import VARYING, assert_prints, each_command
from .two_nodes import run_nodes, unpack

SAMPLE = Path(__file__).with_name("job-b52da807")
ARGUMENTS = ("--active-world-size=2", "--", sys.executable, "train.py")


@pytest.fixture
def name():
    return "benched"


@pytest.fixture
def job(name, tmp_path, monkeypatch):
    """Unpack an archive into the working directory."""
    unpack(SAMPLE / f"{name}.tar.xz", tmp_path, "train.py", "perdure.toml")
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.parametrize("name", ["benched", "energon"])
@each_command
def test_the_commands_print_what_the_release_printed(name, job, capsys, monkeypatch, command, printed):
    (job / "perdure.toml").write_text('save = "checkpoints"\n')  # the release has listed only that tier
    options = {}
    if name == "energon":
        # The release did not verify Megatron's checkpoint. The size of its subdirectory depends on the file system.
        options = {"varying": (*VARYING, ".0.bytes", ".0.verified")}
    assert_prints(command, SAMPLE / f"{name}-{printed}", SAMPLE / f"{name}-status.json", capsys, monkeypatch, **options)


@pytest.mark.fault
@pytest.mark.parametrize("tier", ["local", "durable"])
def test_the_job_continues_from_either_tier_without_its_benched_node(job, tier):
    if tier == "durable":
        shutil.rmtree(job / "local")
    output = run_nodes(job, *ARGUMENTS, node_envs=({}, {}, {}))
    assert all(line in output for line in UNDISTURBED), output
    assert "resumes from step 25" in output
    assert ("step 25 (local tier)" in output) == (tier == "local")
    assert "node1 computes" not in output


@pytest.mark.fault
@pytest.mark.release
def test_the_stored_deadlock_counts(job):
    (job / "deadlock-26").touch()
    output = run_nodes(job, *ARGUMENTS, code=93)
    assert output.count("node0 computes step 26") == 1
    assert output == Mentions("deadlock", "step 26")
