"""Measures what it costs to move the shards of one node to another, beside plain TCP and NVRx's replication.

Both ends run on this machine, over loopback and with files in /dev/shm. perdure's sender is a real checkpoint daemon.
A replication stores whole shards, and a restore reads every other tensor into memory. Plain TCP uses `sendfile`, and
hashes what it receives. NVRx exchanges tensors in pairs over gloo. Neither peer encrypts or stores anything.

The busiest thread limits a node. Its share is of the CPU time of both ends, so 1 / ranks or less is the aim.
"""

import multiprocessing
import os
import socket
import struct
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from importlib import import_module
from importlib.metadata import version
from importlib.util import find_spec
from multiprocessing.synchronize import Barrier
from pathlib import Path
from typing import NamedTuple

from harness import Row, argument_parser, isolate_network, parse_options, progress, report
from peer_packages import NVRX
from xxhash import xxh3_64_intdigest

from perdure.checkpoint_io.fetch.connection import Connection
from perdure.checkpoint_io.fetch.shard_copy import copy_shard
from perdure.checkpoint_io.format.names import data_name, local_name, sidecar_name
from perdure.checkpoint_io.format.sidecar import CHUNK, VERSION, DataFile, Sidecar, encode_sidecar
from perdure.protocol.checkpoints import NO_ORDERS, SaveId
from perdure.protocol.messages.agent_daemon import Begin, FoundSaves, Order, decode_from_daemon, encode
from perdure.protocol.messages.shard_transfer import ShardName
from perdure.protocol.run_files.keys import new_keys

SAVE = SaveId(1, 1, 0)
KEYS = new_keys()
LENGTH = struct.Struct("!I")
TENSOR_BYTES = 1 << 20
LIMIT_S = 60.0
METRICS = (("CPU time per GB", "s"), ("busiest thread's share", "%"), ("bytes sent per byte needed", ""))


class Cost(NamedTuple):
    cpu_s_per_gb: float
    busiest_percent: float
    sent_per_needed: float


def thread_times(pids: Sequence[int]) -> dict[Path, float]:
    times: dict[Path, float] = {}
    for pid in pids:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            try:
                fields = (thread / "stat").read_text().rpartition(")")[2].split()
            except OSError:  # an idle thread has ended
                continue
            times[thread] = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return times


def loopback_bytes() -> int:
    return int(Path("/proc/net/dev").read_text().split("lo:")[1].split()[0])


def measure(transfer: Callable[[], None], pids: Sequence[int], needed: int, runs: int) -> list[Cost]:
    """Repeat a transfer after a warm-up. Its threads must outlive it, and belong to the processes `pids`."""
    transfer()
    costs: list[Cost] = []
    for _ in range(runs):
        times_before = thread_times(pids)
        bytes_before = loopback_bytes()
        transfer()
        used = [now - times_before.get(thread, 0.0) for thread, now in thread_times(pids).items()]
        total_s = max(sum(used), 1e-9)
        costs.append(
            Cost(total_s / needed * 1e9, 100 * max(used) / total_s, (loopback_bytes() - bytes_before) / needed)
        )
    return costs


def measure_threads(tasks: Sequence[Callable[[], object]], others: Sequence[int], needed: int, runs: int) -> list[Cost]:
    """Like `measure`, with a thread of this process for each task. others: further processes."""
    all_begun = threading.Barrier(len(tasks))

    def run(task: Callable[[], object]) -> None:
        all_begun.wait(LIMIT_S)
        task()

    def transfer() -> None:
        list(pool.map(run, tasks))

    with ThreadPoolExecutor(len(tasks)) as pool:
        return measure(transfer, [os.getpid(), *others], needed, runs)


# ---- perdure --------------------------------------------------------------------------------------------------


def write_shards(folder: Path, ranks: int, chunks: int) -> DataFile:
    chunk = os.urandom(CHUNK)
    file = DataFile(chunks * CHUNK, (xxh3_64_intdigest(chunk),) * chunks)
    folder.mkdir(parents=True)
    for rank in range(ranks):
        (folder / data_name(rank, 0)).write_bytes(chunk * chunks)
        (folder / sidecar_name(rank)).write_bytes(encode_sidecar(Sidecar(VERSION, SAVE, rank, ranks, (), (file,))))
    return file


@contextmanager
def checkpoint_daemon(root: Path) -> Generator[tuple[int, str]]:
    """Run the daemon of node n0, and yield its pid and its address."""
    ours, theirs = socket.socketpair()
    ours.settimeout(LIMIT_S)
    command = [sys.executable, "-P", "-m", "perdure.checkpoint_io.daemon.process", str(theirs.fileno())]
    with subprocess.Popen(command, pass_fds=[theirs.fileno()]) as daemon, ours, ours.makefile("rb") as replies:
        theirs.close()
        begin = Begin("n0", "127.0.0.1", None, str(root), LIMIT_S, KEYS, durable=False, listen="127.0.0.1")
        for data in (encode(begin), encode(Order(1, NO_ORDERS))):
            ours.sendall(LENGTH.pack(len(data)) + data)
        reply = None
        while not isinstance(reply, FoundSaves):
            (length,) = LENGTH.unpack(replies.read(LENGTH.size))
            reply = decode_from_daemon(replies.read(length))
        yield daemon.pid, reply.address


