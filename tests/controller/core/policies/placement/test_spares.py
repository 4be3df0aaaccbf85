"""Every doubt about the only hot spare, against every reason to move."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.phases import tentative_restart
from perdure.controller.core.policies.moves.unreliable_devices import COLLECT_S
from perdure.controller.core.policies.moves.unwritable_nodes import PATIENCE_S
from perdure.controller.core.policies.placement import spares
from perdure.controller.core.state.doubts import Effect, Reason
from perdure.controller.core.state.events import NodesDrained, StragglersSearched, Tick
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.core.state.stragglers import Straggler
from perdure.protocol.config.knobs import OFF
from perdure.protocol.faults import FaultKind
from perdure.protocol.reports.checked_step import CheckedStep, Rejection
from perdure.protocol.reports.node_health import HealthFinding, HealthUpdate, Problem
from perdure.protocol.reports.risk import Protection, RiskReport

from .....mentions import Mentions
from ...agents.rejections import reject
from ...phases.elastic_job import Elastic
from ...phases.planned_restarts import SAVING, come_back, leave, running
from ..moves.test_unwritable_nodes import answer, asked, break_node

NODES = 4
SPARE = "host4"
DOWN = HealthFinding(Problem.LINK_DOWN, "the link of mlx5_0 port 1 is down", 0)
FLAP = HealthFinding(Problem.LINK_FLAP, "the link of mlx5_0 port 1 went down", 0)
NETWORK = {"error": "DistBackendError", "peer_error": True, "message": "NET/IB: Got completion with status=12"}


def train(core, step):
    core.do(RiskReport(core.index, 0, protection=Protection()))
    core.report("n0/0", step=step)
    core.published(step)


def training(**settings):
    """Return a job on the nodes n0 to n3, with the hot spare n4."""
    settings = replace(SAVING, granularity="node", min_world_size=2 * NODES, respawn=True, **settings)
    core = running(2 * NODES, settings, (2,) * (NODES + 1))
    train(core, 5)
    return core


def complete_planned_restart(core):
    if core.state.stop.planned:
        leave(core, 40)
        come_back(core)


def repeat_on_n0(core, **fault):
    for _ in range(4):
        if core.phase is JobPhase.RUNNING and "n0/0" in core.assigned:
            core.now += 60
            core.fault("n0/0", step=5, **fault)
            core.settle()


# ---- the reasons to move the ranks of n0 ----------------------------------------------------------------------


def straggles(core):
    found = Straggler(0, 1.5, by_past=False, lost_s=100.0, slow_s=300.0)
    core.do(StragglersSearched(core.index, (found,), start_s=20.0))


def has_failing_gpu(core):
    core.do(HealthUpdate("n0", core.index, (HealthFinding(Problem.BROKEN_GPU, "GPU 0 needs a reset", 0),)))


def is_drained_by_slurm(core):
    known = {node: doubt.text for node, doubt in core.state.nodes.of(Reason.SLURM_DRAINS).items()}
    core.do(NodesDrained({**known, "host0": "Slurm has set the state DRAIN"}))


def has_results_corrected(core):
    for step in (6, 7):
        core.report("n0/0", checked=CheckedStep(core.index, step, "GPU-0", (Rejection("loss", "nan", "nan", ""),)))
        core.do(Tick(), COLLECT_S)
        core.do(Tick(), COLLECT_S)


def cannot_write(core):
    failing = ["n4"] if core.state.nodes.has(SPARE, Reason.UNWRITABLE, Reason.FAILED_WRITE_TEST) else []
    break_node(core, also=failing)
    core.do(Tick(), PATIENCE_S)
    if asked(core):
        answer(core, "n0", *failing)
    if core.phase is JobPhase.ABORTING:
        core.settle()


def loses_its_port(core):
    core.checked("n0", DOWN)
    core.fault("n1/0", **NETWORK)
    core.checked("n0", DOWN)
    core.settle()


def has_bad_path(core):
    repeat_on_n0(core, **NETWORK)


def keeps_crashing(core):
    repeat_on_n0(core, kind=FaultKind.SIGNAL, code=11, error="")


def keeps_raising(core):
    repeat_on_n0(core)


def computes_wrong_results(core):
    reject(core, "n0/0")


MOVES = {
    straggles: Reason.STRAGGLER,
    # A GPU that still works is not worth a hot spare on which a round may fail.
    has_failing_gpu: Reason.STOOD_IN,
    is_drained_by_slurm: Reason.LEFT,
    has_results_corrected: Reason.UNRELIABLE,
    cannot_write: Reason.UNWRITABLE,
    loses_its_port: Reason.DEAD_PORT,
    has_bad_path: Reason.SITS_OUT,
    keeps_crashing: Reason.KEEPS_FAILING,
    keeps_raising: Reason.ON_TRIAL,
    computes_wrong_results: Reason.WRONG_RESULTS,
}
"""For each, the mildest doubt about the hot spare that rules the move out."""

PROMISES = ("a hot spare takes", "a hot spare replaces", "restarting after all ranks have stopped", ": excluding n0")


def doubt_spare(core, reason):
    job = core.state
    slots = job.roster.slots_on(SPARE)
    job.doubt(reason, slots if reason.effect.excludes or reason is Reason.FAILING_GPU else [SPARE], "a test")


@pytest.mark.parametrize("move", MOVES, ids=lambda move: move.__name__)
@pytest.mark.parametrize("doubt", [None, *Reason], ids=lambda reason: reason and reason.name)
def test_ranks_move_only_to_a_better_node_and_whenever_that_is_announced(move, doubt):
    core = training(on_straggler="swap", preventive_moves="all")
    if doubt is not None:
        doubt_spare(core, doubt)
    core.commands = [command for command in core.commands if not hasattr(command, "text")]
    move(core)
    complete_planned_restart(core)

    is_better = doubt is None or doubt.effect is Effect.NONE
    is_better = is_better or (not doubt.effect.excludes and doubt.mildness > MOVES[move].mildness)
    if (move, doubt) == (has_bad_path, Reason.SITS_OUT):
        is_better = True  # the first failure has ended that sit-out
    if (move, doubt) == (keeps_raising, Reason.ON_TRIAL):
        is_better = True  # the spare is no worse, and each of the two errors gets a trial
    has_moved = "n0/0" not in core.assigned
    assert has_moved == is_better
    lines = [command.text for command in core.commands if hasattr(command, "text")]
    is_announced = any(promise in line and "if there is one" not in line for line in lines for promise in PROMISES)
    assert has_moved or not is_announced


# ---- the incidents behind the table ---------------------------------------------------------------------------


def after_network_fault(*findings, **settings):
    """Return a job whose only hot spare is n1, which has kept failing with `findings`."""
    core = training(**settings)
    while "n1/0" in core.assigned:
        core.now += 60
        core.fault("n1/0", **NETWORK)
        for agent in core.nodes:
            core.checked(agent, *(findings if agent == "n1" else ()))
        core.settle()
    train(core, 10)
    return core


@pytest.mark.parametrize(("findings", "count"), [([DOWN], 0), ([], 0), ([FLAP], 2)])
def test_a_node_with_a_dead_port_or_a_bad_path_is_no_hot_spare(findings, count):
    assert spares.count(after_network_fault(*findings).state) == count


@pytest.mark.parametrize("findings", [[DOWN], []])
@pytest.mark.parametrize("move", [straggles, has_results_corrected, is_drained_by_slurm, has_failing_gpu])
def test_no_working_rank_moves_to_a_node_that_was_left_for_its_network(move, findings):
    core = after_network_fault(*findings, on_straggler="swap", preventive_moves="all")
    move(core)
    assert not core.state.stop.planned


def test_a_straggler_that_was_swapped_out_takes_over_from_a_dead_port():
    core = training(on_straggler="swap")
    straggles(core)
    complete_planned_restart(core)
    core.checked("n1", DOWN)
    core.fault("n2/0", **NETWORK)
    core.checked("n1", DOWN)
    core.settle()
    assert core.assigned[:4] == ["n4/0", "n4/1", "n0/0", "n0/1"]


def test_the_log_says_if_an_announced_move_has_lost_its_hot_spare():
    core = training(on_straggler="swap")
    straggles(core)
    core.silent("n4")
    del core.states["n4/0"], core.states["n4/1"]
    complete_planned_restart(core)
    assert (len(core.assigned), core.logged("not_moved")) == (2 * NODES, [Mentions("straggler", "the ranks stay")])


def test_a_rollback_forgets_no_doubt():
    core = after_network_fault()
    core.state.retries.go_back()
    assert core.state.past.benched == ("host1",)


def rank_0_straggles(core):
    found = Straggler(0, 2.0, by_past=False, lost_s=100.0, slow_s=300.0)
    core.do(StragglersSearched(core.index, (found,), start_s=20.0))


def test_an_elastic_job_really_swaps_its_straggler():
    core = Elastic(present=2, on_straggler="swap", grow_wait=OFF)
    core.join("n2")
    rank_0_straggles(core)
    assert core.state.stop.planned
    core.restart()
    assert "n0/0" not in core.assigned


def test_a_swap_in_a_job_without_active_world_size():
    core = running(None, replace(SAVING, on_straggler="swap"), (1, 1, 1))
    core.silent("n2")
    core.settle()
    core.attach("n2")
    core.report_inventory("n2")
    core.reach_barrier("n2/0")
    assert len(core.assigned) == 2
    rank_0_straggles(core)
    assert core.state.stop.planned
    leave(core, 40)
    come_back(core)
    assert "n0/0" not in core.assigned


def test_a_planned_restart_avoids_a_spare_node_whose_port_is_down():
    core = running(4, replace(SAVING, on_straggler="swap"), (2, 2, 2, 2))
    core.do(HealthUpdate("n2", core.index, (DOWN,)))
    rank_0_straggles(core)
    leave(core, 40)
    come_back(core)
    assert core.assigned[0].startswith("n3")


def test_ranks_do_not_move_from_a_dead_port_to_a_port_that_is_down():
    core = running(8, replace(SAVING, granularity="node", min_world_size=8), (2,) * 7)
    for agent in ("n4", "n5", "n6"):
        core.do(HealthUpdate(agent, core.index, (DOWN,)))
    core.report("n0/0", step=50)
    core.published(50)
    core.checked("n0", DOWN)
    core.fault("n1/0", **NETWORK)
    core.checked("n0", DOWN)
    core.settle()
    assert core.assigned[0] == "n0/0"


def test_a_swap_that_is_called_off_is_not_planned_again_at_once():
    settings = replace(SAVING, on_straggler="swap", min_world_size=2)
    core = running(2, settings, (1, 1, 1))
    rank_0_straggles(core)
    leave(core, 40)
    come_back(core)
    core.silent("n2")
    core.settle()
    assert core.assigned == ["n0/0", "n1/0"]
    core.attach("n2")
    core.report_inventory("n2")
    core.reach_barrier("n2/0")
    rank_0_straggles(core)
    assert core.state.stop.planned
    tentative_restart._call_off(core.state, core.state.stop.tentative, "the disk is full")
    rank_0_straggles(core)
    assert not core.state.stop.planned
