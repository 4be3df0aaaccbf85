"""The restart for a port that NCCL has skipped, and that works again."""

import pytest

from perdure.controller.core.policies.nodes.move_conditions import FIRST_RETRY_S, MOVES_LIMIT, MOVES_PERIOD_S
from perdure.controller.core.state.events import Opened, Tick
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.control.script_requests import InexactResumes
from perdure.protocol.reports.node_health import HealthUpdate

from .....mentions import Mentions
from ...phases.planned_restarts import SAVING, running
from .test_preventive_moves import RESET, all_report, find, is_moving, measure, nodes, stop_and_restart, training

PORT = ("mlx5_3:1",)


def stop_and_replace_processes(core, step=8):
    generations = {slot: core.states[slot].generation for slot in core.assigned}
    all_report(core, passed=step - 1, awaits_stop=-1)
    all_report(core, awaits_stop=step)
    core.published(step)
    core.returns(*core.assigned, left=True)
    for slot, generation in generations.items():
        assert core.order(slot[:2]).generations[slot] == generation + 1
        core.gone(slot, killed_by="replaced by a new process")
        core.respawn(slot)
    core.enter(*core.assigned)
    measure(core)


@pytest.mark.parametrize("spares", [0, 1])
def test_the_ranks_get_new_processes_on_the_same_nodes_without_a_lost_step_or_any_budget(spares):
    core = training(spares, max_iterations=2, max_rank_faults=1, num_in_job_restarts=1)
    find(core, "n1", returned_ports=PORT)
    assert not core.state.stop.renews, "that would also reload the code"
    stop_and_replace_processes(core)
    assert (nodes(core), core.resumed, is_moving(core)) == (["n0", "n1"], (8, "durable"), False)
    assert core.logged("ports_back") == [Mentions("mlx5_3:1 on host1")]
    assert not core.state.nodes
    core.restart("n0/0")
    assert (core.phase, core.index) == (JobPhase.RUNNING, 2)


@pytest.mark.parametrize("setting", [{"preventive_moves": "off"}, {"num_in_job_restarts": 0}, {}])
def test_one_warning_names_the_port_if_a_move_is_forbidden(setting):
    core = training(**setting)
    if not setting:
        core.do(InexactResumes(0, "the loader is unordered"))
    for agent in ("n0", "n1"):
        find(core, agent, returned_ports=PORT)
        core.do(Tick(), 60)
    assert core.logged("not_moved") == [Mentions("mlx5_3:1 on host0", next(iter(setting), "unordered"))]
    assert not is_moving(core)


def test_the_restarts_share_the_hourly_limit_of_the_moves_across_a_failover():
    core = training()
    find(core, "n1", RESET)
    stop_and_restart(core)
    for slot in ("n1/0", "n1/1"):
        core.gone(slot, killed_by="excluded")
    for number in range(1, MOVES_LIMIT):
        find(core, "n0", returned_ports=PORT)
        stop_and_replace_processes(core, step=8 + number)
    find(core, "n0", returned_ports=PORT)
    core.do(Opened("job", 1, 2, len(core.nodes), core.settings))
    core.attach()
    core.do(Tick(), MOVES_PERIOD_S / 2)
    assert not is_moving(core)
    core.do(Tick(), MOVES_PERIOD_S / 2)
    assert is_moving(core)


@pytest.mark.parametrize("is_down_again", [False, True])
def test_a_restart_that_may_lose_steps_is_called_off_and_tried_later(is_down_again):
    core = training()
    find(core, "n1", returned_ports=PORT)
    all_report(core, passed=4, unwritable="EROFS")
    assert (is_moving(core), len(core.logged("called_off"))) == (False, 1)
    if is_down_again:
        find(core, "n1")
    core.do(Tick(), FIRST_RETRY_S)
    assert is_moving(core) is not is_down_again


def test_a_failing_gpu_without_a_spare_does_not_prevent_the_restart():
    core = training(spares=0)
    core.do(Tick(), 1)
    find(core, "n1", RESET, returned_ports=PORT)
    core.do(Tick(), 10)
    assert is_moving(core)


def test_a_report_of_an_earlier_round_or_of_the_only_node_restarts_nothing():
    core = training()
    core.restart()
    measure(core)
    core.do(HealthUpdate("n1", 0, returned_ports=PORT))
    alone = running(2, SAVING, (2,))
    measure(alone)
    find(alone, "n0", returned_ports=PORT)
    assert (is_moving(core), is_moving(alone)) == (False, False)
