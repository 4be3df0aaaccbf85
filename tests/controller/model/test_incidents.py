"""Which incidents count against a node."""

import pytest
from msgspec.structs import replace

from perdure.cli.inspect_command import node_advice
from perdure.cli.launch.bad_nodes import bad_nodes
from perdure.controller.history.reader import HistoryReader
from perdure.controller.history.records import AttemptEnded
from perdure.controller.model.build import build_model
from perdure.protocol.faults import FaultKind
from perdure.protocol.reports.checked_step import REJECTED

from ..core.harness_with_saves import SavingHarness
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
    ("faults", "drains", "repeated"),
    [
        ((SCRIPTS, KILL), [False, False], {}),
        ((SCRIPTS, ANOTHER), [False, False], {}),
        ((SCRIPTS, DEVICES, KILL), [False, True, True], {"n0": 2}),
        ((SCRIPTS, SCRIPTS), [True, True], {"n0": 2}),
        ((UNREADABLE, UNREADABLE), [False, False], {}),
    ],
)
def test_the_scripts_error_counts_against_its_node_only_if_it_recurs_there(tmp_path, faults, drains, repeated):
    model = model_of(tmp_path, faults)
    assert [incident.action.startswith("drain the node") for incident in model.incidents] == drains
    assert model.repeated_nodes == repeated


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


@pytest.mark.parametrize(
    ("faults", "action", "nodes"), [((SCRIPTS, SCRIPTS), "take it out", ["n0"]), ((SCRIPTS,), "drain the node", [])]
)
def test_the_nodes_to_exclude_do_not_depend_on_the_wording_of_the_advice(tmp_path, faults, action, nodes):
    model = model_of(tmp_path, faults)
    incidents = [replace(incident, action=action) for incident in model.incidents]
    assert bad_nodes(SavingHarness((1, 1)).open().state, incidents) == nodes
    ended = replace(model, incidents=incidents, end=AttemptEnded(0.0, 1, "failed"))
    advice = node_advice(ended, HistoryReader(tmp_path).read()[-1], tmp_path)
    assert advice.partition("--exclude=")[2].split() == nodes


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
