"""A simulated rank process: startup, restart barrier, training function and every kind of failure.

It follows its agent's commands as the worker runtime does. The decisions of controller and agents are checked against
its true state.
"""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING

from perdure.protocol.faults import Fault, FaultKind
from perdure.protocol.messages.agent_rank import (
    CancelSaves,
    Enter,
    Entered,
    Finish,
    FromRank,
    HoldSteps,
    Interrupt,
    Leaving,
    Passed,
    Raised,
    Ready,
    Returned,
    StopAt,
    ToRank,
)
from perdure.protocol.names import NO_ROUND, Slot
from perdure.protocol.reports.reuse import Reuse
from perdure.worker_runtime.agent.machine.hang import RankProgress

from .saving import Saver

if TYPE_CHECKING:
    from .agents import SimAgent

STEPS_PER_S = 10.0


class Place(Enum):
    STARTING = "starting"
    AT_BARRIER = "barrier"
    INSIDE = "inside"
    RETURNED = "returned"
    OUTSIDE = "outside"
    DEAD = "dead"


class Hang(Enum):
    """Kinds of hang.

    livelock: Python keeps running but does not ping; the rank can be interrupted.
    stuck: blocked in a C call; the rank cannot be interrupted.
    frozen: suspended by SIGSTOP.
    """

    LIVELOCK = "livelock"
    STUCK = "stuck"
    FROZEN = "frozen"


