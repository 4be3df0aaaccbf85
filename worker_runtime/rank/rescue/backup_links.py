"""One-way TCP connections on which a rank sends its backups to the replicas that keep them.

The process group cannot carry them. Ranks reach a step boundary at different times, and some may miss it, whereas NCCL
needs matching calls in the same order. Here the sender waits for no other rank, and the kernel delivers what was sent
even if the process is killed at once.

A rank listens only while the replicas connect, and admits only those that sign a random token with the job's secret.
It announces the token through the process group. Each connection has its own key, derived from the same two values.
A backup's data is encrypted with AES-GCM, because a handshake of TLS or CurveZMQ would make the sender wait.
"""

import hmac
import secrets
import socket
import struct
import threading
from collections import deque
from collections.abc import Collection, Sequence
from contextlib import ExitStack, suppress
from time import monotonic
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from ....protocol.host.sockets import create_server, is_loopback_alias
from ....protocol.optional.switches import RESCUES

BACKUP_LIMIT = 4 << 20
"""The size in bytes above which a backup is too expensive to send in every step."""
TIMEOUT_S = 3.0
"""For connecting, and for sending one backup. It allows for one lost SYN."""

_ADDRESS = struct.Struct("<16s46sH")
"""The token, the host and the port. An empty host means that of rank 0."""
_WORDS = struct.Struct(f"<{_ADDRESS.size // 8}q")
_GREETING = struct.Struct("<32sq")
"""The signature and the sender's rank."""
_HEADER = struct.Struct("<qQQQ")
"""The step, the fingerprint, and the length and the checksum of the data as it is sent."""
_LABEL = struct.Struct("<qQ")
"""The step and the fingerprint, which are authenticated but not encrypted."""
_TAG_BYTES = 16
"""What AES-GCM adds to the data."""


class StateBackup(NamedTuple):
    """The pickled part of a rank's snapshot at the boundary of `step`, with a fingerprint of the other tensors."""

    step: int
    fingerprint: int
    data: bytes


class _Cipher:
    """Encrypts or decrypts the backups of one connection, in their order. A job in plain text has no secret."""

    def __init__(self, secret: str, token: bytes, rank: int) -> None:
        """Raises ImportError if the job has a secret and the package cryptography is missing."""
        self._aes = None
        self._messages = 0
        if secret:
            from cryptography.exceptions import InvalidTag
            from cryptography.hazmat.primitives.ciphers.aead import AESGCM

            self._invalid_tag = InvalidTag
            self._aes = AESGCM(hmac.digest(secret.encode(), b"backup key %d %b" % (rank, token), "sha256"))

    def _next_nonce(self) -> bytes:
        self._messages += 1
        return self._messages.to_bytes(12)

    def encrypt(self, backup: StateBackup) -> bytes:
        if self._aes is None:
            return backup.data
        return self._aes.encrypt(self._next_nonce(), backup.data, _LABEL.pack(backup.step, backup.fingerprint))

    def decrypt(self, step: int, fingerprint: int, data: bytes) -> StateBackup | None:
        """Return None if the message is not the sender's next one."""
        if self._aes is None:
            return StateBackup(step, fingerprint, data)
        try:
            data = self._aes.decrypt(self._next_nonce(), data, _LABEL.pack(step, fingerprint))
        except self._invalid_tag:
            return None
        return StateBackup(step, fingerprint, data)


