"""Real jobs whose files are edited while they run. tests/worker_runtime/startup/test_keeping.py has the variants."""

import os
import signal
import stat
import subprocess
import sys

import pytest

from ...mentions import Mentions
from ..harness import SCRIPT
from ..operator_commands import ask

pytestmark = pytest.mark.fault

RESILIENT = """
sys.path.append(os.environ["CODE"])
import losses

@perdure.resilient
def train(round):
    step = round.resume.step if round.resume else 0
    losses.check()
    emit("entered", round, weight=losses.WEIGHT)
    while not has_flag("release"):
        step += 1
        round.ping(step)
        if has_flag("late") and round.rank == 1:
            import late
            emit("late", round, weight=late.WEIGHT)
        time.sleep(0.05)

train()
"""

UNMODIFIED = """
sys.path.append(os.environ["CODE"])
import losses
emit("entered", weight=losses.WEIGHT)
wait_flag("release")
"""

LOOP = """
import torch
sys.path.append(os.environ["CODE"])
import losses

@perdure.resilient
def train(round):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    is_first = True
    for step, _ in round.steps(10**6, model=model, optimizer=optimizer):
        losses.check()
        model(torch.ones(1)).backward()
        optimizer.step()
        if is_first:
            emit("entered", round, weight=losses.WEIGHT)
        is_first = False
        if has_flag("release"):
            break
        time.sleep(0.05)

train()
"""


class Code:
    def __init__(self, path):
        self.path = path
        self.env = {"CODE": str(path)}
        path.mkdir()
        self.set_weight(1)

    def set_weight(self, weight, name="losses", check="pass"):
        (self.path / f"{name}.py").write_text(f"WEIGHT = {weight}\ndef check(): {check}\n")

    def git(self, *words):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
        subprocess.run(["git", *identity, *words], cwd=self.path, check=True, capture_output=True)


@pytest.fixture
def code(tmp_path):
    return Code(tmp_path / "code")


def weights(job, round):
    return [event.more["weight"] for _, event in sorted(job.wait_round(round).items())]


def wait_until_stored(job, run_dir=None):
    return job.wait_for(lambda: list((run_dir or job.run_dir).glob("editions/*/code-*")), "the kept code")


def lines(job):
    return [line["text"] for line in job.log("kept_code")]


def test_a_new_process_has_the_code_of_the_survivors_after_a_checkout(launch, code):
    code.set_weight(1, "late")
    code.git("init")
    code.git("add", ".")
    code.git("commit", "-m", "first")
    code.git("checkout", "-b", "other")
    code.git("mv", "late.py", "moved.py")
    code.set_weight(22)
    code.git("commit", "-am", "second")
    code.git("checkout", "-")
    job = launch(RESILIENT, nproc=2, env=code.env, cold=True, preload="off")
    before = job.wait_round(0)
    job.set_flag("late")
    job.wait_event("late")
    code.git("checkout", "other")
    (job.folder / "train.py").unlink()
    job.kill(before[1])
    assert weights(job, 1) == [1, 1]
    assert job.wait_event("late", round=1).more["weight"] == 1
    job.wait_log("kept_code")
    assert job.finish() == 0
    assert lines(job) == [Mentions("late.py", "losses.py", "train.py", "perdure reload")]
    stored = [job.run_dir / "editions", *job.run_dir.glob("editions/**/*")]
    assert {stat.S_IMODE(path.stat().st_mode) for path in stored} == {0o700, 0o600}


@pytest.mark.parametrize(
    ("options", "weight"),
    [({}, 1), ({"command": ("sh", "-c", f"{sys.executable} train.py")}, 1), ({"keep_code": False}, 22)],
    ids=["python", "shell", "off"],
)
def test_a_restart_of_an_unmodified_script(launch, code, options, weight):
    job = launch(UNMODIFIED, head=SCRIPT, nproc=1, env=code.env, **options)
    first = job.wait_round(0)[0]
    code.set_weight(22)
    job.kill(first)
    assert weights(job, 1) == [weight]
    if weight == 1:
        assert job.wait_log("kept_code")["text"] == Mentions("losses.py", "launch it again")
    assert job.finish() == 0


def test_a_requeue_keeps_the_code_and_a_launch_after_a_stop_takes_the_edit(launch, code):
    def attempt(number):
        job.start()
        return job.wait_for(lambda: job.events("entered")[number:], "the next attempt")[0].more["weight"]

    job = launch(UNMODIFIED, head=SCRIPT, nproc=1, env=code.env, command=("train.py",))
    job.wait_round(0)
    code.set_weight(22)
    script = job.folder / "train.py"
    moved = script.rename(job.folder / "moved.py")
    job.signal_agent(signal.SIGUSR1)
    assert job.wait_end() == 75
    assert attempt(1) == 1
    job.wait_log("kept_code")
    ask(job, "stop", "--requeue")
    assert job.wait_end() == 75
    moved.rename(script)
    assert attempt(2) == 22
    assert job.finish() == 0
    assert len(os.listdir(job.run_dir / "editions")) == 1


def test_a_reload_takes_the_edit_and_goes_back_if_that_fails(launch, code, tmp_path):
    job = launch(LOOP, nproc=1, env=code.env, save=tmp_path / "save", async_save=False)
    job.wait_round(0)
    code.set_weight(22)
    ask(job, "reload")
    assert weights(job, 1) == [22]

    code.set_weight("undefined")
    ask(job, "reload")
    assert weights(job, 2) == [22]

    code.set_weight(333, check="raise RuntimeError('a bad loss')")
    ask(job, "reload")
    assert weights(job, 4) == [22]
    assert job.finish() == 0
    failures = [line for line in lines(job) if "goes back" in line]
    assert failures == [Mentions("NameError"), Mentions("a bad loss")]


def test_a_new_node_gets_the_code_from_the_run_directory(launch, code):
    job = launch(RESILIENT, nproc=1, nodes=("n0", "n1"), env=code.env, min_world_size=2, replacement_timeout=120)
    job.wait_round(0)
    wait_until_stored(job)
    code.set_weight(22)
    replace_second_node(job)
    assert weights(job, 1) == [1, 1]
    assert job.finish() == 0


def replace_second_node(job):
    lost = job.agents.pop("n1")
    lost.kill()
    lost.wait()
    job.start_agent("n2", 1)


def test_a_run_directory_that_takes_no_files_ends_only_the_job_whose_new_node_has_an_edit(launch, code, tmp_path):
    run_dir = tmp_path / "run"
    run_dir.mkdir()
    (run_dir / "editions").touch()
    options = {"run_dir": run_dir, "min_world_size": 2, "replacement_timeout": 120}
    job = launch(RESILIENT, nproc=1, nodes=("n0", "n1"), env=code.env, **options)
    before = job.wait_round(0)
    job.wait_log("kept_code", "cannot store")
    code.set_weight(22)
    job.kill(before[1])
    assert weights(job, 1) == [1, 1]
    replace_second_node(job)
    assert job.wait_end() == 97
    assert job.reason() == Mentions("losses.py", "n2")
    assert not job.events("entered", round=2)
