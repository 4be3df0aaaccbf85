"""The events and the kill of recovery_time.py's trainer, which runs in the job's directory."""

import os
import signal
import time
from pathlib import Path

import torch.distributed as dist
from events import Events

ENDLESS = 10_000
"""The last step of a training that runs until the benchmark ends it."""
PAUSE_S = 0.5
"""Precedes each step except a process's first, which is measured. It leaves CPU time to the job's other processes."""
KILL_ORDER = Path("kill")


class Steps:
    def __init__(self) -> None:
        self._events = Events(Path("events.jsonl"))
        self._node = os.environ.get("PERDURE_NODE")
        self._count = 0

    def begin(self, step: int) -> None:
        if self._count == 0:
            return
        time.sleep(PAUSE_S)
        if dist.get_rank() == 1 and KILL_ORDER.exists():
            KILL_ORDER.unlink()
            self._events.emit("kill", finished=step - 1, rank=1, node=self._node)
            os.kill(os.getpid(), signal.SIGKILL)

    def end(self, step: int) -> None:
        self._count += 1
        self._events.emit("step", step=step, count=self._count, rank=dist.get_rank(), node=self._node)
