"""Unedited scripts under --framework: faults change no bit, and one training stays one run."""

import csv
import json
import os
import re
import sys
import tempfile
from pathlib import Path

import pytest

from perdure.cli.launch.framework_option import attached
from perdure.protocol.exit_codes import ExitCode

from ...integrations.extra_packages import python_path
from ...suites import in_release
from ..decorated_trainers import _preload  # noqa: F401
from ..framework_scripts import DEADLINE_S, SCRIPTS, Script

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("integrations")]

FAULTS = {
    1: {"step 10": "raise 0", "step 15": "preempt 0"},
    2: {"step 10": "raise 1", "step 13": "kill 0", "step 15": "preempt 1"},
}
"""The faults for each number of ranks. A single rank has no replica, so a kill would repeat finished steps."""
FIRST_STEPS = {1: [1, 10], 2: [1, 10, 13]}
LONG = {"soft_timeout": 60, "hard_timeout": 90, "completion_timeout": 90, "barrier_timeout": 120, "save_interval": 5}


def run_through_faults(launch, folder, framework, ranks, words, packages, env=(), **options):
    """Run a script without a launcher, and in two jobs with faults. Returns the jobs' working directory."""
    run = Script(launch, folder, framework, ranks, options)
    run.env |= {"PYTHONPATH": python_path(*packages), **dict(env)}
    run.command = [sys.executable, str(SCRIPTS / words[0]), *words[1:]]
    expected = run.run_alone()
    run.command = attached(framework, run.command, os.environ)
    run.run_job(FAULTS[ranks], ExitCode.TERMINATED, recovery_timeout=60)  # this includes the trackers' flush
    assert run.first_steps() == FIRST_STEPS[ranks], "no finished step is repeated"
    run.run_job({})
    assert [each.split()[0] for each in run.digests()] == [each.split()[0] for each in expected]
    return run.work


@pytest.mark.parametrize("ranks", [1, in_release(2)])
def test_lightning_cli_keeps_its_version_its_metrics_and_its_best_model(launch, tmp_path, ranks):
    work = run_through_faults(launch, tmp_path, "lightning", ranks, ["unedited_cli.py", "fit"], ["lightning-cli"])
    (version,) = (work / "lightning_logs").iterdir()
    assert [each.name for each in (version / "checkpoints").iterdir()] == ["epoch=1-step=8.ckpt"]
    rows = csv.DictReader((version / "metrics.csv").read_text().splitlines())
    assert [float(row["score"]) for row in rows] == [3, 1, 2, 4, 5]


@pytest.mark.parametrize("ranks", [1, in_release(2)])
def test_a_hydra_app_keeps_its_directory_and_one_run_in_each_tracker(launch, tmp_path, ranks):
    env = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "MLFLOW_DISABLE_TELEMETRY": "true"}
    env |= {f"WANDB_{name}_DIR": str(tmp_path / "wandb") for name in ("CACHE", "CONFIG", "DATA")}
    env |= {"MLFLOW_TRACKING_URI": (tmp_path / "mlruns").as_uri(), "MLFLOW_ALLOW_FILE_STORE": "true"}
    words, trackers = ["unedited_hydra.py", "+steps=${twice:10}"], ["tensorboard", "wandb", "mlflow"]
    # W&B leaves temporary files when its process is killed. One is a socket, whose path is limited to 108 bytes.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        env["TMPDIR"] = temporary
        packages = ["hydra", "trackers"]
        work = run_through_faults(launch, tmp_path, "huggingface", ranks, words, packages, env, trackers=trackers)
    (directory,) = work.glob("outputs/*/*")
    assert len(list(directory.glob("runs/*"))) == 1
    assert len({each.name for each in work.glob("wandb/offline-run-*/run-*.wandb")}) == 1
    (losses,) = tmp_path.glob("mlruns/*/*/metrics/loss")
    if ranks == 1:  # with two ranks, the one that reports is killed
        assert steps_in_wandb(work) == set(range(1, 21))
        assert {int(line.split()[2]) for line in losses.read_text().splitlines()} == set(range(1, 21))


def steps_in_wandb(work):
    """Return the steps in W&B's offline files, which are protocol buffers in blocks of 32 kB with a 7-byte header."""
    steps = set()
    for path in work.glob("wandb/offline-run-*/run-*.wandb"):
        content = path.read_bytes()
        content = b"".join(content[start + 7 : start + 32768] for start in range(0, len(content), 32768))
        values = re.findall(rb"train/global_step\x82\x01(\x01\d|\x02\d\d)", content)
        steps.update(int(value[1:]) for value in values)
    return steps


