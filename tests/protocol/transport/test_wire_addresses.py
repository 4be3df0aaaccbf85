"""Mistakes at the start are one clear error each; addresses that are told to others can be reached."""

import resource
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable

import pytest
import trio

from perdure.protocol.keys import new_keys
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


def a_controller(host: str = "127.0.0.1", port: int = 0, advertise: str = "") -> AuthenticatedRouter:
    return AuthenticatedRouter(
        KEYS, host=host, port=port, advertise=advertise, heartbeat_timeout_s=4, expected_agents=10
    )


def fails_to_bind(message: str, host: str = "127.0.0.1", port: int = 0) -> None:
    async def test() -> None:
        with pytest.raises(WireError, match=message):
            await a_controller(host, port).bind()

    run(test)


def test_a_port_taken() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        fails_to_bind("another program has it; choose another port", port=taken.getsockname()[1])


def test_a_host_that_is_unknown_or_elsewhere() -> None:
    fails_to_bind("'no-such-host.invalid' cannot be resolved", host="no-such-host.invalid")
    fails_to_bind("this host has no such address", host="198.51.100.7")


def test_a_port_that_is_none() -> None:
    for port in (-1, 65_536):
        with pytest.raises(WireError, match=r"0 \(any free port\) to 65535"):
            a_controller(port=port)


@pytest.mark.parametrize(
    "address", ["", "tcp://", "tcp://host", "tcp://host:0", "tcp://host:99999", "udp://host:1", "tcp://:5"]
)
def test_an_address_that_is_none(address: str) -> None:
    with pytest.raises(WireError, match="tcp://host:port"):
        wire.split_address(address)


def test_too_few_open_files_is_said_before_anything_starts() -> None:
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


def test_where_a_host_is_reached_from() -> None:
    for address, host in (("tcp://127.0.0.1:4242", "127.0.0.1"), ("tcp://[::1]:4242", "::1")):
        assert wire.local_address(address, address) == host
        assert wire.local_address("tcp://localhost:4242", address) == host
    assert wire.is_numeric(wire.host_address())


def test_a_name_that_is_loopback_here_is_another_address_elsewhere(monkeypatch: pytest.MonkeyPatch) -> None:
    """Debian's /etc/hosts gives a host's own name 127.0.1.1. MASTER_ADDR is for all hosts."""
    monkeypatch.setattr(wire, "host_address", lambda: "10.0.0.5")
    assert wire.local_address("tcp://head-node:4242", "tcp://127.0.1.1:4242") == "10.0.0.5"


def test_a_host_without_a_default_route_has_the_address_of_an_interface(monkeypatch: pytest.MonkeyPatch) -> None:
    def no_route(*_: object) -> str:
        raise WireError("Network is unreachable")

    monkeypatch.setattr(wire, "_source_towards", no_route)
    monkeypatch.setattr(wire, "interface_addresses", lambda: iter(("10.0.0.5", "172.17.0.1")))
    assert wire.host_address() == "10.0.0.5"
    monkeypatch.setattr(wire, "interface_addresses", lambda: iter(()))
    assert wire.host_address() == "127.0.0.1"


@pytest.mark.parametrize(
    ("host", "advertise", "warned"),
    [("head-node", "", True), ("*", "", True), ("*", "head-node", False), ("127.0.0.1", "", False)],
)
def test_a_controller_that_only_its_own_host_reaches_says_so(
    monkeypatch: pytest.MonkeyPatch, host: str, advertise: str, warned: bool
) -> None:
    """Unless it was given that address."""
    found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.1.1", 0))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    monkeypatch.setattr(router, "host_address", lambda: "127.0.0.1")
    said: list[str] = []

    async def test() -> None:
        controller = AuthenticatedRouter(
            KEYS,
            host=host,
            advertise=advertise,
            heartbeat_timeout_s=4,
            expected_agents=10,
            told=lambda _, text: said.append(text),
        )
        async with controller.listening():
            assert ["no other machine reaches" in text for text in said] == [True] * warned

    run(test)


def test_a_controller_on_all_addresses_tells_a_real_one() -> None:
    async def test() -> None:
        async with a_controller(host="*").listening() as controller:
            host, port = wire.split_address(controller.address)
            assert wire.is_numeric(host)
            assert host not in ("0.0.0.0", "::")
            for target in (controller.address, f"tcp://127.0.0.1:{port}"):
                agent = AgentSocket(KEYS, heartbeat_timeout_s=4)
                async with agent.running():
                    await agent.connect(target)
                    assert await agent.events() == [Connected()]
        async with a_controller(host="*", advertise="head-node").listening() as controller:
            assert controller.address.startswith("tcp://head-node:")

    run(test)


def test_the_table_of_open_files_has_its_size_before_agents_come() -> None:
    program = (
        "from perdure.protocol.transport.listener import ensure_descriptors\n"
        "ensure_descriptors(1000)\n"
        "print(open('/proc/self/status').read().partition('FDSize:')[2].split()[0])\n"
    )
    assert int(subprocess.check_output([sys.executable, "-c", program])) >= 1000
