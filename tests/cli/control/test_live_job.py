"""`perdure stop` and similar commands fail immediately, with a fix, if there is no running job."""

import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import msgspec
import pytest

from perdure.cli.control import live_job
from perdure.cli.main import main
from perdure.controller.journal.run_directory import RunDirectory
from perdure.protocol.host.process_id import this_process
from perdure.protocol.messages.codec import encode_body
from perdure.protocol.messages.controller_agent import Done
from perdure.protocol.run_files.endpoint import Endpoint
from perdure.protocol.transport.wire import Received

AS_NOBODY = """
import os, sys
import perdure.cli.inspect_command, perdure.cli.control.stop_command
from perdure.cli.main import main
os.setgroups([])
os.setresgid(65534, 65534, 65534)
os.setresuid(65534, 65534, 65534)
sys.exit(main(sys.argv[1:]))
"""
"""Everything is imported first, because the other user may be unable to read this Python installation."""


@pytest.fixture(autouse=True)
def in_a_folder_of_its_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("PERDURE_RUN_DIR", "PERDURE_JOB", "SLURM_JOB_ID"):
        monkeypatch.delenv(name, raising=False)


def said(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    assert main([*words]) in (1, 78)
    return capsys.readouterr().err


def test_running_jobs_are_suggested_if_none_is_named(capsys: pytest.CaptureFixture[str]) -> None:
    assert "--run-dir perdure-runs/JOB" in said(capsys, "stop")
    for job in ("done", "b"):
        run_dir = RunDirectory(Path("perdure-runs", job))
        Endpoint(job, 1, 1, "tcp://127.0.0.1:1", this_process()).publish(run_dir.endpoint)
        if job == "done":
            run_dir.write_exit_status(0, "completed")
    assert said(capsys, "stop").endswith("--run-dir perdure-runs/b\n")


def test_a_missing_job_fails_without_waiting(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert f"no job runs in {tmp_path}/perdure-runs/17 " in said(capsys, "reload", "--job", "17")
    os.utime(tmp_path, (0, 0))
    assert f"no job has begun in {tmp_path}:" in said(capsys, "drain", "n1", "--run-dir", ".")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can be another user")
@pytest.mark.parametrize("command", [("stop", "--run-dir"), ("inspect",)])
def test_another_users_job_is_refused(command: tuple[str, ...], tmp_path: Path) -> None:
    run_dir = RunDirectory(tmp_path / "run")
    done = subprocess.run(
        [sys.executable, "-c", AS_NOBODY, *command, str(run_dir.path)], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr.count("\n")) == (1, 1), done.stderr
    assert "you may not read" in done.stderr


def test_a_controller_that_would_ignore_the_ranges_of_a_rollback_is_another_version(capsys, monkeypatch) -> None:
    """Release 0.10 has protocol version 10."""
    answer = msgspec.msgpack.encode([10, "job", 1, 1, 0, 0, msgspec.Raw(encode_body(Done("rolled back")))])
    wire = MagicMock(connect=AsyncMock(), events=AsyncMock(return_value=[Received(b"", answer)]))
    endpoint = Endpoint("job", 1, 1, "tcp://127.0.0.1:1", this_process())
    monkeypatch.setattr(live_job, "AgentSocket", lambda *args, **kwargs: wire)
    monkeypatch.setattr(live_job, "_read_endpoint", lambda run_dir: (endpoint, None))
    assert "another release of perdure" in said(capsys, "rollback", "10", "--skip", "11-20", "--run-dir", ".")


@pytest.mark.parametrize("is_requeued", [False, True])
def test_a_stop_whose_last_reply_is_lost_succeeds_and_spares_the_next_attempt(monkeypatch, is_requeued) -> None:
    run_dir = RunDirectory(Path("run"))
    Endpoint("job", 1, 1, "tcp://127.0.0.1:1", this_process(), "key").publish(run_dir.endpoint)

    async def accept_and_end(endpoint, keys, message, on_progress):
        assert endpoint.attempt == 1
        on_progress()
        if is_requeued:
            msgspec.structs.replace(endpoint, attempt=2).publish(run_dir.endpoint)
        else:
            run_dir.write_exit_status(75, "stopped")

    monkeypatch.setattr(live_job, "load_keys", lambda path: None)
    monkeypatch.setattr(live_job, "_offer", accept_and_end)
    assert main(["stop", "--requeue", "--run-dir", "run"]) == 0
