"""Which incidents count against a node."""

import pytest

from perdure.controller.history.records import AttemptEnded
from perdure.controller.model.build import build_model
from perdure.controller.model.types import Remedy
from perdure.protocol.faults import ErrorOrigin, Fault, FaultKind
from perdure.protocol.messages.controller_agent import SlotPhase
from perdure.protocol.names import Slot
from perdure.protocol.reports.checked_step import REJECTED, CheckedStep

from ...mentions import Mentions
from ..core.agents.rejections import NAN
from ..synthetic_history import Past

SCRIPTS = {"error": "RuntimeError", "message": "RuntimeError: on purpose"}
ANOTHER = {"error": "KeyError", "message": "KeyError: 'loss'", "place": "/x/train.py:40"}
DEVICES = {"error": "RuntimeError", "message": "RuntimeError: CUDA error: uncorrectable ECC error"}
UNREADABLE = {"error": "RestoreError", "message": "RestoreError: shard 1: [Errno 5] Input/output error"}
KILL = None


def model_of(path, faults):
    """Return the model of a job with two nodes, in which node n0 has each of `faults` in a round of its own."""
    past = Past(path)
    past.opened(expected=2)
    past.attached()
    past.attached("n1", slots=1)
    for round, fault in enumerate(faults):
        past.entered(round, 0, 1, 2)
        past.entered(round, 0, agent="n1")
        if fault is KILL:
            past.died(round, 1)
            past.gathered(round, 0, 2)
        else:
            past.failed(round, 1, **fault)
            past.gathered(round, 0, 1, 2)
        past.gathered(round, 0, agent="n1")
    return build_model([past.read()], 0.0)


@pytest.mark.parametrize(
    ("faults", "checks", "repeated"),
    [
        ((SCRIPTS, KILL), [False, False], {}),
        ((SCRIPTS, ANOTHER), [False, False], {}),
        ((SCRIPTS, DEVICES, KILL), [False, True, True], {"n0": 2}),
        ((SCRIPTS, SCRIPTS), [False, False], {}),
        ((UNREADABLE, UNREADABLE), [False, False], {}),
    ],
)
def test_only_faults_that_the_node_can_have_caused_count_against_it(tmp_path, faults, checks, repeated):
    model = model_of(tmp_path, faults)
    assert [incident.action.startswith("have the node checked") for incident in model.incidents] == checks
    assert model.repeated_nodes == repeated
    assert Remedy.DRAIN_NODE not in [each.remedy for each in model.incidents], "the controller has blamed no node"


@pytest.mark.parametrize(
    ("message", "action"),
    [
        ("OSError: [Errno 5] Input/output error", "its storage"),
        ("RuntimeError: Error 802: system not yet initialized", "GPU driver"),
        ("KeyError: 'a'", "the program"),
    ],
)
def test_the_advice_does_not_blame_the_program_for_a_failing_disk(tmp_path, message, action):
    past = Past(tmp_path)
    past.opened()
    past.attached()
    for round in range(2):
        past.entered(round, 0, 1, 2)
        past.failed(round, 1, error=message.partition(":")[0], message=message)
        past.gathered(round, 0, 1, 2)
    assert [action in incident.action for incident in build_model([past.read()], 0.0).incidents] == [True, True]


def test_a_lack_of_memory_counts_against_no_node(tmp_path):
    fault = {"error": "OutOfMemoryError", "message": "OutOfMemoryError: CUDA out of memory"}
    assert model_of(tmp_path, (fault, fault)).repeated_nodes == {}


@pytest.mark.parametrize("origin", [ErrorOrigin.END_OF_DATA, ErrorOrigin.END_OF_STREAM])
def test_the_end_of_the_data_is_no_bug(tmp_path, origin):
    incidents = model_of(tmp_path, [{"error": "StopIteration", "origin": origin}] * 2).incidents
    assert incidents[-1].action == Mentions("add data")


