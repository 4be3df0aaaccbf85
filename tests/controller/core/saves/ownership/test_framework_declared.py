"""A trainer that has declared its own checkpoints gets new processes, and must save at a stop."""

import pytest

from perdure.protocol.control.script_requests import FrameworkCheckpoint, OwnCheckpointsDeclared
from perdure.protocol.settings import Settings

from ...harness import CoreHarness
from ..outcomes import code_after, running


@pytest.mark.parametrize(("saved", "code"), [(10, 99), (20, 0)])
def test_a_stop_requires_the_checkpoint(saved, code):
    core = running(exit_interval=20)
    core.do(OwnCheckpointsDeclared(0, True))
    core.do(FrameworkCheckpoint(saved, 0))
    assert code_after(core, 20) == code


def test_the_log_knows_the_frameworks_checkpoints():
    core = running()
    core.do(FrameworkCheckpoint(5, 0))  # of an earlier job
    for step in (10, 20):
        core.do(FrameworkCheckpoint(step, 0, 100, 1.0))
    core.restart()
    assert "the framework has a checkpoint of its own" in core.logged("recovered")[0]
    assert (code_after(core, 20), core.finished.saves) == (0, "2 of 2 checkpoints committed")


@pytest.mark.parametrize(("asks", "respawn"), [(True, True), (True, False), (False, True)])
def test_the_next_restart_replaces_the_processes_on_request(asks, respawn):
    core = CoreHarness(settings=Settings(respawn=respawn)).form()
    core.do(OwnCheckpointsDeclared(0, asks))
    needs = core.state.budget.recovery.needs_new_processes
    assert [needs(round, core.state.settings) for round in (0, 1)] == [asks, False]


@pytest.mark.parametrize(("saved", "summary"), [(5, "1 of 2"), (4, "1 of 1")])
def test_an_unfinished_checkpoint_is_missing_unless_its_step_is_saved_again(saved, summary):
    core = running()
    core.do(FrameworkCheckpoint(4, 0, is_unfinished=True))
    assert core.state.script.framework_step < 4
    core.do(FrameworkCheckpoint(saved, 0, 100, 1.0))
    assert (code_after(core, saved), core.finished.saves) == (0, f"{summary} checkpoints committed")
