"""A client's connection to the checkpoint daemon of another node.

A request fails after SILENCE_S without a byte, or at once if the connection fails. Each error names the shard and the
address. The caller's `check` runs for each piece and during each wait, and ends the request by raising.
"""

import errno
import os
import select
import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic

import msgspec
from xxhash import xxh3_64

from ...protocol.host.sockets import is_ready
from ...protocol.messages.shard_transfer import (
    LENGTH,
    MESSAGE_LIMIT,
    REPLIES,
    Piece,
    ReadChunk,
    ReadLocations,
    ReadSidecar,
    Refused,
    Request,
    Sent,
    ShardName,
    framed,
)
from ...protocol.run_files.keys import JobKeys
from ...protocol.transport.addresses import WireError, split_address
from ...protocol.transport.tls import TlsUnavailable, tls_context
from ..format.sidecar import CHUNK, DataFile
from .rate import FetchRate

SILENCE_S = 20.0
POLL_S = 0.1
SIDECAR_LIMIT = 256 << 20


class FetchError(Exception):
    """A shard could not be fetched. The message names the shard, its source and the reason."""


class ConnectionFailed(FetchError):
    """The connection to the checkpoint daemon was refused or lost."""


class NoReply(FetchError):
    """The checkpoint daemon, its disk or the network is silent."""