class BackupLinks:
    """The connections of one rank. All ranks call `listen`, then `connect`, and after a barrier `accept`.

    received: the last two backups of each sender, which may be one step ahead of this rank.
    is_broken: a connection for sending has failed.
    """

    def __init__(self, rank: int, secret: str) -> None:
        self._rank = rank
        self._secret = secret
        self._token = secrets.token_bytes(16)
        self._master_addr = ""
        self._sockets = ExitStack()
        self._listener: socket.socket | None = None
        self._outgoing: dict[socket.socket, _Cipher] = {}
        self._readers: list[tuple[socket.socket, threading.Thread]] = []
        self.received: dict[int, deque[StateBackup]] = {}
        self.is_broken = False

    def listen(self, master_addr: str) -> Sequence[int]:
        """Listen on the interface that leads to rank 0. Return the address as integers, with port 0 after an error."""
        self._master_addr = master_addr
        host = ""
        port = 0
        with suppress(OSError, ImportError):
            _Cipher(self._secret, self._token, self._rank)  # a rank that cannot decrypt must not listen
            family, kind, _, _, master = socket.getaddrinfo(master_addr, 1, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, kind) as probe:
                probe.connect(master)  # only selects a route
                host = probe.getsockname()[0]
            if is_loopback_alias(master_addr, host):
                host = ""  # only the other nodes know which interface the name means
            self._listener = self._sockets.enter_context(create_server(host, 0, socket.SOMAXCONN))
            port = self._listener.getsockname()[1]
        return _WORDS.unpack(_ADDRESS.pack(self._token, host.encode(), port))

    def connect(self, address: Sequence[int]) -> None:
        """Connect to a result of `listen`. Raises OSError or ImportError."""
        token, host, port = _ADDRESS.unpack(_WORDS.pack(*address))
        cipher = _Cipher(self._secret, token, self._rank)
        if not port:
            raise OSError("it could not open a port")
        host = host.rstrip(b"\0").decode() or self._master_addr
        link = self._sockets.enter_context(socket.create_connection((host, port), TIMEOUT_S))
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        link.sendall(_GREETING.pack(self._sign(token, self._rank), self._rank), socket.MSG_NOSIGNAL)
        self._outgoing[link] = cipher

    def accept(self, ranks: Collection[int]) -> None:
        """Accept the connections of `ranks`, and stop listening. A rank that could not connect reports that itself."""
        if self._listener is None:
            return
        until = monotonic() + TIMEOUT_S
        with self._listener as listener:
            while (missing := set(ranks) - self.received.keys()) and (left_s := until - monotonic()) > 0:
                listener.settimeout(left_s)
                with suppress(OSError, struct.error):
                    self._admit(self._sockets.enter_context(listener.accept()[0]), missing)

    def _sign(self, token: bytes, rank: int) -> bytes:
        return hmac.digest(self._secret.encode(), b"backup %d %b" % (rank, token), "sha256")

    def _admit(self, link: socket.socket, ranks: Collection[int]) -> None:
        link.settimeout(TIMEOUT_S / 4)
        signature, rank = _GREETING.unpack(link.recv(_GREETING.size))
        if not hmac.compare_digest(signature, self._sign(self._token, rank)) or rank not in ranks:
            link.close()
            return
        link.settimeout(None)  # `close` ends the wait
        self.received[rank] = deque(maxlen=2)
        args = link, _Cipher(self._secret, self._token, rank), self.received[rank]
        reader = threading.Thread(target=_read, args=args, name="perdure-backup", daemon=True)
        reader.start()
        self._readers.append((link, reader))

    def send(self, backup: StateBackup) -> None:
        for link, cipher in tuple(self._outgoing.items()):
            data = cipher.encrypt(backup)
            header = _HEADER.pack(backup.step, backup.fingerprint, len(data), xxh3_64_intdigest(data))
            try:
                link.sendall(header, socket.MSG_NOSIGNAL | socket.MSG_MORE)  # joining the two would copy the data
                link.sendall(data, socket.MSG_NOSIGNAL)
            except OSError:
                del self._outgoing[link]
                self.is_broken = True

    def close(self) -> None:
        """Read the backups that have arrived, and close all connections."""
        for link, reader in self._readers:
            with suppress(OSError):
                link.shutdown(socket.SHUT_RD)  # Linux still returns the queued data
            reader.join(TIMEOUT_S)
        self._readers = []
        self._outgoing = {}
        self._sockets.close()


@RESCUES.tolerant()
def _read(link: socket.socket, cipher: _Cipher, backups: deque[StateBackup]) -> None:
    with suppress(OSError, struct.error), link.makefile("rb", buffering=1 << 16) as stream:
        while True:
            step, fingerprint, length, checksum = _HEADER.unpack(stream.read(_HEADER.size))
            data = stream.read(min(length, BACKUP_LIMIT + _TAG_BYTES))
            if xxh3_64_intdigest(data) != checksum:
                return
            backup = cipher.decrypt(step, fingerprint, data)
            if backup is None:
                return
            backups.append(backup)
