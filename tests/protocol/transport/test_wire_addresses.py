"""Each startup mistake gives one clear error, and advertised addresses are reachable."""

import resource
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable

import pytest
import trio

from perdure.protocol.run_files.keys import new_keys
from perdure.protocol.transport import router, wire
from perdure.protocol.transport.dealer import AgentSocket
from perdure.protocol.transport.listener import ensure_descriptors
from perdure.protocol.transport.router import AuthenticatedRouter
from perdure.protocol.transport.wire import Connected, WireError

KEYS = new_keys()


def run(test: Callable[[], Awaitable[None]], within_s: float = 8.0) -> None:
    async def bounded() -> None:
        with trio.fail_after(within_s):
            await test()

    trio.run(bounded)


def make_controller(host: str = "127.0.0.1", port: int = 0, advertise: str = "") -> AuthenticatedRouter:
    return AuthenticatedRouter(
        KEYS, host=host, port=port, advertise=advertise, heartbeat_timeout_s=4, expected_agents=10
    )


def fails_to_bind(message: str, host: str = "127.0.0.1", port: int = 0) -> None:
    async def test() -> None:
        with pytest.raises(WireError, match=message):
            await make_controller(host, port).bind()

    run(test)


def test_a_port_in_use_is_an_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        fails_to_bind("the port is already in use; choose another port", port=taken.getsockname()[1])


def test_an_unknown_or_non_local_host_is_an_error() -> None:
    fails_to_bind("'no-such-host.invalid' cannot be resolved", host="no-such-host.invalid")
    fails_to_bind("this host has no such address", host="198.51.100.7")


def test_a_port_out_of_range_is_an_error() -> None:
    for port in (-1, 65_536):
        with pytest.raises(WireError, match=r"0 \(any free port\) to 65535"):
            make_controller(port=port)


@pytest.mark.parametrize(
    "address", ["", "tcp://", "tcp://host", "tcp://host:0", "tcp://host:99999", "udp://host:1", "tcp://:5"]
)
def test_a_malformed_address_is_an_error(address: str) -> None:
    with pytest.raises(WireError, match="tcp://host:port"):
        wire.split_address(address)


def test_an_insufficient_open_file_limit_is_reported_at_startup() -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with pytest.raises(WireError, match=f"allows {hard} open files"):
        ensure_descriptors(hard + 1)


def test_the_soft_limit_of_open_files_is_raised_to_the_hard_one() -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    program = (
        "import resource\n"
        "from perdure.protocol.transport.listener import ensure_descriptors\n"
        "resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))\n"
        "ensure_descriptors(1000)\n"
        "print(resource.getrlimit(resource.RLIMIT_NOFILE)[0])\n"
    )
    assert subprocess.check_output([sys.executable, "-c", program]).strip() == str(hard).encode()


def test_local_address_is_the_source_address_of_the_route() -> None:
    for address, host in (("tcp://127.0.0.1:4242", "127.0.0.1"), ("tcp://[::1]:4242", "::1")):
        assert wire.local_address(address, address) == host
        assert wire.local_address("tcp://localhost:4242", address) == host
    assert wire.is_numeric(wire.host_address())


