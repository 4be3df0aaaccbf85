"""A shard is fetched from another node completely and verified, or not at all, and every wait has a timeout."""

import errno
import fcntl
import os
import random
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import zmq

from perdure.checkpoint_io import memory_budget
from perdure.checkpoint_io.directory.local_scan import scan_local
from perdure.checkpoint_io.fetch import process as fetch
from perdure.checkpoint_io.fetch.process import TEMPORARY, FetchError, fetch_shard, sweep
from perdure.checkpoint_io.fetch.task import PACKET_LIMIT, FetchAnswer, FetchTask, decode_answer
from perdure.checkpoint_io.fetch.task import encode as encode_task
from perdure.checkpoint_io.format.names import data_name, local_name, sidecar_name
from perdure.checkpoint_io.format.sidecar import CHUNK
from perdure.protocol.checkpoints import SaveId
from perdure.protocol.host.files import write_all
from perdure.protocol.messages.agent_daemon import READ_LIMIT, WINDOW, Piece, Read, ReadRefused, decode_reply, encode
from perdure.protocol.run_files.keys import JobKeys, new_keys

from ...warm import LightPopen
from ..daemons import DaemonProcess
from ..sample_checkpoints import flip_bit, local_save_of, write_shard

SAVE = SaveId(150, 0xAB, 2)
KEYS = new_keys()
FETCH = [sys.executable, "-P", "-m", "perdure.checkpoint_io.fetch.process"]


@pytest.fixture
def depot(tmp_path: Path) -> Iterator[DaemonProcess]:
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


def test_a_shard_is_fetched_completely(depot: DaemonProcess, tmp_path: Path) -> None:
    into = home(tmp_path) / local_name(SAVE)
    assert fetch_shard(depot.address, KEYS, SAVE, 1, home(tmp_path), 20.0) == 4096
    for name in (data_name(1, 0), sidecar_name(1)):
        assert (into / name).read_bytes() == (tmp_path / "a" / "n0" / local_name(SAVE) / name).read_bytes()
    assert len(names_in(into)) == 2
    assert [found.usable for found in scan_local(tmp_path / "b", "n1")] == [True]


@pytest.mark.parametrize("size", [0, 1, READ_LIMIT, CHUNK, CHUNK + 1, 2 * CHUNK + 3 * READ_LIMIT + 5])
def test_every_size(tmp_path: Path, size: int) -> None:
    data = random.Random(size).randbytes(size)
    digest = write_shard(tmp_path / "a" / "n0" / local_name(SAVE), SAVE, 0, 1, [], data, b"values")
    into = home(tmp_path) / local_name(SAVE)
    with DaemonProcess("n0", KEYS, local=tmp_path / "a") as depot:
        assert fetch_shard(depot.address, KEYS, SAVE, 0, home(tmp_path), 20.0, digest) == size + 6
    assert (into / data_name(0, 0)).read_bytes() == data
    assert (into / data_name(0, 1)).read_bytes() == b"values"


@pytest.mark.parametrize("name", [data_name(1, 0), sidecar_name(1)])
def test_one_flipped_bit_is_found_and_nothing_is_left(depot: DaemonProcess, tmp_path: Path, name: str) -> None:
    flip_bit(tmp_path / "a" / "n0" / local_name(SAVE) / name, 777)
    into = home(tmp_path) / local_name(SAVE)
    with pytest.raises(
        FetchError, match=r"shard 1 of step 150 .* from the checkpoint daemon at tcp://127\.0\.0\.1:\d+: "
    ):
        fetch_shard(depot.address, KEYS, SAVE, 1, home(tmp_path), 20.0)
    assert names_in(into) == []


def test_an_intact_sidecar_with_the_wrong_digest_is_refused(depot: DaemonProcess, tmp_path: Path) -> None:
    with pytest.raises(FetchError, match="not the one that was written"):
        fetch_shard(depot.address, KEYS, SAVE, 1, home(tmp_path), 20.0, b"0" * 16)


def test_a_shorter_file_is_found(depot: DaemonProcess, tmp_path: Path) -> None:
    os.truncate(tmp_path / "a" / "n0" / local_name(SAVE) / data_name(1, 0), 4000)
    with pytest.raises(FetchError, match="file 0 has 4000 bytes there, 4096 were expected"):
        fetch_shard(depot.address, KEYS, SAVE, 1, home(tmp_path), 20.0)


