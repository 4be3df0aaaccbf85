"""`perdure chaos` fails immediately if there is no running job."""

from pathlib import Path

import pytest

from perdure.cli.main import main
from perdure.controller.journal.run_directory import RunDirectory

PLAN = '[[fault]]\nkind = "sigkill"\nstep = 5\n'


@pytest.fixture
def plan(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    for name in ("PERDURE_RUN_DIR", "PERDURE_JOB", "SLURM_JOB_ID"):
        monkeypatch.delenv(name, raising=False)
    path = tmp_path / "plan.toml"
    path.write_text(PLAN)
    return str(path)


def test_the_job_must_be_named(plan: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["chaos", plan]) == 78
    assert "--run-dir perdure-runs/JOB" in capsys.readouterr().err


def test_a_job_that_has_ended_is_not_waited_for(plan: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run_dir = RunDirectory(tmp_path / "run")
    run_dir.write_exit_status(0, "completed")
    assert main(["chaos", plan, "--run-dir", str(run_dir.path)]) == 1
    assert "has ended: name a running one" in capsys.readouterr().err


@pytest.mark.parametrize("code", [75, 143])
def test_a_job_that_may_wait_for_its_requeue_is_referred_to_scancel(code, tmp_path, capsys) -> None:
    run_dir = RunDirectory(tmp_path / "run")
    run_dir.write_exit_status(code, "SIGUSR1")
    assert main(["stop", "--run-dir", str(run_dir.path)]) == 1
    assert "end it with scancel" in capsys.readouterr().err
