"""A shard is fetched from another node completely and verified, or not at all, and every wait has a timeout."""

import errno
import fcntl
import os
import random
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from perdure.checkpoint_io import memory_budget
from perdure.checkpoint_io.daemon.server import HANDSHAKES, DaemonServer
from perdure.checkpoint_io.directory.local_scan import scan_local
from perdure.checkpoint_io.fetch import shard_copy as fetch
from perdure.checkpoint_io.fetch.connection import Connection, FetchError
from perdure.checkpoint_io.fetch.shard_copy import TEMPORARY, fetch_shard, sweep
from perdure.checkpoint_io.format.names import data_name, local_name, sidecar_name
from perdure.checkpoint_io.format.shards import read_sidecar
from perdure.checkpoint_io.format.sidecar import CHUNK
from perdure.protocol.checkpoints import SaveId
from perdure.protocol.host.files import write_all
from perdure.protocol.messages.agent_daemon import Begin
from perdure.protocol.messages.log_line import LogLine
from perdure.protocol.messages.shard_transfer import LENGTH, PIECE_LIMIT, ReadSidecar, ShardName, framed
from perdure.protocol.run_files.keys import JobKeys, new_keys
from perdure.protocol.transport.tls import tls_context
from perdure.protocol.transport.wire import split_address

from ...mentions import Mentions
from ..daemons import DaemonProcess
from ..sample_checkpoints import flip_bit, local_save_of, write_shard

SAVE = SaveId(150, 0xAB, 2)
KEYS = new_keys()


@pytest.fixture
def daemon(tmp_path: Path) -> Iterator[DaemonProcess]:
    """The checkpoint daemon of node n0, which has shard 1 of SAVE."""
    local_save_of(tmp_path / "a", "n0", SAVE, [1])
    with DaemonProcess("n0", KEYS, local=tmp_path / "a") as process:
        yield process


def home(tmp_path: Path) -> Path:
    """Where node n1 keeps its shards."""
    folder = tmp_path / "b" / "n1"
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def names_in(folder: Path) -> list[str]:
    return sorted(os.listdir(folder)) if folder.exists() else []


def test_a_shard_is_fetched_completely(daemon: DaemonProcess, tmp_path: Path) -> None:
    into = home(tmp_path) / local_name(SAVE)
    assert fetch_shard(daemon.address, KEYS, SAVE, 1, home(tmp_path), 20.0) == 4096
    for name in (data_name(1, 0), sidecar_name(1)):
        assert (into / name).read_bytes() == (tmp_path / "a" / "n0" / local_name(SAVE) / name).read_bytes()
    assert len(names_in(into)) == 2
    assert [found.usable for found in scan_local(tmp_path / "b", "n1")] == [True]


@pytest.mark.parametrize("size", [0, 1, PIECE_LIMIT, CHUNK, CHUNK + 1, 2 * CHUNK + 3 * PIECE_LIMIT + 5])
def test_every_size(tmp_path: Path, size: int) -> None:
    data = random.Random(size).randbytes(size)
    write_shard(tmp_path / "a" / "n0" / local_name(SAVE), SAVE, 0, 1, [], data, b"values")
    into = home(tmp_path) / local_name(SAVE)
    with DaemonProcess("n0", KEYS, local=tmp_path / "a") as daemon:
        assert fetch_shard(daemon.address, KEYS, SAVE, 0, home(tmp_path), 20.0) == size + 6
    assert (into / data_name(0, 0)).read_bytes() == data
    assert (into / data_name(0, 1)).read_bytes() == b"values"


@pytest.mark.parametrize("name", [data_name(1, 0), sidecar_name(1)])
def test_one_flipped_bit_is_found_and_nothing_is_left(daemon: DaemonProcess, tmp_path: Path, name: str) -> None:
    flip_bit(tmp_path / "a" / "n0" / local_name(SAVE) / name, 777)
    into = home(tmp_path) / local_name(SAVE)
    with pytest.raises(
        FetchError, match=r"shard 1 of step 150 .* from the checkpoint daemon at tcp://127\.0\.0\.1:\d+: "
    ):
        fetch_shard(daemon.address, KEYS, SAVE, 1, home(tmp_path), 20.0)
    assert names_in(into) == []


