"""The checks of a single node."""

import ipaddress
import os
import socket
import sys
from resource import RLIM_INFINITY

import pytest

from perdure.cli.doctor import machine_checks
from perdure.cli.doctor.machine_checks import check_interfaces, check_memory, check_names, check_slurm, facts


@pytest.mark.parametrize(
    ("environ", "is_right"),
    [
        ({}, True),
        ({"NCCL_SOCKET_IFNAME": "ib"}, True),
        ({"NCCL_SOCKET_IFNAME": "en,ib1"}, True),
        ({"NCCL_SOCKET_IFNAME": "^docker,lo"}, True),
        ({"NCCL_SOCKET_IFNAME": "=ib"}, False),
        ({"NCCL_SOCKET_IFNAME": "=ib0"}, True),
        ({"NCCL_SOCKET_IFNAME": "eth"}, False),
        ({"GLOO_SOCKET_IFNAME": "ib0"}, True),
        ({"GLOO_SOCKET_IFNAME": "ib"}, False),
    ],
)
def test_interfaces_named_in_variables_must_exist(environ: dict[str, str], is_right: bool) -> None:
    found = list(check_interfaces(environ, {"lo", "ib0", "ib1"}))
    assert [diagnosis.text for diagnosis in found if "use one of ib0, ib1, lo" not in diagnosis.text] == []
    assert (not found) is is_right


def test_the_shared_memory_of_a_container_is_too_small() -> None:
    blocks = (64 << 20) // 4096
    small = os.statvfs_result((4096, 4096, blocks, blocks, blocks, 0, 0, 0, 0, 255))
    (found,) = check_memory(small, RLIM_INFINITY)
    assert "/dev/shm has only 67.1 MB" in found.text
    large = os.statvfs_result((4096, 4096, blocks << 10, 0, 0, 0, 0, 0, 0, 255))
    assert list(check_memory(large, RLIM_INFINITY)) == []


def test_facts_include_versions_and_communication_variables() -> None:
    found = facts({"NCCL_DEBUG": "WARN", "HOME": "/", "SLURM_NODEID": "3"})
    assert {"perdure", "Python", "torch", "Linux", "NCCL_DEBUG"} <= found.keys()
    assert not {"HOME", "SLURM_NODEID"} & found.keys()


def test_slurm_is_needed_in_a_step_only() -> None:
    nowhere = {"PATH": "/nowhere"}
    assert list(check_slurm(nowhere)) == []
    (found,) = check_slurm({**nowhere, "SLURM_STEP_ID": "0"})
    assert "squeue, scancel, scontrol not found on this node" in found.text


def test_reverse_dns_uses_an_ipv6_address_like_torch(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[str] = []
    monkeypatch.setattr(socket, "getnameinfo", lambda address, flags: asked.append(address[0]))
    assert list(check_names()) == []
    assert [ipaddress.ip_address(each).version for each in asked] == [6]


@pytest.mark.parametrize("module", ["x86_64 Kernel Module", "Open Kernel Module for x86_64"])
@pytest.mark.parametrize("version", ["570.86.15", "550.120"])
def test_the_version_of_either_kernel_module_is_read(tmp_path, monkeypatch, module, version):
    driver = tmp_path / "version"
    driver.write_text(f"NVRM version: NVIDIA UNIX {module}  {version}  Release Build\nGCC version:  gcc 12.3.0\n")
    monkeypatch.setattr(machine_checks, "DRIVER", driver)
    assert machine_checks.facts({})["the NVIDIA driver"] == version


def test_a_missing_cryptography_is_named(monkeypatch):
    assert list(machine_checks.check_tls()) == []
    monkeypatch.setitem(sys.modules, "cryptography", None)
    (diagnosis,) = machine_checks.check_tls()
    assert diagnosis.is_error
    assert "pip install 'cryptography" in diagnosis.text
