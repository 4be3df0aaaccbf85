"""The controller's ROUTER socket, shared by all agents.

* Every TCP connection is encrypted and authenticated with CURVE, unless `keys` is None.
* A peer's new connection replaces its old one. After a network outage an agent may reconnect while the old connection
  still looks alive here, and by default libzmq would silently ignore the new one until the old one closes. Other
  clients cannot take over a connection: that needs both the job's key and the agent's random routing id.
* Sending never blocks. The caller learns immediately that a peer is disconnected or that its queue is full.
* At the open-file limit, no connections are accepted until descriptors are free again (see `listener`).
"""

import errno
import resource
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

import trio
import zmq
from zmq.utils import z85

from ..host.notes import Note
from ..run_files.keys import JobKeys
from . import connections
from .connections import RouterConnections
from .listener import EXHAUSTED, Listener, ensure_descriptors
from .monitored_socket import BATCH, MonitoredSocket
from .trio_socket import Socket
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
"""Size of the listen backlog. All agents of a job may connect at once."""
SPARE_DESCRIPTORS = 200
"""Descriptors needed in addition to the agents' connections, for the journal, the logs and libzmq."""

_WILDCARDS = ("*", "0.0.0.0", "::")
_MALFORMED = "malformed message"
_DESCRIPTOR = int(zmq.SRCFD)

ControllerEvent = Received | Disconnected

_ADDRESS = "inproc://zeromq.zap.01"
DOMAIN = b"perdure"


class Admission:
    """Admits only ZeroMQ clients that have the job's key (ZAP). Create it before binding the first CURVE socket.

    For every CURVE handshake, libzmq sends an authentication request over an inproc socket. Only the job's client key
    is accepted, regardless of the peer's address or routing id.
    """

    def __init__(self, context: "zmq.Context[Any]", client_public: str) -> None:
        self._key = z85.decode(client_public.encode())
        self._socket = Socket(context, zmq.REP)
        self._socket.raw.bind(_ADDRESS)

    async def run(self) -> None:
        while True:
            await self._socket.readable()
            for _ in range(BATCH):  # all agents of a job may connect at once
                if not (requests := self._socket.recv_nowait(1)):
                    break
                self._socket.send_nowait(self._answer(requests[0]))

    def close(self) -> None:
        self._socket.close()

    def _answer(self, request: list[bytes]) -> list[bytes]:
        version, request_id, domain, _address, _routing_id, mechanism = request[:6]
        if (domain, mechanism, request[6:]) == (DOMAIN, b"CURVE", [self._key]):
            return [version, request_id, b"200", b"OK", b"job", b""]
        return [version, request_id, b"400", b"not a key of this job", b"", b""]


