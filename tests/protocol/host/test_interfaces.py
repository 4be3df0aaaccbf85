"""Interface addresses, tested in a private network namespace."""

import errno
import subprocess
import sys

import psutil
import pytest

from perdure.protocol.host.interfaces import address_of_interface, interface_addresses

LINKS = """
ip link set lo up
ip link add private type veth peer name bare
ip link add off type veth peer name unused
ip addr add 10.9.1.1/24 dev off
ip addr add 10.9.2.1/24 dev private
ip addr add 10.9.2.2/24 dev private
ip addr add fd00:8::1/64 dev off nodad || true
ip link set private up
ip link set bare up
ip addr add fd00:9::1/64 dev private nodad || true
exec "$@"
"""


@pytest.mark.netns
def test_only_externally_reachable_addresses_are_listed() -> None:
    """Loopback, down interfaces, link-local and secondary addresses are skipped. The namespace has no default route."""
    if subprocess.run(["unshare", "--net", "true"], check=False).returncode:
        pytest.skip("cannot create network namespaces")
    program = (
        "from perdure.protocol.host.interfaces import interface_addresses as found; print(*found())\n"
        "from perdure.protocol.transport.wire import host_address; print(host_address())"
    )
    command = ["unshare", "--net", "sh", "-ec", LINKS, "sh", sys.executable, "-c", program]
    addresses, chosen = subprocess.check_output(command, text=True).splitlines()
    assert addresses in ("10.9.2.1 fd00:9::1", "10.9.2.1"), "the IPv6 address is missing if IPv6 is disabled"
    assert chosen == "10.9.2.1"


def refuse():
    raise OSError(errno.EPERM, "Operation not permitted")


def test_a_sandbox_without_netlink_has_no_address(monkeypatch) -> None:
    monkeypatch.setattr(psutil, "net_if_addrs", refuse)
    assert list(interface_addresses()) == []


def test_a_driver_that_hides_its_speed_hides_no_address(monkeypatch) -> None:
    monkeypatch.setattr(psutil, "net_if_stats", refuse)
    assert address_of_interface("lo") == "127.0.0.1"
