"""Real jobs whose files are edited while they run. tests/worker_runtime/startup/test_keeping.py has the variants."""

import os
import signal
import stat
import subprocess
import sys
from contextlib import closing

import pytest

from perdure.protocol.run_files.editions import Edition
from perdure.worker_runtime.agent.kept_code.parts import read_parts
from perdure.worker_runtime.agent.processes.held_port import HeldPort

from ...mentions import Mentions
from ..harness import SCRIPT, command_line
from ..operator_commands import ask

pytestmark = pytest.mark.fault

RESILIENT = """
sys.path.append(os.environ["CODE"])
import losses

@perdure.resilient
def train(round):
    step = 0
    emit("entered", round, weight=losses.WEIGHT)
    while not has_flag("release"):
        step += 1
        round.ping(step)
        if has_flag(f"late-{round.rank}"):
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


def parts_in(run_dir):
    return [part for path in run_dir.glob("editions/*") for part in read_parts(Edition(0, path), ())]


def wait_until_stored(job, run_dir=None):
    def is_stored():
        return any(file.path.endswith("losses.py") for part in parts_in(run_dir or job.run_dir) for file in part.files)

    job.wait_for(is_stored, "losses.py in the run directory")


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
    job.set_flag("late-1")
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


def test_after_a_preemption_a_launch_with_another_save_takes_the_edit(launch, code, tmp_path):
    options = {"head": SCRIPT, "nproc": 1, "command": ("train.py",), "run_dir": tmp_path / "run"}
    job = launch(UNMODIFIED, env=code.env | {"PERDURE_SAVE": str(tmp_path / "first")}, **options)
    job.wait_round(0)
    code.set_weight(22)
    job.signal_agent(signal.SIGUSR1)
    assert job.wait_end() == 75
    job.env["PERDURE_SAVE"] = str(tmp_path / "second")
    job.start()
    assert job.wait_for(lambda: job.events("entered")[1:], "the next launch")[0].more["weight"] == 22
    assert job.finish() == 0


def test_a_reload_takes_the_edit_and_goes_back_if_that_fails(launch, code, tmp_path):
    job = launch(LOOP, nproc=1, env=code.env, save=tmp_path / "save", async_save=False)
    job.wait_round(0)
    code.set_weight(22)
    ask(job, "reload")
    assert weights(job, 1) == [22]

    code.set_weight("undefined")
    assert ask(job, "reload", code=1) == Mentions("trains on", "NameError")
    assert weights(job, 2) == [22]

    code.set_weight(333, check="raise RuntimeError('a bad loss')")
    assert ask(job, "reload", code=1) == Mentions("trains on", "a bad loss")
    assert weights(job, 4) == [22]
    assert job.finish() == 0


SCRIPTS_LOOP = """
import torch
if "exit" in sys.argv:
    sys.exit(0)
with open(os.path.join(os.environ["CODE"], "options.yaml")) as file:
    file.read()
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
is_first = True
for step, _ in perdure.steps(10**6, model=model, optimizer=optimizer):
    model(torch.ones(1)).backward()
    optimizer.step()
    if is_first:
        emit("trains", arguments=sys.argv[1:])
    is_first = False
    if has_flag("release"):
        break
    time.sleep(0.05)
"""


def test_appended_arguments_outlast_a_kill_and_a_requeue_that_names_an_edited_file(launch, code, tmp_path):
    def start(number):
        return job.wait_for(lambda: job.events("trains")[number:], "the next start")[0]

    (code.path / "options.yaml").write_text("dropout: 0.1")
    options = {"env": code.env, "save": tmp_path / "save", "async_save": False, "command": ("train.py", "lr=1")}
    job = launch(SCRIPTS_LOOP, nproc=1, framework="loop", **options)
    start(0)
    assert ask(job, "reload", "--", "lr=2") == Mentions("finished a step", "lr=2")
    assert ask(job, "reload", "--", "exit", code=1) == Mentions("without running a step")
    job.kill(start(2))
    start(3)
    (code.path / "options.yaml").write_text("dropout: 0.2")
    job.signal_agent(signal.SIGUSR1)
    assert job.wait_end() == 75
    job.start()
    assert job.wait_log("resume_check", "options.yaml")["level"] == "warning"
    assert job.finish() == 0
    assert [each.more["arguments"] for each in job.events("trains")] == [["lr=1"]] + [["lr=1", "lr=2"]] * 4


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


def test_a_late_import_on_one_node_counts_for_the_others(launch, code):
    code.set_weight(1, "late")
    late = str(code.path / "late.py")
    job = launch(RESILIENT, nproc=1, nodes=("n0", "n1"), env=code.env)
    job.wait_round(0)
    job.wait_for(lambda: any(late in part.existing for part in parts_in(job.run_dir)), "the list of existing files")
    job.set_flag("late-1")
    job.wait_event("late", rank=1)
    code.set_weight(22, "late")
    job.set_flag("late-0")
    assert job.wait_event("late", rank=0).more["weight"] == 1
    assert job.finish() == 0


@pytest.mark.parametrize("is_edited", [False, True])
def test_without_a_shared_run_directory_a_new_node_compares_digests(launch, code, is_edited):
    def launcher(order):
        place = ["--nnodes=2", f"--node-rank={order}", f"--rdzv-endpoint=127.0.0.1:{port.number}", "--plain-text"]
        return [*place, f"--run-dir=private-{run_dirs.pop(0)}", *command_line({"replacement_timeout": 120})]

    run_dirs = [0, 0, 1, 2]  # the harness first asks for the options of node 0 alone
    with closing(HeldPort()) as port:
        job = launch(RESILIENT, nodes=("n0", "n1"), launcher=launcher, env=code.env)
        job.run_dir = job.folder / "private-0"
        job.wait_round(0)
        wait_until_stored(job)
        wait_until_stored(job, run_dir=job.folder / "private-1")
        if is_edited:
            code.set_weight(22)
        replace_second_node(job)
        if is_edited:
            assert job.wait_end() == 97
            assert job.reason() == Mentions("losses.py", "n2")
            return
        second = job.wait_round(1)
        code.set_weight(22)
        job.kill(second[1])
        assert weights(job, 2) == [1, 1]
        assert job.finish() == 0


COMPILED = """
import torch
sys.path.append(os.environ["CODE"])
import layers

class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return 1
    def __getitem__(self, index):
        import losses
        return losses.WEIGHT

scripted = torch.jit._script.script(layers.scale)(torch.ones(1)).item()
compiled = torch.compile(layers.scale, backend="eager", fullgraph=True)(torch.ones(1)).item()
(loaded,) = torch.utils.data.DataLoader(Rows(), num_workers=1, multiprocessing_context="fork")
emit("entered", weight=[scripted, compiled, loaded.item()])
wait_flag("release")
"""


def test_torchscript_the_compiler_and_a_loaders_worker_see_the_kept_code(launch, code):
    layers = code.path / "layers.py"
    layers.write_text("def scale(x):\n    return x * 1")
    job = launch(COMPILED, head=SCRIPT, nproc=1, env=code.env)
    first = job.wait_round(0)[0]
    layers.write_text("def scale(x):\n    return x * 22")
    code.set_weight(22)
    job.kill(first)
    assert weights(job, 1) == [[1, 1, 1]]
    assert job.finish() == 0
