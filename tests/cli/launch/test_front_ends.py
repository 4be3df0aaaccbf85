"""A front end's dry run gives the ranks' command, variables and number. These tests run the real accelerate."""

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from perdure.cli.launch import front_ends, run_command, torchrun_options
from perdure.cli.main import main
from perdure.cli.options import Parser
from perdure.protocol.config.rules import ConfigurationError

from ...warm import WarmPopen

FRAMEWORK = "--framework huggingface"
MACHINES = "--multi_gpu --num_processes 8 --num_machines 2 --machine_rank 1 --main_process_ip 127.0.0.1"


@pytest.fixture(autouse=True)
def _isolated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setattr(subprocess, "Popen", WarmPopen)


def start(line, **variables):
    """Return what `perdure run LINE` would start."""
    parser = Parser()
    run_command.add_arguments(parser)
    args = parser.parse_args(shlex.split(line))
    environ = os.environ | variables
    command, notes = front_ends.apply(args, environ)
    torchrun_options.apply(args, environ)
    return SimpleNamespace(command=command, notes="\n".join(notes), environ=environ, args=args)


def write(path, text):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


@pytest.mark.parametrize(
    ("command", "wrapper", "program"),
    [
        ("/opt/bin/accelerate-launch t.py", "", "/opt/bin/accelerate-launch t.py"),
        ("python -X dev -um accelerate.commands.launch t.py", "", "-m accelerate.commands.launch t.py"),
        ("uv run accelerate launch -m t", "uv run", "accelerate launch -m t"),
        ("bash -c 'NPROC_PER_NODE=2 swift sft c'", "", "swift sft c"),
        ("uv run --with accelerate accelerate launch t", "uv run --with accelerate", "accelerate launch t"),
        ("uv run --python python3.12 accelerate launch t", "uv run --python python3.12", "accelerate launch t"),
        ("uv run -m accelerate.commands.launch t", "uv run", "-m accelerate.commands.launch t"),
        ("conda run -n swift swift sft c", "conda run -n swift", "swift sft c"),
        ("poetry run trl sft", "poetry run", "trl sft"),
        ("sh -c 'exec lmf train c'", "", "lmf train c"),
    ],
)
def test_the_spellings_of_a_front_end(command, wrapper, program):
    found = front_ends.find(shlex.split(command))
    assert (found.wrapper, found.program) == (wrapper.split(), program.split())


@pytest.mark.parametrize(
    "line",
    [
        "-- accelerate launch --num_processes 8 t.py",
        "--nproc 2 -- trl env",
        "--nproc 2 -- python t.py accelerate launch",
        f"{FRAMEWORK} -- axolotl train c --sweep s",
    ],
)
def test_a_command_that_stays_gets_no_dry_run(line):
    assert start(line).command is None


@pytest.mark.slow
def test_accelerate_combines_its_default_file_with_its_flags():
    config = {"distributed_type": "FSDP", "num_processes": 4, "mixed_precision": "bf16"}
    write("accelerate/default_config.yaml", json.dumps(config | {"fsdp_config": {"fsdp_version": 2}}))
    write("t.py", "from perdure import steps")
    job = start("-m accelerate.commands.launch --fsdp_offload_params true --module t --lr 'a b'")
    assert job.command[1:] == ["-u", "-m", "t", "--lr", "a b"]
    expected = {"ACCELERATE_MIXED_PRECISION": "bf16", "FSDP_VERSION": "2", "FSDP_OFFLOAD_PARAMS": "true"}
    assert expected.items() <= job.environ.items()
    assert job.args.nproc == 4
    assert "not applied" not in job.notes


@pytest.mark.slow
def test_a_shell_expands_the_line_and_the_machines_of_accelerate_become_the_nodes():
    line = f'A="a b" exec accelerate launch {MACHINES} --main_process_port $PORT ~/t.py {{1,2}} # comment'
    job = start(f"{FRAMEWORK} -- bash -c '{line}'", PORT="1234")
    assert job.command[1:] == ["-u", os.path.expanduser("~/t.py"), "1", "2"]
    assert job.environ["A"] == "a b"
    args = job.args
    assert (args.nproc, args.agents, args.node_rank, args.endpoint) == (4, 2, 1, "127.0.0.1:1234")


@pytest.mark.slow
def test_perdures_options_take_precedence_and_say_so():
    job = start(f"{FRAMEWORK} --nproc 2 -- accelerate-launch {MACHINES} t.py", PET_NNODES="3")
    assert (job.args.nproc, job.args.agents, job.args.node_rank) == (2, 3, None)
    assert "6 in all instead of its 8" in job.notes


@pytest.mark.slow
def test_ranks_on_cpus_need_no_mpirun():
    job = start(f"{FRAMEWORK} -m accelerate.commands.launch --cpu --num_processes 2 --mpirun_hostfile h t.py")
    assert (job.command[1:], job.args.nproc) == (["t.py"], 2)
    assert job.environ["ACCELERATE_USE_CPU"] == "True"
    assert "MASTER_PORT" not in job.environ


@pytest.mark.slow
def test_an_error_of_the_front_end_is_shown(capfd):
    with pytest.raises(ConfigurationError, match="exited with code 1"):
        start(f"{FRAMEWORK} -- accelerate launch --config_file missing.yaml t.py")
    assert "missing.yaml" in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("call", "nproc"),
    [
        ("subprocess.run([sys.executable, 't.py'], env=env)", 1),
        ("subprocess.run(['torchrun', '--nproc_per_node=3', 't.py'], env=env)", 3),
        ("os.execvpe('accelerate', 'accelerate launch --multi_gpu --num_processes 2 t.py'.split(), env)", 2),
    ],
)
def test_each_way_of_launching_is_recorded_and_a_tool_is_not(call, nproc):
    write("tool.py", "import subprocess; subprocess.run(['touch', 'ran'])")
    write("axolotl/cli/main.py", f"import os, subprocess, sys, tool; env = os.environ | dict(ADDED='1'); {call}")
    job = start(f"{FRAMEWORK} -m axolotl.cli.main train")
    assert (job.command[-1], job.args.nproc, job.environ["ADDED"]) == ("t.py", nproc, "1")
    assert Path("ran").exists()


@pytest.mark.slow
@pytest.mark.parametrize("source", ["from .train import do_cli; do_cli()", "import torch; torch.optim.SGD([])"])
def test_a_front_end_that_trains_in_its_own_process_stays(source):
    write("axolotl/cli/train.py", "def do_cli(): raise SystemExit('the dry run trains')")
    write("axolotl/cli/main.py", source)
    assert start(f"{FRAMEWORK} -m axolotl.cli.main train").command is None


def test_a_default_file_that_is_not_applied_is_named():
    write("t.py", "accelerator = Accelerator()")
    write("other.py", "import torch")
    assert not start("t.py").notes
    write("accelerate/default_config.yaml", "")
    assert "default_config.yaml is not applied" in start("t.py").notes
    assert "default_config.yaml is not applied" in start(f"{FRAMEWORK} other.py").notes
    assert not start("other.py").notes


def test_perdure_slurm_leaves_the_dry_run_to_the_nodes_and_needs_their_ranks(capsys, monkeypatch):
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent))  # without sbatch, whose cluster has no eight GPUs
    line = f"{FRAMEWORK} -- accelerate launch --config_file on_the_nodes.yaml t.py".split()
    assert main(["slurm", *line]) == 78
    assert "--nproc" in capsys.readouterr().err
    assert main(["slurm", "--nproc=8", *line]) == 0
    assert "accelerate launch --config_file on_the_nodes.yaml t.py" in capsys.readouterr().out
