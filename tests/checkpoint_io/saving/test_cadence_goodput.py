"""`save_interval = "auto"` loses little more time than the best fixed interval, in a seeded model of a faulty job."""

import math
import random
from dataclasses import dataclass

import pytest

from perdure.checkpoint_io.saving.cadence import Cadence, DueStep
from perdure.checkpoint_io.saving.interval import FIRST_STEPS
from perdure.checkpoint_io.saving.measurements import CopyKind, Measurements
from perdure.protocol.checkpoints import SaveId
from perdure.protocol.reports.standby import FaultRate, StandbyHistory

RANKS = 2
SEEDS = range(20)


@dataclass(frozen=True)
class Workload:
    """Times in seconds. A checkpoint blocks training for `held_s`, and is durable `durable_s` after its start."""

    step_s: float
    held_s: float
    durable_s: float
    recovery_s: float
    between_s: float
    steps: int


class ModelJob:
    """Rank 0 of a job with exponential times between faults. Half of the faults replace its process."""

    def __init__(self, workload: Workload, seed: int, interval: int | None) -> None:
        self.workload, self.interval, self.random = workload, interval, random.Random(seed)
        self.now, self.durable_step, self.rate = 0.0, 0, FaultRate()
        self.start_process()

    def start_process(self) -> None:
        self.measurements = Measurements()
        self.cadence = Cadence(self.measurements, lambda level, text: None, continuous=False)

    def lost_s(self) -> float:
        """Run the job, and return how much longer it took than its steps."""
        workload = self.workload
        while not self.run_round((began := self.now) + self.random.expovariate(1 / workload.between_s)):
            self.rate = FaultRate(self.rate.faults + 1, self.rate.worked_s + self.now - began)
            self.now += workload.recovery_s
            if self.random.randrange(RANKS) == 0:
                self.start_process()
        return self.now - workload.steps * workload.step_s

    def run_round(self, fault_at: float) -> bool:
        """Train from the last durable checkpoint. Return whether the training finished before the fault."""
        workload, first = self.workload, self.durable_step + 1
        writing: dict[SaveId, float] = {}
        due = DueStep(first + FIRST_STEPS - 1)
        for step in range(first, workload.steps + 1):
            self.now = min(self.now + workload.step_s, fault_at)
            for save in [save for save, at in writing.items() if at <= self.now]:
                self.cadence.settled(save, writing.pop(save), written=True)
                self.durable_step = save.step
            if self.now == fault_at:
                return False
            saved = self.interval is not None and step % self.interval == 0
            if step == first:
                self.measurements.begin(StandbyHistory(RANKS, self.rate))
                self.cadence.begin(step)
            self.measurements.end_step(step, self.now)
            if self.interval is None and step == due.step:
                saved, due = due.saved, self.cadence.after(due, self.now, RANKS)
            if saved and len(writing) < 2:
                writing[save := SaveId(step, 1, self.rate.faults)] = self.now + workload.durable_s
                self.cadence.called(save, self.now)
                self.measurements.note_copy(step, CopyKind.DURABLE)
                self.measurements.note_wait(workload.held_s)
                self.now += workload.held_s
        return True


def mean_lost_s(workload: Workload, interval: int | None) -> float:
    return sum(ModelJob(workload, seed, interval).lost_s() for seed in SEEDS) / len(SEEDS)


def young_daly_steps(workload: Workload) -> int:
    return round(math.sqrt(2 * workload.held_s * workload.between_s) / workload.step_s)


@pytest.mark.parametrize(
    "workload",
    [
        Workload(step_s=0.2, held_s=0.015, durable_s=0.1, recovery_s=0.3, between_s=10.0, steps=1500),
        Workload(step_s=0.2, held_s=0.015, durable_s=0.1, recovery_s=0.3, between_s=30.0, steps=300),
        Workload(step_s=0.2, held_s=0.015, durable_s=0.1, recovery_s=0.3, between_s=120.0, steps=600),
        Workload(step_s=10.0, held_s=2.0, durable_s=30.0, recovery_s=30.0, between_s=4 * 3600.0, steps=4320),
    ],
    ids=lambda workload: f"{workload.between_s:g} s",
)
def test_auto_loses_little_more_than_the_interval_for_the_true_fault_rate(workload: Workload) -> None:
    assert mean_lost_s(workload, None) < 1.4 * mean_lost_s(workload, young_daly_steps(workload))


def test_auto_costs_a_job_without_faults_little() -> None:
    workload = Workload(step_s=10.0, held_s=2.0, durable_s=30.0, recovery_s=30.0, between_s=1e15, steps=8640)
    assert ModelJob(workload, 0, None).lost_s() < 0.003 * workload.steps * workload.step_s