def test_a_shorter_file_is_found(daemon: DaemonProcess, tmp_path: Path) -> None:
    os.truncate(tmp_path / "a" / "n0" / local_name(SAVE) / data_name(1, 0), 4000)
    with pytest.raises(FetchError, match="file 0 has 4000 bytes there, 4096 were expected"):
        fetch_shard(daemon.address, KEYS, SAVE, 1, home(tmp_path), 20.0)


def test_a_missing_shard_is_an_error(daemon: DaemonProcess, tmp_path: Path) -> None:
    with pytest.raises(FetchError, match="No such file"):
        fetch_shard(daemon.address, KEYS, SAVE, 0, home(tmp_path), 20.0)
    with pytest.raises(FetchError, match="No such file"):
        fetch_shard(daemon.address, KEYS, SaveId(151, 0xAB, 2), 1, home(tmp_path), 20.0)


STRANGER = new_keys()


@pytest.mark.parametrize(
    "keys", [STRANGER, JobKeys(KEYS.server_public, "", STRANGER.client_public, STRANGER.client_secret), None]
)
def test_a_client_without_the_job_keys_is_refused(daemon: DaemonProcess, tmp_path: Path, keys: JobKeys | None) -> None:
    started = time.monotonic()
    with pytest.raises(
        FetchError, match=r"this job's key|not a checkpoint daemon of this job|during the handshake|connection is lost"
    ):
        fetch_shard(daemon.address, keys, SAVE, 1, home(tmp_path), 15.0)
    assert time.monotonic() - started < 10


def test_a_job_in_plain_text(tmp_path: Path) -> None:
    local_save_of(tmp_path / "a", "n0", SAVE, [1])
    with DaemonProcess("n0", None, local=tmp_path / "a") as daemon:
        assert fetch_shard(daemon.address, None, SAVE, 1, home(tmp_path), 20.0) == 4096


def test_a_refused_connection_is_an_error(tmp_path: Path) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"tcp://127.0.0.1:{unused.getsockname()[1]}"
        with pytest.raises(FetchError, match=f"{address}: the connection was refused"):
            fetch_shard(address, KEYS, SAVE, 1, tmp_path, 20.0)
    with pytest.raises(FetchError, match="must look like tcp://host:port"):
        fetch_shard("nonsense", KEYS, SAVE, 1, tmp_path, 20.0)


def test_a_suspended_daemon_times_out(daemon: DaemonProcess, tmp_path: Path) -> None:
    address = daemon.address
    daemon.stop()
    try:
        started = time.monotonic()
        with pytest.raises(FetchError, match=f"{address}: the transfer timed out"):
            fetch_shard(address, KEYS, SAVE, 1, tmp_path, 0.5)
        assert time.monotonic() - started < 10
    finally:
        daemon.go_on()


def test_a_killed_daemon_fails_the_transfer_and_nothing_is_left(daemon, tmp_path):
    def kill(_):
        daemon.process.kill()
        daemon.process.wait()

    write_shard(tmp_path / "a" / "n0" / local_name(SAVE), SAVE, 3, 4, [], bytes(CHUNK + 1))
    with pytest.raises(FetchError, match="the connection"):
        fetch_shard(daemon.address, KEYS, SAVE, 3, home(tmp_path), 20.0, on_progress=kill)
    assert names_in(home(tmp_path)) == []


def test_an_idle_daemon_loads_nothing_heavy() -> None:
    heavy = {"torch", "numpy", "cryptography"}
    code = f"import sys, perdure.checkpoint_io.daemon.process; print({heavy} & set(sys.modules))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=300)
    assert done.stdout.strip() == "set()"