class Connection:
    """Connects at the first request, and again after a failure. For one thread at a time. Requests raise FetchError."""

    def __init__(self, address: str, keys: JobKeys | None) -> None:
        """keys: None if the job is unencrypted."""
        self.address = address
        self.check: Callable[[], None] = lambda: None
        self.rate = FetchRate()
        self._keys = keys
        self._socket: socket.socket | None = None

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def describe(self, shard: ShardName) -> str:
        return f"shard {shard.rank} of {shard.save} from the checkpoint daemon at {self.address}"

    def read(self, request: ReadSidecar | ReadLocations) -> bytes:
        return self._request(request, self._receive_all)

    def read_chunk(
        self, shard: ShardName, number: int, file: DataFile, parts: Sequence[tuple[int, memoryview]]
    ) -> None:
        """Fill buffers from one chunk of data file `number`, and verify them. parts: each with its offset, in order."""
        chunk = parts[0][0] // CHUNK
        spans = tuple((at, at + len(buffer)) for at, buffer in parts)
        receive = partial(self._receive_parts, [buffer for _, buffer in parts])
        began = monotonic()
        digest = self._request(ReadChunk(shard, number, file.size, chunk, spans), receive)
        self.rate.add(sum(end - at for at, end in spans), monotonic() - began)
        if digest != file.digests[chunk]:
            what = f"bytes {chunk * CHUNK} to {min((chunk + 1) * CHUNK, file.size)} of file {number}"
            raise FetchError(f"{self.describe(shard)}: {what} are corrupt: their digest differs")

    # ---- requests and replies ---------------------------------------------------------------------------------

    def _request[T](self, request: Request, receive: Callable[[socket.socket], T]) -> T:
        what = self.describe(request.shard)
        try:
            if self._socket is not None:
                with suppress(OSError):  # the daemon closes a connection that has been idle
                    return self._exchange(request, receive)
            return self._exchange(request, receive)
        except ConnectionRefusedError:
            raise ConnectionFailed(f"{what}: the connection was refused") from None
        except ssl.SSLCertVerificationError:
            raise ConnectionFailed(f"{what}: the peer is not a checkpoint daemon of this job") from None
        except OSError as error:
            raise ConnectionFailed(f"{what}: the connection is lost: {error.strerror or error}") from None
        except NoReply as error:
            raise NoReply(f"{what}: {error}") from None
        except (FetchError, TlsUnavailable, WireError, msgspec.DecodeError) as error:
            raise FetchError(f"{what}: {error}") from None

    def _exchange[T](self, request: Request, receive: Callable[[socket.socket], T]) -> T:
        try:
            self.check()
            end = self._socket or self._connect()
            unsent = memoryview(framed(request))
            while unsent:
                unsent = unsent[self._when_ready(end, partial(end.send, unsent), select.POLLOUT) :]
            return receive(end)
        except BaseException:
            self.close()  # the rest of the reply may still arrive
            raise

    def _receive_all(self, end: socket.socket) -> bytes:
        data = bytearray()
        while isinstance(reply := self._receive_reply(end), Piece):
            data += self._receive(end, reply.nbytes)
            if len(data) > SIDECAR_LIMIT:
                raise FetchError(f"its sidecar has more than {SIDECAR_LIMIT} bytes")
        return bytes(data)

    def _receive_parts(self, buffers: Sequence[memoryview], end: socket.socket) -> int:
        """Fill the buffers, and return the digest of the chunk that their bytes were taken from."""
        digest = xxh3_64()
        for buffer in buffers:
            unfilled = buffer
            while unfilled:
                reply = self._receive_reply(end)
                if not isinstance(reply, Piece) or reply.nbytes > len(unfilled):
                    raise FetchError("its reply does not match the request")
                piece = unfilled[: reply.nbytes]
                self._fill(end, piece)
                digest.update(piece)
                unfilled = unfilled[reply.nbytes :]
        reply = self._receive_reply(end)
        if not isinstance(reply, Sent) or reply.sent_digest != digest.intdigest():
            raise FetchError("the bytes that arrived are not those that were sent")
        return reply.chunk_digest

    def _receive_reply(self, end: socket.socket) -> Piece | Sent:
        self.check()
        (length,) = LENGTH.unpack(self._receive(end, LENGTH.size))
        if length > MESSAGE_LIMIT:
            raise FetchError("the peer is not a checkpoint daemon of this job")
        reply = REPLIES.decode(self._receive(end, length))
        if isinstance(reply, Refused):
            raise FetchError(reply.why)
        return reply

    # ---- the socket -------------------------------------------------------------------------------------------

    def _connect(self) -> socket.socket:
        context = None if self._keys is None else tls_context(self._keys, is_server=False)
        end = self._connect_tcp()
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if context is not None:
            self._socket = end = context.wrap_socket(end, do_handshake_on_connect=False)
            self._when_ready(end, end.do_handshake, select.POLLIN)
        return end

    def _connect_tcp(self) -> socket.socket:
        """Like `socket.create_connection`, but `check` can end the wait."""
        host, port = split_address(self.address)
        code = errno.EHOSTUNREACH
        for family, kind, _, _, target in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM):
            try:
                self._socket = end = socket.socket(family, kind | socket.SOCK_NONBLOCK)
            except OSError as error:  # IPv6 may be disabled
                code = error.errno or code
                continue
            code = end.connect_ex(target)
            if code == errno.EINPROGRESS:
                self._wait(end, select.POLLOUT)
                code = end.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if code == 0:
                return end
            self.close()
        raise OSError(code, os.strerror(code))

    def _receive(self, end: socket.socket, nbytes: int) -> bytearray:
        data = bytearray(nbytes)
        self._fill(end, memoryview(data))
        return data

    def _fill(self, end: socket.socket, buffer: memoryview) -> None:
        while buffer:
            nbytes = self._when_ready(end, partial(end.recv_into, buffer, len(buffer)), select.POLLIN)
            if nbytes == 0:
                raise ConnectionResetError("the daemon has closed it")
            buffer = buffer[nbytes:]

    def _when_ready[T](self, end: socket.socket, operation: Callable[[], T], events: int) -> T:
        """Repeat an operation on the socket until it would not block. events: what it waits for without TLS."""
        while True:
            try:
                return operation()
            except ssl.SSLWantReadError:
                awaited = select.POLLIN
            except ssl.SSLWantWriteError:
                awaited = select.POLLOUT
            except BlockingIOError:
                awaited = events
            self._wait(end, awaited)

    def _wait(self, end: socket.socket, events: int) -> None:
        until = monotonic() + SILENCE_S
        while not is_ready(end, events, POLL_S):
            self.check()
            if monotonic() >= until:
                raise NoReply(f"no reply for {SILENCE_S:g} s")
