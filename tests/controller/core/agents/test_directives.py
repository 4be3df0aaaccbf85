"""No directive is sent before the journal is synced."""

import pytest

from perdure.controller.core.state.commands import need_sync
from perdure.protocol.faults import FaultKind
from perdure.protocol.messages.controller_agent import Phase

from ..harness import CoreHarness


@pytest.mark.parametrize("kind", [FaultKind.EXCEPTION, FaultKind.SIGNAL, FaultKind.SOFT_HANG])
def test_an_abort_needs_a_journal_sync(kind: FaultKind) -> None:
    core = CoreHarness().form()
    core.commands.clear()
    core.fault("n0/1", kind)
    assert core.order("n0").phase is core.order("n1").phase is Phase.ABORT
    assert need_sync(core.commands)
