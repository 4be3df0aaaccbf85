"""A run directory and a batch script that name settings which no longer exist still open."""

import re
import tarfile
from pathlib import Path

import pytest

from perdure.cli.main import main
from perdure.controller.journal.run_directory import RunDirectory

from ..mentions import Mentions
from .test_unfinished_jobs import FAILS, run_in

SAMPLE = Path(__file__).with_name("removed-settings-b52da807")


@pytest.fixture
def run(tmp_path):
    with tarfile.open(SAMPLE / "stored.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    (tmp_path / "run").chmod(0o700)
    for name in ("journal", "history/1.jsonl", "perdure.jsonl"):
        assert b"warm_spares" in (tmp_path / "run" / name).read_bytes()
    return RunDirectory(tmp_path / "run")


def test_the_history_is_shown(run, capsys):
    assert main(["inspect", str(run.path)]) == 0
    assert re.findall(r"OSError: failure (\d)", capsys.readouterr().out) == ["0", "1"]


@pytest.mark.fault
def test_the_job_continues_with_its_counts_and_the_variables_of_its_batch_script(run, tmp_path):
    script = (SAMPLE / "job.sbatch").read_text()
    variables = dict(re.findall(r"^export (PERDURE_\w+)=(\w+)$", script, re.MULTILINE))
    code, job = run_in(run, tmp_path, FAILS, variables, num_in_job_restarts=2, num_job_retries_on_failure=3)
    assert code == 75, job.output()
    assert len(job.log("fault")) == 1, "the two restarts were used up before the upgrade"
    assert job.output() == Mentions("ignoring", "PERDURE_WARM_SPARES", "PERDURE_RELAY_MIN_AGENTS", "not a setting")
