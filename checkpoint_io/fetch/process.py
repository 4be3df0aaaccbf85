"""Fetches a shard from another node's checkpoint daemon, and verifies it.

A checkpoint daemon calls this in a thread. A restoring rank runs it as a separate process, because ranks do not load
ZeroMQ. That process executes tasks (`task.py`) one at a time, and exits, even in mid-task, when its standard input
closes. If the node's local tier cannot take a shard, the process fetches it into memory instead.

Every byte is verified against the sidecar before any file gets its final name. The sidecar is renamed last, so a
partial transfer never looks like a shard. Requests are pipelined to hide the round-trip time. A transfer fails at its
deadline, which progress may restart, after SILENCE_S without a reply, or at once if the connection fails or the
transfer is cancelled. The error names the address.
"""

import contextlib
import errno
import fcntl
import os
import secrets
import socket
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path

import msgspec
import xxhash
import zmq

from ...protocol.checkpoints import SaveId, ShardPlace
from ...protocol.host.files import start_writing, sync_directory, write_all
from ...protocol.host.mounts import mount_of
from ...protocol.host.syscalls import memfd_create
from ...protocol.messages.agent_daemon import (
    FILE_LIMIT,
    LOCATIONS,
    READ_LIMIT,
    REPLY_LIMIT,
    SIDECAR,
    WINDOW,
    BadFrame,
    Piece,
    Read,
    ReadRefused,
    decode_reply,
    encode,
)
from ...protocol.progress import FIRST_S
from ...protocol.run_files.endpoint import Endpoint, EndpointError
from ...protocol.run_files.keys import JobKeys, KeysError, keys_from_environment, load_keys
from ...protocol.transport.wire import encrypt_client, new_context, parse_monitor_event, ping_peer, set_common_options
from ..format.names import data_name, local_name, local_save, sidecar_name
from ..format.sidecar import CHUNK, BadFormat, DataFile, Sidecar, decode_sidecar, digest_of
from ..memory_budget import MEMORY_KINDS, STRIDE, tmpfs_shortage
from ..writer.offers import MemoryFile
from .task import ERROR_LIMIT, PACKET_LIMIT, FetchAnswer, FetchTask, decode_task
from .task import encode as encode_answer

SILENCE_S = 20.0
"""Timeout for the peer's next reply. A checkpoint daemon reports a slow read as failed before that."""

HEARTBEAT_S = 10.0
LOCATE_PAUSE_S = 0.2
SIDECAR_LIMIT = 256 << 20
TEMPORARY = ".fetch-"
"""The name prefix of files that are being fetched. The fetching process holds a lock on them."""

_FAILURES = {
    int(zmq.EVENT_CONNECT_RETRIED): "the connection was refused",
    int(zmq.EVENT_HANDSHAKE_FAILED_AUTH): "it rejected this job's key",
    int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL): "the peer is not a checkpoint daemon of this job",
    int(
        zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    ): "it disconnected during the handshake: it has died, or belongs to another job",
    int(zmq.EVENT_DISCONNECTED): "the connection is lost",
}


class FetchError(Exception):
    """A shard could not be fetched. The message names the shard, its source and the reason."""


class ConnectionFailed(FetchError):
    """The connection to the checkpoint daemon was refused or lost."""


class StoreError(FetchError):
    """This node could not store a shard, which may be intact at its source."""


def fetch_shard(
    address: str,
    keys: JobKeys | None,
    save: SaveId,
    rank: int,
    into: "Path | MemoryFiles",
    deadline_s: float,
    digest: bytes = b"",
    wanted: int | None = None,
    on_progress: Callable[[int], None] | None = None,
    *,
    is_optional: bool = False,
) -> int:
    """Fetch a rank's shard from the checkpoint daemon at `address`, replacing existing files. Return its byte count.

    into: this node's directory on the local tier, created if necessary; or receives the files in memory.
    keys: None if the job is unencrypted.
    digest: the expected digest of the sidecar, if known.
    wanted: a descriptor that cancels the transfer when it becomes readable, including by EOF.
    on_progress: receives the size of each piece that is written. With it, `deadline_s` limits the time between pieces.
    is_optional: see `tmpfs_shortage`.

    Raises FetchError.
    """
    client = _Client(address, keys, save, rank, deadline_s, wanted)

    def advance(nbytes: int) -> None:
        if on_progress is not None:
            client.until = time.monotonic() + deadline_s
            on_progress(nbytes)

    try:
        data = client.whole(SIDECAR)
        sidecar = _checked(data, save, rank, digest)
        shortage = partial(tmpfs_shortage, is_optional=is_optional)
        destination = into
        if isinstance(destination, Path):
            mount = mount_of(destination.resolve())
            if mount is None or mount.kind not in MEMORY_KINDS:
                shortage = None
            destination = _Temporaries(destination / local_name(save))
        with destination as files:
            for number, file in enumerate(sidecar.files):
                _receive(client, files.new(data_name(rank, number)), number, file, advance, shortage)
            last = files.new(sidecar_name(rank))
            write_all(last, data)
            os.fsync(last)
            files.rename_all()
        return sidecar.nbytes
    except BadFormat as error:
        raise client.error(error) from None
    except zmq.ZMQError as error:
        raise client.error(error.strerror or error) from None
    except OSError as error:
        raise StoreError(f"{client.what}: {error.strerror or error} ({into})") from None
    finally:
        client.close()


