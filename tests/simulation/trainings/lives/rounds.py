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

from .cluster import RANKS_PER_NODE, Node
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


class Round:
    """One round. `cause` is the incident that has stopped its training."""

    def __init__(self, attempt: Attempt, directive: Directive) -> None:
        self.attempt = attempt
        self.life = attempt.life
        self.clock = attempt.clock
        self.index = directive.round
        self.size = directive.world_size
        self.attempt_id = directive.attempt_id
        self.resume: Resume | None = directive.resume
        self.first_step = directive.resume.step if directive.resume else 0
        self.agents: dict[int, Agent] = {}
        """The agent of each rank that has entered."""
        self.stage = Stage.IMPORT
        self.cause: Incident | None = None
        self.failure: Failure | None = None
        self.is_over = False
        self.waits_since: float | None = None
        """Since when the ranks wait in a collective; None if they do not, or have been interrupted."""
        self._blocker: Incident | None = None
        """The incident whose end the ranks wait for, unless that has become the round's failure."""
        self._origin = (math.inf, self.first_step)
        """A time, and the step that was finished then."""
        self._step_s = STEP_S
        self._last_step = self.life.steps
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

    @property
    def is_training(self) -> bool:
        return self.stage is Stage.STEP and not self.is_over and self._blocker is None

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
        if self.meet_incidents():
            return
        if stage is Stage.FIRST_STEP:
            self.stage = Stage.STEP
            self.change_pace()
            return
        seconds = SETUP_STAGES[index + 1].value - stage.value
        if stage is Stage.RESTORE:
            seconds += self.life.storage_wait_s(self)
        self._after(seconds, partial(self._reach, index + 1))

    def _after(self, seconds: float, action: Callable[[], None]) -> None:
        plan = self._plan
        self.clock.after(seconds, lambda: action() if plan == self._plan else None)

    # ---- the training -----------------------------------------------------------------------------------------

    def change_pace(self) -> None:
        """Train on at the speed that the nodes now allow, up to the last step or the program's bug."""
        self.life.account(self)
        self._plan += 1
        self._origin = (self.clock.now, self.step)
        self._step_s = STEP_S * self.life.slowdown(self)
        bug = self.life.bug
        if bug is not None and bug.step <= self._last_step:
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

    def stop_after(self, step: int) -> None:
        if step >= self._last_step:
            return
        if self.is_training:
            self._last_step = step
            self.change_pace()
        elif self._blocker is not None:
            self._last_step = max(step, self.step)

    def _save_and_return(self) -> None:
        self._halt()
        self._save(self.step, Tier.DURABLE, is_last=self.step == self.life.steps)
        for agent in dict.fromkeys(self.agents.values()):
            self.clock.after(SAVE_S, partial(agent.return_from, self, left=self.step < self.life.steps))

    def report_checkpoints(self) -> None:
        """Report the newest periodic checkpoint of each tier, which the ranks have written since the last call."""
        if not self.is_training:
            return
        for tier, interval in ((Tier.DURABLE, SAVE_INTERVAL), (Tier.LOCAL, LOCAL_INTERVAL)):
            step = self.step - self.step % interval
            if step > self.saved_step:
                self._save(step, tier)

    def _save(self, step: int, tier: Tier, *, is_last: bool = False) -> None:
        self.saved_step = step
        save = SaveId(step, self.attempt_id, self.index)
        self.life.oracle.note_save(step)
        tiers = [tier]
        if tier is Tier.DURABLE and (cause := self.life.write_failure(self)) is not None:
            tiers.insert(0, Tier.LOCAL)  # every checkpoint passes through that tier, which matters only now
            self.life.save_failed(cause)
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
        self.life.account(self)
        self._origin = (math.inf, self.step)
        self._plan += 1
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
            self.life.charge_stall(self._blocker, self.waits_since)
            self._end_with(self._blocker, self.failure)

    def _end_with(self, cause: Incident, failure: Failure) -> None:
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
        """Leave the round on the controller's order."""
        self.give_up_stall()
        if not self.is_over:
            self.report_checkpoints()
            if (cause := self.life.write_failure(self)) is not None:
                self._end_with(cause, Failure())
            else:
                self._halt()
        self.waits_since = None
        self._plan += 1

    def _halt(self) -> None:
        self.life.account(self)
        self._origin = (math.inf, self.step)
        self.is_over = True
        self._plan += 1
