"""The console of each way in says each thing once, and names nothing that its user has not written or set."""

import ast
import json
import os
import re
import signal
import sys

import pytest

from perdure.cli.launch.framework_option import attached
from perdure.cli.main import main
from perdure.protocol.exit_codes import ExitCode

from ...mentions import Mentions
from ...suites import in_release
from ...tree import ROOT, tracked
from ..decorated_trainers import _preload  # noqa: F401
from ..framework_scripts import DEADLINE_S, OFFLINE
from ..harness import SCRIPT

CALLS = r"round\.(?:update|ping|pause)|\bping\b|should_stop|checkpointer\.|trust=True|\bsave\(\)"
"""The calls of a hand-written loop."""
KEYS = r"__\w+__|perdure_(?:loop|changes|epoch|variables)|perdure\.random|(?:progress|trainer)\.value|variables\["
OTHER_WAYS = r"training function|resilient function|decorate|--framework loop|round\.(?:steps|epochs|resume)"
JARGON = r"\b(?:DEPOT|RANK|STANDS|SLOT_GONE|SAVE_FAILED|durable|tier|incarnation|restart barrier|sys\.exit)\b"
OWN_FILES = r"(?:worker_runtime|integrations|checkpoint_io)/[\w/]+\.py:\d"

FAULTS = """
import os, signal, time
import perdure, torch
from events_and_flags import has_flag, set_flag

def reach(step):
    rank = int(os.environ["RANK"])
    if (step, rank) in ((4, 1), (7, 0), (10, 1), (13, 0)) and not has_flag(step):
        set_flag(step)
        if step == 4:
            raise ValueError("boom")
        if step == 7:
            os.kill(os.getpid(), signal.SIGKILL)
        if step == 10:
            with perdure.current_round().section("stall"):
                time.sleep(600)
        while not perdure.current_round()._stop.held:
            time.sleep(0.01)

class Options:
    "Unpickling an object of the script's own class needs trust."

data = torch.arange(640.0).view(160, 4) / 640
"""

LOOP = """
torch.distributed.init_process_group("gloo")
torch.manual_seed(torch.distributed.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.AdamW(model.parameters())
loader = torch.utils.data.DataLoader(data[:16], batch_size=2)
last_loss = 0.0
for epoch, loader in perdure.epochs(2, model=model, optimizer=optimizer, loader=loader, last_loss=last_loss):
    for index, batch in enumerate(loader, 1):
        reach(epoch * 8 + index)
        loss = model(batch + torch.rand(4)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        last_loss = loss.item()
"""

LIGHTNING = """
import lightning

class Network(lightning.LightningModule):
    def __init__(self, options):
        super().__init__()
        self.save_hyperparameters()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        reach(self.global_step + 1)
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

quiet = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
trainer = lightning.Trainer(devices=int(os.environ["WORLD_SIZE"]), max_steps=16, **quiet)
trainer.fit(Network(Options()), torch.utils.data.DataLoader(data, batch_size=2))
"""

HUGGINGFACE = """
import transformers

class Network(torch.nn.Linear):
    def forward(self, x):
        reach(trainer.state.global_step + 1)
        return {"loss": super().forward(x).square().mean()}

arguments = transformers.TrainingArguments("out", max_steps=16, use_cpu=True, disable_tqdm=True, report_to="none")
trainer = transformers.Trainer(Network(4, 1), arguments, train_dataset=[{"x": row} for row in data])
trainer.train()
"""


def console_of(job):
    """Return the log lines in the job's output, and assert that they have no internal word."""
    lines = re.findall(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3} .*", job.output())
    internal = "|".join((CALLS, KEYS, OTHER_WAYS, JARGON, OWN_FILES))
    assert [line for line in lines if re.search(internal, line)] == []
    return "\n".join(lines)