def locate_shard(
    address: str, keys: JobKeys | None, save: SaveId, rank: int, deadline_s: float, wanted: int | None = None
) -> tuple[ShardPlace, ...]:
    """Ask the locator at `address` which nodes have a rank's shard. Raises FetchError.

    The locator may receive its table later than this rank received its assignment, so an empty answer is not final.
    """
    client = _Client(address, keys, save, rank, deadline_s, wanted)
    try:
        while not (places := msgspec.msgpack.decode(client.whole(LOCATIONS), type=tuple[ShardPlace, ...])):
            time.sleep(LOCATE_PAUSE_S)
        return places
    except (msgspec.DecodeError, zmq.ZMQError) as error:
        raise client.error(error) from None
    finally:
        client.close()


def sweep(directory: Path) -> int:
    """Remove the files that killed transfers left in the local directory `directory`, and return their number."""
    count = 0
    with contextlib.suppress(OSError), os.scandir(directory) as saves:
        for entry in saves:
            if local_save(entry.name) is not None and entry.is_dir(follow_symlinks=False):
                count += sum(_remove_abandoned(path) for path in Path(entry.path).glob(f"{TEMPORARY}*"))
    return count


# ---- the connection -------------------------------------------------------------------------------------------


class _Client:
    """A connection to a checkpoint daemon, for one shard."""

    def __init__(
        self, address: str, keys: JobKeys | None, save: SaveId, rank: int, deadline_s: float, wanted: int | None
    ) -> None:
        self.what = f"shard {rank} of {save} from the checkpoint daemon at {address}"
        self._save = save
        self._rank = rank
        self.until = time.monotonic() + deadline_s
        self._wanted = wanted
        self._next = 0
        self._context = new_context()
        self._dealer = self._context.socket(zmq.DEALER)
        self._monitor = self._context.socket(zmq.PAIR)
        try:
            self._connect(address, keys)
        except zmq.ZMQError as error:
            self.close()
            raise self.error(f"{error.strerror}; it must look like tcp://host:port") from None

    def _connect(self, address: str, keys: JobKeys | None) -> None:
        dealer = self._dealer
        set_common_options(dealer)
        ping_peer(dealer, HEARTBEAT_S)
        dealer.setsockopt(zmq.MAXMSGSIZE, REPLY_LIMIT + 1024)
        dealer.setsockopt(zmq.CONNECT_TIMEOUT, round(SILENCE_S * 1000))
        if keys is not None:
            encrypt_client(dealer, keys)
        dealer.monitor("inproc://fetch-monitor", sum(_FAILURES))
        self._monitor.setsockopt(zmq.LINGER, 0)
        self._monitor.connect("inproc://fetch-monitor")
        self._poller = zmq.Poller()
        self._poller.register(dealer, zmq.POLLIN)
        self._poller.register(self._monitor, zmq.POLLIN)
        if self._wanted is not None:
            self._poller.register(self._wanted, zmq.POLLIN)
        dealer.connect(address)

    def close(self) -> None:
        self._dealer.disable_monitor()
        self._monitor.close(0)
        self._dealer.close(0)
        self._context.term()

    def error(self, why: object) -> FetchError:
        return FetchError(f"{self.what}: {why}")

    def whole(self, number: int) -> bytes:
        """Fetch a whole file of unknown size."""
        self._request(number, 0, READ_LIMIT)
        first = self._receive_piece()
        if first.size > SIDECAR_LIMIT:
            raise self.error(f"its sidecar has {first.size} bytes, at most {SIDECAR_LIMIT} are allowed")
        return b"".join((first.data, *self.pieces(number, first.size, len(first.data))))

    def pieces(self, number: int, size: int, offset: int = 0) -> Iterator[bytes]:
        """Yield a file's bytes from `offset` to `size` in order, with up to WINDOW requests in flight."""
        under_way: dict[int, int] = {}
        arrived: dict[int, bytes] = {}
        asked = offset
        while offset < size:
            while asked < size and len(under_way) + len(arrived) < WINDOW:
                length = min(READ_LIMIT, size - asked)
                under_way[self._request(number, asked, length)] = asked
                asked += length
            piece = self._receive_piece()
            at = under_way.pop(piece.id, None)
            if at is None or piece.size != size or len(piece.data) != min(READ_LIMIT, size - at):
                raise self.error(f"file {number} has {piece.size} bytes there, {size} were expected")
            arrived[at] = piece.data
            while (data := arrived.pop(offset, None)) is not None:
                offset += len(data)
                yield data

    def _request(self, number: int, offset: int, length: int) -> int:
        self._next += 1
        self._dealer.send(encode(Read(self._next, self._save, self._rank, number, offset, length)))
        return self._next

    def _receive_piece(self) -> Piece:
        while True:
            left_s = self.until - time.monotonic()
            if left_s <= 0:
                raise self.error("the transfer timed out")
            ready = dict(self._poller.poll(round(min(left_s, SILENCE_S) * 1000) + 1))
            if self._wanted in ready:
                raise self.error("the transfer was cancelled")
            if self._dealer in ready:
                return self._reply(self._dealer.recv())
            if self._monitor in ready:
                kind = parse_monitor_event(self._monitor.recv_multipart()).kind
                raise ConnectionFailed(f"{self.what}: {_FAILURES.get(kind, 'the connection failed')}")
            if not ready and left_s > SILENCE_S:
                raise self.error(f"no reply for {SILENCE_S:g} s")

    def _reply(self, frame: bytes) -> Piece:
        try:
            reply = decode_reply(frame)
        except BadFrame as error:
            raise self.error(error) from None
        if isinstance(reply, ReadRefused):
            raise self.error(reply.why)
        return reply


