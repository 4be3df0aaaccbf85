"""Addresses, keys and the defaults that depend on the cluster."""

import os

import pytest

from perdure.cli.launch import cluster_defaults, joining, torchrun_options
from perdure.cli.main import build_parsers, main
from perdure.protocol.config.rules import ConfigurationError
from perdure.protocol.run_files.keys import KeysError, keys_from_environment, new_keys
from perdure.protocol.settings import Settings

KEYS = {"PERDURE_KEYS": new_keys().text()}
POD = {"KUBERNETES_SERVICE_HOST": "127.0.0.1"}
SLURM = {"SLURM_JOB_ID": "7"}


def plan(line, environ):
    args = build_parsers("run")[0].parse_args(["run", *line.split(), "t.py"])
    torchrun_options.apply(args, environ)
    return joining.plan(args, environ, alone=(args.agents or 1) == 1), args


@pytest.mark.parametrize(
    ("line", "address"),
    [
        ("--nnodes=2 --rdzv-endpoint=a.b", "tcp://a.b:29400"),
        ("--nnodes=2 --rdzv-endpoint=[fd00::1]:7 --master-addr=other", "tcp://[fd00::1]:7"),
        ("--nnodes=2 --master_addr=fd00::1", "tcp://[fd00::1]:29500"),
        ("--nnodes=2 --master_addr=h --master_port=6000", "tcp://h:6000"),
        ("--controller=tcp://h:9", "tcp://h:9"),
        ("--nnodes=1 --rdzv-endpoint=localhost:0", ""),
        ("--nnodes=2", ""),
    ],
)
def test_an_address_and_keys_select_joining_by_address(line, address):
    assert plan(line, KEYS)[0].dialled(leads=False) == address


def test_an_address_without_keys_only_names_the_job():
    way, args = plan("--nnodes=2 --master-addr=h", {})
    assert (way.address, way.controller_options(), args.job) == (None, ["--master-host=h"], "h-29500")
    assert (way.is_unnamed, plan("--nnodes=2 --master-addr=h --rdzv-id=7", {})[0].is_unnamed) == (True, False)
    assert plan("--nnodes=2 --node-rank=1", {})[1].job == "127.0.0.1-29500"
    assert plan("--nnodes=2 --master-addr=h", SLURM)[1].job is None


def test_nodes_agree_on_the_job_however_they_spell_the_address_but_two_addresses_share_no_directory():
    first, second = (plan(f"--nnodes=2 --master-addr={host}", KEYS)[1] for host in ("localhost", "h"))
    assert first.job == second.job
    assert first.run_dir != second.run_dir
    assert plan("--nnodes=2 --master-addr=h --rdzv-id=mine", KEYS)[1].job == "mine"


@pytest.mark.parametrize(
    ("line", "environ", "text"),
    [
        ("--controller=h:1", {}, "perdure keys"),
        ("--controller=h:1 --plain-text", KEYS, "leave out one"),
        ("--nnodes=2 --plain-text", {}, "add --rdzv-endpoint"),
        ("--nnodes=2 --rdzv-endpoint=h:0", KEYS, "fixed port"),
        ("--controller=h:70000", KEYS, "from 1 to 65535"),
        ("--controller=http://h/", KEYS, "HOST:PORT"),
        ("--controller=h", {"PERDURE_KEYS": "é"}, "neither JSON nor base64"),
    ],
)
def test_refusals(line, environ, text):
    with pytest.raises(ConfigurationError, match=text):
        plan(line, environ)


def test_perdure_keys_prints_keys_or_writes_a_private_file_once(tmp_path, capsys):
    assert main(["keys"]) == 0
    printed = keys_from_environment({"PERDURE_KEYS": capsys.readouterr().out})
    file, link = tmp_path / "keys", tmp_path / "link"
    assert [main(["keys", str(file)]), main(["keys", str(file)])] == [0, 78]
    assert file.stat().st_mode & 0o777 == 0o600
    link.symlink_to(file)
    file.chmod(0o440)  # as in a Secret volume
    assert keys_from_environment({"PERDURE_KEYS_FILE": str(link)}) not in (None, printed)
    with pytest.raises(KeysError, match="unset one"):
        keys_from_environment({"PERDURE_KEYS_FILE": str(file), **KEYS})
    file.chmod(0o644)
    os.mkfifo(tmp_path / "fifo")
    for name, text in (("keys", "chmod 600"), ("fifo", "not a regular file"), ("missing", "No such file")):
        with pytest.raises(KeysError, match=text):
            keys_from_environment({"PERDURE_KEYS_FILE": str(tmp_path / name)})


@pytest.mark.parametrize(
    ("environ", "nnodes", "evictable", "wait"),
    [
        ({}, None, False, 30),
        ({}, (2, 2), False, 30),
        ({}, (1, 2), True, 30),
        (POD, (2, 2), True, 600),
        (POD | SLURM, (1, 2), False, "auto"),
        (SLURM | {"SLURM_JOB_NUM_NODES": "2"}, (1, 2), False, "auto"),
        (SLURM | {"SLURM_JOB_NUM_NODES": "1"}, (1, 2), True, "auto"),
        (SLURM | {"SLURM_JOB_NUM_NODES": "1", "SLURM_ARRAY_JOB_ID": "7"}, (1, 2), True, 600),
    ],
)
def test_the_defaults_depend_on_the_cluster(environ, nnodes, evictable, wait):
    def timeout(settings, alone):
        return cluster_defaults.with_replacement_timeout(
            settings, environ, agents=1 if alone else 2
        ).replacement_timeout

    assert cluster_defaults.is_evictable(environ, nnodes) == evictable
    assert (timeout(Settings(), False), timeout(Settings(), True)) == (wait, "auto")
    assert timeout(Settings(replacement_timeout=5.0), False) == 5