def test_a_missing_shard_is_an_error(depot: DaemonProcess, tmp_path: Path) -> None:
    with pytest.raises(FetchError, match="No such file"):
        fetch_shard(depot.address, KEYS, SAVE, 0, home(tmp_path), 20.0)
    with pytest.raises(FetchError, match="No such file"):
        fetch_shard(depot.address, KEYS, SaveId(151, 0xAB, 2), 1, home(tmp_path), 20.0)


STRANGER = new_keys()


@pytest.mark.parametrize(
    "keys", [STRANGER, JobKeys(KEYS.server_public, "", STRANGER.client_public, STRANGER.client_secret), None]
)
def test_a_client_without_the_job_keys_is_refused(depot: DaemonProcess, tmp_path: Path, keys: JobKeys | None) -> None:
    started = time.monotonic()
    with pytest.raises(
        FetchError, match=r"this job's key|not a checkpoint daemon of this job|during the handshake|connection is lost"
    ):
        fetch_shard(depot.address, keys, SAVE, 1, home(tmp_path), 15.0)
    assert time.monotonic() - started < 10


def test_a_job_in_plain_text(tmp_path: Path) -> None:
    local_save_of(tmp_path / "a", "n0", SAVE, [1])
    with DaemonProcess("n0", None, local=tmp_path / "a") as depot:
        assert fetch_shard(depot.address, None, SAVE, 1, home(tmp_path), 20.0) == 4096


def test_a_refused_connection_is_an_error(tmp_path: Path) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"tcp://127.0.0.1:{unused.getsockname()[1]}"
        with pytest.raises(FetchError, match=f"{address}: the connection was refused"):
            fetch_shard(address, KEYS, SAVE, 1, tmp_path, 20.0)
    with pytest.raises(FetchError, match="must look like tcp://host:port"):
        fetch_shard("nonsense", KEYS, SAVE, 1, tmp_path, 20.0)


def test_a_suspended_daemon_times_out(depot: DaemonProcess, tmp_path: Path) -> None:
    address = depot.address
    depot.stop()
    try:
        started = time.monotonic()
        with pytest.raises(FetchError, match=f"{address}: the transfer timed out"):
            fetch_shard(address, KEYS, SAVE, 1, tmp_path, 0.5)
        assert time.monotonic() - started < 10
    finally:
        depot.go_on()


# ---- as a process ---------------------------------------------------------------------------------------------


class Rank:
    """The fetch process, and the rank's end of its standard input."""

    def __init__(self, run_dir: Path, address: str, into: Path) -> None:
        self.keys = run_dir / "keys.json"
        self.keys.touch(mode=0o600)
        self.keys.write_bytes(msgspec.json.encode(KEYS))
        self.address, self.into = address, into
        self.socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.socket.settimeout(20)
        with theirs:
            self.process = LightPopen(FETCH, stdin=theirs, stdout=subprocess.PIPE, stderr=subprocess.PIPE)

    def ask(self, rank: int, digest: bytes = b"") -> None:
        task = FetchTask(self.address, SAVE, rank, str(self.into), 20.0, str(self.keys), digest)
        self.socket.send(encode_task(task))

    def wait_for_message(self) -> FetchAnswer:
        return decode_answer(self.socket.recv(PACKET_LIMIT))

    def wait_begun(self, folder: Path) -> None:
        """Wait until part of a shard has arrived."""
        until = time.monotonic() + 20
        while not names_in(folder):
            assert time.monotonic() < until
            time.sleep(0.001)

    def end(self) -> tuple[int, bytes]:
        """Close the socket, and return the process's exit code and output."""
        self.socket.close()
        out, errors = self.process.communicate(timeout=300)
        return self.process.returncode, out + errors


@contextmanager
def rank_that_asks(run_dir: Path, address: str, into: Path) -> Iterator[Rank]:
    rank = Rank(run_dir, address, into)
    try:
        yield rank
    finally:
        rank.process.kill()
        rank.end()


