"""The commands of the real fine-tuning libraries survive a SIGKILL and a stop on two ranks.

The reference is the same command without perdure, which starts its own ranks. The jobs take their size from it too.
"""

import json
import os
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from perdure.protocol.exit_codes import ExitCode
from perdure.worker_runtime.agent.processes.held_port import HeldPort

from ...integrations.extra_packages import python_path
from ...warm import run_warm
from ..framework_scripts import OFFLINE, SCRIPTS, Script

pytestmark = [pytest.mark.fault, pytest.mark.release, pytest.mark.cold, pytest.mark.timeout(2400)]

DEADLINE_S = 900.0
COMMON = {"max_steps": 14, "save_steps": 7, "logging_steps": 1, "learning_rate": 0.01, "gradient_accumulation_steps": 1}
COMMON |= {"lora_dropout": 0.1, "bf16": False, "fp16": False, "seed": 1}
TRAINER = {**COMMON, "per_device_train_batch_size": 2, "use_cpu": True, "report_to": "none", "disable_tqdm": True}


def llamafactory(inputs):
    description = {"texts": {"file_name": "texts/train.jsonl", "columns": {"prompt": "text", "response": "text"}}}
    description["texts"]["columns"]["query"] = None
    (inputs / "dataset_info.json").write_text(json.dumps(description))
    config = {**TRAINER, "model_name_or_path": f"{inputs}/model", "dataset_dir": str(inputs), "dataset": "texts"}
    config |= {"stage": "sft", "do_train": True, "template": "empty", "overwrite_output_dir": True, "plot_loss": True}
    return "env FORCE_TORCHRUN=1 NPROC_PER_NODE=2 llamafactory-cli train {}", config


def swift(inputs):
    config = {**TRAINER, "model": f"{inputs}/model", "model_type": "llama", "dataset": f"{inputs}/texts/train.jsonl"}
    config |= {"template": "default", "torch_dtype": "float32", "ddp_backend": "gloo", "dataloader_num_workers": 0}
    config |= {"check_model": False, "use_hf": True}
    return "env NPROC_PER_NODE=2 swift sft {}", config


def swift_from_weights(inputs):
    """Only the training's beginning may drop the optimizer's state and the position in the data."""
    line, config = swift(inputs)
    config |= {"resume_from_checkpoint": f"{inputs}/model", "resume_only_model": True, "ignore_data_skip": True}
    return line, config | {"tuner_type": "full"}


def axolotl(inputs):
    config = {**COMMON, "base_model": f"{inputs}/model", "micro_batch_size": 2, "sequence_len": 32}
    config |= {"datasets": [{"path": f"{inputs}/texts/train.jsonl", "type": "completion"}], "dataset_num_proc": 1}
    config |= {"adapter": "lora", "lora_r": 4, "lora_alpha": 8, "lora_target_linear": True, "optimizer": "adamw_torch"}
    config |= {"ddp_backend": "gloo", "dataloader_num_workers": 0, "num_epochs": 3, "plugins": ["axolotl_on_cpu.OnCpu"]}
    config |= {f"lora_{part}_kernel": False for part in ("mlp", "qkv", "o", "embedding")}  # they need a GPU
    return "env ACCELERATE_USE_CPU=1 axolotl train {} -- --multi_gpu --num_processes 2 --main_process_port 0", config


def trl(inputs):
    config = {**TRAINER, "model_name_or_path": f"{inputs}/model", "dataset_name": f"{inputs}/texts"}
    return "trl sft --config {} --nproc_per_node 2", config


@pytest.fixture
def scratch():
    """A short path for the libraries' sockets and temporary files, which a killed rank leaves behind."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        yield directory


def output_directory(folder):
    """Return the only directory with checkpoints. ms-swift creates one below `out`."""
    (directory,) = {path.parent for path in (folder / "out").rglob("checkpoint-*")}
    return directory


def files_in(directory):
    return {str(path.relative_to(directory)) for path in directory.rglob("*")}


def losses_in(directory):
    history = json.loads((directory / "checkpoint-14/trainer_state.json").read_text())["log_history"]
    return [entry["loss"] for entry in history]


@pytest.mark.parametrize(
    ("describe", "packages", "after_kill"),
    [
        pytest.param(llamafactory, "release/llamafactory", 6, id="llamafactory"),
        pytest.param(swift, "release/ms-swift", 5, id="swift"),
        pytest.param(swift_from_weights, "release/ms-swift", 5, id="swift-resume-only-model"),
        pytest.param(axolotl, "release/axolotl", 5, id="axolotl"),
        pytest.param(trl, "trl", 6, id="trl"),
    ],
)
def test_the_weights_and_files_are_those_of_a_plain_run(scratch, launch, tmp_path, describe, packages, after_kill):
    """The exact level repeats no finished step after the kill. The fallback level goes back to step 4."""
    library = python_path(packages)
    made = run_warm([sys.executable, SCRIPTS / "tiny_language_model.py", tmp_path], env=os.environ | OFFLINE)
    assert made.returncode == 0, made.stderr
    line, config = describe(tmp_path)
    run = Script(launch, tmp_path, "huggingface", 2, {})
    run.env["PYTHONPATH"] = os.pathsep.join([library, str(SCRIPTS), str(SCRIPTS / "trainer_site")])
    run.env["PATH"] = os.pathsep.join([f"{library}/bin", str(Path(sys.executable).parent), os.environ["PATH"]])
    run.env |= dict.fromkeys(("HOME", "HF_HOME"), str(tmp_path))
    run.env |= {"DO_NOT_TRACK": "1", "TMPDIR": scratch}

    def command_in(folder):
        folder.mkdir(exist_ok=True)
        (folder / "config.yaml").write_text(json.dumps({**config, "output_dir": f"{folder}/out"}))
        return line.format(folder / "config.yaml").split()

    plain = tmp_path / "plain"
    with closing(HeldPort()) as port:
        env = os.environ | run.env | dict.fromkeys(("MASTER_PORT", "PET_MASTER_PORT"), str(port.number))
        env["PET_RDZV_ID"] = "alone"
        subprocess.run(command_in(plain), cwd=plain, env=env, timeout=DEADLINE_S, check=True)

    run.command = command_in(run.work)
    options = ["--run-dir=run", "--framework=huggingface", f"--save={tmp_path}/saved", "--save-interval=4"]
    options += ["--most-recent-k=1", "--"]
    job = run.start_job({"step 6": "kill 1", "step 10": "preempt 0"}, launcher=lambda node: options)
    assert job.wait_end(DEADLINE_S) == ExitCode.TERMINATED, job.output()[-9000:]
    stopped = run.last_step()
    assert run.first_steps() == [1, after_kill]
    job = run.start_job({}, launcher=lambda node: options)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-9000:]
    assert run.first_steps() == [stopped + 1]

    expected = output_directory(plain)
    actual = output_directory(run.work)
    assert run.digests() == run.digests(plain)
    assert len(set(run.digests())) == 1, "the ranks have trained together"
    assert losses_in(actual) == losses_in(expected)
    assert files_in(actual) == files_in(expected)
    weights = [name for name in files_in(expected) if name.endswith(".safetensors")]
    assert len(weights) >= 2
    for name in weights:
        assert (actual / name).read_bytes() == (expected / name).read_bytes(), name
