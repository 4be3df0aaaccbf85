"""`standing_of` for every combination of its inputs."""

from itertools import product

import pytest

from perdure.controller.core.state.roster import ALIVE, COMING, LEAVING, SlotStatus, standing_of
from perdure.protocol.messages.controller_agent import Stage

ENDS = (Stage.DYING, Stage.GONE)


@pytest.mark.parametrize("stage", Stage)
@pytest.mark.parametrize(("lost", "awaited", "condemned", "unfit"), [*product([False, True], repeat=4)])
def test_every_combination_has_its_standing(
    stage: Stage, lost: bool, awaited: bool, condemned: bool, unfit: bool
) -> None:
    standing = standing_of(stage, lost=lost, awaited=awaited, condemned=condemned, unfit=unfit)
    assert (standing is SlotStatus.LOST) == lost
    if lost:
        return
    assert (standing is SlotStatus.AWAITED) == awaited
    if awaited:
        return
    assert (standing in ALIVE) == (stage not in ENDS and not condemned)
    assert (standing in LEAVING) == (stage is Stage.DYING or (unfit and stage is Stage.GATE and not condemned))
    assert (standing in COMING) == (stage is Stage.STARTING and not condemned)
    assert (standing is SlotStatus.READY) == (stage is Stage.GATE and not condemned and not unfit)
