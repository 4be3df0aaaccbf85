"""Which node is blamed for repeated failures, and that no healthy node stays excluded."""

import msgspec
import pytest

from perdure.controller.core.state.phase import JobPhase
from perdure.controller.core.state.retries import AttemptCarryover
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.faults import FaultKind
from perdure.protocol.reports.position import STOPPED, Position

from .....mentions import Mentions
from ...harness import CoreHarness
from ..failing_nodes import SETTINGS, excluded, fail, fail_on, fail_to_the_end, raise_in, started

FABRIC = {"error": "RuntimeError", "message": "RuntimeError: cudaGetDeviceCount() has failed with error 802"}
DATA = {"error": "ValueError", "message": "ValueError: a bad sample"}
CACHE = {"error": "RuntimeError", "message": "RuntimeError: the cache has a wrong checksum"}
DEEP_EP = "DeepEP error: timeout (dispatch CPU)"
NVLINK = "CUDA error: Invalid access of peer GPU memory over nvlink or a hardware error"


@pytest.mark.parametrize("granularity", ["node", "rank"])
@pytest.mark.parametrize("fault", [FABRIC, DATA, {"kind": FaultKind.SIGNAL, "code": 11}])
def test_a_spare_replaces_a_node_whichever_rank_fails_first(granularity, fault):
    core = started(granularity=granularity)
    fail_on(core, "n1", **fault)
    assert (core.index, core.assigned) == (3, ["n0/0", "n0/1", "n2/0", "n2/1"])


def test_errors_of_a_gpu_count_at_whichever_line_they_surface():
    core = started()
    for line in range(3):
        fail(core, [2 + line % 2], place=f"train.py:{line}", **FABRIC)
    assert excluded(core) == {"n1"}


def test_progress_between_failures_keeps_the_node():
    core = started()
    for step in range(10, 60, 10):
        core.report("n0/0", step=step)
        fail(core, [2], **FABRIC)
    assert excluded(core) == set()


@pytest.mark.parametrize(("retries", "code"), [(2, ExitCode.REQUEUE), (0, ExitCode.NO_PROGRESS)])
def test_without_a_spare_the_next_attempt_avoids_the_node(retries, code):
    core = started(spares=0, num_job_retries_on_failure=retries)
    fail_on(core, "n1", **FABRIC)
    assert (core.ending[0], excluded(core)) == (code, {"n1"})


@pytest.mark.parametrize(
    ("fault", "code", "last_round"),
    [(FABRIC, ExitCode.REQUEUE, 5), (DATA, ExitCode.NO_PROGRESS, 5), ({"error": "KeyError"}, ExitCode.NO_PROGRESS, 3)],
)
@pytest.mark.parametrize("ranks", [[2], [2, 3]])
def test_a_failure_that_follows_the_ranks_clears_the_node(fault, code, last_round, ranks):
    core = started(spares=2)
    fail_to_the_end(core, ranks, **fault)
    assert (core.ending[0], core.index, excluded(core)) == (code, last_round, set())
    assert len(core.logged("node_cleared")) == 1


def test_a_failure_that_follows_the_ranks_across_a_requeue_excludes_no_further_node():
    first = started(spares=0)
    fail_on(first, "n1", **FABRIC)
    past = msgspec.json.decode(msgspec.json.encode(first.state.past), type=AttemptCarryover)
    core = CoreHarness((2, 2), SETTINGS, past=past)
    core.nodes["n1"] = "substitute"
    core.form().report("n0/0", step=5)
    fail_on(core, "n1", **FABRIC)
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, set())


def test_progress_confirms_an_exclusion():
    core = started()
    fail_on(core, "n1", **FABRIC)
    core.report("n0/0", step=50)
    fail(core, [2], **FABRIC)
    assert (excluded(core), core.state.past.exclusions) == ({"n1"}, ())


@pytest.mark.parametrize(("fault", "nodes"), [(FABRIC, {"n0", "n1"}), (DATA, set())])
def test_only_an_error_of_the_hardware_makes_a_second_node_suspect(fault, nodes):
    core = started(spares=2)
    fail_on(core, "n1", **fault)
    fail_on(core, "n0", **fault)
    assert excluded(core) == nodes


def test_a_node_that_is_only_the_first_of_all_is_not_suspect():
    core = started()
    while core.phase is JobPhase.RUNNING:
        fail(core, [2, 3, 0], **FABRIC)
    assert (core.ending[0], core.logged("suspect"), excluded(core)) == (ExitCode.REQUEUE, [], set())


@pytest.mark.parametrize("spares", [0, 1])
@pytest.mark.parametrize(
    "fault",
    [
        {"error": "MemoryError"},
        {"message": "CUDA out of memory"},
        {"error": "NameError"},
    ],
)
def test_a_lack_of_memory_and_a_bug_exclude_no_node(spares, fault):
    core = started(spares)
    fail_to_the_end(core, [2], **fault)
    assert (core.logged("suspect"), excluded(core)) == ([], set())
    assert core.index <= 2