def test_a_full_disk_leaves_nothing(daemon: DaemonProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every write to /dev/full fails."""
    full = os.open("/dev/full", os.O_WRONLY)
    monkeypatch.setattr(fetch, "write_all", lambda descriptor, data: write_all(full, data))
    into = home(tmp_path) / local_name(SAVE)
    try:
        with pytest.raises(FetchError, match="No space left on device"):
            fetch_shard(daemon.address, KEYS, SAVE, 1, home(tmp_path), 20.0)
    finally:
        os.close(full)
    assert names_in(into) == []


def test_a_sweep_removes_abandoned_files_and_keeps_active_ones(tmp_path: Path) -> None:
    folder = home(tmp_path) / local_name(SAVE)
    folder.mkdir()
    (folder / f"{TEMPORARY}left").write_bytes(b"x")
    (folder / data_name(0, 0)).write_bytes(b"x")
    with fetch._Temporaries(folder) as files:  # pyright: ignore[reportPrivateUsage]
        files.new("now")
        assert sweep(folder.parent) == 1
        assert len(names_in(folder)) == 2
    assert names_in(folder) == [data_name(0, 0)]


def test_a_sweep_that_meets_a_file_before_its_lock_harms_nothing(
    daemon: DaemonProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node scans its directory while it is replicating a shard into it."""
    swept: list[int] = []

    def flock(descriptor: int, operation: int) -> None:
        if not swept:
            swept.append(0)  # the sweep locks as well
            swept[0] = sweep(home(tmp_path))
        fcntl.flock(descriptor, operation)

    monkeypatch.setattr(fetch, "fcntl", SimpleNamespace(**{**vars(fcntl), "flock": flock}))
    assert fetch_shard(daemon.address, KEYS, SAVE, 1, home(tmp_path), 20.0) == 4096
    assert swept == [1]
    assert [found.usable for found in scan_local(tmp_path / "b", "n1")] == [True]


def test_a_failed_transfer_does_not_remove_the_directory_of_another(tmp_path: Path) -> None:
    folder = home(tmp_path) / local_name(SAVE)
    with fetch._Temporaries(folder) as files:  # pyright: ignore[reportPrivateUsage]
        with fetch._Temporaries(folder):  # pyright: ignore[reportPrivateUsage]
            folder.mkdir()
        assert not folder.exists()
        files.new("now")
        assert len(names_in(folder)) == 1


# ---- what a client may ask ------------------------------------------------------------------------------------


def test_no_request_reaches_another_file(daemon: DaemonProcess, tmp_path: Path) -> None:
    """A request contains no path, and anything that could redirect one is refused."""
    node = tmp_path / "a" / "n0"
    secret = tmp_path / "secret"
    secret.write_bytes(b"secret")
    folder = node / local_name(SAVE)
    (folder / data_name(7, 0)).symlink_to(secret)
    os.mkfifo(folder / data_name(8, 0))
    (folder / data_name(9, 0)).mkdir()
    (node / local_name(SaveId(1, 1, 1))).symlink_to(tmp_path)
    (file,) = read_sidecar(folder, 1).sidecar.files
    with closing(Connection(daemon.address, KEYS)) as connection:

        def read(save=SAVE, rank=1, number=0, offsets=(0,)):
            parts = [(at, memoryview(bytearray(100))) for at in offsets]
            connection.read_chunk(ShardName(save, rank), number, file, parts)
            return b"".join(part for _, part in parts)

        for request, why in (
            ({"rank": 7}, "Too many levels of symbolic links"),
            ({"rank": 8}, "not a regular file"),
            ({"rank": 9}, "not a regular file"),
            ({"rank": -1}, ">= 0"),
            ({"number": 99}, "Expected"),
            ({"save": SaveId(1, 1, 1)}, "Not a directory"),
            ({"save": SaveId(-1, 1, 1)}, "invalid checkpoint name"),
            ({"offsets": (4000,)}, "not in order within bytes 0 to 4096"),
            ({"offsets": (200, 150)}, "not in order"),
        ):
            with pytest.raises(FetchError, match=why):
                read(**request)
        data = (folder / data_name(1, 0)).read_bytes()
        assert read(offsets=(5, 3000)) == data[5:105] + data[3000:3100]


@pytest.mark.parametrize("has_certificate", [False, True])
def test_the_daemon_checks_a_client_that_does_not_check_it(daemon, has_certificate):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if has_certificate:
        context = tls_context(new_keys(), is_server=False)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    reply = b""
    with context.wrap_socket(socket.create_connection(split_address(daemon.address), 60)) as end:
        assert end.version() == "TLSv1.3"
        with suppress(ssl.SSLError, ConnectionError):
            end.sendall(framed(ReadSidecar(ShardName(SAVE, 1))))
            reply = end.recv(1)
    assert reply == b""


def test_idle_connections_do_not_keep_a_reader_out(daemon, tmp_path):
    with ExitStack() as stack:
        target = split_address(daemon.address)
        idle = [stack.enter_context(socket.create_connection(target, 60)) for _ in range(HANDSHAKES + 10)]
        stalled = stack.enter_context(tls_context(KEYS, is_server=False).wrap_socket(idle[-1]))
        stalled.sendall(LENGTH.pack(100))
        assert fetch_shard(daemon.address, KEYS, SAVE, 1, home(tmp_path), 20.0) == 4096
        assert idle[0].recv(1) == b""


def test_a_daemon_on_all_addresses_is_reached_by_name_and_over_ipv6(daemon, tmp_path):
    _, port = split_address(daemon.address)
    assert fetch_shard(f"tcp://localhost:{port}", KEYS, SAVE, 1, home(tmp_path), 20.0) == 4096
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("IPv6 is disabled")
    assert fetch_shard(f"tcp://[::1]:{port}", KEYS, SAVE, 1, home(tmp_path), 20.0) == 4096


def test_a_replica_on_tmpfs_leaves_the_headroom_that_a_restore_may_use(daemon, tmp_path, monkeypatch):
    memory = SimpleNamespace(nbytes=8192, total=1 << 30, where="the cgroup")
    monkeypatch.setattr(fetch, "mount_of", lambda path: SimpleNamespace(kind="tmpfs"))
    monkeypatch.setattr(memory_budget, "room", lambda: memory)
    monkeypatch.setattr(memory_budget, "LEAST_FREE", 1024)
    with pytest.raises(FetchError, match="tmpfs uses memory"):
        fetch_shard(daemon.address, KEYS, SAVE, 1, home(tmp_path), 20.0, is_optional=True)
    assert names_in(home(tmp_path)) == []
    assert fetch_shard(daemon.address, KEYS, SAVE, 1, home(tmp_path), 20.0) == 4096


def test_a_transfer_needs_no_file_locks(daemon, tmp_path, monkeypatch):
    def flock(*_):
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(fetch, "fcntl", SimpleNamespace(**{**vars(fcntl), "flock": flock}))
    assert fetch_shard(daemon.address, KEYS, SAVE, 1, home(tmp_path), 20.0) == 4096


def test_without_cryptography_both_ends_say_so_and_the_daemon_survives(tmp_path, monkeypatch):
    keys = new_keys()
    monkeypatch.setitem(sys.modules, "cryptography", None)
    lines = []

    async def serve_two_readers(listener):
        begin = Begin("n0", "127.0.0.1", None, None, 20.0, keys, durable=False)
        server = DaemonServer(listener, begin, lambda *line: lines.append(line))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.serve)
            for _ in range(2):
                with trio.fail_after(60):
                    async with await trio.open_tcp_stream(*listener.getsockname()) as stream:
                        await stream.send_eof()
                        assert await stream.receive_some() == b""
            nursery.cancel_scope.cancel()
        return server.address

    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = trio.run(serve_two_readers, listener)
        with pytest.raises(FetchError, match="needs the package cryptography"):
            fetch_shard(address, keys, SAVE, 1, home(tmp_path), 20.0)
    assert lines == [("warning", Mentions("no copies", "cryptography"))]


def test_the_daemon_logs_a_failed_handshake(daemon, tmp_path):
    with pytest.raises(FetchError):
        fetch_shard(daemon.address, None, SAVE, 1, home(tmp_path), 20.0)
    assert "TLS handshake" in daemon.wait_for_message(LogLine).text
