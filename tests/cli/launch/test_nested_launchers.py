"""A launcher in the command is refused with the line to use."""

import shlex

import pytest

from perdure.cli.launch import nested_launchers
from perdure.cli.main import main

NO_CONFIG = {"HF_HOME": "/nonexistent"}


def refusal(command, nproc=2, nodes=1, gpus=0, framework=None, environ=NO_CONFIG):
    launch = nested_launchers.Launch(["run", "--nproc", str(nproc)], nproc, nodes, gpus, framework)
    try:
        nested_launchers.check(shlex.split(command), launch, environ)
    except nested_launchers.LauncherRefused as error:
        return error
    return None


@pytest.fixture(autouse=True)
def _short_python(monkeypatch):
    monkeypatch.setattr(nested_launchers, "_python", lambda: "python")


@pytest.mark.parametrize(
    ("command", "line"),
    [
        ("torchrun --nproc-per-node 8 --standalone t.py -x 1", "--nproc 8 --standalone -- python t.py -x 1"),
        ("bash -c 'torchrun t.py -x 1'", "--nproc 2 -- python t.py -x 1"),
        ("/opt/bin/ft_launcher t.py 'a b'", "--nproc 2 -- python t.py 'a b'"),
        ("python3 -u -m torch.distributed.run --nproc_per_node=4 -m pkg.t", "--nproc 4 -- python3 -m pkg.t"),
        ("env A=1 accelerate launch --multi_gpu --num_processes 4 t.py", "--nproc 4 -- env A=1 python t.py"),
        ("python -m accelerate.commands.launch --num_processes=2 t.py", "--nproc 2 -- python t.py"),
        ("deepspeed --num_gpus 8 --master_port 1 t.py --deepspeed c", "--nproc 8 -- python t.py --deepspeed c"),
        (
            "trl sft --num_processes 4 --config c",
            "--nproc 4 --framework huggingface -- python -m trl.scripts.sft --config c",
        ),
    ],
)
def test_a_second_launcher_is_refused_with_a_line_that_is_accepted(command, line):
    assert refusal(command).line == f"perdure run {line}"
    assert refusal(line.partition(" -- ")[2]) is None


@pytest.mark.parametrize(
    ("command", "place"),
    [
        ("python -m pkg.train torchrun", {}),
        ("python t.py -m torchrun", {}),
        ("", {}),
        ("trl env", {}),
        ("accelerate launch t.py --num_processes 2", {}),
        ("accelerate launch --num_processes 1 t.py", {"gpus": 8}),
        ("accelerate launch --num_processes 8 t.py", {"nproc": 1}),
        ("accelerate launch --num_processes 16 --num_machines 2 t.py", {"nproc": 1, "nodes": 2}),
        ("deepspeed t.py", {"nproc": 1}),
    ],
)
def test_a_command_that_starts_ranks_once_is_accepted(command, place):
    assert refusal(command, **place) is None


def test_what_makes_accelerate_start_ranks(tmp_path):
    assert refusal("accelerate launch t.py", gpus=2)
    assert refusal("accelerate launch --multi_gpu t.py", nproc=1, nodes=2)
    assert "cannot reach" in str(refusal("accelerate launch t.py", framework="huggingface"))
    (config := tmp_path / "c.yaml").write_text("distributed_type: FSDP\nnum_processes: 4\n")
    error = refusal(f"accelerate launch --config_file {config} --mixed_precision bf16 t.py")
    assert error.line == "ACCELERATE_MIXED_PRECISION=bf16 perdure run --nproc 4 -- python t.py"
    assert "the equivalent of --config_file" in str(error)


@pytest.mark.parametrize("command", ["run", "slurm"])
def test_the_commands_print_the_whole_line(command, capsys):
    long = "x" * 5000
    assert main([command, "--nproc=2", "--save-interval=5", "--save=/s", "--", "deepspeed", "t.py", long]) == 78
    last = capsys.readouterr().err.splitlines()[-1]
    assert last.strip() == f"perdure {command} --nproc=2 --save-interval=5 --save=/s -- python t.py {long}"


def test_a_launcher_that_would_start_perdures_loop_as_its_child_is_refused(tmp_path):
    (tmp_path / "t.py").write_text("from perdure import steps")
    assert refusal(f"accelerate launch {tmp_path}/t.py", nproc=1).line.endswith(f" -- python {tmp_path}/t.py")