DECORATED = """
import hydra, json, logging, os, signal, perdure, torch
from hydra.core.hydra_config import HydraConfig

@hydra.main(version_base=None)
@perdure.resilient
def main(config, round):
    logging.info("round %s", round.index)
    with open(os.environ["SEEN"], "a") as file:
        print(json.dumps([HydraConfig.get().runtime.output_dir, os.getcwd()]), file=file)
    torch.distributed.init_process_group("gloo")
    torch.distributed.barrier()
    if (round.index, round.rank) == (0, 1):
        os.kill(os.getpid(), signal.SIGKILL)

main()
"""


def test_a_function_below_hydra_main_has_one_directory_and_a_new_training_another(launch, tmp_path):
    (tmp_path / "app.py").write_text(DECORATED)
    command = [sys.executable, str(tmp_path / "app.py"), "hydra.job.chdir=true"]
    command.append(f"hydra.run.dir={tmp_path}/outputs/${{now:%H-%M-%S-%f}}")
    directories = set()
    for name in ("first", "second"):
        env = {"PYTHONPATH": python_path("hydra"), "SEEN": str(tmp_path / name)}
        job = launch("", command=command, nproc=2, env=env, torch=True, save=tmp_path / "saved", **LONG)
        assert job.wait_end(DEADLINE_S) == 0, job.output()
        (directory,) = {each for line in (tmp_path / name).read_text().splitlines() for each in json.loads(line)}
        assert Path(directory, "app.log").read_text().count("round 1") == 2
        directories.add(Path(directory))
    assert len(directories) == 2
    assert set((tmp_path / "outputs").iterdir()) == directories


TWICE = """
import lightning, multiprocessing, os, pathlib, torch
import settings

class Network(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        if self.trainer.max_steps == 3 and self.global_step == 1 and not os.path.exists("failed"):
            pathlib.Path("failed").touch()
            raise ValueError("injected")
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

if __name__ == "__main__":
    multiprocessing.set_start_method("spawn")
    for steps in (5, 3):
        model, options = Network(), {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
        trainer = lightning.Trainer(accelerator="cpu", max_steps=steps, **options)
        trainer.fit(model, torch.utils.data.DataLoader(settings.ROWS, 2))
        settings.RESULTS.append((trainer.global_step, model.layer.weight.tolist()))
    pathlib.Path("digest-0").write_text(repr(settings.RESULTS))
"""


def test_a_script_that_trains_twice_survives_a_fault_in_its_second_training(launch, tmp_path):
    (tmp_path / "twice.py").write_text(TWICE)
    (tmp_path / "settings.py").write_text("import torch\ntorch.manual_seed(0)\nROWS, RESULTS = torch.randn(32, 4), []")
    run = Script(launch, tmp_path, "lightning", 1, {})
    run.command = [sys.executable, str(tmp_path / "twice.py")]
    (tmp_path / "alone").mkdir()
    (tmp_path / "alone" / "failed").touch()
    options = ["--framework", "lightning", "--save", str(tmp_path / "saved"), "--save-interval", "2"]
    job = launch("", command=run.command, nproc=1, torch=True, agent_options=options)
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert "the script trains a second time" in job.output()
    assert len(job.log("recovered")) == 1
    assert run.digests(job.folder) == run.run_alone()


@pytest.mark.parametrize(
    ("option", "reason"),
    [
        ("own_strategy", "Remembering defines load_checkpoint"),
        in_release("old", "Lightning 2.0.0"),
    ],
)
def test_lightning_falls_back_to_its_own_checkpoints_which_the_next_job_finds(launch, tmp_path, option, reason):
    run = Script(launch, tmp_path, "lightning", 2, {option: True, "resumes": False})
    job = run.run_job({"step 5": "raise 1", "step 8": "preempt 1"}, ExitCode.TERMINATED)
    assert reason in job.output()
    stopped = run.last_step()
    assert run.first_steps() == [1, 4]
    run.run_job({})
    assert (run.last_step(), run.first_steps()) == (20, [stopped + 1])
    assert not list((tmp_path / "saved").glob("iter_*"))
    assert (run.work / "loaded").exists() == (option == "own_strategy")