def test_one_process_does_one_task_after_the_other(depot: DaemonProcess, tmp_path: Path) -> None:
    """The keys come from the run directory. A failed task does not end the process."""
    with rank_that_asks(tmp_path, depot.address, home(tmp_path)) as rank:
        for number, digest, why in (
            (1, b"", ""),
            (0, b"", "No such file"),
            (1, b"0" * 16, "not the one"),
            (1, b"", ""),
        ):
            rank.ask(number, digest)
            answer = rank.wait_for_message()
            assert answer.nbytes == (0 if why else 4096)
            assert why in answer.error
            assert bool(why) == bool(answer.error)
        assert rank.end() == (0, b"")


@contextmanager
def in_mid_task(depot: DaemonProcess, tmp_path: Path) -> Iterator[tuple[Rank, Path]]:
    """A rank whose process is in the middle of fetching a large shard, and the target directory."""
    write_shard(tmp_path / "a" / "n0" / local_name(SAVE), SAVE, 3, 4, [], bytes(64 << 20))
    into = home(tmp_path) / local_name(SAVE)
    with rank_that_asks(tmp_path, depot.address, into.parent) as rank:
        rank.ask(3)
        rank.wait_begun(into)
        yield rank, into


def test_a_killed_daemon_fails_the_transfer_at_once(depot: DaemonProcess, tmp_path: Path) -> None:
    with in_mid_task(depot, tmp_path) as (rank, into):
        depot.process.kill()
        error = rank.wait_for_message().error
        assert "the connection is lost" in error or "connection was refused" in error
        assert names_in(into) == []
        assert rank.end() == (0, b"")


def test_a_process_whose_rank_is_gone_ends_in_the_middle_of_a_task(depot: DaemonProcess, tmp_path: Path) -> None:
    with in_mid_task(depot, tmp_path) as (rank, into):
        depot.stop()
        try:
            assert rank.end() == (0, b"")
        finally:
            depot.go_on()
    assert names_in(into) == []


def test_an_invalid_task_ends_the_process(tmp_path: Path) -> None:
    with rank_that_asks(tmp_path, "", tmp_path) as rank:
        rank.socket.send(b"x" * 99)
        code, said = rank.end()
    assert code == 1
    assert b"BadFetchPacket: 99 bytes are not a valid task" in said


def test_the_process_loads_no_torch() -> None:
    modules = "perdure.checkpoint_io.fetch.process, perdure.checkpoint_io.daemon.process"
    code = f"import sys, {modules}; print({{'torch', 'numpy'}} & set(sys.modules))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=300)
    assert done.stdout.strip() == "set()"


