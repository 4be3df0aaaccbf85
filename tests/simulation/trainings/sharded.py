"""Attempts whose ranks have no replicas, keep standby checkpoints, and run on GPUs that can fail.

The ranks follow `checkpoint_io/saving/standby.py`. A standby checkpoint is written to all tiers when its rank dies or
leaves a failed round, unless a rescue has saved a later step.
"""

from __future__ import annotations

import signal
from collections import defaultdict
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from perdure.protocol.checkpoints import SaveId, SaveReports
from perdure.protocol.faults import Fault
from perdure.protocol.messages.agent_rank import FromRank
from perdure.protocol.names import Slot
from perdure.protocol.reports.node_health import HealthFinding, Problem
from perdure.protocol.reports.rescue import RescueOffer
from perdure.protocol.reports.risk import Protection
from perdure.protocol.reports.standby import StandbyCost

from ..agents import SimAgent
from ..checking_agent import CheckingAgent
from ..ranks import SimRank
from ..saving import BUFFERS
from . import incidents
from .attempt import Attempt
from .incidents import Incident
from .trainer import STEP_S, Trainer


class ShardedTrainer(Trainer):
    """A rank whose state no other rank has."""

    attempt: ShardedAttempt
    has_failed_gpu = False

    def _reset(self, carried: tuple[SaveId, ...] = ()) -> None:
        super()._reset(carried)
        self._kept: list[SaveId] = []

    def say(self, message: FromRank) -> None:
        if isinstance(message, RescueOffer):
            message = replace(message, backups=())
        elif isinstance(message, SaveReports):
            marked = [replace(report, is_standby=report.save in self._promoted) for report in message.reports]
            message = SaveReports(tuple(marked))
        super().say(message)

    # ---- in a healthy round -------------------------------------------------------------------------------------

    def finish_step(self) -> None:
        """The step's barrier has shown which checkpoints all ranks have."""
        if self.rank == 0 and len(self.truth.standbys) == 1:
            self.agent.push(StandbyCost(self.round, 0.0001, STEP_S))
        while self._kept and self._kept[0].step < max([self.truth.standby_step, *self._saved]):
            self._drop_oldest()
        super().finish_step()

    def _next_step(self) -> None:
        is_due = 0 < self.step < self.training.steps and self.step % self.attempt.standby_interval == 0
        if is_due and self.step not in self._saved and self._busy_buffers < BUFFERS:
            if len(self._kept) + self._busy_buffers >= BUFFERS:
                self._drop_oldest()
            save = self.attempt.begin_checkpoint(self, is_rescue=True)  # it is retained like one
            self._kept.append(save)
            self.truth.standbys.setdefault(save.step, set()).add(self.rank)
        super()._next_step()

    def _protection(self) -> Protection:
        """While writes delay the standby checkpoints, the figure grows in powers of two."""
        round, steps = self.truth, self.attempt.standby_interval
        newest_step = max([round.standby_step, round.resume.step if round.resume else 0, *self._staged_steps])
        if (delayed_steps := round.step - newest_step - steps) > 0:
            steps += 1 << delayed_steps.bit_length()
        return Protection(standby_steps=steps)

    @property
    def _staged_steps(self) -> list[int]:
        """The steps of this round's checkpoints that no rank has skipped, which the ranks learn by their votes."""
        return [step for step in self._saved if step not in self.truth.skipped_steps]

    def _drop_oldest(self) -> None:
        self.truth.standbys[self._kept.pop(0).step].remove(self.rank)

    # ---- after a fault ------------------------------------------------------------------------------------------

    @property
    def writes_standby(self) -> bool:
        return any(self.is_writing(save, rank) for save, rank in self._writing if save in self._promoted)

    def _write_standbys(self, *, from_step: int = 0) -> None:
        for save in [save for save in self._kept if save.step >= from_step]:
            self._kept.remove(save)
            self._promoted.add(save)
            self._saved[save.step] = self._tiers
            self._write(save, self.rank, self._tiers)
            self._offer_shards(with_standby=False)

    def _come_back(self, fault: Fault | None) -> None:
        if self.has_failed_gpu:
            self.die(1)
            return
        if self.truth.has_failed:
            self._write_standbys(from_step=self.step if self.training.marks_updates else 0)
        super()._come_back(fault)

    def _rescue(self, come_back: Callable[[], None]) -> None:
        order = self._rescue_order
        if order.is_saved:
            self._kept.clear()
        elif not order.tiers or self.rank in order.absent:
            self._write_standbys()
        super()._rescue(come_back)

    def die(self, code: int) -> None:
        if self.alive and self.agent.alive and self._kept and self.truth.has_failed:
            self._write_standbys()
        super().die(code)


class ShardedAttempt(Attempt):
    """A job whose agents check their GPUs. Each attempt gets healthy ones."""

    agent_class = CheckingAgent
    carries_writes = True
    has_replicas = False
    standby_interval = 1

    def __init__(self, *args, **kwargs) -> None:
        self.findings: dict[str, tuple[HealthFinding, ...]] = {}
        self.racks: dict[str, str] = defaultdict(str)
        super().__init__(*args, **kwargs)

    def new_rank(self, agent: SimAgent, slot: Slot, generation: int) -> SimRank:
        self.trainers.append(ShardedTrainer(self, agent, slot, generation))
        return self.trainers[-1]


def fail_gpu(attempt: ShardedAttempt) -> None:
    """Break the GPU of a rank, which then crashes or raises an error of CUDA."""
    chance = attempt.clock.chance
    training_ranks = [rank for rank in attempt.ranks() if rank.trains]
    if not training_ranks:
        return
    rank = chance.choice(training_ranks)
    attempt.covers("failed GPU")
    attempt.disturb()
    rank.has_failed_gpu = True
    finding = HealthFinding(Problem.BROKEN_GPU, "Xid 79", int(rank.slot.rpartition("/")[2]))
    attempt.findings[rank.agent.node] = (*attempt.findings.get(rank.agent.node, ()), finding)
    if chance.random() < 0.3:
        rank.die(-signal.SIGABRT)
    else:
        rank.raise_error("AcceleratorError")


SECOND_FAULTS: dict[str, Incident] = {
    "killed rank": incidents.kill_rank,
    "lost node": incidents.lose_node,
    "lost controller": incidents.lose_controller,
    "preemption": incidents.preempt,
    "failing storage": incidents.SITUATIONS["failing durable tier"],
}


def fail_twice(attempt: ShardedAttempt) -> None:
    """Destroy a rank's state, and strike again while a standby checkpoint is being written."""
    chance = attempt.clock.chance

    def strike(name: str) -> None:
        if attempt.ranks() and not attempt.over and any(rank.writes_standby for rank in attempt.trainers):
            attempt.clock.say("INCIDENT", name)
            attempt.covers(f"{name} during a standby's write")
            SECOND_FAULTS[name](attempt)

    chance.choice((incidents.kill_rank, fail_gpu))(attempt)
    attempt.clock.after(chance.uniform(0.0, attempt.write_s), partial(strike, chance.choice(list(SECOND_FAULTS))))


SHARDED_INCIDENTS: list[tuple[Incident, float]] = [
    *((incident, weight / 4) for incident, weight in incidents.INCIDENTS),
    (incidents.kill_rank, 2),
    (fail_gpu, 1.5),
    (fail_twice, 5),
]
"""The incidents of `scenario.SHARDED_SEEDS`, and their relative weights."""