class AuthenticatedRouter(MonitoredSocket[ControllerEvent]):
    """The server socket for agents. Use `events` and `send` inside `async with router.listening():`."""

    def __init__(
        self,
        keys: JobKeys | None,
        *,
        host: str = "*",
        port: int = 0,
        advertise: str = "",
        heartbeat_timeout_s: float,
        expected_agents: int,
        log: Note = lambda level, text: None,
    ) -> None:
        """
        Args:
            keys: The job's keys, or None for unencrypted connections.
            host: The address to listen on, or `*` for all addresses.
            port: The TCP port to listen on, or 0 for any free port.
            advertise: The name or address that agents use to reach this host. Detected if empty.
            heartbeat_timeout_s: See `probe_peers`.
            expected_agents: Raise WireError unless the open-file limit allows this many connections.
            log: Called with the level and text of each log message.
        """
        if not 0 <= port < 65_536:
            raise WireError(f"port {port}: it must be from 0 (any free port) to 65535")
        ensure_descriptors(expected_agents + SPARE_DESCRIPTORS)
        super().__init__(zmq.ROUTER)
        self.address = ""
        """The address that agents connect to, as `tcp://host:port` with the actual port. Set by `bind`."""
        self._host = host
        self._port = port
        self._advertise = advertise
        self._admission: Admission | None = None
        self._connections = RouterConnections()
        self._log = log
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
        """The number of connected peers that have sent a message."""
        return len(self._connections)

    @property
    def refusals(self) -> Counter[str]:
        """Counts of refused connections and messages, by reason."""
        return self._connections.refusals

    async def bind(self) -> None:
        """Start listening. Raises WireError on any failure."""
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
            why = "this host has no network interface but loopback"
            fix = "if the job has other nodes, connect this host or container to their network"
            if host:  # only a user of `perdure controller` can give a name
                why = f"{self._host!r} resolves to {reached} on this host"
                fix = "pass a reachable address with --host or --advertise"
            self._log("warning", f"other machines cannot reach this address: {why}; {fix}")

    @asynccontextmanager
    async def listening(self) -> AsyncGenerator["AuthenticatedRouter"]:
        """Bind the socket and run it for the duration of the block."""
        await self.bind()
        async with self.running():
            yield self

    def send(self, peer: bytes, frame: bytes) -> bool:
        """Queue `frame` for `peer`. Return False if the peer's queue is full.

        Raises `UnknownPeer` (a LookupError) if the peer is not connected. Just after a disconnect, libzmq may still
        accept frames and then drop them.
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
        return [self._watch_monitor, self._watch_file_limit, *admission]

    def _bind(self, host: str) -> None:
        self._start_monitor(connections.EVENTS)
        try:
            self._listener = Listener(host, self._port, BACKLOG)
            self._socket.raw.setsockopt(zmq.USE_FD, self._listener.descriptor())
            self._socket.raw.bind(self._listener.address)
        except (zmq.ZMQError, OSError) as error:
            raise WireError(self._describe_bind_error(error)) from error

    def _describe_bind_error(self, error: zmq.ZMQError | OSError) -> str:
        where = f"cannot listen on port {self._port} of {self._host!r}"
        if error.errno == errno.EADDRINUSE:
            return f"{where}: the port is already in use; choose another port, or 0 for any free one"
        if error.errno == errno.EACCES:
            return f"{where}: permission denied; choose a port above 1023, or 0 for any free one"
        if error.errno in (errno.EADDRNOTAVAIL, errno.ENODEV):
            return f"{where}: this host has no such address; use one of its addresses, or '*' for all"
        return f"{where}: {error.strerror}"

    async def _watch_file_limit(self) -> None:
        """Stop accepting connections while the process is out of file descriptors. Agents keep retrying."""
        while self._listener is not None:
            await self._exhausted.wait()
            limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
            pausing = await self._listener.pause()
            how = "new connections must wait until files are closed" if pausing else "new connections keep failing"
            self._log("error", f"reached the limit of {limit} open files: {how}; raise it (ulimit -Hn, LimitNOFILE=)")
            self._socket.wake()
            await self._listener.resume_when_possible()
            while self._read_monitor():  # drain the accept failures from before the pause
                await trio.lowlevel.checkpoint()
            self._exhausted = trio.Event()
            self._log("warning", "below the open-file limit again: accepting new connections")
            self._socket.wake()

    def _read_monitor(self) -> int:
        # Read all events, except at the open-file limit, where they arrive faster than they can be read.
        count = 0
        while True:
            messages = self._monitor.recv_nowait(BATCH)
            count += len(messages)
            for message in messages:
                event = parse_monitor_event(message)
                self._connections.record_event(event)
                if event.kind == zmq.EVENT_ACCEPT_FAILED and event.value in EXHAUSTED:
                    self._exhausted.set()
            if len(messages) < BATCH or self._exhausted.is_set():
                return count

    def _collect(self) -> list[ControllerEvent]:
        batch: list[ControllerEvent] = []
        while not batch:
            # The order of these steps makes disconnect events exact; see `connections`.
            self._read_monitor()
            ended = self._connections.ended
            messages = self._socket.recv_frames_nowait(BATCH)
            if not messages and not ended:
                break
            self._read_monitor()
            batch += filter(None, map(self._received, messages))
            if len(messages) < BATCH:
                batch.extend(Disconnected(peer) for peer in self._connections.take_ended(ended))
                if not self._connections.ended:
                    break
        return batch

    def _received(self, frames: list[zmq.Frame]) -> Received | None:
        peer = frames[0].bytes
        try:
            self._connections.record_message(peer, int(frames[-1].get(_DESCRIPTOR)))
        except zmq.ZMQError:
            self._connections.refuse(_MALFORMED)  # ZMTP 1 frames (possible without encryption) have no SRCFD
            return None
        if len(frames) != 2:
            self._connections.refuse(_MALFORMED)
            return None
        return Received(peer, frames[1].bytes)
