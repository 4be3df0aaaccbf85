"""An unedited Hugging Face job, whose owner keeps working in its checkout."""

import signal
import sys

import pytest

from perdure.protocol.frameworks import RUNNER

from ..cluster import lose_node
from ..framework_scripts import DEADLINE_S, library_variables  # noqa: F401
from ..operator_commands import begin, outcome
from ..unedited_trainers import script as script

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("integrations")]

TRAINER = """
import torch, transformers
from framework_kit import enter_directory, finish, rank, reach
import objective

SCALE = 1.0

class Net(torch.nn.Linear):
    def forward(self, x, return_loss=True):
        return {"loss": objective.loss(super().forward(torch.dropout(x * SCALE, 0.2, self.training)))}

class Steps(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **kwargs):
        with open(f"versions-{rank()}", "a") as file:
            print(SCALE, objective.POWER, file=file)
        reach("step", state.global_step + 1)

enter_directory()
transformers.set_seed(0)
arguments = transformers.TrainingArguments(
    "out", max_steps=24, per_device_train_batch_size=2, learning_rate=0.01, use_cpu=True, report_to="none",
    disable_tqdm=True, save_strategy="no", ddp_backend="gloo",
)
rows = [{"x": row} for row in torch.randn(40, 4)]
trainer = transformers.Trainer(Net(4, 4), arguments, train_dataset=rows, callbacks=[Steps])
trainer.train()
finish(trainer.model, draws=False)
"""
OBJECTIVE = "POWER = {}\ndef loss(output):\n    return output.pow(POWER).mean()\n"


@pytest.fixture
def run(script, tmp_path):
    run = script()
    run.project = tmp_path / "project"
    run.project.mkdir()
    (run.project / "train.py").write_text(TRAINER)
    (run.project / "objective.py").write_text(OBJECTIVE.format(2))
    run.command = [sys.executable, str(run.project / "train.py")]
    return run


def edit(run):
    (run.project / "train.py").write_text(TRAINER.replace("SCALE = 1.0", "SCALE = 3.0"))
    (run.project / "objective.py").write_text(OBJECTIVE.format(4))


def wait_at(run, job, step):
    job.wait_for((run.work / f"fault-step-{step}").exists, f"step {step}", DEADLINE_S)


def release(run, step):
    (run.work / f"release-{step}").touch()


def versions(run, rank):
    return list(dict.fromkeys((run.work / f"versions-{rank}").read_text().splitlines()))


def test_a_kill_a_lost_node_and_a_requeue_give_the_bits_of_the_undisturbed_training(run):
    undisturbed = run.run_alone()
    faults = {"step 3": "hold 0", "step 6": "kill 1", "step 10": "hold 0", "step 14": "hold 0"}
    settings = {"nproc": 1, "nodes": ("n0", "n1"), "min_world_size": 2, "replacement_timeout": 300}
    run.command[1:1] = ["-m", RUNNER, "huggingface"]  # as `--framework` does, which the controller would not accept
    job = run.start_job(faults, **settings)
    wait_at(run, job, 3)
    edit(run)
    release(run, 3)

    wait_at(run, job, 10)
    lose_node(job, "n1")
    release(run, 10)
    job.start_agent("n1", 1)

    wait_at(run, job, 14)
    job.controller.send_signal(signal.SIGUSR1)
    job.wait_log("stopping")
    release(run, 14)
    assert job.wait_end(DEADLINE_S) == 75
    assert not list(run.work.glob("digest-*"))

    (run.project / "objective.py").unlink()
    assert job.start().wait_end(DEADLINE_S) == 0, job.output()
    assert run.digests() == undisturbed


def test_a_reload_runs_the_edits(run):
    run.configure(step_s=[0.2, 0.2])
    job = run.start_job({"step 3": "hold 0"}, framework="huggingface")
    wait_at(run, job, 3)
    edit(run)
    reloading = begin(job, "reload")
    job.wait_log("planned")
    release(run, 3)
    outcome(reloading)
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert versions(run, 0) == versions(run, 1) == ["1.0 2", "3.0 4"]
