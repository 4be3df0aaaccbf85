"""The controller's defaults that depend on the scheduler: job retries, and the address to listen on."""

import argparse
import signal

import pytest

from perdure.cli.launch import controller_command
from perdure.cli.launch.controller_command import add_arguments, advertised_address, listen_address, retries_of
from perdure.protocol.settings import Settings

KNOB = "num_job_retries_on_failure"


@pytest.mark.parametrize(
    ("sources", "environ", "retries"),
    [
        ({}, {}, 0),
        ({}, {"SLURM_JOB_ID": "7"}, 2),
        ({KNOB: "perdure.toml"}, {}, 2),
        ({"save": "perdure.toml"}, {}, 0),
    ],
    ids=["by hand", "Slurm", "asked for", "another knob"],
)
def test_job_retries_need_slurm_or_an_explicit_setting(
    sources: dict[str, str], environ: dict[str, str], retries: int
) -> None:
    assert retries_of(Settings(), sources, environ).num_job_retries_on_failure == retries


ONE_NODE = {"SLURM_JOB_NUM_NODES": "1", "SLURMD_NODENAME": "n0"}


@pytest.mark.parametrize(
    ("words", "environ", "address"),
    [
        ("", ONE_NODE, "127.0.0.1"),
        ("", {}, "*"),
        ("", {"SLURM_JOB_NUM_NODES": "1"}, "*"),
        ("", {**ONE_NODE, "SLURM_JOB_NUM_NODES": "2"}, "*"),
        ("", {**ONE_NODE, "SLURM_HET_SIZE": "2"}, "*"),
        *((words, ONE_NODE, "*") for words in ("--host *", "--agents 2", "--port 29400", "--advertise n0")),
    ],
)
def test_the_only_node_of_a_slurm_job_listens_on_loopback(words, environ, address) -> None:
    add_arguments(parser := argparse.ArgumentParser())
    assert listen_address(parser.parse_args(words.split()), Settings(), environ) == address


@pytest.mark.parametrize(
    ("words", "host", "address"),
    [
        ("--master-host=master", "*", "10.0.0.1"),
        ("--master-host=elsewhere", "*", "10.0.0.2"),
        ("", "*", "10.0.0.2"),
        ("--master-host=master --advertise=chosen", "*", "chosen"),
        ("--master-host=master", "127.0.0.1", ""),
    ],
)
def test_the_name_of_the_host_chooses_its_network(words, host, address, monkeypatch):
    addresses = {"master": "10.0.0.1", "n0": "10.0.0.2"}
    monkeypatch.setattr(controller_command, "own_address", lambda name, **_: addresses.get(name, ""))
    add_arguments(parser := argparse.ArgumentParser())
    assert advertised_address(parser.parse_args(words.split()), host, {"SLURMD_NODENAME": "n0"}) == address


def test_a_waiting_controller_survives_sigusr1(capsys):
    before = signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    try:
        controller_command._announce_waiting("another controller")
        signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert "SIGUSR1" in capsys.readouterr().err


def test_refusals_are_found_in_nested_nurseries():
    first, second = ValueError(), OSError()
    assert controller_command._leaves(ExceptionGroup("", [ExceptionGroup("", [first]), second])) == [first, second]
