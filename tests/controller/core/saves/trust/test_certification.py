"""What a fallback to a certified checkpoint deletes. Certification itself is in ../replicas/test_comparison.py."""

import msgspec
import pytest

from perdure.controller.core.state.events import ReplicasCompared
from perdure.controller.core.state.replicas import ReplicaMismatch
from perdure.protocol.checkpoints import Tier

from ...harness import RANK
from ...harness_with_saves import BOTH, SavingHarness


def test_a_fallback_keeps_the_checkpoints_of_earlier_jobs() -> None:
    settings = msgspec.structs.replace(RANK, save="/save", replica_check_interval=5, ckpt_step=5)
    core = SavingHarness((1, 1, 1), settings)
    core.inventory["n0"] = [core.found(5), core.found(50)]
    core.open()
    core.do(ReplicasCompared(0, 7, (0, 0, 0)))
    core.do(ReplicasCompared(0, 11))
    core.published(12)
    core.do(ReplicasCompared(0, 16, dispute=ReplicaMismatch((2,), (0, 1))))
    core.settle()
    assert core.resumed == (5, "durable")
    assert core.pruned("n0", Tier.DURABLE) == [12]


@pytest.mark.parametrize("is_certified", [True, False])
@pytest.mark.parametrize("stops", [True, False])
def test_a_checkpoint_that_is_finished_after_the_mismatch_is_deleted(is_certified, stops) -> None:
    core = SavingHarness((1, 1, 1), msgspec.structs.replace(BOTH, replica_check_interval=5, respawn=True)).open()
    core.do(ReplicasCompared(0, 4, (0, 0, 0)))
    core.published(3 if is_certified else 9)
    core.do(ReplicasCompared(0, 11))
    core.do(ReplicasCompared(0, 16, dispute=ReplicaMismatch((2,), (0, 1))))
    core.stop() if stops else core.gone("n2/0")
    core.settle()
    core.written(17, Tier.LOCAL, round=0)
    assert [core.pruned(agent, Tier.LOCAL) for agent in ("n0", "n1", "n2")] == [[17]] * 3
    if not stops:
        core.respawn("n2/0")
        core.settle()
        assert core.resumed == (3 if is_certified else 9, "durable")
