"""No directive is sent before the journal is synced, and the agent of a moved rank gets the order to prefetch."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.state.commands import need_sync
from perdure.protocol.faults import FaultKind
from perdure.protocol.messages.controller_agent import Phase

from ..harness import CoreHarness
from ..harness_with_saves import BOTH, LOCAL, SavingHarness


@pytest.mark.parametrize("kind", [FaultKind.EXCEPTION, FaultKind.SIGNAL, FaultKind.SOFT_HANG])
def test_an_abort_needs_a_journal_sync(kind: FaultKind) -> None:
    core = CoreHarness().form()
    core.commands.clear()
    core.fault("n0/1", kind)
    assert core.order("n0").phase is core.order("n1").phase is Phase.ABORT
    assert need_sync(core.commands)


@pytest.mark.parametrize(
    ("size", "is_local", "expected"), [(2, True, {"n2": (1,)}), (2, False, {}), (3, True, {})], ids=str
)
def test_a_spare_prefetches_from_other_nodes_in_a_world_of_the_same_size(size, is_local, expected):
    job = SavingHarness((1, 1, 1), replace(BOTH, active_world_size=size, min_world_size=2)).open()
    if is_local:
        job.written(5, LOCAL)
    else:
        job.published(5)
    job.gone("n1/0")
    job.settle()
    orders = {agent: job.resume(agent).prefetch for agent in ("n0", "n2")}
    assert {agent: order.ranks for agent, order in orders.items() if order} == expected
