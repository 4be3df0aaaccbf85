"""Asks whether long work covers a rank's silence."""

from perdure.protocol.messages.controller_agent import Directive, Phase, SlotAssignment, SlotPhase
from perdure.protocol.names import Slot
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent.machine.hang import Limits
from perdure.worker_runtime.agent.machine.long_work import sample
from perdure.worker_runtime.agent.machine.slot import LocalSlot

LIMITS = Limits(Settings())
NOW = 1000.0


def sampled(*pages, connected=True, **directive):
    slots = [LocalSlot.new(Slot(f"n0/{index}"), index, 1, 0.0) for index in range(len(pages))]
    for local in slots:
        local.change(phase=SlotPhase.RUNNING, round=0)
    assigned = tuple(SlotAssignment(local.slot, 1, rank) for rank, local in enumerate(slots))
    order = Directive(0, Phase.RUN, assigned, **{"world_size": len(slots), **directive})
    by_slot = {local.slot: page for local, page in zip(slots, pages, strict=True)}
    return slots, sample(slots, by_slot, order, LIMITS, NOW, connected=connected)


def is_covered(*pages, **options):
    return sampled(*pages, **options)[0][0].waited_until == NOW
