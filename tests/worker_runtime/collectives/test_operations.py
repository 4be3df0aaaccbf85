"""Tests finding a process's current operations, from the Flight Recorder or, without it, from the stack."""

import json
import os
import subprocess
import sys
import textwrap
import time
from pathlib import Path
from typing import Any

import pytest

from perdure.worker_runtime.collectives.operations import operations

from ...warm import WarmPopen

pytestmark = pytest.mark.slow

SOURCE = """
import os, sys, threading, time
from datetime import timedelta
import msgspec, torch, torch.distributed as dist
from perdure.worker_runtime.collectives.operations import operations

rank, path = int(sys.argv[1]), sys.argv[2]
store = dist.FileStore(path, 2)

def begin(group):
    dist.init_process_group("gloo", store=dist.PrefixStore(group, store), rank=rank, world_size=2)
    return dist.new_group([0, 1], group_desc="dp")

def is_uncounted(found, before):
    # Without the recorder, the frames show a call a moment before gloo counts it.
    return os.environ.get("TORCH_FR_BUFFER_SIZE") == "0" and found.entered == before

def watch(before):
    # Until the main thread is in the call that its peer answers only when this has been told. The one before may be
    # over, and its end not noted yet.
    global last
    while not (found := operations(since)).begun or found.begun == last or is_uncounted(found, before):
        time.sleep(0.01)
    found = operations(since)  # the count may have risen during the last reading
    last = found.begun
    print(msgspec.json.encode(found).decode(), flush=True)
    store.set(f"seen-{len(seen)}", "")

dp = begin("first")
dist.all_reduce(torch.ones(1), group=dp)
dist.destroy_process_group()
since, seen, last = time.time_ns(), [], ()
dp = begin("second")  # its groups have the same names
for _ in range(3):
    dist.all_reduce(torch.ones(1), group=dp)
while operations(since).begun:  # their ends are noted a moment later
    time.sleep(0.01)
calls = (
    lambda: dist.all_reduce(torch.ones(1), group=dp),
    lambda: dist.all_reduce(torch.ones(1), async_op=True).wait(),
    lambda: dist.recv(torch.ones(1), src=1) if rank == 0 else dist.send(torch.ones(1), dst=0),
    lambda: dist.new_group([0, 1], group_desc="late"),
    lambda: (dist.destroy_process_group(), begin("third")),
)
for number in map(int, sys.argv[3:]):
    call = calls[number]
    if rank == 0:
        watcher = threading.Thread(target=watch, args=(operations(since).entered,))
        watcher.start()
    else:
        store.wait([f"seen-{len(seen)}"], timedelta(seconds=60))
    call()
    if rank == 0:
        watcher.join()
    seen.append(call)
    store.set(f"done-{len(seen)}-{rank}", "")
    store.wait([f"done-{len(seen)}-{1 - rank}"], timedelta(seconds=60))  # the peer may still be connecting
dist.destroy_process_group()
"""


def reported(tmp_path: Path, *calls: int, **env: str) -> list[Any]:
    """What rank 0 was in at each of these calls."""
    command = [sys.executable, "-c", textwrap.dedent(SOURCE)]
    around = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", **env}
    ranks = [
        WarmPopen([*command, str(rank), str(tmp_path / "store"), *map(str, calls)], env=around, stdout=subprocess.PIPE)
        for rank in (0, 1)
    ]
    try:
        output, _ = ranks[0].communicate(timeout=300)
        assert [rank.wait(60) for rank in ranks] == [0, 0]
    finally:
        for rank in ranks:
            rank.kill()
            rank.communicate()
    return [json.loads(line) for line in output.splitlines()]


BOTH = [[0, 1, 1]]


def test_the_flight_recorder_numbers_the_collectives_of_each_group(tmp_path: Path) -> None:
    first, second, third, fourth, fifth = reported(tmp_path, 0, 1, 2, 3, 4)
    assert first == [[["1", "dp", "all_reduce", 4, BOTH]], [["", 2], ["1", 4]]]
    assert second == [[["0", "default", "all_reduce", 1, BOTH]], [["", 2], ["0", 1], ["1", 4]]]
    assert third == [[["0", "default", "recv", 0, [[1, 1, 1]]]], [["", 2], ["0", 1], ["1", 4]]], "recv is not counted"
    assert fourth == [[["", "late", "new_group", 3, BOTH]], [["", 3], ["0", 1], ["1", 4]]], (
        "who makes a group waits, too"
    )
    assert fifth == [[["", "", "init_process_group", 1, BOTH]], [["", 1]]]


def test_without_the_flight_recorder_the_stack_shows_the_current_call(tmp_path: Path) -> None:
    # An operation that is started in one place and awaited in another is then invisible.
    first, second = reported(tmp_path, 0, 2, TORCH_FR_BUFFER_SIZE="0")
    assert first == [[["1", "dp", "all_reduce", 4, BOTH]], [["", 2], ["1", 4]]]
    assert second == [[["0", "default", "recv", 0, [[1, 1, 1]]]], [["", 2], ["0", 1], ["1", 4]]]


def test_a_process_without_groups_is_in_no_operation() -> None:
    assert operations(time.time_ns()) == ((), ())
