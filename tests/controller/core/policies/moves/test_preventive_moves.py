"""When ranks leave a node before it fails, and what happens if they cannot."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.policies.nodes.move_conditions import FIRST_RETRY_S, MOVES_LIMIT, MOVES_PERIOD_S
from perdure.controller.core.state.commands import Answer
from perdure.controller.core.state.events import NodesDrained, Opened, OperatorAsked, RestartRestricted, Tick
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.control.operator_request import Action, OperatorRequest
from perdure.protocol.control.rank_orders import StepAnswer
from perdure.protocol.control.script_requests import (
    CommandLimits,
    InexactResumes,
    OwnCheckpointsDeclared,
    TrainingPhase,
)
from perdure.protocol.exactness import Exactness
from perdure.protocol.reports.node_health import Damage, HealthFinding, HealthUpdate, Problem
from perdure.protocol.reports.risk import Protection, RiskReport

from ...phases.planned_restarts import SAVING, ask, come_back, running

RESET = HealthFinding(Problem.BROKEN_GPU, "GPU 0 needs a reset", 0)
FATAL = HealthFinding(Problem.BROKEN_GPU, "GPU 0 had Xid 119", 0, Damage.FATAL)
MEMORY = HealthFinding(Problem.BROKEN_GPU, "GPU 0 had Xid 48", 0, Damage.MEMORY)
UNUSED = HealthFinding(Problem.SUSPECT_GPU, "GPU 7 had Xid 48", 0, Damage.MEMORY)
ROW = HealthFinding(Problem.MINOR, "GPU 0 has a pending row remapping", 0)


def training(spares=1, **settings):
    """Return a job that trains on two nodes with two ranks each."""
    core = running(4, replace(SAVING, **{"granularity": "node"} | settings), (2,) * (2 + spares))
    measure(core)
    return core


def measure(core):
    core.do(RiskReport(core.index, 0, protection=Protection()))


def find(core, agent, *findings, **details):
    core.do(HealthUpdate(agent, core.index, findings, **details))


def drain(core, *hosts):
    core.do(NodesDrained(dict.fromkeys(hosts, "Slurm has set the state DRAIN")))


def all_report(core, **changes):
    for slot in core.assigned:
        core.report(slot, **changes)


def stop_and_restart(core, step=8):
    all_report(core, passed=step - 1, awaits_stop=-1)
    all_report(core, awaits_stop=step)
    core.published(step)
    core.returns(*core.assigned, left=True)
    come_back(core)
    measure(core)


def nodes(core):
    return [slot.partition("/")[0] for slot in core.assigned[::2]]


def is_moving(core):
    return core.order("n0").hold


def is_asked_to_save(core):
    return core.state.round.orders.question is not None


def test_all_ranks_of_the_node_move_without_losing_a_step():
    core = training()
    find(core, "n1", RESET)
    stop_and_restart(core)
    assert (nodes(core), core.resumed) == (["n0", "n2"], (8, "durable"))
    (line,) = core.logged("moved")
    assert RESET.text in line
    assert [kill.slot for kill in core.order("n1").kill] == ["n1/0"]
    assert core.state.training.remarks == {}


def test_only_one_rank_moves_with_the_granularity_of_ranks():
    core = training(granularity="rank")
    find(core, "n1", RESET)
    stop_and_restart(core)
    assert core.assigned == ["n0/0", "n0/1", "n2/0", "n1/1"]


@pytest.mark.parametrize(
    ("finding", "message", "settings", "expected"),
    [
        (RESET, "a bad sample", {"min_world_size": 4}, ["n0", "n1"]),
        (RESET, "a bad sample", {"min_world_size": 2}, ["n0"]),
        (RESET, "CUDA error: launch failure", {"min_world_size": 4}, None),
        (FATAL, "a bad sample", {"min_world_size": 4}, None),
    ],
)
def test_a_gpu_on_which_the_ranks_have_stayed_ends_no_job_while_it_works(finding, message, settings, expected):
    core = training(spares=0, **settings)
    find(core, "n1", finding)
    assert core.logged("not_moved")
    core.fault("n1/0", message=message)
    core.checked("n0")
    core.checked("n1", finding)
    core.settle()
    assert (None if core.phase is JobPhase.STOPPING else nodes(core)) == expected
    assert list(core.state.nodes_to_avoid()) == ["host1"]


def test_a_move_uses_no_budget():
    core = training(max_iterations=2, max_rank_faults=1, num_in_job_restarts=1)
    find(core, "n1", RESET)
    stop_and_restart(core)
    core.restart("n0/0")
    assert (core.phase, core.index) == (JobPhase.RUNNING, 2)
    core.restart("n0/0")
    assert core.phase is JobPhase.STOPPING


def test_a_move_waits_until_the_loop_is_known():
    core = running(4, SAVING, (2, 2, 2))
    find(core, "n1", RESET)
    assert not is_moving(core)
    measure(core)
    assert is_moving(core)


def test_nothing_moves_after_the_training():
    core = training()
    core.do(TrainingPhase(0, has_ended=True, step=9))
    find(core, "n1", MEMORY, stalled={0: 9.0})
    assert (core.phase, is_moving(core)) == (JobPhase.RUNNING, False)


# ---- ranks that stay ------------------------------------------------------------------------------------------------


def test_without_a_spare_the_job_warns_and_saves_once():
    core = training(spares=0)
    find(core, "n1", RESET)
    all_report(core, answer=StepAnswer(1, 4))
    assert core.state.round.orders.order.saves
    core.published(5)
    core.do(Tick(), 100)
    assert len(core.logged("not_moved")) == 1
    assert "step 5 is committed" in core.logged("node_health")[-1]
    assert not is_asked_to_save(core)
    assert not any(isinstance(command, Answer) for command in core.commands)
    assert RESET.text in core.state.training.remarks["failing_gpu"]


@pytest.mark.parametrize(
    ("name", "value"), [("preventive_moves", "off"), ("num_in_job_restarts", 0), ("max_iterations", 1)]
)
@pytest.mark.parametrize("finding", [RESET, MEMORY])
def test_a_setting_forbids_the_move(name, value, finding):
    core = training(**{name: value})
    find(core, "n1", finding)
    assert f"{name}={value}" in core.logged("not_moved")[0]
    assert (core.phase, is_moving(core)) == (JobPhase.RUNNING, False)
    assert is_asked_to_save(core) == (finding is RESET)


@pytest.mark.parametrize(
    ("prepare", "saves"),
    [
        (lambda core: core.do(RestartRestricted("n0", ends_job=True, reason="no")), True),
        (lambda core: setattr(core.state.resumes, "exactness", Exactness(inexact_step=3)), True),
        (lambda core: core.do(InexactResumes(0, "the loader is unordered")), True),
        (lambda core: find(core, "n2", RESET), True),
        (lambda core: setattr(core.state.saves, "doubted", True), False),
        (lambda core: core.do(OwnCheckpointsDeclared(0, new_processes=True)), False),
        (lambda core: core.do(CommandLimits(0, {"checkpoint": "it has no directory"})), False),
    ],
    ids=[
        "forbidden",
        "was inexact",
        "would be inexact",
        "broken spare",
        "wrong results",
        "fallback level",
        "cannot save",
    ],
)
def test_other_reasons_to_stay(prepare, saves):
    core = training()
    prepare(core)
    find(core, "n1", RESET)
    assert len(core.logged("not_moved")) == 1
    assert (is_moving(core), is_asked_to_save(core)) == (False, saves)


@pytest.mark.parametrize("spares", [0, 1])
def test_a_framework_with_its_own_writer_moves_but_gets_no_other_checkpoint(spares):
    core = training(spares)
    core.do(CommandLimits(0, saves_itself=True))
    find(core, "n1", RESET)
    all_report(core, passed=4)
    all_report(core, awaits_stop=0)
    assert (is_moving(core), is_asked_to_save(core)) == (bool(spares), False)


@pytest.mark.parametrize("reply", [{"ignores_stop": True}, {"unwritable": "EROFS"}, {}])
def test_a_move_that_may_lose_steps_is_called_off_and_tried_later(reply):
    core = training()
    find(core, "n1", RESET)
    all_report(core, passed=4, **reply)
    all_report(core, awaits_stop=0)
    core.do(Tick(), FIRST_RETRY_S / 2)
    assert (is_moving(core), len(core.logged("called_off"))) == (False, 1)
    core.do(Tick(), FIRST_RETRY_S / 2)
    assert is_moving(core)


def test_a_move_is_called_off_if_its_checkpoint_lacks_a_change():
    core = training()
    find(core, "n1", RESET)
    all_report(core, passed=4)
    core.do(InexactResumes(0, "no checkpoint holds the change of model.hook"))
    core.published(5)
    all_report(core, awaits_stop=5)
    assert "model.hook" in core.logged("called_off")[0]


@pytest.mark.parametrize("spares", [0, 1])
def test_a_later_memory_error_withdraws_the_checkpoint_or_the_move(spares):
    core = training(spares, observe_only=True)
    find(core, "n1", RESET)
    find(core, "n1", MEMORY)
    all_report(core, passed=4, answer=StepAnswer(1, 4))
    assert (is_moving(core), core.state.round.orders.order) == (False, None)


def test_checkpoints_after_a_memory_error_do_not_displace_the_last_one_before_it():
    core = training(spares=0, most_recent_k=2)
    for step in (5, 10):
        core.published(step)
    find(core, "n1", MEMORY)
    for step in (15, 20, 25):
        core.published(step)
        core.wait()
    kept = [record.step for record in core.state.saves.records.values() if record.durable_is_good]
    assert sorted(kept) == [10, 20, 25]
    (line,) = core.logged("not_moved")
    assert "hot spare" in line
    assert "step 10" in line


def test_a_spare_with_a_doubt_gets_no_ranks_in_a_move():
    core = training()
    core.checked("n2", HealthFinding(Problem.DOUBT, "NVML has not answered"))
    find(core, "n1", RESET)
    assert not is_moving(core)


def test_the_ranks_move_once_a_spare_is_ready():
    core = training()
    core.gone("n2/0")
    find(core, "n1", RESET)
    assert not is_moving(core)
    core.respawn("n2/0")
    core.wait()
    assert is_moving(core)


def test_a_gpu_that_no_rank_uses_moves_nothing():
    core = training(preventive_moves="all")
    find(core, "n1", UNUSED, stalled={0: 9.0})
    assert (core.phase, is_moving(core), is_asked_to_save(core)) == (JobPhase.RUNNING, False, False)
    assert len(core.logged("node_health")) == 1


# ---- ranks that fail at once ----------------------------------------------------------------------------------------


def test_a_memory_error_fails_the_rank_only_with_a_spare_and_is_never_saved():
    core = training()
    find(core, "n1", MEMORY, step=7)
    cause = core.state.round.faults.attribute().cause
    assert (core.phase, cause.rank, cause.fault.step, cause.fault.has_failed_device) == (JobPhase.ABORTING, 2, 7, True)
    core.settle()
    assert nodes(core) == ["n0", "n2"]

    core = training(spares=0)
    find(core, "n1", MEMORY)
    assert (core.phase, is_asked_to_save(core)) == (JobPhase.RUNNING, False)


@pytest.mark.parametrize("spares", [0, 1])
@pytest.mark.parametrize("observe_only", [False, True])
def test_a_fatal_xid_during_a_stall_ends_the_round(spares, observe_only):
    core = training(spares, observe_only=observe_only)
    find(core, "n1", FATAL, stalled={0: 6.0})
    assert (core.phase is JobPhase.ABORTING) != observe_only


def test_a_stall_of_an_earlier_round_ends_no_later_one():
    core = training(spares=0)
    core.restart()
    core.do(HealthUpdate("n1", 0, (FATAL,), stalled={0: 6.0}))
    assert core.phase is JobPhase.RUNNING


# ---- lesser findings ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("report", [lambda core: find(core, "n1", ROW), lambda core: drain(core, "host1")])
def test_a_lesser_finding_is_logged_once_and_moves_ranks_only_with_the_setting(report):
    core = training()
    report(core)
    core.restart()
    measure(core)
    report(core)
    assert (nodes(core), is_moving(core), len(core.logged("node_health"))) == (["n0", "n1"], False, 1)
    core.do(OperatorAsked(OperatorRequest("a", Action.SET, "ada", values={"preventive_moves": "all"})))
    stop_and_restart(core)
    assert nodes(core) == ["n0", "n2"]


def test_findings_order_the_spares_but_exclude_none():
    core = training(spares=3)
    find(core, "n2", UNUSED)
    drain(core, "host3")
    for spare in ("n4", "n3", "n2"):
        core.silent(nodes(core)[1])
        core.settle()
        assert nodes(core) == ["n0", spare]


def test_only_a_broken_gpu_moves_ranks_to_a_drained_spare():
    core = training(preventive_moves="all")
    drain(core, "host0", "host1", "host2")
    assert (is_moving(core), is_asked_to_save(core), len(core.logged("node_health"))) == (False, False, 1)
    find(core, "n1", RESET)
    stop_and_restart(core)
    assert nodes(core) == ["n0", "n2"]


def test_no_move_goes_back_but_a_fault_may():
    core = training(preventive_moves="all")
    drain(core, "host1")
    stop_and_restart(core)
    drain(core, "host2")
    assert not is_moving(core)
    core.silent("n2")
    core.settle()
    assert nodes(core) == ["n0", "n1"]


def test_moves_are_limited_in_rate_across_a_failover():
    core = training(spares=MOVES_LIMIT + 1)
    for number in range(MOVES_LIMIT):
        find(core, nodes(core)[1], RESET)
        stop_and_restart(core, step=8 + number)
    find(core, nodes(core)[1], RESET)
    core.do(Opened("job", 1, 2, len(core.nodes), core.settings))
    core.attach()
    core.do(Tick(), MOVES_PERIOD_S / 2)
    assert not is_moving(core)
    core.do(Tick(), MOVES_PERIOD_S / 2)
    assert is_moving(core)


# ---- a fault during a move ------------------------------------------------------------------------------------------


def test_a_fault_during_the_move_completes_it():
    core = training()
    find(core, "n1", RESET)
    core.restart("n0/0")
    assert nodes(core) == ["n0", "n2"]
    assert "at a fault" in core.logged("moved")[0]


def test_the_loss_of_the_spare_during_the_move_does_not_shrink_the_world():
    core = training()
    find(core, "n1", RESET)
    core.silent("n2")
    stop_and_restart(core)
    assert (nodes(core), core.resumed, core.logged("moved")) == (["n0", "n1"], (8, "durable"), [])


def test_a_lost_node_gets_the_spare_of_a_move():
    core = training()
    find(core, "n1", RESET)
    core.silent("n0")
    core.settle()
    assert nodes(core) == ["n2", "n1"]


def test_an_operators_drain_prefers_a_healthy_spare():
    core = training(spares=2)
    find(core, "n2", RESET)
    ask(core, Action.DRAIN, "host1")
    stop_and_restart(core)
    assert nodes(core) == ["n0", "n3"]
