"""Accepts the connections over which other nodes read this node's shards. `serving.py` answers their requests.

All connections arrive at one port. Each gets its own thread, which reads, hashes and encrypts without the GIL, so a
node's throughput grows with its readers, and a hung disk affects only those that read it.

A connection gets its thread only once it has proved that it has the job's keys. Until then it costs a descriptor for at
most HANDSHAKE_S. If too many are in that state, the host that has most of them loses its oldest.
"""

import socket
import ssl
import threading
from collections import Counter
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import trio

from ...protocol.blocking import run_abandonable
from ...protocol.host.background import start_thread
from ...protocol.host.notes import Note
from ...protocol.host.sockets import create_server
from ...protocol.messages.agent_daemon import Begin
from ...protocol.transport.listener import ensure_descriptors
from ...protocol.transport.tls import WITHOUT_TLS, TlsUnavailable, tls_context
from ...protocol.transport.wire import host_address, resolve, tcp_address
from .serving import ServedShards, Session

CLIENTS = 4096
"""The maximum number of authenticated connections."""
HANDSHAKES = 256
"""The maximum number of connections that are not authenticated yet."""
HANDSHAKE_S = 20.0
ACCEPT_PAUSE_S = 0.1


class DaemonServer:
    """Serves this node's shards at `address`, while `serve` runs."""

    def __init__(self, listener: socket.socket, begin: Begin, log: Note) -> None:
        self.address = tcp_address(begin.host or begin.listen or host_address(), listener.getsockname()[1])
        self.shards = ServedShards(None if begin.local is None else Path(begin.local, begin.node))
        self._listener = listener
        self._keys = begin.keys
        self._log = log
        self._handshakes: dict[trio.CancelScope, str] = {}
        """The host of each connection that is not authenticated yet, oldest first."""
        self._free_threads = threading.Semaphore(CLIENTS)
        self._context: ssl.SSLContext | None = None
        self._context_lock = trio.Lock()
        self._has_warned_of_tls = False
        self._has_logged_handshake = False

    @classmethod
    async def listen(cls, begin: Begin, log: Note) -> "DaemonServer":
        """Open the port. Raises OSError, WireError."""
        ensure_descriptors(2 * HANDSHAKES)
        host = await resolve(begin.listen) if begin.listen else ""
        listener = create_server(host, begin.port, CLIENTS)
        listener.settimeout(0)
        return cls(listener, begin, log)

    async def serve(self) -> None:
        """Accept connections until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await trio.lowlevel.wait_readable(self._listener)
                try:
                    end, (host, *_) = self._listener.accept()
                except OSError:  # the peer has left already, or this process is out of descriptors
                    await trio.sleep(ACCEPT_PAUSE_S)
                    continue
                if len(self._handshakes) >= HANDSHAKES:
                    self._cancel_a_handshake()
                scope = trio.move_on_after(HANDSHAKE_S)
                self._handshakes[scope] = host
                nursery.start_soon(self._admit, end, scope)

    def _cancel_a_handshake(self) -> None:
        counts = Counter(self._handshakes.values())
        oldest = max(self._handshakes, key=lambda scope: counts[self._handshakes[scope]])
        del self._handshakes[oldest]
        oldest.cancel()

    async def _admit(self, end: socket.socket, scope: trio.CancelScope) -> None:
        """Authenticate a connection and start its thread, or close it."""
        with scope, suppress(OSError, TlsUnavailable), self._logging_tls_errors(), ExitStack() as unless_admitted:
            unless_admitted.enter_context(end)
            end.settimeout(0)
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await trio.lowlevel.wait_readable(end)
            context = await self._tls_context()
            if context is not None:
                end = context.wrap_socket(end, server_side=True, do_handshake_on_connect=False)
                unless_admitted.enter_context(end)
                await _shake_hands(end)
            if self._start_session(end):
                unless_admitted.pop_all()
            else:
                self._log("warning", "checkpoint daemon: refused a reader, because no further thread can be started")
        self._handshakes.pop(scope, None)

    @contextmanager
    def _logging_tls_errors(self) -> Generator[None]:
        """Log the first error of each kind, because the reader sees only a lost connection."""
        try:
            yield
        except TlsUnavailable as error:
            if not self._has_warned_of_tls:
                self._has_warned_of_tls = True
                self._log("warning", f"checkpoint daemon: {WITHOUT_TLS}: {error}")
            raise
        except ssl.SSLError as error:
            if not self._has_logged_handshake and not isinstance(error, ssl.SSLEOFError):
                self._has_logged_handshake = True
                advice = "if transfers of shards fail, check that OpenSSL's policy allows TLS 1.3 with ECDSA on P-256"
                self._log("info", f"checkpoint daemon: a TLS handshake has failed ({error.reason}); {advice}")
            raise

    async def _tls_context(self) -> ssl.SSLContext | None:
        """Return None for a job in plain text. The first call imports a library, perhaps from a slow file system."""
        async with self._context_lock:
            if self._context is None and self._keys is not None:
                self._context = await run_abandonable(partial(tls_context, self._keys, is_server=True))
        return self._context

    def _start_session(self, end: socket.socket) -> bool:
        if not self._free_threads.acquire(blocking=False):
            return False
        try:
            start_thread("perdure-serve", self._run_session, end)
        except RuntimeError:
            self._free_threads.release()
            return False
        return True

    def _run_session(self, end: socket.socket) -> None:
        try:
            with end, suppress(OSError):  # the client reports a failed connection
                Session(end, self.shards).run()
        finally:
            self._free_threads.release()


async def _shake_hands(end: ssl.SSLSocket) -> None:
    while True:
        try:
            end.do_handshake()
            return
        except ssl.SSLWantReadError:
            await trio.lowlevel.wait_readable(end)
        except ssl.SSLWantWriteError:
            await trio.lowlevel.wait_writable(end)
