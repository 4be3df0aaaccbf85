"""A launcher in the command is refused with the line to use."""

import shlex

import pytest

from perdure.cli.launch import nested_launchers
from perdure.cli.main import main


def refusal(command, nproc=2, nodes=1, gpus=0, framework=None):
    launch = nested_launchers.Launch(["run", "--nproc", str(nproc)], nproc, nodes, gpus, framework)
    try:
        nested_launchers.check(shlex.split(command), launch, {})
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
        ("env A=1 deepspeed --num_gpus 4 t.py", "--nproc 4 -- env A=1 python t.py"),
        ("deepspeed --num_gpus 8 --master_port 1 t.py --deepspeed c", "--nproc 8 -- python t.py --deepspeed c"),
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
        ("bash -c 'OMP_NUM_THREADS=8 torchrun t.py'", {"nproc": 1}),
        ("bash -c 'exec torchrun t.py'", {"nproc": 1}),
        ("deepspeed --no_ssh t.py", {"nproc": 1, "nodes": 2}),
        ("deepspeed t.py", {"nproc": 1}),
    ],
)
def test_a_command_that_starts_ranks_once_is_accepted(command, place):
    assert refusal(command, **place) is None


def test_deepspeed_is_refused_on_each_of_several_nodes_and_with_a_framework():
    assert refusal("deepspeed t.py", nproc=1, nodes=2)
    assert "cannot reach" in str(refusal("deepspeed t.py", nproc=1, framework="huggingface"))


@pytest.mark.parametrize("command", ["run", "slurm"])
def test_the_commands_print_the_whole_line(command, capsys):
    long = "x" * 5000
    assert main([command, "--nproc=2", "--save-interval=5", "--save=/s", "--", "deepspeed", "t.py", long]) == 78
    last = capsys.readouterr().err.splitlines()[-1]
    assert last.strip() == f"perdure {command} --nproc=2 --save-interval=5 --save=/s -- python t.py {long}"


def test_a_launcher_that_would_start_perdures_loop_as_its_child_is_refused(tmp_path):
    (tmp_path / "t.py").write_text("from perdure import steps")
    assert refusal(f"deepspeed {tmp_path}/t.py", nproc=1).line.endswith(f" -- python {tmp_path}/t.py")