def test_a_full_disk_leaves_nothing(depot: DaemonProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every write to /dev/full fails."""
    full = os.open("/dev/full", os.O_WRONLY)
    monkeypatch.setattr(fetch, "write_all", lambda descriptor, data: write_all(full, data))
    into = home(tmp_path) / local_name(SAVE)
    try:
        with pytest.raises(FetchError, match="No space left on device"):
            fetch_shard(depot.address, KEYS, SAVE, 1, home(tmp_path), 20.0)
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
    depot: DaemonProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node scans its directory while it is replicating a shard into it."""
    swept: list[int] = []

    def flock(descriptor: int, operation: int) -> None:
        if not swept:
            swept.append(0)  # the sweep locks as well
            swept[0] = sweep(home(tmp_path))
        fcntl.flock(descriptor, operation)

    monkeypatch.setattr(fetch, "fcntl", SimpleNamespace(**{**vars(fcntl), "flock": flock}))
    assert fetch_shard(depot.address, KEYS, SAVE, 1, home(tmp_path), 20.0) == 4096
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


class RawClient:
    """A client that sends arbitrary requests."""

    def __init__(self, address: str) -> None:
        self.context = zmq.Context()
        self.socket = self.context.socket(zmq.DEALER)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.setsockopt(zmq.RCVTIMEO, 10_000)
        self.socket.setsockopt(zmq.CURVE_SERVERKEY, KEYS.server_public.encode())
        self.socket.setsockopt(zmq.CURVE_PUBLICKEY, KEYS.client_public.encode())
        self.socket.setsockopt(zmq.CURVE_SECRETKEY, KEYS.client_secret.encode())
        self.socket.connect(address)

    def __enter__(self) -> "RawClient":
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()
        self.context.term()

    def ask(self, request: bytes) -> Piece | ReadRefused:
        self.socket.send(request)
        return decode_reply(self.socket.recv())


def test_no_request_reaches_another_file(depot: DaemonProcess, tmp_path: Path) -> None:
    """A request contains no path, and anything that could redirect one is refused."""
    node = tmp_path / "a" / "n0"
    secret = tmp_path / "secret"
    secret.write_bytes(b"secret")
    folder = node / local_name(SAVE)
    (folder / data_name(7, 0)).symlink_to(secret)
    os.mkfifo(folder / data_name(8, 0))
    (folder / data_name(9, 0)).mkdir()
    (node / local_name(SaveId(1, 1, 1))).symlink_to(tmp_path)
    with RawClient(depot.address) as client:
        good = Read(1, SAVE, 1, 0, 0, 100)
        assert isinstance(client.ask(encode(good)), Piece)
        for rank, why in (
            (7, "Too many levels of symbolic links"),
            (8, "not a regular file"),
            (9, "not a regular file"),
        ):
            answer = client.ask(encode(Read(1, SAVE, rank, 0, 0, 100)))
            assert isinstance(answer, ReadRefused)
            assert why in answer.why
        for save in (SaveId(1, 1, 1), SaveId(-1, 1, 1), SaveId(1, -1, 1), SaveId(1, 1, -1), SaveId(10**18, 1, 1)):
            assert isinstance(client.ask(encode(Read(1, save, 1, 0, 0, 100))), ReadRefused)
        for bad in (
            Read(1, SAVE, -1, 0, 0, 100), Read(1, SAVE, 1, -3, 0, 100), Read(1, SAVE, 1, 0, -1, 100),
            Read(1, SAVE, 1, 0, 0, READ_LIMIT + 1), Read(1, SAVE, 1, 0, 0, 0), Read(1, SAVE, 1, 99, 0, 1),
        ):  # fmt: skip
            assert isinstance(client.ask(encode(bad)), ReadRefused)
        for junk in (b"", b"\xff" * 50, encode(good).replace(b"\x96", b"\x95"), b"[" * 900):
            assert isinstance(client.ask(junk), ReadRefused)
        assert isinstance(client.ask(encode(good)), Piece), "it serves on"
        assert b"secret" not in bytes(str(depot.lines), "utf-8")


def test_requests_beyond_the_window_are_refused(depot: DaemonProcess) -> None:
    with RawClient(depot.address) as client:
        count = 20 * WINDOW
        for id in range(count):
            client.socket.send(encode(Read(id, SAVE, 1, 0, 0, 100)))
        answers = [decode_reply(client.socket.recv()) for _ in range(count)]
        refused = [answer for answer in answers if isinstance(answer, ReadRefused)]
        assert all("requests at once" in answer.why for answer in refused)
        assert len(answers) - len(refused) >= WINDOW
        assert isinstance(client.ask(encode(Read(1, SAVE, 1, 0, 0, 100))), Piece)


def test_a_replica_on_tmpfs_leaves_the_headroom_that_a_restore_may_use(depot, tmp_path, monkeypatch):
    memory = SimpleNamespace(nbytes=8192, total=1 << 30, where="the cgroup")
    monkeypatch.setattr(fetch, "mount_of", lambda path: SimpleNamespace(kind="tmpfs"))
    monkeypatch.setattr(memory_budget, "room", lambda: memory)
    monkeypatch.setattr(memory_budget, "LEAST_FREE", 1024)
    with pytest.raises(FetchError, match="tmpfs uses memory"):
        fetch_shard(depot.address, KEYS, SAVE, 1, home(tmp_path), 20.0, is_optional=True)
    assert names_in(home(tmp_path)) == []
    assert fetch_shard(depot.address, KEYS, SAVE, 1, home(tmp_path), 20.0) == 4096


def test_a_transfer_needs_no_file_locks(depot, tmp_path, monkeypatch):
    def flock(*_):
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(fetch, "fcntl", SimpleNamespace(**{**vars(fcntl), "flock": flock}))
    assert fetch_shard(depot.address, KEYS, SAVE, 1, home(tmp_path), 20.0) == 4096
