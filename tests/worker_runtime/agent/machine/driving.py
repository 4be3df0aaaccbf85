"""Builds an agent's state machine, drives it, and reads its commands."""

from collections.abc import Iterable

from perdure.protocol.messages.agent_rank import (
    Entered,
    Ready,
)
from perdure.protocol.messages.controller_agent import Directive, Phase, SlotAssignment
from perdure.protocol.messages.log_line import LogLine
from perdure.protocol.names import NO_ROUND, AgentName, Slot
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent.machine.actions import Action, SendToRank
from perdure.worker_runtime.agent.machine.hang import RankProgress
from perdure.worker_runtime.agent.machine.machine import AgentMachine
from perdure.worker_runtime.agent.machine.reconcile import JobTerms

S0, S1 = Slot("n0/0"), Slot("n0/1")
HOLD = Directive(NO_ROUND, Phase.HOLD)
SETTINGS = Settings(soft_timeout=60.0, hard_timeout=90.0, controller_timeout=600.0)


def machine(settings: Settings = SETTINGS, order: int | None = None) -> AgentMachine:
    """Return a machine with two idle processes and a connected controller."""
    agent = AgentMachine(AgentName("n0"), JobTerms("job", SETTINGS), 2, order=order)
    agent.start(0.0)
    agent.welcomed(1, settings)
    agent.directed(1, HOLD, 0.0)
    for slot in (S0, S1):
        agent.spawned(slot, 1, 1000, 0.0)
        agent.rank_message(slot, 1, Ready(port=9000), -1, 1.0)
    return agent


def run_order(index: int, *assigned: SlotAssignment, completed: int = 0) -> Directive:
    assigned = assigned or (SlotAssignment(S0, 1, 0), SlotAssignment(S1, 1, 1))
    return Directive(index, Phase.RUN, assigned, world_size=2, local_world_size=2, completed=completed)


def running(settings: Settings = SETTINGS, order: int | None = None) -> AgentMachine:
    agent = machine(settings, order)
    agent.directed(1, run_order(0), 2.0)
    for slot in (S0, S1):
        agent.rank_message(slot, 1, Entered(0), -1, 2.0)
    return agent


def sent(actions: Iterable[Action], slot: Slot = S0) -> list[object]:
    return [action.message for action in actions if isinstance(action, SendToRank) and action.slot == slot]


def kinds(actions: Iterable[Action]) -> list[type[Action]]:
    return [type(action) for action in actions]


def lines_of(actions: Iterable[Action]) -> list[LogLine]:
    return [action for action in actions if isinstance(action, LogLine)]


def stuck(at: float) -> dict[Slot, RankProgress]:
    return {S0: RankProgress(at, at, 0.0, 7), S1: RankProgress(1e9, 1e9, 0.0, 7)}
