"""`output_timeout`: unmodified scripts that stop writing output."""

import msgspec
import pytest

from perdure.controller.core.state import wording
from perdure.controller.core.state.commands import Log
from perdure.controller.core.state.events import Opened, ProgressReported
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.config.knobs import OFF
from perdure.protocol.names import AgentName
from perdure.protocol.reports.position import STOPPED, Position

from ...harness import RANK, CoreHarness

N0, N1 = AgentName("n0"), AgentName("n1")


def started(*, plain: bool = True, limit: float = 60.0, **settings: object) -> CoreHarness:
    core = CoreHarness((1, 1), msgspec.structs.replace(RANK, respawn=True, output_timeout=limit, **settings))
    core.states = {slot: msgspec.structs.replace(state, plain=plain) for slot, state in core.states.items()}
    return core.form()


def test_the_round_ends_when_no_rank_of_any_agent_prints() -> None:
    core = started()
    assert core.job.wants_beats
    core.do(ProgressReported(N0, (), 70.0), after_s=70.0)
    assert core.phase is JobPhase.RUNNING, "the other agent has not reported"
    core.do(ProgressReported(N1, (), 3.0))
    assert core.phase is JobPhase.RUNNING, "it prints"
    core.do(ProgressReported(N1, (), 65.0), after_s=62.0)
    assert not core.job.state.round.faults.reports, "the first agent may have heard something since"
    core.do(ProgressReported(N0, (), 132.0))
    core.wait()  # ranks may report their positions
    assert core.phase is JobPhase.ABORTING
    assert "no rank has printed anything for 65 s (output_timeout=60)" in core.logged("hang")[0]


@pytest.mark.parametrize("plain", [True, False])
def test_the_timeout_restarts_with_each_round_and_ignores_resilient_functions(plain: bool) -> None:
    core = started(plain=plain)
    for agent in (N0, N1):
        core.do(ProgressReported(agent, (), 1000.0), after_s=10.0 if plain else 100.0)
    assert core.phase is JobPhase.RUNNING


def test_a_round_whose_last_rank_returns_after_a_long_silence_is_complete() -> None:
    core = started()
    for agent in (N0, N1):
        core.do(ProgressReported(agent, (), 50.0), after_s=25.0)
    core.returns("n0/0")
    core.now += 30.0
    core.returns("n1/0")
    assert core.phase is JobPhase.RELEASED


def test_time_without_a_controller_does_not_count() -> None:
    core = started()
    for agent in (N0, N1):
        core.do(ProgressReported(agent, (), 1.0), after_s=10.0)
    core.do(Opened("job", 1, 2, 2, core.job.state.settings), after_s=100.0)
    core.attach()
    assert not core.job.state.round.faults.reports


@pytest.mark.parametrize("stopped", [None, 0, 1])
def test_silence_names_the_stopped_rank_or_none(stopped: int | None) -> None:
    core = started()
    core.do(ProgressReported(N0, (), 70.0), after_s=70.0)
    core.do(ProgressReported(N1, (), 70.0))
    core.locate({rank: Position(trouble=STOPPED if rank == stopped else "cannot print its stacks") for rank in (0, 1)})
    cause = core.state.round.faults.attribute().cause
    assert len(core.state.round.faults.reports) == 1
    assert core.state.round.hang.was_stopped == (stopped is not None)
    core.settle()
    lines = [line for line in core.commands if isinstance(line, Log) and line.event in ("hang", "recovered")]
    assert [line.rank for line in lines] == [stopped, stopped]
    for text in (lines[0].text, wording.describe(cause.fault, cause.rank)):
        assert [rank for rank in (0, 1) if f"rank {rank}" in text] == ([] if stopped is None else [stopped])


def test_the_start_of_an_unmodified_script_logs_whether_hangs_are_watched() -> None:
    assert "hangs are watched" in started().logged("watch")[0]
    assert "the suspected rank is logged" in started(limit=OFF).logged("watch")[0]
    assert "hangs are not watched" in started(limit=OFF, observe_script=False).logged("watch")[0]
    assert not started(plain=False).logged("watch")
