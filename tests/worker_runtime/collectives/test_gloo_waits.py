"""Tests ending gloo waits without breaking a connection. A stopped peer stands in for a lost wait."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from ...warm import WarmPopen

pytestmark = pytest.mark.slow

STORE = """
import sys, torch.distributed as dist
store = dist.TCPStore("127.0.0.1", 0, None, True, wait_for_workers=False)
print(store.port, flush=True)
sys.stdin.read()
"""

RANK = """
import os, signal, sys, threading, time
import torch, torch.distributed as dist
from perdure.worker_runtime.collectives.abort import RoundAbort
from perdure.worker_runtime.collectives.deadlines import StepDeadlines
from perdure.worker_runtime.collectives.gloo import GlooConnections
from perdure.worker_runtime.collectives.gloo_waits import LostWaits
from perdure.worker_runtime.rank.interrupts.interrupt import FunctionCall, RoundInterrupted

rank, what, port = int(sys.argv[1]), sys.argv[2], int(sys.argv[3])
store = dist.TCPStore("127.0.0.1", port, None, False)
dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
data = torch.ones(1 << 24)
dist.barrier()
if rank == 1:
    os.kill(os.getpid(), signal.SIGSTOP)
waits = LostWaits()
# It has not seen the group made, and so shuts none of its connections down.
abort = RoundAbort((), GlooConnections(0, 2), print, StepDeadlines(print, 10))
woken = []
over = threading.Event()

def keep_ending():
    while not over.wait(0.05):
        woken.append(waits.end() if sys.argv[4] == "itself" else abort.again())

def is_refused():
    # The operation has returned without an error, so its result must not reach a checkpoint.
    try:
        FunctionCall(0, abort, print).enter_atomic()
    except RoundInterrupted:
        return True
    return False

assert not is_refused()
ending = threading.Thread(target=keep_ending, daemon=True)
ending.start()
{"send": dist.send, "receive": dist.recv}[what](data, 1)
over.set()
ending.join()
assert waits.has_ended_any if sys.argv[4] == "itself" else is_refused()
print("out", sum(filter(None, woken)), flush=True)
os._exit(0)
"""


@pytest.mark.parametrize(("what", "by"), [("send", "itself"), ("receive", "itself"), ("send", "an abort")])
def test_a_lost_wait_is_ended(what: str, by: str, tmp_path: Path) -> None:
    trainer = tmp_path / "rank.py"
    trainer.write_text(RANK)
    python = [sys.executable, "-W", "ignore"]
    environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    with WarmPopen(
        [*python, "-c", STORE], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment
    ) as store:
        assert store.stdout is not None
        port = store.stdout.readline().strip()
        ranks = [
            WarmPopen([*python, str(trainer), str(rank), what, port, by], stdout=subprocess.PIPE, env=environment)
            for rank in range(2)
        ]
        try:
            output, _ = ranks[0].communicate(timeout=300)
        finally:
            for rank in ranks:
                rank.kill()
                rank.communicate()
            store.kill()
    assert output.split()[0] == b"out"
    assert int(output.split()[1]) >= 1 or by == "an abort"