def read_half(connection: Connection, shard: ShardName, file: DataFile, buffer: memoryview) -> None:
    for begin in range(0, file.size, CHUNK):
        parts = [(begin + at, buffer[at : at + TENSOR_BYTES]) for at in range(0, CHUNK, 2 * TENSOR_BYTES)]
        connection.read_chunk(shard, 0, file, parts)


def with_perdure(root: Path, file: DataFile, ranks: int, runs: int) -> dict[str, list[Cost]]:
    copies: list[Callable[[], object]] = []
    reads: list[Callable[[], object]] = []
    with checkpoint_daemon(root) as (pid, address), ExitStack() as stack:
        for rank in range(ranks):
            connection = stack.enter_context(closing(Connection(address, KEYS)))
            shard = ShardName(SAVE, rank)
            copies.append(partial(copy_shard, connection, shard, root / "n1", lambda _: None))
            reads.append(partial(read_half, connection, shard, file, memoryview(bytearray(CHUNK))))
        return {
            "replication": measure_threads(copies, [pid], ranks * file.size, runs),
            "restore of half": measure_threads(reads, [pid], ranks * file.size // 2, runs),
        }


# ---- the peers ------------------------------------------------------------------------------------------------


def with_tcp(folder: Path, size: int, ranks: int, runs: int) -> list[Cost]:
    def send(end: socket.socket, rank: int) -> None:
        with (folder / data_name(rank, 0)).open("rb") as file:
            end.sendfile(file)

    def receive(end: socket.socket, buffer: bytearray) -> None:
        for _ in range(size // CHUNK):
            end.recv_into(buffer, CHUNK, socket.MSG_WAITALL)
            xxh3_64_intdigest(buffer)

    tasks: list[Callable[[], object]] = []
    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as stack:
        for rank in range(ranks):
            sender = stack.enter_context(socket.create_connection(listener.getsockname()))
            receiver = stack.enter_context(listener.accept()[0])
            tasks += [partial(send, sender, rank), partial(receive, receiver, bytearray(CHUNK))]
        return measure_threads(tasks, [], ranks * size, runs)


def with_nvrx(root: Path, size: int, ranks: int, runs: int) -> list[Cost]:
    """Measure `all_gather_batch`, with which `CliqueReplicationStrategy` moves the tensors."""
    torch = import_module("torch")
    groups = import_module("nvidia_resiliency_ext.checkpointing.local.replication.group_utils")
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"

    def replicate(rank: int, barrier: Barrier) -> None:
        torch.set_num_threads(1)
        torch.distributed.init_process_group("gloo", f"file://{root}/pair-{rank // 2}", rank=rank % 2, world_size=2)
        tensors = [torch.ones(CHUNK, dtype=torch.uint8) for _ in range(size // CHUNK)]
        while True:
            barrier.wait()
            groups.GroupWrapper(torch.distributed.group.WORLD).all_gather_batch(tensors, target_device="cpu")
            barrier.wait()

    def transfer() -> None:
        barrier.wait()
        barrier.wait()

    context = multiprocessing.get_context("fork")
    barrier = context.Barrier(ranks + 1, timeout=LIMIT_S)
    pids: list[int] = []
    with ExitStack() as stack:
        for rank in range(ranks):
            process = context.Process(target=replicate, args=(rank, barrier))
            process.start()
            stack.callback(process.kill)
            assert process.pid is not None
            pids.append(process.pid)
        return measure(transfer, pids, ranks * size, runs)


def main() -> None:
    parser = argument_parser(__doc__ or "")
    parser.add_argument("--ranks", type=int, default=8, choices=(2, 4, 8, 16), help="ranks per node")
    parser.add_argument("--chunks", type=int, default=4, help="the size of a shard, in chunks of 16 MiB")
    parser.add_argument("--runs", type=int, default=3)
    options = parse_options(parser, runs=1)
    isolate_network()
    if NVRX.directory.exists():
        NVRX.activate()
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        root = Path(name)
        folder = root / "n0" / local_name(SAVE)
        file = write_shards(folder, options.ranks, options.chunks)
        ours = with_perdure(root, file, options.ranks, options.runs)
        peers = {"plain TCP": with_tcp(folder, file.size, options.ranks, options.runs)}
        if find_spec("nvidia_resiliency_ext"):
            peers[f"NVRx {version(NVRX.name)}"] = with_nvrx(root, file.size, options.ranks, options.runs)
        else:
            progress("NVRx is left out: run peer_packages.py to install it")
    rows = [
        Row(case, metric, unit, [cost[index] for cost in costs], [cost[index] for cost in peer_costs], peer)
        for case, costs in ours.items()
        for index, (metric, unit) in enumerate(METRICS)
        for peer, peer_costs in peers.items()
    ]
    report("transfer", rows, options.json, ranks=options.ranks)


if __name__ == "__main__":
    main()
