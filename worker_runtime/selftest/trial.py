"""One round of a self-test on one rank: its process group, its reports, and the fault that ends it."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

import torch

from ..rank.round import Round
from .cases import SelftestCase, SelftestJob
from .faults import idle, inject
from .ranks import dist, new_observation, publish, select_device
from .records import LOG_NAME, JsonLines, LoggedEvent, TrialPhase

STEPS_PER_ROUND = 100_000
"""Step numbers grow from round to round, so that every round counts as progress."""

HEAD_START_S = 0.2
"""The faulty rank waits this long, so that the other ranks are blocked in their operation when the fault happens."""


class Trial:
    def __init__(self, round: Round, job: SelftestJob) -> None:
        self.round = round
        self.job = job
        self.on_gpu = job.backend == "nccl"
        self.is_last_rank = round.rank == round.world_size - 1
        self.step = round.index * STEPS_PER_ROUND
        self.found = new_observation()
        self._log = JsonLines(Path(job.run_dir, LOG_NAME), LoggedEvent)
        round.ping(self.step)
        self.device = select_device(round.local_rank, job.backend, shares_gpu=job.shares_gpu)

    def init_group(self, *, eager: bool = False) -> None:
        """Create the default process group. NCCL connects in the first collective, unless `eager`."""
        dist.init_process_group(self.job.backend, device_id=self.device if eager and self.on_gpu else None)

    def sum(self, value: float, group: object = None) -> float:
        """Return the sum of `value` over all ranks. On a GPU the host waits for the result in `.item()`."""
        tensor = torch.full((1,), value, device=self.device)
        dist.all_reduce(tensor, group=group)
        return tensor.item()

    def keep_busy(self, seconds: float) -> None:
        """Occupy the device for about `seconds`. On a GPU the host runs ahead."""
        if self.on_gpu:
            torch.cuda._sleep(int(seconds * 1.5e9))  # pyright: ignore[reportPrivateUsage, reportUnknownMemberType]
        else:
            time.sleep(seconds)

    def next_step(self) -> int:
        self.step += 1
        self.round.ping(self.step)
        return self.step

    def expect(self, holds: bool, problem: str) -> None:
        """Fail the current self-test case with the message `problem` unless `holds` is true."""
        if not holds:
            self.found.problems.append(problem)

    def repeat_until_logged(
        self, work: Callable[[], object], wanted: Callable[[LoggedEvent], bool], extra_s: float = 0.0
    ) -> bool:
        """Repeat `work` on all ranks until the controller logs a `wanted` event. Return False if that takes too long.

        Rank 0 reads the log, because rank 0 runs on the controller's node.
        """
        deadline = time.monotonic() + self.job.timeout_s / 3 + extra_s
        while True:
            work()
            found = self.round.rank == 0 and any(map(wanted, self._log.read()))
            late = self.round.rank == 0 and time.monotonic() > deadline
            if outcome := self.sum(1.0 if found else -1.0 if late else 0.0):
                return outcome > 0

    def report(self, phase: TrialPhase) -> None:
        publish(self.round, self.job, phase, self.found)
        self.found = new_observation()

    def fail(self, case: SelftestCase, operation: Callable[[], object]) -> NoReturn:
        """Inject the fault of `case` on one rank while all others are blocked in `operation`."""
        is_victim = self.round.rank == case.victim(self.round.world_size)
        is_connected = dist.is_initialized()
        if is_connected:
            self.report("armed")
        # All ranks time out together, as in a real hang, so that perdure has to find the one that the others wait for.
        # Before there is a group, ranks cannot be synchronized for that.
        with self.round.section("hang" if case.fault == "hang" and (is_victim or is_connected) else "case"):
            if is_victim:
                time.sleep(HEAD_START_S)
                inject(case.fault, self.device)
            else:
                operation()
            idle()  # an aborted NCCL operation returns before the interrupt arrives
