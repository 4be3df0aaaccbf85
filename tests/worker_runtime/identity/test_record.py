"""Which jobs continue a run, and the stored form of its values."""

import shutil
from datetime import datetime
from pathlib import Path

import pytest

from perdure.worker_runtime.identity import lightning_loggers, trackers
from perdure.worker_runtime.identity.record import DIRECTORY

from .records import RESUME, record

STORED = Path(__file__).parents[2] / "stored"


class CSVLogger:
    root_dir, name = "/logs", "first"


@pytest.fixture(autouse=True)
def _outside_slurm(monkeypatch, tmp_path):
    monkeypatch.delenv("SLURM_RESTART_COUNT", raising=False)
    monkeypatch.setenv("PERDURE_RUN_DIR", str(tmp_path))


def run_of(save, attempt, **options):
    """Return the attempt that has begun the run which `attempt` uses."""
    return record(save, attempt, **options).value("id", lambda: attempt)


def test_a_reused_job_id_without_a_checkpoint_begins_a_new_run(tmp_path):
    assert [run_of(tmp_path, attempt) for attempt in (1, 1, 2, 2)] == [1, 1, 2, 2]
    assert run_of(tmp_path, 3, job="other", resume=RESUME) == 2
    assert run_of(tmp_path, 4, training=8, resume=RESUME) == 4


def test_only_a_committed_checkpoint_of_the_framework_continues_the_run(tmp_path):
    assert run_of(tmp_path, 1) == 1
    shutil.copytree(STORED / "framework-1", tmp_path, dirs_exist_ok=True)
    assert run_of(tmp_path, 2) == 1
    (tmp_path / ".perdure-framework-0.json").write_text('{"format": 1, "checkpoints": []}')
    assert run_of(tmp_path, 3) == 3


def test_a_requeue_continues_its_own_run_without_a_checkpoint(tmp_path, monkeypatch):
    assert run_of(tmp_path, 1) == 1
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert (run_of(tmp_path, 2), run_of(tmp_path, 3, job="other")) == (1, 3)


def test_without_a_checkpoint_directory_the_job_id_decides():
    assert (run_of(None, 1), run_of(None, 2), run_of(None, 3, job="other")) == (1, 1, 3)


def test_a_stored_run_continues(tmp_path):
    shutil.copytree(STORED / "run-1", tmp_path, dirs_exist_ok=True)
    stored = record(tmp_path, 2, job="other", resume=RESUME)
    assert stored.began() == datetime(2027, 1, 15, 8, 0, 1)
    assert trackers._default_logdir(stored, pytest.fail) == "runs/Jan15_08-00-01_host"
    assert lightning_loggers._version(stored, pytest.fail, CSVLogger()) == 3
    assert (stored.get("wandb 0 1"), stored.get("mlflow 0 0 1")) == ("0a1b2c3d", "5e" * 16)


def test_a_newer_format_is_not_used(tmp_path):
    record(tmp_path, 1).put("id", "old")
    (path,) = (tmp_path / DIRECTORY).glob("*/*.json")
    path.write_text('{"format": 2, "value": "new"}')
    warnings = []
    assert record(tmp_path, 1, warn=warnings.append).get("id") is None
    assert "format 2 needs a newer perdure" in warnings[0]


def test_a_continued_mlflow_run_gets_only_its_new_parameters(monkeypatch):
    monkeypatch.setattr(trackers._Process, "mlflow_parameters", {"continued": {"began"}})
    logged = []

    def log_param(client, run_id, key, value):
        logged.append((run_id, key))
        return value

    for run, key in [("continued", "began"), ("continued", "rate"), ("new", "began")]:
        assert trackers._log_parameter(None, log_param, "client", run, key, value=5) == 5
    assert logged == [("continued", "rate"), ("new", "began")]


def test_the_values_follow_to_a_lazy_save_once_a_checkpoint_has_created_it(tmp_path, monkeypatch):
    save = tmp_path / "save"
    first = record(save, 1, lazy_save=True)
    first.put("run", "first")
    assert not first.copy_to_lazy_save()
    assert not save.exists()
    save.mkdir()
    assert record(save, 1, resume=RESUME, lazy_save=True).get("run") == "first"
    monkeypatch.setenv("PERDURE_RUN_DIR", str(tmp_path / "another"))
    assert record(save, 2, job="next", resume=RESUME).get("run") == "first"
