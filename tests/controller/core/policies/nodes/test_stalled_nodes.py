"""A node whose own file system stalls is the suspect of a hang, and is excluded if a restart fails there too."""

import pytest

from perdure.controller.core.state import wording
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.faults import FaultKind
from perdure.protocol.messages.controller_agent import SlotPhase

from .....mentions import Mentions
from ..diagnosis.probing import ProbingCore


def excluded(core):
    return {record.node for record in core.state.roster.slots() if record.defect}


def hang_with_stalled_node(core):
    core.stall("n1")
    core.hang("n0/0")
    core.settle()


def test_the_root_cause_names_the_node_and_the_directory_even_if_another_rank_times_out():
    core = ProbingCore((1, 1, 1)).form()
    failed = core.state.round
    core.stalled = ("n1",)
    core.ask()
    core.answer("n0", "n2")
    core.hang("n0/0")
    core.reach_barrier(*core.assigned)
    assert core.phase is JobPhase.ABORTING
    core.answer("n1")
    assert wording.root_cause(failed.faults.attribute()) == Mentions("rank 1", "/lustre/job", "host1")
    assert not excluded(core)


@pytest.mark.parametrize(("next_step", "nodes"), [(7, {"host1"}), (50, set())])
def test_the_node_is_excluded_if_the_restart_hangs_there_without_progress(next_step, nodes):
    core = ProbingCore((1, 1, 1)).form()
    core.report("n0/0", step=7)
    hang_with_stalled_node(core)
    assert not excluded(core)
    core.step = next_step
    core.report("n0/0", step=next_step)
    hang_with_stalled_node(core)
    assert excluded(core) == nodes


def test_a_requeue_avoids_an_excluded_node_only_while_it_stalls():
    core = ProbingCore((1, 1, 1)).form()
    for _ in range(2):
        core.report("n0/0", step=7)
        hang_with_stalled_node(core)
    assert list(core.state.nodes_to_avoid()) == ["host1"]
    core.recover()
    assert not core.state.nodes_to_avoid()


@pytest.mark.parametrize(("recovers", "nodes"), [(False, {"host1"}), (True, set())])
def test_the_node_is_excluded_if_its_new_process_does_not_start(recovers, nodes):
    core = ProbingCore((1, 1, 1)).form()
    core.stall("n1")
    core.hang("n1/0")
    core.gone("n1/0", killed_by="hard_timeout")
    core.reach_barrier("n0/0", "n2/0")
    core.report("n1/0", generation=2, phase=SlotPhase.STARTING, exit=None, fault=None)
    core.pass_time(590)
    assert not excluded(core)
    if recovers:
        core.recover()
    core.pass_time(20)
    assert excluded(core) == nodes


def test_a_stalled_node_that_only_waits_is_not_blamed_for_the_hang_of_another():
    core = ProbingCore((1, 1, 1)).form()
    failed = core.state.round
    core.stall("n1")
    core.fault("n2/0", FaultKind.SOFT_HANG)
    core.hang("n0/0")
    core.hang("n1/0")
    core.settle()
    assert failed.faults.attribute().cause.rank == 2


def test_an_exception_remains_the_root_cause():
    core = ProbingCore((1, 1, 1)).form()
    failed = core.state.round
    core.stall("n1")
    core.fault("n0/0")
    core.settle()
    assert failed.faults.attribute().cause.rank == 0