@pytest.mark.parametrize(
    ("first", "other"),
    [
        ({"kind": FaultKind.SIGNAL, "code": 11}, {"kind": FaultKind.SIGNAL, "code": 6}),
        ({"message": "CUDA error: NVLink", "place": "a.py:1"}, {"message": "unhandled cuda error", "place": "a.py:2"}),
    ],
)
def test_a_slot_that_is_always_first_is_replaced_although_another_node_fails_similarly(first, other):
    core = started()
    for _ in range(3):
        core.fault("n1/0", step=5, **first)
        fail(core, [0], **other)
    assert excluded(core) == {"n1"}


@pytest.mark.parametrize("message", ["mat1 and mat2 shapes cannot be multiplied", "CUDA error: device-side assert"])
def test_a_mistake_in_one_stage_of_a_model_causes_no_requeue(message):
    core = started(spares=0)
    fail_on(core, "n1", error="RuntimeError", message=message)
    assert (core.ending[0], excluded(core)) == (ExitCode.NO_PROGRESS, set())


def test_an_error_in_the_own_work_of_rank_0_names_no_bad_node():
    core = started(spares=0)
    fail_to_the_end(core, [0], error="OSError", message="OSError: [Errno 122] Disk quota exceeded")
    assert excluded(core) == set()


def test_a_job_of_one_node_is_not_requeued_for_a_failure_of_several_ranks():
    core = CoreHarness((2, 2), SETTINGS, per_node=2).form()
    fail_to_the_end(core, [2, 3], **FABRIC)
    assert (core.ending[0], excluded(core)) == (ExitCode.NO_PROGRESS, set())


# ---- victims ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("second", "fourth", "culprit"),
    [
        ("in DeepEP", "elsewhere", 3),
        ("silent", "elsewhere", 3),
        ("in DeepEP", "silent", 3),
        ("in DeepEP", "stopped", 3),
        ("in DeepEP", "in DeepEP", None),
        ("elsewhere", "elsewhere", None),
    ],
)
def test_a_timeout_in_deepep_is_diagnosed_as_a_wait(second, fourth, culprit):
    core = started()
    place = raise_in(core, 0, RuntimeError(DEEP_EP)).place
    assert core.phase is JobPhase.RUNNING, "the abort waits for the positions"
    positions = {
        "in DeepEP": Position(place),
        "stopped": Position(place, trouble=STOPPED),
        "silent": Position(may_wait_for_gpu=True),
        "elsewhere": Position("loader.py:8"),
    }
    core.locate({0: Position(), 1: positions[second], 2: Position(in_collective=True), 3: positions[fourth]})
    for slot in ("n0/0", "n0/1"):  # DeepEP's kernels time out too
        core.fault(slot, FaultKind.HEALTH_CHECK, message="CUDA error: unspecified launch failure")
    cause = core.state.round.faults.attribute().cause
    assert (None if cause.fault.of_job else cause.rank) == culprit
    assert DEEP_EP in core.logged("hang")[0]


def test_the_peer_of_a_failed_gpu_stays_a_victim_when_its_process_ends():
    core = started()
    raise_in(core, 0, RuntimeError(NVLINK))
    faults = core.state.round.faults
    core.fault("n0/0", FaultKind.HEALTH_CHECK)
    core.gone("n0/0", 1)
    core.silent("n1")
    (victim,) = faults.attribute().victims
    assert (victim.rank, victim.fault.has_failed_device) == (0, True)


@pytest.mark.parametrize("has_culprit", [False, True])
def test_a_victim_gets_one_traceback_if_it_remains_the_root_cause(has_culprit):
    core = started()
    for _ in range(2):
        raise_in(core, 0, RuntimeError("Connection reset by peer"))
        fail(core, [3] if has_culprit else [])
    assert core.logged("traceback").count("RuntimeError: Connection reset by peer") == (0 if has_culprit else 1)


@pytest.mark.parametrize(("step", "avoided"), [(20, []), (21, ["host1"])])
def test_a_trial_is_confirmed_only_beyond_the_steps_of_earlier_attempts(step, avoided):
    core = started(past=AttemptCarryover(step=20))
    fail_on(core, "n1", **CACHE)
    core.report("n0/0", step=step)
    core.stop_at_once(ExitCode.REQUEUE, "the time limit is near")
    assert list(core.state.nodes_to_avoid()) == avoided


def test_a_node_on_trial_returns_for_the_trial_of_the_last_spare():
    core = started()
    fail_on(core, "n1", **DATA)
    fail_on(core, "n2", **CACHE)
    assert (core.assigned, excluded(core)) == (["n0/0", "n0/1", "n1/0", "n1/1"], {"n2"})
    core.report("n0/0", step=20)
    core.stop_at_once(ExitCode.REQUEUE, "the time limit is near")
    assert list(core.state.nodes_to_avoid()) == ["host2"]


def test_two_nodes_with_errors_of_their_own_do_not_take_turns():
    core = started(num_in_job_restarts=30)
    for agent, fault in [("n1", DATA), ("n2", CACHE), ("n1", DATA)]:
        fail_on(core, agent, **fault)
    assert (core.ending[1], len(core.logged("suspect"))) == (Mentions("a bad sample"), 2)
    assert not core.state.nodes_to_avoid()


def test_a_node_on_trial_stays_out_while_another_spare_is_left():
    core = started(spares=2)
    fail_on(core, "n1", **DATA)
    fail_on(core, "n2", **CACHE)
    assert (core.assigned[2:], excluded(core)) == (["n3/0", "n3/1"], {"n1", "n2"})
