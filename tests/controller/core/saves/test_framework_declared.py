"""A trainer that has declared its own checkpoints gets new processes, and must save at a stop."""

import pytest

from perdure.protocol.control.script_requests import FrameworkCheckpoint, OwnCheckpointsDeclared
from perdure.protocol.settings import Settings

from ..harness import CoreHarness
from .outcomes import code_after, running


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
