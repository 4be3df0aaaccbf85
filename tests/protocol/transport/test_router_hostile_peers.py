"""Hostile and misconfigured clients are refused and counted without affecting connected agents."""

import os
import pickle
import resource
import socket
import struct
import time
from collections.abc import Awaitable, Callable

import pytest
import trio

from perdure.protocol.messages.codec import MESSAGE_LIMIT
from perdure.protocol.run_files.keys import JobKeys, new_keys
from perdure.protocol.transport import wire
from perdure.protocol.transport.dealer import AgentEvent, AgentSocket
from perdure.protocol.transport.router import AuthenticatedRouter
from perdure.protocol.transport.wire import Connected, Disconnected, HandshakeFailed, Received

KEYS = new_keys()
OTHER_JOB_KEYS = new_keys()


def run(test: Callable[[], Awaitable[None]], within_s: float = 20.0) -> None:
    async def bounded() -> None:
        with trio.fail_after(within_s):
            await test()

    trio.run(bounded)


def make_controller(keys: JobKeys | None = KEYS) -> AuthenticatedRouter:
    return AuthenticatedRouter(keys, host="127.0.0.1", heartbeat_timeout_s=4, expected_agents=10)


def make_agent(keys: JobKeys | None = KEYS) -> AgentSocket:
    return AgentSocket(keys, heartbeat_timeout_s=4)


async def next_event(agent: AgentSocket) -> AgentEvent:
    """Return the next event, which must be the only one in its batch."""
    (event,) = await agent.events()
    return event


async def join(controller: AuthenticatedRouter, agent: AgentSocket) -> bytes:
    """Connect, send a first frame, and return the agent's routing id."""
    await agent.connect(controller.address)
    assert await next_event(agent) == Connected()
    assert agent.send(b"hello")
    assert await controller.events() == [Received(agent.routing_id, b"hello")]
    return agent.routing_id


async def refusals(controller: AuthenticatedRouter, count: int) -> dict[str, int]:
    """Process events until `count` refusals are recorded, and return the counts."""
    while controller.refusals.total() < count:
        with trio.move_on_after(0.01):
            await controller.events()
    return dict(controller.refusals)


GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"NULL".ljust(20, b"\0") + b"\0" + bytes(31)

HOSTILE = {
    "garbage": os.urandom(512),
    "http": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    "pickle": pickle.dumps({"stop": True}) * 20,
    "zeros": bytes(500),
    "plain greeting and 400 MB header": GREETING + b"\x02" + struct.pack(">Q", 400 << 20),
    "half a greeting": GREETING[:11],
    "nothing": b"",
}


async def attack(controller: AuthenticatedRouter, data: bytes) -> None:
    stream = await trio.open_tcp_stream("127.0.0.1", wire.split_address(controller.address)[1])
    async with stream:
        try:
            await stream.send_all(data)
        except trio.BrokenResourceError:
            pass  # the controller is expected to close the connection


@pytest.mark.parametrize("name", HOSTILE)
@pytest.mark.parametrize("keys", [KEYS, None])
def test_invalid_bytes_are_refused_and_counted_without_affecting_agents(name: str, keys: JobKeys | None) -> None:
    async def test() -> None:
        async with make_controller(keys).listening() as controller:
            agent = make_agent(keys)
            async with agent.running():
                peer = await join(controller, agent)
                for _ in range(3):
                    await attack(controller, HOSTILE[name])
                assert sum((await refusals(controller, 3)).values()) >= 3
                assert controller.send(peer, b"still here?")
                assert await next_event(agent) == Received(b"", b"still here?")
                assert agent.send(b"yes")
                assert await controller.events() == [Received(peer, b"yes")]

    run(test)


def test_an_oversized_frame_is_rejected_from_its_header() -> None:
    """The limit also applies after a successful handshake, and the announced size is not allocated."""

    async def test() -> None:
        async with make_controller(None).listening() as controller:
            stream = await trio.open_tcp_stream("127.0.0.1", wire.split_address(controller.address)[1])
            async with stream:
                ready = (
                    b"\x05READY\x0bSocket-Type"
                    + struct.pack(">I", 6)
                    + b"DEALER\x08Identity"
                    + struct.pack(">I", 1)
                    + b"x"
                )
                await stream.send_all(GREETING + b"\x04" + bytes([len(ready)]) + ready)
                answer = b""
                while b"READY" not in answer:
                    answer += await stream.receive_some()
                await stream.send_all(b"\x00\x05hello")
                assert await controller.events() == [Received(b"x", b"hello")]
                before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
                await stream.send_all(b"\x02" + struct.pack(">Q", 400 << 20))
                assert await controller.events() == [Disconnected(b"x")]
                assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 50_000

    run(test)


