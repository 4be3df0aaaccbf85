"""Translating torchrun and ft_launcher command lines."""

import argparse
import socket
import sys
from pathlib import Path

import pytest

from perdure.cli import configuration
from perdure.cli.launch import run_command, torchrun_options
from perdure.cli.main import build_parsers, main
from perdure.cli.options import Parser
from perdure.protocol.config.knobs import OFF
from perdure.protocol.config.rules import ConfigurationError
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.settings import Settings


def parse(line: str, **environ: str) -> argparse.Namespace:
    parser = Parser()
    run_command.add_arguments(parser)
    args = parser.parse_args(line.split())
    args.notes = torchrun_options.apply(args, environ) + torchrun_options.apply_settings(args, environ)
    return args


def settings_of(line: str, folder: Path) -> Settings:
    return configuration.load(parse(line), {}, folder).settings


@pytest.mark.parametrize(
    ("line", "nproc", "agents", "job"),
    [
        ("--nproc-per-node=8 train.py", 8, None, None),
        ("--nnodes=2 --nproc_per_node 4 --rdzv_id=100 --rdzv_backend=c10d --rdzv_endpoint=h:29400 t.py", 4, 2, "100"),
        ("--standalone --nnodes=1 --nproc-per-node=3 t.py", 3, 1, None),
        ("--nproc 2 --agents 3 -- python t.py --nnodes 7", 2, 3, None),
    ],
)
def test_the_size_and_the_name_of_a_job(line: str, nproc: int, agents: int | None, job: str | None) -> None:
    args = parse(line)
    assert (args.nproc, args.agents, args.job) == (nproc, agents, job)


def test_the_controller_credits_each_setting_to_what_the_user_wrote(tmp_path: Path, monkeypatch) -> None:
    agents = []
    monkeypatch.setattr(run_command, "run_agent", lambda options: agents.append(options) or 0)
    monkeypatch.setattr(run_command.early_signals, "hold", lambda: None)
    monkeypatch.chdir(tmp_path)
    Path("ft.yaml").write_text("fault_tolerance: {rank_heartbeat_timeout: 77}")
    line = "run --nproc 2 --ft-segment 1 --ft-cfg-path ft.yaml --max-restarts 3 --num-in-job-restarts 4 -- true"
    assert main(line.split()) == 0
    words = agents[0].controller[len(run_command.PERDURE) :]
    chosen = configuration.load(build_parsers("controller")[0].parse_args(words), {}, tmp_path)
    assert chosen.settings == agents[0].settings
    assert chosen.sources == {
        "segment_size": "--ft-segment",
        "world_size_multiple_of": "--ft-segment",
        "rank_heartbeat_timeout": "ft.yaml: rank_heartbeat_timeout",
        "num_in_job_restarts": "--num-in-job-restarts",
    }


def test_timeout_and_restart_options_map_to_settings(tmp_path: Path) -> None:
    line = "--max-restarts=3 --ft-rank_section_timeouts=setup:180,step:30 --ft-rank-heartbeat-timeout null t.py"
    settings = settings_of(line, tmp_path)
    assert settings.num_in_job_restarts == 3
    assert settings.rank_section_timeouts.startswith("setup=180,step=30")
    assert settings.rank_heartbeat_timeout == OFF


@pytest.mark.parametrize(
    ("line", "sizes"),
    [("--nnodes=1:4", (1, 4)), ("--nnodes=3", (3, 3)), ("--agents 3", (0, 3)), ("--nnodes=3 --agents 2", (2, 2))],
)
def test_the_fewest_and_the_most_nodes(line: str, sizes: tuple[int, int]) -> None:
    args = parse(f"{line} t.py")
    assert (torchrun_options.min_agents(args), args.agents) == sizes


KUBEFLOW = {
    "PET_NNODES": "2",
    "PET_NPROC_PER_NODE": "4",
    "PET_NODE_RANK": "1",
    "PET_MASTER_ADDR": "job-node-0-0.job",
    "PET_MASTER_PORT": "29500",
}


def test_pet_variables_are_the_defaults_of_the_options() -> None:
    args = parse("t.py", **KUBEFLOW)
    assert (args.agents, args.nproc, args.node_rank, args.endpoint) == (2, 4, 1, "job-node-0-0.job")
    assert "PET_NNODES=2" in args.notes[0]
    args = parse("--nnodes=3 --nproc 2 --node_rank=0 t.py", **KUBEFLOW)
    assert (args.agents, args.nproc, args.node_rank) == (3, 2, 0)
    assert parse("t", PET_MODULE="1").module
    assert not parse("t", PET_MODULE="0").module
    assert parse("--nnodes=1 t.py", PET_STANDALONE="1", **KUBEFLOW).agents == 1


