"""`perdure inspect` on the run directories of real jobs: one that has ended, and one that runs."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ..mentions import unwrapped
from ..warm import LightPopen, run_warm

PERDURE = Path(sys.executable).with_name("perdure")

TRAINER = """
import os, signal, sys, time
import perdure

@perdure.resilient
def train(round):
    round.ping(round.index)
    if round.index == 0 and round.rank == 1:
        raise ValueError("boom")
    if round.index == 1 and round.rank == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    if len(sys.argv) > 1 and round.index == 2:
        open(sys.argv[1], "w").write("running")
    while len(sys.argv) > 1 or round.index < 2:
        time.sleep(0.01)

train()
"""


def start(folder: Path, *arguments: str) -> "subprocess.Popen[bytes]":
    (folder / "train.py").write_text(TRAINER)
    knobs = ("--nproc=3", "--granularity=rank", "--active-world-size=2", "--job=demo", f"--run-dir={folder / 'run'}")
    knobs += ("--no-respawn",)  # a new process could be a hot spare before the last round has begun
    command = [str(PERDURE), "run", *knobs, "--", sys.executable, str(folder / "train.py"), *arguments]
    return LightPopen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("inspect")]  # one job for all of them


@pytest.fixture(scope="module")
def run_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The run directory of a job with two faults that has ended well."""
    folder = tmp_path_factory.mktemp("job")
    with start(folder) as job:
        assert job.wait(60) == 0
    return folder / "run"


@pytest.fixture
def running(tmp_path: Path) -> Iterator[Path]:
    """The run directory of a job in its third round."""
    told = tmp_path / "told"
    os.mkfifo(told)
    with start(tmp_path, str(told)) as job:
        assert told.read_text().startswith("running")
        yield tmp_path / "run"
        job.terminate()
        assert job.wait(60) == 143


def inspect(*arguments: object) -> "subprocess.CompletedProcess[str]":
    return run_warm([PERDURE, "inspect", *arguments], torch=False)


def test_the_history_of_a_finished_job(run_dir: Path) -> None:
    brief = inspect(run_dir).stdout
    assert "\n2 incidents\n" in brief
    assert "rank 1: ValueError: boom" in brief
    assert "ROUND 0" not in brief
    done = inspect(run_dir, "--details")
    assert (done.returncode, done.stderr) == (0, "")
    assert "job demo, attempt 1: ended with code 0 (COMPLETED)" in done.stdout
    assert "/train.py:9, after 0 steps " in unwrapped(done.stdout)
    assert "killed by SIGKILL" in done.stdout
    assert " takes rank 0; after rank " in unwrapped(done.stdout)
    assert "; 2 ranks, 0 hot spares; " in unwrapped(done.stdout)
    assert inspect(run_dir / "journal", "--details").stdout == done.stdout


def test_one_round_and_json(run_dir: Path) -> None:
    assert inspect(run_dir, "--round", 1).stdout.startswith("ROUND 1")
    rounds = [json.loads(line) for line in inspect(run_dir, "--json").stdout.splitlines()]
    assert [each["outcome"] for each in rounds] == ["fault", "fault", "completed"]
    assert rounds[1]["cause"]["code"] == 9
    (only,) = [json.loads(line) for line in inspect(run_dir, "--json", "--round", 0).stdout.splitlines()]
    assert only == rounds[0]


def test_inspecting_a_running_job_does_not_disturb_it(running: Path) -> None:
    before = (running / "lock").read_bytes()
    done = inspect(running, "--details")
    assert done.returncode == 0
    assert re.match("job demo, attempt 1: (healthy|recovering|starting) after", done.stdout)
    assert "at its last record" in done.stdout
    assert (running / "lock").read_bytes() == before


def test_damage_is_reported_after_the_readable_history(run_dir: Path, tmp_path: Path) -> None:
    file = shutil.copytree(run_dir / "history", tmp_path / "history") / "1.jsonl"
    file.write_bytes(file.read_bytes().replace(b'"type":"entered"', b'"type":"ent\xff\n\0ed"', 1))
    done = inspect(tmp_path, "--details")
    assert "ROUND 2" in done.stdout, "the records after the damage are read"
    assert "the history has 1 gap" in done.stdout
    assert done.returncode == 1
    assert "ROUND 0" in done.stdout
    assert "is damaged at offset" in done.stderr


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (["no-such-place"], "does not exist"),
        (["."], "contains no history"),
        ([__file__], "is not a perdure journal"),
    ],
)
def test_a_file_that_is_not_a_journal_is_refused(arguments: list[str], why: str, tmp_path: Path) -> None:
    command = [str(PERDURE), "inspect", *arguments]
    done = run_warm(command, torch=False, cwd=tmp_path)
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr.startswith("perdure inspect: ")
    assert why in done.stderr
    assert done.stderr.count("\n") == 1


def test_an_unknown_round_is_refused(run_dir: Path) -> None:
    done = inspect(run_dir, "--round", 7)
    assert done.returncode == 1
    assert "there is no round 7" in done.stderr
    assert "rounds 0 to 2" in done.stderr


def test_a_closed_stdout_pipe_is_not_an_error(run_dir: Path) -> None:
    read, write = os.pipe()
    os.close(read)
    with open(write, "wb") as closed:
        command = [str(PERDURE), "inspect", str(run_dir)]
        done = subprocess.run(command, stdout=closed, stderr=subprocess.PIPE, timeout=300, check=False)
    assert (done.returncode, done.stderr) == (0, b"")
