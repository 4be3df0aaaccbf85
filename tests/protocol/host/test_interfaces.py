"""Interface addresses, tested in a private network namespace."""

import errno
import socket
import subprocess
import sys

import pytest

from perdure.protocol.host.interfaces import interface_addresses

LINKS = """
ip link set lo up
ip link add private type veth peer name bare
ip link add off type veth peer name unused
ip addr add 10.9.1.1/24 dev off
ip addr add 10.9.2.1/24 dev private
ip link set private up
ip link set bare up
ip addr add fd00:9::1/64 dev private nodad || true
exec "$@"
"""


@pytest.mark.netns
def test_only_externally_reachable_addresses_are_listed() -> None:
    """Loopback, down and link-local-only interfaces are skipped. The namespace has no default route."""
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


def test_a_sandbox_without_netlink_has_no_ipv4_address(monkeypatch) -> None:
    def refuse():
        raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")

    monkeypatch.setattr(socket, "if_nameindex", refuse)
    assert all(":" in address for address in interface_addresses())
