"""Nodes whose writes succeed, but in another directory than that of the other nodes."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.policies.moves.unwritable_nodes import ANSWER_S
from perdure.controller.core.saves.after_fault import writes
from perdure.controller.core.state.events import Tick
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent, WriteTestResult
from perdure.protocol.control.script_requests import FrameworkSave
from perdure.protocol.exit_codes import ExitCode

from .....mentions import Mentions
from ...harness_with_saves import DURABLE
from ...phases.planned_restarts import SAVING, running
from .test_unwritable_nodes import asked, nodes, training


def perdure_lacks_a_shard(core):
    save = core.written(20, DURABLE)
    while committer := next((agent for agent in core.nodes if core.orders(agent).commit), None):
        assert not asked(core)
        core.report_saves(committer, core.save_report(save, SaveEvent.COMMIT_FAILED, DURABLE, why="missing"))


def megatron_lacks_a_shard(core):
    core.do(FrameworkSave(20, core.index, "/save", error="missing", rank=0, lacks_file=True))


def answer(core, directories, with_checkpoint=""):
    """directories: a letter for the directory that each node sees, or "?" if it does not answer."""
    assert asked(core) == list(core.nodes)
    test = core.orders("n0").write_test
    for node, seen in zip(core.nodes.values(), directories, strict=True):
        if seen != "?":
            core.do(WriteTestResult(test.number, node, marked_by=seen, has_checkpoint=seen in with_checkpoint))
    if "?" in directories:
        core.do(Tick(), ANSWER_S)


either_writer = pytest.mark.parametrize("fails", [perdure_lacks_a_shard, megatron_lacks_a_shard])


@either_writer
@pytest.mark.parametrize(
    ("directories", "with_checkpoint", "after"),
    [("baaa", "", {"n1", "n2"}), ("abba", "a", {"n0", "n3"}), ("abba", "b", {"n1", "n2"})],
)
def test_a_spare_replaces_a_node_that_sees_another_directory(fails, directories, with_checkpoint, after):
    core = training(None, spares=2, local=None)
    fails(core)
    answer(core, directories, with_checkpoint)
    assert core.logged("unwritable_node")[0] == Mentions("another directory", "/save")
    core.settle()
    assert set(nodes(core)) == after
    assert core.state.budget.restarts == 0


def test_the_split_checkpoint_is_deleted_in_the_real_directory_so_that_its_step_can_be_rescued():
    core = training(None, spares=2, local=None)
    perdure_lacks_a_shard(core)
    answer(core, "baaa")
    assert (core.pruned("n0", DURABLE), core.pruned("n1", DURABLE)) == ([], [20])


def test_a_standby_shard_in_the_other_directory_does_not_count_as_written():
    core = training(None, spares=2, local=None)
    perdure_lacks_a_shard(core)
    answer(core, "abaa")
    save = core.written(21, DURABLE)
    assert writes.written_ranks(core.state, (save, DURABLE)) <= {0, 1}
    assert not any(core.orders(agent).commit for agent in core.nodes)


@either_writer
@pytest.mark.parametrize("restarts", [0, 3])
def test_without_a_spare_the_requeue_avoids_it(fails, restarts):
    core = running(3, replace(SAVING, num_in_job_restarts=restarts, min_world_size=3, num_job_retries_on_failure=2))
    fails(core)
    answer(core, "aba", with_checkpoint="b")  # of another training
    core.settle()
    assert core.ending[0] == ExitCode.REQUEUE
    assert list(core.state.nodes_to_avoid()) == ["host1"]


@either_writer
@pytest.mark.parametrize(("directories", "code"), [("abc", ExitCode.USAGE), ("ab?", ExitCode.REQUEUE)])
def test_the_job_ends_if_no_two_nodes_agree(fails, directories, code):
    core = training(num_job_retries_on_failure=2)
    fails(core)
    answer(core, directories)
    assert core.ending == (code, Mentions("/save", "host0", "host1"))


@either_writer
@pytest.mark.parametrize(("directories", "settings"), [("aab", {}), ("a?a", {}), ("abc", {"observe_only": True})])
def test_the_job_trains_on_without_proof_or_permission(fails, directories, settings):
    core = training(**settings)
    fails(core)
    answer(core, directories)
    assert (core.phase, core.index, asked(core)) == (JobPhase.RUNNING, 0, [])


def test_the_end_of_the_training_waits_for_the_test():
    core = training()
    megatron_lacks_a_shard(core)
    core.returns(*core.assigned)
    answer(core, "abc")
    assert core.ending[0] == ExitCode.USAGE