def _checked(data: bytes, save: SaveId, rank: int, digest: bytes) -> Sidecar:
    sidecar = decode_sidecar(data)
    if digest and digest_of(data) != digest:
        raise BadFormat("its sidecar is not the one that was written")
    if (sidecar.save, sidecar.rank) != (save, rank):
        raise BadFormat(f"its sidecar is that of shard {sidecar.rank} of {sidecar.save}")
    if len(sidecar.files) > FILE_LIMIT or any(
        file.size < 0 or len(file.digests) != -(-file.size // CHUNK) for file in sidecar.files
    ):
        raise BadFormat("its sidecar has an invalid file list")
    return sidecar


# ---- local files ----------------------------------------------------------------------------------------------


class _Temporaries:
    """Temporary files in one directory, each locked while it is open.

    On exit, files that were not renamed are removed, and so is the directory if it is empty.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._files: list[tuple[int, Path, str]] = []

    def __enter__(self) -> "_Temporaries":
        return self

    def new(self, name: str) -> int:
        """Create a temporary file that will be renamed to `name`, and return its descriptor."""
        while True:
            path = self._directory / f"{TEMPORARY}{name}.{secrets.token_hex(8)}"
            # Another failed transfer may have removed the empty directory.
            self._directory.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(FileNotFoundError):
                descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
                self._files.append((descriptor, path, name))
                with contextlib.suppress(OSError):  # on a file system without locks, no sweep removes the file
                    fcntl.flock(descriptor, fcntl.LOCK_EX)  # only a sweep can hold it, for a moment
                if os.fstat(descriptor).st_nlink:
                    return descriptor
                # A sweep removed the file as abandoned before it was locked.
                os.close(self._files.pop()[0])

    def rename_all(self) -> None:
        """Give the files their final names, in order of creation."""
        for _, path, name in self._files:
            os.replace(path, self._directory / name)
        sync_directory(self._directory)

    def __exit__(self, *_: object) -> None:
        for descriptor, path, _name in self._files:
            with contextlib.suppress(OSError):
                path.unlink()  # a renamed file no longer has this path
            os.close(descriptor)
        with contextlib.suppress(OSError):
            self._directory.rmdir()


class MemoryFiles:
    """Like `_Temporaries`, but the files have no names, and vanish with their last descriptor."""

    def __init__(self) -> None:
        self.files: list[MemoryFile] = []

    def __str__(self) -> str:
        return "memory"

    def __enter__(self) -> "MemoryFiles":
        return self

    def new(self, name: str) -> int:
        self.files.append(MemoryFile(memfd_create(f"perdure-{name}")))
        return self.files[-1].fd

    def rename_all(self) -> None:
        pass

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is not None:
            self.files.clear()


def _receive(
    client: _Client,
    descriptor: int,
    number: int,
    file: DataFile,
    advance: Callable[[int], None],
    shortage: Callable[[int, int, int], str] | None,
) -> None:
    """Fetch one file, verify it against its digests, and sync it. `shortage` applies the memory budget on tmpfs."""
    covered = 0
    chunk = 0
    digest = xxhash.xxh3_64()
    for data in client.pieces(number, file.size):
        if shortage and covered % STRIDE == 0 and (why := shortage(descriptor, file.size, file.size - covered)):
            raise OSError(errno.ENOSPC, f"{os.strerror(errno.ENOSPC)}: {why}")
        write_all(descriptor, data)
        digest.update(data)
        covered += len(data)
        # A piece never spans two chunks, because CHUNK is a multiple of the piece size.
        if covered % CHUNK == 0 or covered == file.size:
            if digest.intdigest() != file.digests[chunk]:
                raise BadFormat(f"bytes {chunk * CHUNK} to {covered} of file {number} are corrupt")
            chunk += 1
            digest = xxhash.xxh3_64()
            start_writing(descriptor)  # so that the final sync, which shows no progress, is short
        advance(len(data))
    os.fsync(descriptor)


def _remove_abandoned(path: Path) -> bool:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError:
        return False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        path.unlink()
        return True
    except OSError:
        return False  # a live transfer holds the lock
    finally:
        os.close(descriptor)


# ---- as a process ---------------------------------------------------------------------------------------------


def find_keys(path: str, environ: Mapping[str, str]) -> JobKeys | None:
    """Load the job's keys as agents do; None if the job's endpoint file shows no encryption. Raises FetchError."""
    if not path:
        return None
    try:
        endpoint = Endpoint.read(Path(path).with_name("endpoint.json"))
        if endpoint is not None and not endpoint.server_public:
            return None
        return keys_from_environment(environ) or load_keys(Path(path))
    except (EndpointError, KeysError) as error:
        raise FetchError(f"cannot load the keys for connecting to checkpoint daemons: {error}") from None


def main() -> int:
    """Execute the rank's tasks from standard input, which is a socket, until EOF."""
    rank = sys.stdin.fileno()
    with contextlib.suppress(ConnectionError), socket.socket(fileno=os.dup(rank)) as end:
        while packet := os.read(rank, PACKET_LIMIT):
            memory = MemoryFiles()
            answer = _run_task(decode_task(packet), rank, memory)
            socket.send_fds(end, [encode_answer(answer)], [file.fd for file in memory.files])
            memory.files.clear()
    return 0


def _run_task(task: FetchTask, rank: int, memory: MemoryFiles) -> FetchAnswer:
    unreported, reported_at = 0, time.monotonic()

    def report(nbytes: int) -> None:
        nonlocal unreported, reported_at
        unreported += nbytes
        if time.monotonic() >= reported_at + FIRST_S:
            os.write(rank, encode_answer(FetchAnswer(unreported, continues=True)))
            unreported, reported_at = 0, time.monotonic()

    # The rank sends nothing while it waits for the answer, so a readable socket means EOF.
    try:
        keys = find_keys(task.keys, os.environ)
        if task.locates:
            return FetchAnswer(places=locate_shard(task.address, keys, task.save, task.rank, task.deadline_s, rank))
        fetch = partial(fetch_shard, task.address, keys, task.save, task.rank)
        try:
            nbytes = fetch(Path(task.into), task.deadline_s, task.digest, rank, report)
        except StoreError:
            nbytes = fetch(memory, task.deadline_s, task.digest, rank, report, is_optional=True)
    except StoreError as error:
        return FetchAnswer(error=f"{task.into} is full or failing; {error}"[:ERROR_LIMIT], is_own_error=True)
    except FetchError as error:
        return FetchAnswer(error=str(error)[:ERROR_LIMIT], is_disconnected=isinstance(error, ConnectionFailed))
    return FetchAnswer(nbytes)


if __name__ == "__main__":
    sys.exit(main())