@pytest.mark.parametrize("line", ["--standalone", "--agents=1", "--nnodes=1"])
def test_a_node_of_a_larger_job_never_trains_alone(line, monkeypatch, tmp_path, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(run_command, "run_agent", pytest.fail)
    for name, value in KUBEFLOW.items():
        monkeypatch.setenv(name, value)
    assert main(["run", line, "t.py"]) == ExitCode.USAGE
    assert "would train alone" in capsys.readouterr().err


def test_an_address_without_keys_is_explained_at_once():
    line = "--nnodes=2 --master-addr=node0 --master-port=6000 t.py"
    assert parse(line).notes[0] == torchrun_options.WITHOUT_KEYS
    assert parse(line, PERDURE_KEYS="set").notes == parse("--master-addr=node0 t.py").notes == []


def test_the_fix_for_a_mapped_option_can_be_pasted(tmp_path):
    with pytest.raises(ConfigurationError, match="write --num-in-job-restarts=off instead"):
        parse("--max-restarts=-1 t.py")
    assert settings_of("--num-in-job-restarts=off t.py", tmp_path).num_in_job_restarts is None


def test_a_bad_pet_variable_is_named_unless_the_command_line_overrides_it() -> None:
    with pytest.raises(ConfigurationError, match=r"(?s)PET_NNODES=two.*PET_STANDALONE=yes"):
        parse("t.py", PET_NNODES="two", PET_STANDALONE="yes")
    assert parse("--nnodes=2 t.py", PET_NNODES="two").agents == 2


def test_the_timeouts_of_the_rendezvous(tmp_path: Path) -> None:
    chosen = settings_of("--nnodes=1:4 --rdzv-conf=last_call_timeout=5,join_timeout=60 t.py", tmp_path)
    assert (chosen.elastic_wait, chosen.forming_timeout) == (5.0, 60.0)


@pytest.mark.parametrize("line", ["--nnodes=4:1 t", "--nproc=some t", "--rdzv-conf=is_host t", "--max-restarts=many t"])
def test_unsupported_values_are_refused(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        parse(line)
    assert caught.value.code == 78
    assert line.partition("=")[0] in capsys.readouterr().err


@pytest.mark.parametrize(
    ("line", "first"),
    [
        ("--node-rank=0 --rdzv-endpoint=elsewhere:1 t.py", True),
        ("--node-rank=1 --master-addr=localhost t.py", False),
        (f"--rdzv-endpoint={socket.gethostname()}:29400 t.py", True),
        ("--rdzv-endpoint=192.0.2.7:29400 t.py", False),
        ("t.py", False),
        ("--rdzv-conf=is_host=1 --rdzv-endpoint=192.0.2.7 t.py", True),
    ],
)
def test_one_machine_starts_the_controller(line: str, first: bool) -> None:
    assert torchrun_options.leads(parse(line)) is first


def test_a_script_is_run_by_python_and_a_command_is_left_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("")
    own = tmp_path / "own.py"
    own.write_text("#!/usr/bin/env python\n")
    own.chmod(0o700)
    for name, text in {"bare.py": "", "tool": "#!/bin/sh", "pkg/__main__.py": "", "run.sh": "", "train": ""}.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o700)
    python = [sys.executable, "-u"]
    lines = {
        "train.py --lr 3": [*python, "train.py", "--lr", "3"],
        "--nproc 2 -m pkg.train -x": [*python, "-m", "pkg.train", "-x"],
        "-- python train.py": ["python", "train.py"],
        "./own.py": ["./own.py"],
        "--no-python train.py": ["train.py"],
        "--nproc-per-node=2 ./own.py": [*python, "./own.py"],
        "--nproc-per-node=2 -- ./own.py": ["./own.py"],
        "--nproc-per-node=2 python train.py": ["python", "train.py"],
        "--nproc-per-node=2 ./tool": ["./tool"],
        "./bare.py": [*python, "./bare.py"],
        "./run.sh": ["./run.sh"],
        "train -- x": [*python, "train", "--", "x"],
        "pkg": [*python, "pkg"],
        "--run-path --no-python ./own.py": [*python, "./own.py"],
    }
    assert {line: torchrun_options.command_of(parse(line), {}) for line in lines} == lines
    assert torchrun_options.command_of(parse("train.py"), {"PYTHON_EXEC": "py"}) == ["py", "-u", "train.py"]


@pytest.mark.parametrize(("chosen", "count"), [(None, 2), ("1", 1), ("0,1,2", 2), ("", 0), ("1,-1,0", 1)])
def test_the_gpus_that_ranks_can_see(chosen: str | None, count: int) -> None:
    environ = {} if chosen is None else {"CUDA_VISIBLE_DEVICES": chosen}
    assert torchrun_options.visible_gpus(environ, ["null", "nvidia0", "nvidia1", "nvidiactl"]) == count
