"""What a fallback to a certified checkpoint deletes. Certification itself is in ../replicas/test_comparison.py."""

import msgspec

from perdure.controller.core.state.events import ReplicasCompared
from perdure.controller.core.state.replicas import ReplicaMismatch
from perdure.protocol.checkpoints import Tier

from ..harness import RANK
from ..harness_with_saves import SavingHarness


def test_a_fallback_keeps_the_checkpoints_of_earlier_jobs() -> None:
    settings = msgspec.structs.replace(RANK, save="/save", replica_check_interval=5, ckpt_step=5)
    core = SavingHarness((1, 1, 1), settings)
    core.stock["n0"] = [core.found(5), core.found(50)]
    core.open()
    core.do(ReplicasCompared(0, 7, (0, 0, 0)))
    core.do(ReplicasCompared(0, 11))
    core.published(12)
    core.do(ReplicasCompared(0, 16, dispute=ReplicaMismatch((2,), (0, 1))))
    core.settle()
    assert core.resumed == (5, "durable")
    assert core.pruned("n0", Tier.DURABLE) == [12]
