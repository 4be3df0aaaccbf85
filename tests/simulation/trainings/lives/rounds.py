"""What really happens in a round: its set-up, its steps, and the failure that ends it.

Steps are no events. The step follows from the time, and only the last checkpoints before a failure are reported.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING

from perdure.protocol.checkpoints import Resume, SaveId, Tier
from perdure.protocol.messages.controller_agent import Directive, ExitRecord
from perdure.protocol.reports.risk import Protection, RiskReport

from .cluster import RANKS_PER_NODE, Node, Port
from .errors import Error

if TYPE_CHECKING:
    from .agent import Agent
    from .attempt import Attempt
    from .catalogue import Incident

STEP_S = 10.0
SAVE_INTERVAL = 180
LOCAL_INTERVAL = 6
SAVE_S = 10.0
"""How long the last checkpoint of a round takes."""
SETUP_HANG_S = 600.0
"""Megatron's `distributed_timeout_minutes`, which limits a wait before the first step."""
FEWER_PORTS_SLOWDOWN = 1.25
"""The step time of a job in which two GPUs share a port, or a port has a quarter of its rate."""


class Stage(Enum):
    """The work of a round in which an incident can strike. The values are the seconds since the round began."""

    IMPORT = 10.0
    DEVICE = 20.0
    CONNECT = 30.0
    """NCCL's first collective."""
    DATASET = 40.0
    RESTORE = 50.0
    FIRST_STEP = 60.0
    STEP = math.inf


SETUP_STAGES = [stage for stage in Stage if stage is not Stage.STEP]


@dataclass
class Failure:
    """What an incident does to a round, after `delay_s`. All other ranks wait in their next collective.

    raised, killed: the ranks that raise an error, and those that die.
    hung: the ranks that never reach that collective.
    is_stuck: the hung ranks are blocked in the kernel, where no signal reaches them.
    lasts_until: when the hung ranks go on by themselves, unless the job has ended the round by then.
    """

    delay_s: float = 1.0
    raised: dict[int, Error] = field(default_factory=dict)
    killed: dict[int, ExitRecord] = field(default_factory=dict)
    hung: tuple[int, ...] = ()
    is_stuck: bool = False
    lasts_until: float | None = None

    def by_rank(self) -> dict[int, Error | ExitRecord | None]:
        """Return the error or the exit of each failed rank, and None for a hung one."""
        return {**dict.fromkeys(self.hung), **self.killed, **self.raised}


