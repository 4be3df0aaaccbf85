"""Which directives may be sent before the journal is synced."""

from collections.abc import Callable

import msgspec
import pytest

from perdure.controller.core.state.commands import SendDirective, need_sync
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.faults import FaultKind
from perdure.protocol.messages.controller_agent import ExitRecord, Phase, Stage

from ..harness import RANK, CoreHarness


def running() -> CoreHarness:
    core = CoreHarness(settings=msgspec.structs.replace(RANK, respawn=True)).form()
    core.commands.clear()
    return core


@pytest.mark.parametrize("kind", [FaultKind.EXCEPTION, FaultKind.SIGNAL])
def test_an_abort_after_a_failure_needs_no_journal_sync_but_the_plan_does(kind: FaultKind) -> None:
    core = running()
    core.fault("n0/1", kind)
    assert core.order("n0").phase is core.order("n1").phase is Phase.ABORT
    assert not need_sync(core.commands)
    core.settle()
    assert core.index == 1
    assert need_sync(core.commands)


def lose_node(core: CoreHarness) -> None:
    core.silent("n0")


def hang(core: CoreHarness) -> None:
    core.fault("n0/1", FaultKind.SOFT_HANG)


def die_after_the_return(core: CoreHarness) -> None:
    core.returns("n0/1")
    core.fault("n0/1", FaultKind.SIGNAL)


@pytest.mark.parametrize("trouble", [lose_node, hang, die_after_the_return])
def test_an_abort_that_the_next_controller_might_not_order_needs_a_sync(trouble: Callable[[CoreHarness], None]) -> None:
    core = running()
    trouble(core)
    assert core.phase is JobPhase.ABORTING
    aborts = [each for each in core.commands if isinstance(each, SendDirective) and each.directive.phase is Phase.ABORT]
    assert aborts
    assert not any(each.is_inevitable for each in aborts)


def test_replacing_the_failed_process_needs_a_sync() -> None:
    """The agent forgets the fault together with the process."""
    core = running()
    core.fault("n0/1", FaultKind.SIGNAL)
    assert need_sync(core.gone("n0/1"))
    assert core.order("n0").generations == {"n0/1": 2}


def test_replacing_the_failed_process_needs_a_sync_even_with_the_abort() -> None:
    core = running()
    fault = running().fault("n0/1")
    assert need_sync(core.report("n0/1", stage=Stage.GONE, exit=ExitRecord(1), fault=fault))
    assert core.order("n0").generations == {"n0/1": 2}