@pytest.mark.fault
@pytest.mark.xdist_group("integrations")
@pytest.mark.parametrize("way", ["loop", "lightning", in_release("huggingface")])
def test_three_faults_a_stop_and_a_resume_with_fewer_ranks(launch, tmp_path, capsys, way):
    script = tmp_path / "train.py"
    script.write_text(FAULTS + {"loop": LOOP, "lightning": LIGHTNING, "huggingface": HUGGINGFACE}[way])
    command = attached(way, [sys.executable, str(script)], os.environ)
    settings = {"command": command, "torch": True, "env": OFFLINE, "save": tmp_path / "saved", "save_interval": 1}
    settings |= {"termination_grace_time": 60, "inexact_data": "resize"}
    job = launch("", nproc=2, rank_section_timeouts="stall=1", section_warmup_timeout=0, **settings)
    job.wait_for((job.folder / "said-13").exists, "step 13", DEADLINE_S)
    job.signal_agent(signal.SIGTERM)
    assert job.wait_end(DEADLINE_S) == ExitCode.TERMINATED
    console = console_of(job)
    assert re.findall(r" FAULT +(\w+).*, after (\d+) steps", console) == [("ValueError", "3"), ("killed", "6")]
    assert (console.count(" RECOVERED "), console.count(" CONTINUED ")) == (3, 3)
    assert "(in-process restart)" not in console
    assert not re.search(r" (RECOVERED|CONTINUED) .*\d s\b", console), "a fault has only one duration"
    costs = re.findall(r" COST +the fault after step \d+ cost (.*)", console)
    assert main(["inspect", str(job.run_dir)]) == 0
    assert re.findall("; cost: (.*)", capsys.readouterr().out) == costs
    assert len(costs) == 3
    assert (console.count("boom"), console.count("SIGKILL")) == (1, 1)
    assert re.search(rf" HANG .* blocked at {script}:\d+, in reach.* if the job was healthy, raise ", console)
    assert " STOPPED " in console
    assert str(job.run_dir / "perdure.log") in console
    assert any("saved separately for each rank" in line["text"] for line in job.log("depot"))

    again = launch("", nproc=1, **settings)
    assert again.wait_end(DEADLINE_S) == 0
    console = console_of(again)
    assert "resumes from step 1" in console
    if way == "loop":
        assert console == Mentions("variables", "not the same", "2 ranks")


@pytest.mark.fault
def test_a_healthy_job_that_stops_at_its_limit_and_a_refused_one(launch, tmp_path, capsys):
    script = tmp_path / "train.py"
    source = FAULTS + LOOP.replace("reach(epoch * 8 + index)", "")
    script.write_text(source)
    settings = {"command": [sys.executable, str(script)], "torch": True, "save": tmp_path / "saved", "nproc": 2}
    job = launch("", save_interval=100, exit_interval=12, **settings)
    assert job.wait_end(DEADLINE_S) == 0
    lines = [line[30:] for line in console_of(job).splitlines()]
    depend_on_machine = ("SETTINGS", "THREADS", "STILL_WAITING")
    lines = [line for line in lines if not line.startswith(depend_on_machine)]
    assert [line.split()[0] for line in lines] == ["JOB", "RUNNING", "AT_RISK", "CHECKPOINT", "ENDED"]
    assert lines[-1] == Mentions("stopped after step 12 of 16", "exit_interval=12")
    assert not re.search(r"\b(round|slot|agent|controller|spare|precaution|completed)", "\n".join(lines[1:]))
    for command in ("status", "inspect", "jobs"):
        assert main([command, str(job.run_dir)]) == 0
        assert set(re.findall("stopped|completed", capsys.readouterr().out.lower())) == {"stopped"}
    assert main(["status", "--json", str(job.run_dir)]) == 0
    status = json.loads(capsys.readouterr().out)
    assert (status["health"], status["stopped_early"]) == ("completed", True)

    script.write_text(source.replace("Linear(4, 1)", "Linear(4, 2)"))
    refused = launch("", save_interval=100, **settings)
    assert refused.wait_end(DEADLINE_S) == ExitCode.STATE_MISMATCH
    assert refused.output().count("StateMismatch") == 1
    assert "Traceback" not in refused.output()


@pytest.mark.fault
def test_a_warning_of_all_ranks_is_shown_for_one_of_them_each_time(launch):
    source = """
    @perdure.resilient
    def train(round):
        for _ in range(3):
            round.log("skipping a batch", "warning")

    train()
    """
    job = launch(source, nproc=2)
    assert job.wait_end() == 0
    assert console_of(job).count("skipping a batch") == 3
    assert [line["text"] for line in job.log("rank")].count("skipping a batch") == 6


@pytest.mark.fault
def test_an_unmodified_script_with_faults(launch):
    source = """
    meet()
    if (RESTART, RANK) == (0, 1):
        raise ValueError("boom")
    if (RESTART, RANK) == (1, 0):
        os.kill(os.getpid(), signal.SIGKILL)
    if RESTART < 2:
        time.sleep(600)
    """
    job = launch(source, head=SCRIPT, nproc=2)
    assert job.wait_end() == 0
    assert console_of(job).count(" RECOVERED ") == 2
    assert "(in-process restart)" not in console_of(job)


def test_the_controller_and_the_agent_name_no_call_of_a_hand_written_loop():
    files = tracked("controller/core", "worker_runtime/agent", suffix=".py")
    found = set()
    for file in [*files, ROOT / "protocol/config/timeout_advice.py"]:
        nodes = list(ast.walk(ast.parse(file.read_text())))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        texts = [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
        found |= {file.name for text in texts if re.search(f"{CALLS}|training function", text)}
    assert not found
