"""What a controller that takes over concludes from clocks and agents that disagree with the journal."""

import msgspec
import pytest

from perdure.controller.core.state.commands import Refuse
from perdure.controller.core.state.events import Attached, Opened, Tick
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.core.state.retries import AttemptCarryover
from perdure.protocol.exit_codes import ExitCode

from ..harness import RANK, CoreHarness


@pytest.mark.parametrize(("wall_s", "age_s"), [(130, 130), (130 + 86_400, 100), (130 - 86_400, 100)])
def test_the_age_of_a_job_survives_a_failover_to_a_wrong_clock(wall_s: float, age_s: float) -> None:
    core = CoreHarness((1,)).form()
    core.do(Tick(), 100.0)
    core.do(Opened("job", 1, 2, 1, core.settings, wall=wall_s), -5000.0)
    assert core.now - core.state.began == pytest.approx(age_s, abs=0.1)


def ahead(core: CoreHarness) -> Attached:
    hello = core.hello("n0", incarnation=1)
    return Attached(msgspec.structs.replace(hello, slots=(msgspec.structs.replace(hello.slots[0], round=1),)))


def test_a_journal_that_lacks_a_round_ends_the_attempt() -> None:
    core = CoreHarness((1,), msgspec.structs.replace(RANK, num_job_retries_on_failure=1)).form()
    core.do(Opened("job", 1, 2, 1, core.settings))
    core.do(ahead(core))
    assert (core.state.phase, core.state.code) == (JobPhase.STOPPING, ExitCode.REQUEUE)
    assert "has run round 1, which the journal lacks" in core.state.reason


def test_a_new_job_refuses_the_agent_of_an_earlier_start() -> None:
    core = CoreHarness((1,))
    assert [type(command) for command in core.do(ahead(core))] == [Refuse]
    assert core.state.phase is JobPhase.FORMING


@pytest.mark.parametrize(("step", "ends"), [(7, True), (8, False)])
def test_restarts_without_progress_are_counted_across_an_upgrade(step: int, ends: bool) -> None:
    settings = msgspec.structs.replace(RANK, num_in_job_restarts=2)
    core = CoreHarness((2,), settings, past=AttemptCarryover(step=7, rank_faults=2, restarts=2)).form()
    core.report("n0/0", step=step)
    core.fault("n0/0")
    core.reach_barrier(*core.states)
    assert core.state.budget.rank_faults == 3
    assert ("num_in_job_restarts=2" in core.state.reason) is ends
