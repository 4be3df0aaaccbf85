"""The controller's socket: one ROUTER for all agents.

* Every TCP connection is encrypted and authenticated (CURVE) unless `keys` is None, which means plain text.
* A newer connection of a peer replaces its older one. After a network cut an agent's end notices and reconnects while
  ours still looks alive; without this rule libzmq would ignore the new connection silently, for as long as the old one
  lasts. Only holders of the job's key can connect, and only the agent knows its random routing id, so nobody else can
  replace it.
* Sending never waits: the sender learns at once that a peer is gone or its queue is full.
* At the limit of open files nobody is accepted until some are closed (see `listener`).
"""

import errno
import resource
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager

import trio
import zmq

from ..keys import JobKeys
from . import connections
from .admission import DOMAIN, Admission
from .connections import RouterConnections
from .listener import EXHAUSTED, Listener, ensure_descriptors
from .monitored_socket import BATCH, MonitoredSocket
from .wire import (
    Disconnected,
    Received,
    WireError,
    host_address,
    is_loopback,
    parse_monitor_event,
    probe_peers,
    resolve,
    split_address,
    tcp_address,
)

BACKLOG = 4096
"""Connections that the kernel holds for us; a whole job may connect at once."""
SPARE_DESCRIPTORS = 200
"""Open files beside the agents' connections: journal, logs, libzmq's own."""

_WILDCARDS = ("*", "0.0.0.0", "::")
_MALFORMED = "not one frame"
_DESCRIPTOR = int(zmq.SRCFD)

ControllerEvent = Received | Disconnected