def test_a_given_name_that_resolves_to_loopback_is_passed_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """Debian's /etc/hosts maps the host's own name to 127.0.1.1, but MASTER_ADDR must work on all hosts."""
    assert wire.local_address("tcp://head-node:4242", "tcp://127.0.1.1:4242") == "head-node"
    found = [(socket.AF_INET, socket.SOCK_DGRAM, 0, "", ("127.0.1.1", 0))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    assert wire.own_address("head-node", keeps_alias=True) == "head-node"
    assert wire.own_address("localhost", keeps_alias=True) == ""


@pytest.mark.parametrize("name", ["", "127.0.1.1", "::1", "0.0.0.0", "198.51.100.7", "x" * 64])
def test_loopback_and_other_hosts_are_not_this_hosts_address(name: str) -> None:
    assert wire.own_address(name) == ""


@pytest.mark.parametrize(("usual", "expected"), [("192.168.1.5", "192.168.1.5"), ("10.0.0.5", "192.168.9.5")])
def test_a_name_with_several_addresses_does_not_lead_to_a_bridge(
    monkeypatch: pytest.MonkeyPatch, usual: str, expected: str
) -> None:
    addresses = ("192.168.9.5", "172.17.0.1", "192.168.1.5")
    found = [(socket.AF_INET, socket.SOCK_DGRAM, 0, "", (address, 0)) for address in addresses]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    monkeypatch.setattr(wire, "_is_own", lambda *_: True)
    monkeypatch.setattr(wire, "host_address", lambda: usual)
    assert wire.own_address("n0") == expected


@pytest.mark.netns
def test_another_hosts_address_is_not_own_where_any_address_can_be_bound() -> None:
    setup = [
        "ip link set lo up",
        "ip link add a0 type veth peer name a1",
        "ip link set a0 up",
        "ip addr add 10.0.0.5/24 dev a0",
        "echo 1 > /proc/sys/net/ipv4/ip_nonlocal_bind",
        'exec "$@"',
    ]
    program = "from perdure.protocol.transport.wire import own_address as own; print(own('10.0.0.5'), own('10.0.0.6'))"
    if subprocess.run(["unshare", "--net", "true"], check=False).returncode:
        pytest.skip("no network namespaces can be made here")
    command = ["unshare", "--net", "sh", "-c", " && ".join(setup), "sh", sys.executable, "-P", "-c", program]
    assert subprocess.check_output(command, text=True).split() == ["10.0.0.5"]


def test_a_host_without_a_default_route_has_the_address_of_an_interface(monkeypatch: pytest.MonkeyPatch) -> None:
    def no_route(*_: object) -> str:
        raise WireError("Network is unreachable")

    monkeypatch.setattr(wire, "_source_address", no_route)
    monkeypatch.setattr(wire, "interface_addresses", lambda: iter(("169.254.95.120", "10.0.0.5", "172.17.0.1")))
    assert wire.host_address() == "10.0.0.5"
    monkeypatch.setattr(wire, "interface_addresses", lambda: iter(()))
    assert wire.host_address() == "127.0.0.1"


@pytest.mark.parametrize(
    ("host", "advertise", "warned"),
    [("head-node", "", True), ("*", "", True), ("*", "head-node", False), ("127.0.0.1", "", False)],
)
def test_a_controller_reachable_only_on_loopback_logs_a_warning(
    monkeypatch: pytest.MonkeyPatch, host: str, advertise: str, warned: bool
) -> None:
    """There is no warning if the user chose the address explicitly."""
    found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.1.1", 0))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    monkeypatch.setattr(router, "host_address", lambda: "127.0.0.1")
    logged: list[str] = []

    async def test() -> None:
        controller = AuthenticatedRouter(
            KEYS,
            host=host,
            advertise=advertise,
            heartbeat_timeout_s=4,
            expected_agents=10,
            log=lambda _, text: logged.append(text),
        )
        async with controller.listening():
            assert ["other machines cannot reach" in text for text in logged] == [True] * warned
            assert any("--" in text for text in logged) == (host == "head-node"), "perdure run has no --host"

    run(test)


def test_a_controller_on_all_addresses_advertises_a_concrete_one() -> None:
    async def test() -> None:
        async with make_controller(host="*").listening() as controller:
            host, port = wire.split_address(controller.address)
            assert wire.is_numeric(host)
            assert host not in ("0.0.0.0", "::")
            for target in (controller.address, f"tcp://127.0.0.1:{port}"):
                agent = AgentSocket(KEYS, heartbeat_timeout_s=4)
                async with agent.running():
                    await agent.connect(target)
                    assert await agent.events() == [Connected()]
        async with make_controller(host="*", advertise="head-node").listening() as controller:
            assert controller.address.startswith("tcp://head-node:")

    run(test)


def test_the_descriptor_table_is_grown_before_agents_connect() -> None:
    program = (
        "from perdure.protocol.transport.listener import ensure_descriptors\n"
        "ensure_descriptors(1000)\n"
        "print(open('/proc/self/status').read().partition('FDSize:')[2].split()[0])\n"
    )
    assert int(subprocess.check_output([sys.executable, "-c", program])) >= 1000
