"""Injects a rehearsal's planned faults into one rank."""

import os
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from .records import FaultRecord, PlannedFault, RehearsalPlan, append_record
from .tracing import LineTracer

WAIT_S = 60.0
"""How long a rank waits for the planned stop request, or for the first checkpoint."""
POLL_S = 0.01


class RehearsalFault(Exception):
    """The exception that a rehearsal injects."""


@dataclass
class FaultInjector:
    """The planned faults of one round."""

    plan: RehearsalPlan
    round: Any
    tracer: LineTracer
    is_stopping: Callable[[], bool]
    """Returns whether the ranks have begun to agree on a stop."""
    await_backup: Callable[[], None]
    """Waits until the replicas have this rank's backup of the last step."""

    def prepare(self, fault: PlannedFault) -> None:
        """Inject `fault` now or before its line, if it concerns this rank. A stop concerns all ranks."""
        if self.is_stopping():
            return
        if fault.kind != "stop" and fault.rank != self.round.rank:
            return
        if fault.line is None:
            self._inject(fault)
        else:
            self.tracer.call_before(fault.line, fault.visit, partial(self._inject, fault))

    def _inject(self, fault: PlannedFault) -> None:
        rank = self.round.rank
        try:  # a file, because the step may be repeated by another process
            Path(self.plan.records, f"injected-{fault.step}-{rank}").touch(exist_ok=False)
        except FileExistsError:
            return
        if rank == fault.rank:
            append_record(self.plan, FaultRecord(time.monotonic(), rank, fault))
        if fault.kind == "exception":
            raise RehearsalFault(f"injected by perdure rehearse after step {fault.step}")
        if fault.kind == "kill":
            self.await_backup()
            os.kill(os.getpid(), signal.SIGKILL)
        self._await_stop()

    def _await_stop(self) -> None:
        """Wait until `perdure rehearse` has read the fault's record, and has asked the job to stop."""
        deadline = time.monotonic() + WAIT_S
        with self.round.pause(max=WAIT_S):
            while not self.is_stopping() and time.monotonic() < deadline:
                time.sleep(POLL_S)
