"""`standing_of` for every combination of its inputs."""

from itertools import product

import pytest

from perdure.controller.core.state.roster import ALIVE, COMING, LEAVING, SlotStatus, standing_of
from perdure.protocol.messages.controller_agent import SlotPhase

ENDS = (SlotPhase.DYING, SlotPhase.GONE)


@pytest.mark.parametrize("phase", SlotPhase)
@pytest.mark.parametrize(("lost", "awaited", "condemned", "unfit"), [*product([False, True], repeat=4)])
def test_every_combination_has_its_standing(
    phase: SlotPhase, lost: bool, awaited: bool, condemned: bool, unfit: bool
) -> None:
    standing = standing_of(phase, lost=lost, awaited=awaited, condemned=condemned, unfit=unfit)
    assert (standing is SlotStatus.LOST) == lost
    if lost:
        return
    assert (standing is SlotStatus.AWAITED) == awaited
    if awaited:
        return
    assert (standing in ALIVE) == (phase not in ENDS and not condemned)
    assert (standing in LEAVING) == (
        phase is SlotPhase.DYING or (unfit and phase is SlotPhase.AT_BARRIER and not condemned)
    )
    assert (standing in COMING) == (phase is SlotPhase.STARTING and not condemned)
    assert (standing is SlotStatus.READY) == (phase is SlotPhase.AT_BARRIER and not condemned and not unfit)