class Round:
    """One round. `cause` is the incident that has stopped its training."""

    def __init__(self, attempt: Attempt, directive: Directive) -> None:
        self.attempt = attempt
        self.life = attempt.life
        self.clock = attempt.clock
        self.index = directive.round
        self.size = directive.world_size
        self.began_at = self.clock.now
        self.ended_at = math.inf
        self.attempt_id = directive.attempt_id
        self.resume: Resume | None = directive.resume
        self.first_step = directive.resume.step if directive.resume else 0
        self.agents: dict[int, Agent] = {}
        """The agent of each rank that has entered."""
        self.stage = Stage.IMPORT
        self.cause: Incident | None = None
        self.failure: Failure | None = None
        self.is_over = False
        self.skipped_ports: list[Port] = []
        """Those that were down when NCCL listed them. Its process never uses them."""
        self._skipped_for: Incident | None = None
        self.waits_since: float | None = None
        """Since when the ranks wait in a collective; None if they do not, or have been interrupted."""
        self._blocker: Incident | None = None
        """The incident whose end the ranks wait for, unless that has become the round's failure."""
        self._origin = (math.inf, self.first_step)
        """A time, and the step that was finished then."""
        self._step_s = STEP_S
        self._last_step = self.life.steps
        self._is_stop_tentative = False
        self._awaits_verdict = False
        """Whether the ranks have saved the step of a tentative stop, and wait for the controller's decision."""
        self._called_off = 0
        self.saved_step = self.first_step
        self._plan = 0
        """Counts the changes of the round's course, so that an outdated event does nothing."""

    # ---- queries ----------------------------------------------------------------------------------------------

    @property
    def nodes(self) -> list[Node]:
        """The nodes in the order of their ranks."""
        return [self.agents[rank].node for rank in range(0, self.size, RANKS_PER_NODE)]

    def ranks_on(self, *nodes: Node) -> list[int]:
        return [rank for rank, agent in self.agents.items() if agent.node in nodes]

    def slow_ranks(self) -> dict[int, float]:
        """Return the slowdown of each rank whose own work is slow."""
        incidents = self.life.present_incidents(self)
        return {rank: incident.slowdown for incident in incidents for rank in incident.slow_ranks(self)}

    def slowest(self) -> tuple[Incident | None, float]:
        """Return the incident that slows the steps most, and its factor."""
        factors = [(incident, incident.slowdown) for incident in self.life.present_incidents(self)]
        if self._skipped_for is not None:
            factors.append((self._skipped_for, FEWER_PORTS_SLOWDOWN))
        return max([(None, 1.0), *factors], key=lambda pair: pair[1])

    @property
    def is_training(self) -> bool:
        is_waiting = self._blocker is not None or self._awaits_verdict
        return self.stage is Stage.STEP and not self.is_over and not is_waiting

    @property
    def is_before_restore(self) -> bool:
        return self.resume is not None and self.stage.value < Stage.RESTORE.value

    @property
    def step(self) -> int:
        """The last step that was finished or restored."""
        began, step = self._origin
        if self.clock.now <= began:
            return step
        return min(step + int((self.clock.now - began) / self._step_s + 1e-6), self._last_step)

    @property
    def pinged_step(self) -> int:
        """The step that the ranks report: -1 until they have finished one."""
        return self.step if self.step > self.first_step else -1

    def time_of(self, step: int) -> float:
        began, first = self._origin
        return began + (step - first) * self._step_s

    # ---- the set-up -------------------------------------------------------------------------------------------

    def enter(self, rank: int, agent: Agent) -> None:
        self.agents[rank] = agent
        if len(self.agents) == self.size:
            self.life.round_began(self)
            self._after(Stage.IMPORT.value, partial(self._reach, 0))

    def _reach(self, index: int) -> None:
        self.stage = stage = SETUP_STAGES[index]
        if stage is Stage.CONNECT:
            self._list_ports()
        if self.meet_incidents():
            return
        if stage is Stage.FIRST_STEP:
            self.stage = Stage.STEP
            self.change_pace()
            self.clock.after(self._step_s, self._report_risk)
            return
        seconds = SETUP_STAGES[index + 1].value - stage.value
        if stage is Stage.RESTORE:
            seconds += self.life.storage_wait_s(self)
        self._after(seconds, partial(self._reach, index + 1))

    def _list_ports(self) -> None:
        """NCCL lists a node's ports once in each process. It skips those that are down, if it has another."""
        for node in self.nodes:
            inactive = node.inactive_ports(self.clock.now)
            if inactive and len(inactive) < len(node.ports):
                self.skipped_ports += inactive
                self._skipped_for = inactive[0].cause

    def _report_risk(self) -> None:
        """Report how the loop saves, once it has finished a step. Only then does the job consider a move."""
        if self.pinged_step >= 0 and not self.is_over:
            protection = Protection(local_steps=LOCAL_INTERVAL)
            self.agents[0].send(RiskReport(self.index, 0, protection=protection, step_s=STEP_S))
        elif not self.is_over:
            self.clock.after(STEP_S, self._report_risk)

    def _after(self, seconds: float, action: Callable[[], None]) -> None:
        plan = self._plan
        self.clock.after(seconds, lambda: action() if plan == self._plan else None)

    # ---- the training -----------------------------------------------------------------------------------------

    def change_pace(self) -> None:
        """Train on at the speed that the nodes now allow, up to the last step or the program's bug."""
        self.life.account(self)
        self._plan += 1
        self._origin = (self.clock.now, self.step)
        slowing, factor = self.slowest()
        self.life.note_slowing(slowing, factor)
        self._step_s = STEP_S * factor
        if slowing is not None and self.clock.now < slowing.ends_at < math.inf:
            self._after(slowing.ends_at - self.clock.now, self.change_pace)
        self.attempt.controller.measure_steps(self)
        bug = self.life.bug
        if bug is not None and bug.ends_a_step and bug.step <= self._last_step:
            self._after(self.time_of(bug.step - 1) - self.clock.now, lambda: self.fail(bug, bug.failure(self)))
        else:
            self._after(self.time_of(self._last_step) - self.clock.now, self._save_and_return)
        self._await_failing_save()

    def _await_failing_save(self) -> None:
        """Report each durable checkpoint at its time while writes fail, because the controller may act on that."""
        step = self.step - self.step % SAVE_INTERVAL + SAVE_INTERVAL
        if step < self._last_step and self.life.write_failure(self) is not None:
            self._after(self.time_of(step) - self.clock.now, self._save_periodically)

    def _save_periodically(self) -> None:
        self._await_failing_save()
        self.report_checkpoints()

    def stop_after(self, step: int, *, is_tentative: bool) -> None:
        self._is_stop_tentative = is_tentative
        if self._awaits_verdict and not is_tentative and not self.is_over:
            self._return()
        if step >= self._last_step:
            return
        if self.is_training:
            self._last_step = step
            self.change_pace()
        elif self._blocker is not None:
            self._last_step = max(step, self.step)

    def train_on(self, called_off: int) -> None:
        """Forget the stop step, if the controller has called off a further stop."""
        if called_off <= self._called_off:
            return
        self._called_off = called_off
        self._last_step = self.life.steps
        self._is_stop_tentative = False
        self._awaits_verdict = False
        if self.is_training and not self.meet_incidents():
            self.change_pace()

    def _save_and_return(self) -> None:
        if self.life.reported_checkpoints > 1:
            self._report_previous_checkpoint()
        self._pause()
        is_last = self.step == self.life.steps
        if is_last or not self._is_stop_tentative:
            self._return()
            self._save(self.step, Tier.DURABLE, is_last=is_last)
            return
        self._awaits_verdict = True
        self._save(self.step, Tier.DURABLE)
        for agent in dict.fromkeys(self.agents.values()):
            agent.await_stop(self)

    def _report_previous_checkpoint(self) -> None:
        step = (self.step - 1) // SAVE_INTERVAL * SAVE_INTERVAL
        if step > self.saved_step:
            self._save(step, Tier.DURABLE)

    def _return(self) -> None:
        self._halt()
        for agent in dict.fromkeys(self.agents.values()):
            self.clock.after(SAVE_S, partial(agent.return_from, self, left=self.step < self.life.steps))

    def report_checkpoints(self) -> None:
        """Report the newest periodic checkpoint of each tier, which the ranks have written since the last call."""
        if not self.is_training:
            return
        for tier, interval in ((Tier.DURABLE, SAVE_INTERVAL), (Tier.LOCAL, LOCAL_INTERVAL)):
            newest = self.step - self.step % interval
            count = self.life.reported_checkpoints if tier is Tier.DURABLE else 1
            for step in range(newest - (count - 1) * interval, newest + 1, interval):
                if step > self.saved_step:
                    self._save(step, tier)

    def _save(self, step: int, tier: Tier, *, is_last: bool = False) -> None:
        self.saved_step = step
        save = SaveId(step, self.attempt_id, self.index)
        self.life.oracle.note_save(self, step)
        tiers = [tier]
        cause = self.life.write_failure(self) if tier is Tier.DURABLE else None
        if cause is not None:
            self.life.save_failed(cause)
        # Every checkpoint passes through the local tier, which matters only in these cases.
        if cause is not None or self._awaits_verdict:
            tiers.insert(0, Tier.LOCAL)
        for each in tiers:
            for agent in dict.fromkeys(self.agents.values()):
                agent.daemon.write(save, each, self.ranks_on(agent.node), is_last=is_last)

    # ---- the end ----------------------------------------------------------------------------------------------

    def meet_incidents(self) -> bool:
        """Fail if a present incident strikes at this stage, and return whether one has."""
        for incident in self.life.present_incidents(self):
            failure = incident.failure(self)
            if failure is None:
                continue
            if failure.lasts_until is None:
                self.fail(incident, failure)
            else:
                self._block(incident, failure)
            return True
        return False

    def _block(self, cause: Incident, failure: Failure) -> None:
        """Let the ranks wait for the end of a stall. That is no failure unless a timeout counts."""
        self.report_checkpoints()
        self._pause()
        self._blocker = cause
        self.failure = failure
        self._after(failure.lasts_until - self.clock.now, self._go_on)
        self._begin_wait()

    def _go_on(self) -> None:
        self.clock.say("ROUND", f"{self.index} goes on after {self._blocker}")
        self.life.charge_stall(self._blocker, self.waits_since)
        self._blocker = None
        self.failure = None
        self.waits_since = None
        self._plan += 1
        if self.stage is not Stage.STEP:
            self._reach(SETUP_STAGES.index(self.stage))
        elif not self.meet_incidents():
            self.change_pace()

    def give_up_stall(self) -> None:
        """Make the stall that the ranks wait for, if there is one, the round's failure."""
        if self._blocker is not None:
            self._end_with(self.life.interruption_of(self) or self._blocker, self.failure)

    def _end_with(self, cause: Incident, failure: Failure) -> None:
        if self._blocker is not None:
            self.life.charge_stall(self._blocker, self.waits_since)
        self._halt()
        self._blocker = None
        self.cause = cause
        self.failure = failure
        self.life.round_failed(self)

    def fail(self, cause: Incident, failure: Failure) -> None:
        if self.is_over:
            return
        self.report_checkpoints()
        self._end_with(cause, failure)
        chance = self.clock.chance
        for agent in dict.fromkeys(self.agents.values()):
            if any(rank in failure.raised or rank in failure.killed for rank in agent.ranks):
                self.clock.after(failure.delay_s + chance.uniform(0.0, 0.01), partial(agent.report_failure, self))
        self._begin_wait()

    def _begin_wait(self) -> None:
        self.waits_since = self.clock.now
        self._after(self.hang_s, self._time_out)

    @property
    def hang_s(self) -> float:
        """The timeout of a wait in a collective."""
        if self.pinged_step < 0:
            return SETUP_HANG_S
        return self.attempt.settings.soft_timeout

    def _time_out(self) -> None:
        for agent in dict.fromkeys(self.agents.values()):
            self.clock.after(self.clock.chance.uniform(0.0, 0.001), partial(agent.time_out, self, self.waits_since))

    def abort(self) -> None:
        """Leave the round on the controller's order. That may answer an incident that the ranks have not met yet."""
        if not self.is_over and (unreached := self.life.interruption_of(self)) is not None:
            self.report_checkpoints()
            self._end_with(unreached, Failure())
        self.give_up_stall()
        if not self.is_over:
            self.report_checkpoints()
            if (cause := self.life.write_failure(self)) is not None:
                self._end_with(cause, Failure())
            else:
                self._halt()
        self.waits_since = None
        self._plan += 1

    def _pause(self) -> None:
        self.life.account(self)
        self._origin = (math.inf, self.step)
        self._plan += 1

    def _halt(self) -> None:
        self._pause()
        self.is_over = True
        self.ended_at = min(self.ended_at, self.clock.now)
