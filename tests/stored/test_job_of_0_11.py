"""The job that 0.11.0 has left shows the same history, and continues as job-0.11.0/README.md says."""

import shutil
from pathlib import Path

import pytest

from perdure.checkpoint_io.format.marks import KEEP
from perdure.cli.main import main
from perdure.protocol.run_files.editions import Edition
from perdure.worker_runtime.agent.kept_code.parts import read_parts

from .comparing import differences
from .test_stopped_job import assert_prints, documents, each_command, run_job
from .two_nodes import unpack

SAMPLE = Path(__file__).with_name("job-0.11.0")
SCRIPTS = ("recipe.py", "train.py")
UNDISTURBED = ("rank 0 ends with cc6fd1b61a8b52b0", "rank 1 ends with 09ab7d1fc4c772eb")


@pytest.fixture
def job(tmp_path, monkeypatch):
    """Unpack the sample into the working directory."""
    unpack(SAMPLE / "stored.tar.xz", tmp_path, *SCRIPTS, "perdure.toml")
    monkeypatch.chdir(tmp_path)
    return tmp_path


@each_command
def test_the_commands_print_what_the_release_printed(job, capsys, monkeypatch, command, printed):
    assert_prints(command, SAMPLE / printed, SAMPLE / "status.json", capsys, monkeypatch)


def test_the_training_has_the_same_account(job, capsys):
    assert main(["jobs", "run", "--json"]) == 0
    changed = differences(documents((SAMPLE / "jobs.json").read_text()), documents(capsys.readouterr().out))
    paths = [path for path, old, new in changed if new != pytest.approx(old)]
    assert paths == [".0.jobs.0.run_dir", ".0.trainings.0.run_dirs.0"]


def test_the_kept_code_opens(job):
    (directory,) = (job / "run" / "editions").iterdir()
    parts = read_parts(Edition(int(directory.name), directory), ())
    kept = {file.path: file.source for part in parts for file in part.files}
    assert kept == {f"/srv/sample/{name}": (SAMPLE / name).read_bytes() for name in SCRIPTS}


@pytest.mark.fault
@pytest.mark.parametrize("tier", ["local", "durable"])
def test_the_job_continues_from_either_tier_and_spares_the_marked_checkpoints(job, tier):
    if tier == "durable":
        shutil.rmtree(job / "local")
    output = run_job(SAMPLE, job)
    assert all(line in output for line in UNDISTURBED), output
    assert "resumes from step 27" in output
    assert ("step 27 (local tier)" in output) == (tier == "local")
    is_kept = {int(path.name.removeprefix("iter_")): (path / KEEP).exists() for path in job.glob("checkpoints/iter_*")}
    assert [step for step in sorted(is_kept) if is_kept[step]] == [10, 20, 25, 30, 40]