class SimRank:
    """One rank process. `sick` means that killing it is justified; `slow_s` is its time to leave the function."""

    reuse_at_start = reuse_after_round = Reuse.REUSABLE
    """What the process reports at the restart barrier."""

    def __init__(self, agent: SimAgent, slot: Slot, generation: int) -> None:
        self.agent = agent
        self.slot = slot
        self.generation = generation
        self.clock = agent.clock
        self.place = Place.STARTING
        self.round = NO_ROUND
        self.rank = -1
        self.step = -1
        self.hang: Hang | None = None
        self.hung_at = 0.0
        self.sick = False
        self.line = "train.py:1"
        self.is_before_restore = False
        self.slow_s = 0.002
        self.stderr = ""
        self.functions = agent.world.functions
        self.done = 0
        self._entered_at = 0.0
        self._first_step = 0
        self._left: int | None = None
        self._passed: int | None = None
        self._ordered: list[ToRank] = []
        storage = agent.world.storage
        self._saver = Saver(self, storage) if storage is not None else None
        self._channel_free = 0.0
        self.clock.after(self.clock.chance.uniform(0.2, 2.0), self._started)

    def __repr__(self) -> str:
        return f"{self.slot}.{self.generation}"

    @property
    def alive(self) -> bool:
        return self.place is not Place.DEAD

    @property
    def trains(self) -> bool:
        """Whether the rank is in the training function and making progress."""
        return self.place is Place.INSIDE and self._left is None and self.hang is None and self._passed is None

    # ---- the socket pair --------------------------------------------------------------------------------------

    def say(self, message: FromRank) -> None:
        """Send a message to the agent. Messages arrive in order, after a short delay."""
        self._channel_free = max(self._channel_free, self.clock.now + self.clock.chance.uniform(0.0001, 0.001))
        step = self.step
        self.clock.at(self._channel_free, lambda: self.agent.rank_said(self, message, step))

    def hear(self, message: ToRank) -> None:
        if self.alive and self.hang is not Hang.FROZEN:
            self.clock.after(0.0003, lambda: self._obey(message))
        else:
            self._ordered.append(message)

    def _obey(self, message: ToRank) -> None:
        if not self.alive or self.hang is Hang.FROZEN:
            self._ordered.append(message)
            return
        match message:
            case Enter():
                self._enter(message)
            case Interrupt():
                self._interrupted(message.round)
            case HoldSteps():
                self._hold(message.round)
            case StopAt():
                self._stop_at(message)
            case CancelSaves():
                self._drop(message)
            case Finish():
                self._finish(message.code)

    # ---- lifecycle --------------------------------------------------------------------------------------------

    def _started(self) -> None:
        if not self.alive:
            return
        self.place = Place.AT_BARRIER
        self.say(Ready(port=9000 + self.generation, reuse=self.reuse_at_start))

    def _enter(self, order: Enter) -> None:
        assert self.place is Place.AT_BARRIER, f"{self} was told to enter round {order.round} while {self.place.value}"
        self.place, self.round, self.rank = Place.INSIDE, order.round, order.rank
        self._left = self._passed = None
        self._entered_at = self.clock.now
        directive = self.agent.machine.directive
        self._first_step = self._saver.enter(directive) if self._saver else self.agent.world.furthest_step
        wrong = self.agent.world.wrong
        if wrong is not None:
            self._first_step = wrong.enter(self, self._first_step, order.doubted)
        self.say(Entered(order.round))
        self.agent.world.entered(self)
        if self._saver is not None and directive.round == order.round:
            self._saver.next_save(directive, self._first_step, STEPS_PER_S)
        self._schedule_return()

    def _schedule_return(self) -> None:
        index = self.round
        self.clock.after(self.agent.world.function_s(index), lambda: self._return(index))

    def _return(self, index: int) -> None:
        free = self.hang is None and self._left is None and self._passed is None
        if self.place is Place.INSIDE and self.round == index and free:
            self.walk()
            self.place = Place.RETURNED
            self.say(Returned(index))

    def walk(self) -> None:
        """Advance `step` to the current time."""
        if self.place is Place.INSIDE and self.hang is None:
            step = self._first_step + int((self.clock.now - self._entered_at) * STEPS_PER_S)
            step = min(step, self.agent.world.last_step)
            self.step = step if self._passed is None else min(step, self._passed + 1)
            self.agent.world.furthest_step = max(self.agent.world.furthest_step, self.step)

    def progress(self) -> RankProgress:
        """Return the contents of the heartbeat page."""
        now = self.clock.now
        moved = self.hung_at if self.hang else now
        auto = now if self.hang is Hang.LIVELOCK else moved
        return RankProgress(auto, moved, 0.0, self.step)

    # ---- an orderly stop --------------------------------------------------------------------------------------

    def _hold(self, index: int) -> None:
        """Hold the rank after one more step, as if it called `should_stop` every step. A stuck rank does not answer."""
        if self.round != index or self.hang is Hang.STUCK or self.place not in (Place.INSIDE, Place.RETURNED):
            return
        self.walk()
        self._passed = self.step if self._passed is None else self._passed
        self.say(Passed(index, self._passed))

    def _stop_at(self, order: StopAt) -> None:
        if self.round != order.round or self.place is not Place.INSIDE or self.hang or self._left is not None:
            return
        assert self._passed is not None, f"{self} was told when to stop, and never to hold"
        self.walk()
        steps = order.step - self.step
        self.clock.after(max(steps, 0) / STEPS_PER_S + self.clock.chance.uniform(0.0, 0.05), lambda: self._stop(order))

    def _stop(self, order: StopAt) -> None:
        """Return from the training function because `should_stop` is True."""
        if self.place is Place.INSIDE and self.round == order.round and self.hang is None and self._left is None:
            self.step = order.step
            self.place = Place.RETURNED
            self.agent.world.stopped(self, self._passed)
            self.say(Returned(order.round, left=True))

    def _drop(self, order: CancelSaves) -> None:
        """Cancel checkpoints. The runtime thread does this, whatever the main thread is doing."""
        assert all(save.round == self.round for save in order.saves), f"{self}, in round {self.round}, is told {order}"
        if self._saver is not None:
            self._saver.drop(order.saves, self.agent.machine.directive.world_size)

    # ---- leaving the function ---------------------------------------------------------------------------------

    def _interrupted(self, index: int) -> None:
        if self.round != index or self.hang is Hang.STUCK:
            return
        if self.place is Place.RETURNED:
            self._come_back(None)
        elif self.place is Place.INSIDE and self._left is None:
            self.walk()
            self._left = index
            self.hang = None
            self.clock.after(self.slow_s, lambda: self._unwound(index, None))

    def _unwound(self, index: int, fault: Fault | None) -> None:
        if self.place is Place.INSIDE and self.round == index and self.hang is not Hang.FROZEN:
            self._come_back(fault)

    def _come_back(self, fault: Fault | None) -> None:
        self.place = Place.AT_BARRIER
        self.say(Ready(round=self.round, port=9000 + self.generation, fault=fault, reuse=self.reuse_after_round))

    def _finish(self, code: int) -> None:
        if self.place in (Place.AT_BARRIER, Place.RETURNED) and code == 0:
            self.place = Place.OUTSIDE
            self.clock.after(self.clock.chance.uniform(0.01, 0.2), self._own_code)
        elif self.hang is not Hang.STUCK:
            self.clock.after(0.05, lambda: self.die(code))

    def _own_code(self) -> None:
        """Continue after the decorated function has returned: call another resilient function, or exit."""
        self.functions -= 1
        self.done += 1
        if not self.alive:
            return
        if self.functions > 0 and not self.agent.world.over:
            self.place = Place.AT_BARRIER
            self.say(Ready(port=9000 + self.generation))
        else:
            self.die(0)

    # ---- failures ---------------------------------------------------------------------------------------------

    def raise_error(self, error: str = "ValueError", *, peer_error: bool = False) -> None:
        """Raise in the training function, then return to the restart barrier."""
        if self.place is not Place.INSIDE or self._left is not None or self.hang is not None:
            return
        self.walk()
        index = self._left = self.round
        fault = Fault(
            self.slot, self.generation, index, FaultKind.EXCEPTION, f"{error}: boom", error=error, place=self.line,
            step=self.step, peer_error=peer_error, before_restore=self.is_before_restore,
        )  # fmt: skip
        self.say(Raised(fault))
        self.clock.after(self.slow_s, lambda: self._unwound(index, fault))
        self.agent.world.broken(self)

    def leave(self, code: int) -> None:
        """Call `sys.exit` in the training function."""
        if self.place is not Place.INSIDE or self._left is not None or self.hang is not None:
            return
        self.walk()
        text = f"SystemExit: {code}"
        fault = Fault(
            self.slot, self.generation, self.round, FaultKind.EXIT, text, code=code, error="SystemExit", step=self.step
        )
        self._left = self.round
        self.say(Leaving(code, fault))
        self.clock.after(0.01, lambda: self.die(code))

    def hang_up(self, kind: Hang) -> None:
        if self.place is Place.INSIDE and self._left is None and self.hang is None:
            self.walk()
            self.hang, self.hung_at, self.sick = kind, self.clock.now, True

    def die(self, code: int) -> None:
        """End the process now. The agent is notified after a short delay."""
        if not self.alive:
            return
        self.walk()
        was_inside = self.place is Place.INSIDE
        self.place = Place.DEAD
        self.clock.at(
            max(self._channel_free, self.clock.now) + self.clock.chance.choice((0.001, 0.002, 0.3)),
            lambda: self.agent.rank_died(self, code),
        )
        if was_inside:
            self.agent.world.broken(self)