class AuthenticatedRouter(MonitoredSocket[ControllerEvent]):
    """The controller's socket: inside `async with router.listening():`, `events()` and `send()`."""

    def __init__(
        self,
        keys: JobKeys | None,
        *,
        host: str = "*",
        port: int = 0,
        advertise: str = "",
        heartbeat_timeout_s: float,
        expected_agents: int,
        told: Callable[[str, str], None] = lambda level, text: None,
    ) -> None:
        """
        keys: of the job; None for plain text
        host: the address to listen on; `*` for all
        port: the TCP port to listen on; 0 for any free one
        advertise: the name or address under which agents reach this host; empty for the one found here
        heartbeat_timeout_s: see `probe_peers`
        expected_agents: for so many connections there must be open files, else WireError
        told: gets level and text of a line for the log
        """
        if not 0 <= port < 65_536:
            raise WireError(f"port {port}: it must be from 0 (any free port) to 65535")
        ensure_descriptors(expected_agents + SPARE_DESCRIPTORS)
        super().__init__(zmq.ROUTER)
        self.address = ""
        """Where agents connect, once bound: `tcp://host:port` with the real port."""
        self._host, self._port, self._advertise = host, port, advertise
        self._admission: Admission | None = None
        self._connections = RouterConnections()
        self._told = told
        self._listener: Listener | None = None
        self._exhausted = trio.Event()
        raw = self._socket.raw
        probe_peers(raw, heartbeat_timeout_s)
        raw.setsockopt(zmq.ROUTER_MANDATORY, 1)
        raw.setsockopt(zmq.ROUTER_HANDOVER, 1)
        if keys is not None:
            self._admission = Admission(self._context, keys.client_public)
            raw.setsockopt(zmq.CURVE_SERVER, 1)
            raw.setsockopt(zmq.CURVE_SECRETKEY, keys.server_secret.encode())
            raw.setsockopt(zmq.ZAP_DOMAIN, DOMAIN)

    @property
    def peers(self) -> int:
        """Peers that have spoken and are connected."""
        return len(self._connections)

    @property
    def refusals(self) -> Counter[str]:
        """How many connections and frames were turned away so far, by reason."""
        return self._connections.refusals

    async def bind(self) -> None:
        """Listen. Every way in which this can fail is a `WireError`."""
        try:
            host = "" if self._host in _WILDCARDS else await resolve(self._host)
            self._bind(host)
        except BaseException:
            await self.close()
            raise
        _, port = split_address(self._socket.raw.getsockopt_string(zmq.LAST_ENDPOINT))
        reached = host or self._advertise or host_address()
        self.address = tcp_address(self._advertise or (self._host if host else reached), port)
        if is_loopback(reached) and reached not in (self._host, self._advertise):
            why = f"{self._host!r} means {reached} on this host"
            fix = "give one that they reach (--host, --advertise)"
            self._told("warning", f"no other machine reaches this address: {why}; {fix}")

    @asynccontextmanager
    async def listening(self) -> AsyncGenerator["AuthenticatedRouter"]:
        """`bind`, then `running`."""
        await self.bind()
        async with self.running():
            yield self

    def send(self, peer: bytes, frame: bytes) -> bool:
        """True if libzmq has taken the frame; False if the peer's queue is full.

        Raises `UnknownPeer` (a LookupError) if it is not connected. Right after the end of a connection libzmq may
        still take frames, and drops them.
        """
        return self._socket.send_nowait((peer, frame))

    async def close(self) -> None:
        if self._admission is not None:
            self._admission.close()
        await super().close()
        if self._listener is not None:
            self._listener.close()

    def _tasks(self) -> Sequence[Callable[[], Awaitable[None]]]:
        admission = [] if self._admission is None else [self._admission.run]
        return [self._watch_monitor, self._watch_limit, *admission]

    def _bind(self, host: str) -> None:
        self._start_monitor(connections.EVENTS)
        try:
            self._listener = Listener(host, self._port, BACKLOG)
            self._socket.raw.setsockopt(zmq.USE_FD, self._listener.descriptor())
            self._socket.raw.bind(self._listener.address)
        except (zmq.ZMQError, OSError) as error:
            raise WireError(self._explained(error)) from error

    def _explained(self, error: zmq.ZMQError | OSError) -> str:
        where = f"cannot listen on port {self._port} of {self._host!r}"
        if error.errno == errno.EADDRINUSE:
            return f"{where}: another program has it; choose another port, or 0 for any free one"
        if error.errno == errno.EACCES:
            return f"{where}: not permitted; choose a port above 1023, or 0 for any free one"
        if error.errno in (errno.EADDRNOTAVAIL, errno.ENODEV):
            return f"{where}: this host has no such address; give one of its own, or '*' for all"
        return f"{where}: {error.strerror}"

    async def _watch_limit(self) -> None:
        """Accept nobody while there is no descriptor for another connection; agents try again meanwhile."""
        while self._listener is not None:
            await self._exhausted.wait()
            limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
            pausing = await self._listener.pause()
            how = "nobody is accepted until some are closed" if pausing else "accepting is tried again and again"
            self._told("error", f"at the limit of {limit} open files: {how}; raise it (ulimit -Hn, LimitNOFILE=)")
            self._socket.wake()
            await self._listener.wait_for_room()
            while self._hear():  # reports of connections that were refused before the pause
                await trio.lowlevel.checkpoint()
            self._exhausted = trio.Event()
            self._told("warning", "files can be opened again: connections are accepted")
            self._socket.wake()

    def _hear(self) -> int:
        # All reports; only a part at the limit of open files, where they come faster than they can be taken.
        count = 0
        while True:
            messages = self._monitor.recv_nowait(BATCH)
            count += len(messages)
            for message in messages:
                event = parse_monitor_event(message)
                self._connections.hear(event)
                if event.kind == zmq.EVENT_ACCEPT_FAILED and event.value in EXHAUSTED:
                    self._exhausted.set()
            if len(messages) < BATCH or self._exhausted.is_set():
                return count

    def _collect(self) -> list[ControllerEvent]:
        batch: list[ControllerEvent] = []
        while not batch:
            # The order of these steps is what makes the events exact; see `connections`.
            self._hear()
            ended = self._connections.ended
            messages = self._socket.recv_frames_nowait(BATCH)
            if not messages and not ended:
                break
            self._hear()
            batch += filter(None, map(self._received, messages))
            if len(messages) < BATCH:
                batch.extend(Disconnected(peer) for peer in self._connections.take_ended(ended))
                if not self._connections.ended:
                    break
        return batch

    def _received(self, frames: list[zmq.Frame]) -> Received | None:
        peer = frames[0].bytes
        try:
            self._connections.spoke(peer, int(frames[-1].get(_DESCRIPTOR)))
        except zmq.ZMQError:
            self._connections.refuse(_MALFORMED)  # ZMTP 1, which plain text lets in, has no such property
            return None
        if len(frames) != 2:
            self._connections.refuse(_MALFORMED)
            return None
        return Received(peer, frames[1].bytes)
