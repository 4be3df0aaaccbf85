"""A failed rank's replacement may start before the next round is known, and must still prepare as a hot spare."""

import pytest

from perdure.protocol.messages.controller_agent import Directive, Phase, SlotAssignment, SlotPhase
from perdure.protocol.names import RESERVE
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent.machine.early_variables import EarlyPorts, EarlyVariables
from perdure.worker_runtime.agent.machine.reconcile import JobTerms, reconcile_slot
from perdure.worker_runtime.agent.machine.slot import LocalSlot

TERMS = JobTerms(job="job", settings=Settings(), node="n0", keys="")


def running(round, slot):
    return Directive(round, Phase.RUN, world_size=1, assignments=(SlotAssignment(slot, 2, 0),))


@pytest.mark.parametrize(
    ("earlier_slot", "next_slot", "ranks"), [("n0/0", "n0/1", [RESERVE]), ("n0/0", "n0/0", [0]), ("n0/1", "n0/1", [])]
)
def test_a_process_learns_once_that_another_has_taken_its_rank(earlier_slot, next_slot, ranks):
    early = EarlyVariables()
    early.ports = EarlyPorts(1, 2)
    early.follow(running(0, earlier_slot))
    local = LocalSlot.new("n0/0", 0, 2, 0.0, is_unmodified=False)
    early.for_process(local, TERMS, 2)
    local.change(phase=SlotPhase.AT_BARRIER)
    assert [action.message.rank for action in reconcile_slot(local, running(1, next_slot), TERMS)] == ranks
    assert reconcile_slot(local, running(1, next_slot), TERMS) == []