def test_the_largest_frame_arrives_and_multipart_messages_are_refused() -> None:
    async def test() -> None:
        async with make_controller().listening() as controller:
            agent = make_agent()
            async with agent.running():
                peer = await join(controller, agent)
                assert agent.send(bytes(MESSAGE_LIMIT))
                assert await controller.events() == [Received(peer, bytes(MESSAGE_LIMIT))]
                assert agent._socket.send_nowait([b"two", b"frames"])
                assert agent.send(b"one")
                assert await controller.events() == [Received(peer, b"one")]
                assert controller.refusals == {"malformed message": 1}

    run(test)


@pytest.mark.parametrize(
    ("keys", "reasons"),
    [
        (None, {"invalid handshake", "disconnected during the handshake"}),
        (
            JobKeys(KEYS.server_public, KEYS.server_secret, OTHER_JOB_KEYS.client_public, OTHER_JOB_KEYS.client_secret),
            {"key refused"},
        ),
        (OTHER_JOB_KEYS, {"invalid handshake", "disconnected during the handshake"}),
    ],
    ids=["plain text", "another client key", "the keys of another job"],
)
def test_a_peer_with_the_wrong_keys_cannot_send(keys: JobKeys | None, reasons: set[str]) -> None:
    async def test() -> None:
        async with make_controller().listening() as controller:
            agent = make_agent(keys)
            async with agent.running():
                await agent.connect(controller.address)
                assert isinstance((await agent.events())[0], HandshakeFailed)
                assert agent.send(b"let me in") is False
                counted = await refusals(controller, 1)
                assert counted
                assert set(counted) <= reasons
                assert controller.peers == 0

    run(test)


def test_idle_connections_do_not_block_agents() -> None:
    async def test() -> None:
        async with make_controller().listening() as controller:
            address = ("127.0.0.1", wire.split_address(controller.address)[1])
            silent = [socket.create_connection(address) for _ in range(200)]
            try:
                agent = make_agent()
                async with agent.running():
                    await join(controller, agent)
            finally:
                for connection in silent:
                    connection.close()

    run(test)


async def wait_for_log_lines(controller: AuthenticatedRouter, logged: list[str], lines: int) -> None:
    """Poll until `lines` messages are logged. Logging produces no event to wait for."""
    with trio.fail_after(60):
        while len(logged) < lines:
            with trio.move_on_after(0.05):
                await controller.events()


def test_accepting_pauses_at_the_open_file_limit_and_then_resumes() -> None:
    """Connected agents are unaffected, the process does not spin, and a late agent eventually connects."""
    logged: list[str] = []
    refused_at: list[int] = []

    async def test() -> None:
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        controller = AuthenticatedRouter(
            KEYS,
            host="127.0.0.1",
            heartbeat_timeout_s=60,
            expected_agents=10,
            log=lambda level, text: logged.append(text),
        )
        async with controller.listening(), make_agent().running() as first, make_agent().running() as late:
            await join(controller, first)
            clients = [socket.socket() for _ in range(80)]
            used = len(os.listdir("/proc/self/fd"))
            try:
                resource.setrlimit(resource.RLIMIT_NOFILE, (used + 40, hard))
                for client in clients:
                    client.setblocking(False)
                    client.connect_ex(("127.0.0.1", int(controller.address.rpartition(":")[2])))
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(late.connect, controller.address)
                    await wait_for_log_lines(controller, logged, 1)
                    refused_at.append(controller.refusals.total())
                    for number in range(5):
                        assert first.send(b"%d" % number)
                        assert await controller.events() == [Received(first.routing_id, b"%d" % number)]
                    busy = time.process_time()
                    await trio.sleep(1.0)
                    assert time.process_time() - busy < 0.5
                    assert len(logged) == 1
                    for client in clients:
                        client.close()
                    await wait_for_log_lines(controller, logged, 2)
                    while (await late.events())[-1] != Connected():  # earlier handshakes may have failed
                        pass
                assert late.send(b"hello")
                while Received(late.routing_id, b"hello") not in await controller.events():
                    pass
            finally:
                for client in clients:
                    client.close()
                resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))

    run(test, 60.0)
    assert "open files: new connections must wait until files are closed" in logged[0]
    assert "accepting new connections" in logged[1]
