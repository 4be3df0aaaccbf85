"""The commands that perdure recommends work when they are pasted into a shell, in any working directory."""

import os
import re
import subprocess

import pytest
from msgspec.structs import replace

from perdure.cli import node_list
from perdure.cli.control import live_job
from perdure.cli.main import main
from perdure.controller.core.job import Job
from perdure.controller.core.state.events import Opened
from perdure.controller.history.reader import HistoryReader
from perdure.controller.history.recorder import HistoryRecorder
from perdure.controller.journal.run_directory import RunDirectory
from perdure.controller.model.build import build_model
from perdure.protocol.faults import DeviceError, FaultKind
from perdure.protocol.settings import Settings

from ..controller.core.harness import CoreHarness
from ..controller.core.policies.failing_nodes import SETTINGS, started
from ..controller.synthetic_history import Past, running
from ..tree import tracked


def paste(command):
    """Run `command` with the words into which bash splits it, and return its exit code."""
    done = subprocess.run(["bash", "-c", f"printf '%s\\0' {command}"], capture_output=True, check=True, timeout=60)
    program, *words = map(os.fsdecode, done.stdout.split(b"\0")[:-1])
    assert program == "perdure"
    return main(words)


@pytest.fixture
def asked(monkeypatch):
    requests = []

    async def ask(where, message):
        requests.append((where, message.target))
        return ""

    monkeypatch.setattr(live_job, "ask", ask)
    return requests


def failing_twice_on_n0(path):
    past = Past(path)
    past.opened(expected=2)
    past.attached()
    past.attached("n1", slots=1)
    for round in range(3):
        past.entered(round, 0, 1, 2)
        past.entered(round, 0, agent="n1")
        if round < 2:
            past.failed(round, 1, place="", kind=FaultKind.HEALTH_CHECK)
            past.gathered(round, 0, 1, 2)
            past.gathered(round, 0, agent="n1")
    past.read()
    return past


@pytest.mark.parametrize("name", ["run", "it's a $run", "-\n\x1b\\'"])
def test_the_commands_of_inspect_name_their_job(tmp_path, monkeypatch, capsys, asked, name):
    past = failing_twice_on_n0(tmp_path / name)
    monkeypatch.chdir(tmp_path)
    assert main(["inspect", f"./{name}", "--attempt", "1"]) == 0
    drain, details = re.findall(r"^(?:to|for) .*?:\s(perdure .*)$", capsys.readouterr().out, re.MULTILINE)
    monkeypatch.chdir("/")
    assert (paste(drain), paste(details), asked) == (0, 0, [(past.path, "n0")])
    assert "--attempt 1" in details
    assert "ROUND 2" in capsys.readouterr().out


def test_a_job_that_has_ended_cannot_drain(tmp_path, capsys):
    RunDirectory(failing_twice_on_n0(tmp_path).path).write_exit_status(93, "no progress")
    main(["inspect", str(tmp_path)])
    out = capsys.readouterr().out
    assert "pass to sbatch: --exclude=n0\n" in out
    assert "to continue without" not in out


def test_the_commands_in_the_log_name_their_job(tmp_path, monkeypatch, capsys, asked, save):
    run_dir = RunDirectory(tmp_path / "a run")
    running(run_dir.path, save=str(save))
    job = Job()
    job.on(Opened("llama", 1, 1, 1, Settings(), quoted_run_dir=run_dir.quoted), 0.0)
    monkeypatch.chdir("/")
    for words in ("grow", "checkpoints", "checkpoints prune --step 10 --yes"):
        assert paste(job.state.recommended(words).strip("`")) == 0
    assert asked == [(run_dir.path, "")]
    assert not (save / "iter_0000010").exists()


def test_no_message_of_the_core_recommends_a_command_without_its_job():
    message = re.compile(r'^[^"#]*"(?!"")[^"]*`perdure (stop|drain|reload|grow|status|inspect|report|checkpoints)')
    lines = (line for path in tracked("controller/core", suffix=".py") for line in path.read_text().splitlines())
    assert [line for line in lines if message.match(line)] == []


def write_history(core, path):
    past = Past(path)
    past.recorder = HistoryRecorder(past.job)
    past.now = 0.0
    for at, event in core.journal:
        past.write(event, at - past.now)


def test_jobs_lists_a_node_whose_gpu_fails_now_and_then(tmp_path):
    core = started()
    text = "RuntimeError: CUDA error: unspecified launch failure"
    for step in (10, 20, 30):
        core.report("n0/0", step=step)
        core.fault(core.assigned[2], step=step, error="RuntimeError", message=text, device_error=DeviceError.POSSIBLE)
        core.settle()
    core.stop_at_once(75, "the time limit")
    write_history(core, tmp_path)
    attempts = HistoryReader(tmp_path).read()
    assert node_list.read_nodes(tmp_path, attempts, build_model(attempts, 0.0)).faults == {"host1": 3}


def test_a_node_that_was_lost_and_has_trained_since_is_not_to_be_drained(tmp_path, capsys):
    core = CoreHarness((2, 2, 2), replace(SETTINGS, min_world_size=4))
    core.nodes = {name: name for name in core.nodes}
    core.form()
    core.report("n0/0", step=5)
    core.silent("n1")
    core.settle()
    core.attach("n1")
    core.reach_barrier("n1/0", "n1/1")
    core.report("n0/0", step=50)
    core.silent("n2")
    core.settle()
    assert "n1/0" in core.assigned
    core.report("n0/0", step=5000)
    write_history(core, tmp_path)
    main(["inspect", str(tmp_path)])
    out = capsys.readouterr().out
    assert "perdure drain" not in out
