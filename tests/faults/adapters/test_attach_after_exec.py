"""--framework follows a program that replaces itself with os.exec*, or the job says that it does not."""

import subprocess
import sys

import pytest

from ..framework_scripts import DEADLINE_S

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("integrations")]

RELAY = """
import builtins, os, subprocess, sys

hop = int(sys.argv[1])
python, then = sys.executable, str(hop + 1)
assert "perdure.integrations.megatron" in sys.modules, hop
assert hop == 0 or "torch" not in sys.modules, hop  # a script may set variables that torch reads at import
assert "PERDURE_HANDOVER" not in os.environ and os.environ["PYTHONPATH"].endswith("own"), hop
assert "startup" not in os.environ["PYTHONPATH"], hop
if hop not in (0, 3):
    assert builtins.customized == 1, hop
assert sys.orig_argv[-1] == sys.argv[1] and not any("attach" in word for word in sys.orig_argv[1:]), hop

if hop == 0:
    os.putenv("NATIVE", "1")
    os.execv(python, [python, "relay.py", then])
if hop == 1:
    assert os.environ["NATIVE"] == "1"
    try:
        os.execv("relay.py", ["relay.py"])
    except PermissionError:
        variables = {name: os.environ[name] for name in ("PATH", "PYTHONPATH")}
        os.execve(python, [python, "-um", "relay", then], variables)
if hop == 2:
    assert "NATIVE" not in os.environ
    os.execl(python, python, "-E", "relay.py", then)
if hop == 3:
    os.execlp("env", "env", "GIVEN=1", "sh", "-c", f"{python} -c 'print(1)' && exec {python} relay.py {then}")
if hop == 4:
    child = "import sys; assert 'perdure' not in sys.modules"
    subprocess.run([python, "-c", child], check=True)
    if not (pid := os.fork()):
        os.execv(python, [python, "-c", child])
    assert os.waitpid(pid, 0)[1] == 0
    os.execvp("sh", ["sh", "-c", f"{python} -c 'print(1)' && {python} relay.py {then} && touch finished"])

import trainer
"""
TRAINER = """
import os, perdure
assert os.environ["GIVEN"] == "1"
getattr(perdure, "resil" + "ient")(lambda round: open("trained", "w").write(str(round.supervised)))()
"""
"""Stands for `pretrain()`. The launcher would ignore --framework if it recognized the decorator."""


def start(launch, folder, framework, script, *arguments, options=(), **settings):
    """Run a script of `folder` in that directory."""
    command = ["env", "-C", str(folder), sys.executable, script, *arguments]
    return launch("", command=command, nproc=1, agent_options=["--framework", framework, *options], **settings)


def test_each_kind_of_exec_keeps_the_adapter_and_changes_nothing_else(launch, tmp_path):
    (tmp_path / "relay.py").write_text(RELAY)
    (tmp_path / "trainer.py").write_text(TRAINER)
    (tmp_path / "own").mkdir()
    count = "import builtins\nbuiltins.customized = getattr(builtins, 'customized', 0) + 1"
    (tmp_path / "own" / "sitecustomize.py").write_text(count)
    job = start(launch, tmp_path, "megatron", "relay.py", "0", env={"PYTHONPATH": str(tmp_path / "own")})
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert (tmp_path / "trained").read_text() == "True"
    assert (tmp_path / "finished").exists()


FORKED = """
import os, signal, sys, perdure

def train(round):
    if round.index == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    print("trained with", sys.argv[1:], "perdure.integrations.megatron" in sys.modules, flush=True)

if os.environ["PERDURE_GENERATION"] != "1" and not sys.argv[1:]:
    print("forked:", b"PERDURE_RANK_FD" not in open("/proc/self/environ", "rb").read(), flush=True)
    os.execv(sys.executable, [*sys.orig_argv, "again"])
getattr(perdure, "resil" + "ient")(train)()
"""


@pytest.mark.cold
def test_a_process_of_the_fork_server_keeps_the_adapter(launch, tmp_path):
    (tmp_path / "forked.py").write_text(FORKED)
    command = [sys.executable, str(tmp_path / "forked.py")]
    job = launch("", command=command, nproc=1, agent_options=["--framework", "megatron"], preload="auto")
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert "forked: True" in job.output()
    assert "trained with ['again'] True" in job.output()


def test_an_interpreter_without_perdure_runs_and_names_the_fix(launch, tmp_path):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "other"], check=True, timeout=DEADLINE_S)
    (tmp_path / "start.py").write_text("import os\nos.execl('other/bin/python', 'other/bin/python', '-c', 'pass')")
    job = start(launch, tmp_path, "megatron", "start.py", env={"PYTHONPATH": ""})
    assert job.wait_end(DEADLINE_S) == 0
    assert "install perdure there" in job.output()


def test_a_lost_adapter_is_logged_with_the_fix(launch, tmp_path):
    (tmp_path / "start.py").write_text("import os, sys\nos.execlp('env', 'env', '-i', sys.executable, '-c', 'pass')")
    job = start(launch, tmp_path, "huggingface", "start.py")
    assert job.wait_end(DEADLINE_S) == 0
    assert "--framework huggingface has had no effect" in job.reason()
    assert "python -m perdure.integrations.attach huggingface SCRIPT" in job.reason()


SKIPS_ITS_CALL = """
import os, sys
if "APPLIED" not in os.environ:
    os.execv(sys.executable, [sys.executable, *sys.argv])
import transformers
os.mkdir("output")
import torch.distributed as dist
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
"""


def test_a_script_that_skips_its_call_of_exec_prepares_its_training_once(launch, tmp_path):
    (tmp_path / "train.py").write_text(SKIPS_ITS_CALL)
    (tmp_path / "transformers.py").touch()
    job = start(launch, tmp_path, "huggingface", "train.py", env={"APPLIED": "1"})
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert not job.log("fault")
    assert (tmp_path / "output").exists()


LIGHTNING = """
import lightning, os, pathlib, torch

class Network(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        if self.global_step == 2 and not os.path.exists("failed"):
            pathlib.Path("failed").touch()
            raise ValueError("injected")
        with open("steps", "a") as file:
            file.write(str(self.global_step))
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
trainer = lightning.Trainer(accelerator="cpu", max_steps=4, **options)
trainer.fit(Network(), torch.utils.data.DataLoader(torch.ones(32, 4), 2))
os.execlp("touch", "touch", "uploaded")
"""
REPLACES_ITSELF = """
import os, sys
if "APPLIED" not in os.environ:
    os.execve(sys.executable, [sys.executable, *sys.argv], {**os.environ, "APPLIED": "1"})
"""


@pytest.mark.release
@pytest.mark.parametrize(("env", "is_repeated"), [({}, False), ({"APPLIED": "1"}, True)])
def test_a_script_that_runs_in_rounds_may_exec_before_and_after_its_training(launch, tmp_path, env, is_repeated):
    (tmp_path / "train.py").write_text(REPLACES_ITSELF + LIGHTNING)
    (tmp_path / "start.py").write_text("import os, sys\nos.execl(sys.executable, sys.executable, 'train.py')")
    options = ["--save", str(tmp_path / "saved")]
    job = start(launch, tmp_path, "lightning", "start.py", env=env, options=options, torch=True)
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert (tmp_path / "steps").read_text() == "0123"
    assert len(job.log("recovered")) == 1
    assert ("so it starts again in a round" in job.output()) == is_repeated
    assert (tmp_path / "uploaded").exists()