@pytest.mark.parametrize("fault", [{"kind": FaultKind.BARRIER_LATE, "error": ""}, {"error": REJECTED}])
@pytest.mark.parametrize(("steps", "is_bug"), [((7, 7), True), ((7, -1), True), ((7, 30), False)])
def test_hangs_and_rejected_results_are_one_bug_only_without_progress_between_them(tmp_path, fault, steps, is_bug):
    past = Past(tmp_path)
    past.opened()
    past.attached()
    for round, step in enumerate(steps):
        past.entered(round, 0, 1, 2)
        past.failed(round, 1, step=step, **fault)
        past.tick(5)
        past.gathered(round, 0, 1, 2)
    incidents = build_model([past.read()], 0.0).incidents
    assert ["fix the program, which" in incident.action for incident in incidents] == [is_bug, is_bug]


def with_spare(path):
    """Return the history of a job with rank 0 on n0, rank 1 on n1 and a hot spare on n2, which runs round 0."""
    past = Past(path, active_world_size=2)
    past.opened(expected=3)
    for agent in ("n0", "n1", "n2"):
        past.attached(agent, slots=1)
    return past


def nodes_of_ranks(past):
    return [record.node for _, record in sorted(past.job.state.round.assignments.items())]


def run_round(past, *rejected, step=5, **fault):
    """Let rank 1 check `step` in the next round and reject `rejected`. With `fault`, it then ends the round."""
    round = past.job.state.round.index
    nodes = nodes_of_ranks(past)
    for node in nodes:
        past.entered(round, 0, agent=node)
    checked = CheckedStep(round, step, f"GPU-{nodes[1]}", rejected)
    past.reported(past.state(nodes[1], 0, SlotPhase.RUNNING, round=round, checked=checked))
    if not fault:
        return
    failure = Fault(Slot(f"{nodes[1]}/0"), 1, round, FaultKind.EXCEPTION, step=step, **fault)
    past.reported(past.state(nodes[1], 0, SlotPhase.RUNNING, round=round, step=step, fault=failure))
    for node in nodes:
        past.gathered(round, 0, agent=node)
    past.tick(20)


def test_an_assert_that_has_followed_its_step_counts_against_no_node(tmp_path):
    past = with_spare(tmp_path)
    message = "AcceleratorError: CUDA error: device-side assert triggered"
    while nodes_of_ranks(past)[1] == "n1":
        run_round(past, error="AcceleratorError", message=message, place="torch/cuda/__init__.py:1281")
    assert list(past.model().repeated_nodes) == ["n1"]
    for _ in range(2):
        run_round(past, error="AcceleratorError", message=message, place="torch/cuda/graphs.py:92")
    model = past.model()
    assert model.repeated_nodes == {}
    for incident in model.incidents:
        assert incident.action == Mentions("the batch after step 5", "another GPU")
        assert not incident.remedy.blames_node


REJECTION = {"error": REJECTED, "message": "ResultRejected: step 5 failed a check (loss: nan)", "place": "train.py:9"}


def test_a_gpu_whose_step_has_passed_elsewhere_is_to_be_checked(tmp_path):
    past = with_spare(tmp_path)
    run_round(past, NAN, **REJECTION)
    assert not past.model().incidents[0].remedy.blames_node
    run_round(past)
    (incident,) = past.model().incidents
    assert incident.action == Mentions("drain the node", "GPU-n1 of n1/0", "wrong results")
    assert incident.remedy.blames_node


def test_a_step_that_ends_the_job_on_a_second_device_points_to_its_batch(tmp_path):
    past = with_spare(tmp_path)
    for _ in range(2):
        run_round(past, NAN, **REJECTION)
    assert past.job.state.code == 17
    assert [incident.action for incident in past.model().incidents] == [Mentions("examine the batch of step 5")] * 2


def test_so_does_one_that_ends_a_second_attempt_without_a_spare(tmp_path):
    past = with_spare(tmp_path)
    run_round(past, NAN, **REJECTION)
    past.store([AttemptEnded(past.wall, 17, "no hot spare is available, in a second attempt")])
    attempt = past.read()
    del attempt.rounds[1:]
    (incident,) = build_model([attempt], past.wall).incidents
    assert incident.action == Mentions("examine the batch of step 5", "last line")
