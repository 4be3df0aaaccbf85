"""Trainings get through their whole life, and the simulation notices when the code behind one of its rules is off."""

import secrets
from functools import partial
from itertools import product
from random import Random

import pytest

from perdure.controller.core.agents import silent_nodes
from perdure.controller.core.policies.diagnosis import file_systems
from perdure.controller.core.policies.moves import returned_ports, unwritable_nodes
from perdure.controller.core.policies.nodes import pair_test, sit_outs, standing, suspect_nodes
from perdure.controller.core.policies.placement import spares
from perdure.controller.core.policies.processes import failed_imports
from perdure.controller.core.policies.retries import giving_up, infrastructure
from perdure.controller.core.saves.tiers import copy_choice
from perdure.controller.core.saves.trust import quarantine
from perdure.controller.core.state.budget import Budget
from perdure.controller.core.state.doubts import Avoid, Reason
from perdure.controller.core.state.retries import Retries
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.log_events.blame import SitOutEvent

from ....exemptions import Exemption
from ..verdicts import Violation
from .catalogue import BUGS, INCIDENTS, draw
from .life import HOUR_S, Life
from .rules import Rule

pytestmark = pytest.mark.slow

SEEDS = range(6)
FOUND_SEEDS = {
    2229: Exemption.SPENT_REQUEUE,
    2282: None,
    2487: None,
    4219: None,
    10198: None,
    12224: Exemption.SAME_ERROR,  # two nodes hang alike, long after the two filled GPUs that had ended this life
    13148: None,
    13331: None,
    14156: None,
    14528: None,
    14537: None,
    14575: None,
    14634: None,
    16093: Exemption.SPENT_REQUEUE,  # three bad nodes, behind an outage of 25 minutes
    16415: None,
    16517: None,
    16676: None,
    16794: None,
    40026: None,
}
"""Lives that have broken a rule, each with the reason if it needs a human. A new kind of incident changes them all."""
SEARCHED_SEEDS = 10
READ_ONLY = "a node cannot write checkpoints"
HARMLESS = ("the clock jumps", "the quota is full")
HARMLESS_WITHOUT_SPARE = (READ_ONLY, "a GPU asks for a reset", "a GPU has a pending row remapping")
CASES = list(product(INCIDENTS, (True, False)))

SPARE = 16
NO_MEMORY = "a node runs out of host memory"
NAMED_PATH = "bad path, the sender reports"
COINCIDENCES = {
    "the spare that replaces a suspect has a defect of its own": [
        (10, "a node has error 802", SPARE), (20, "bad path, both ends report", 3),
    ],
    "the spare has a bad path too": [
        (10, "bad path, the ends take turns and name no peer", SPARE), (20, NAMED_PATH, 2),
    ],
    "a bad path hides behind a node without memory": [
        (10, NO_MEMORY, 3), (10.5, "bad path, the sender reports no peer", 9),
    ],
    "the spare lacks the same mount": [
        (10, "a node lacks the mount of the code", SPARE), (20, "a node lacks the mount of the code", 3),
    ],
    "an import fails after a fault of another node": [
        (10, "a node lacks the mount of the code", 3), (20, "a rank hangs once", 9),
    ],
    "the spare is lost while a suspect sits out": [(10, NAMED_PATH, 3), (13.5, "lost node", SPARE)],
    "a suspect has only a spare whose rank cannot be killed": [
        (10, "a node's rank cannot be killed", 3), (10.5, "bad path, both ends report no peer", 9),
    ],
    "a rank that cannot be killed is replaced by a spare that hangs": [
        (10, "a node's rank keeps hanging", SPARE), (20, "a node's rank cannot be killed", 3),
    ],
    "a hang names a node that is silent together with others": [
        (10, "a rank hangs once", 3), (10.5, "several nodes go silent", 2),
    ],
    "the file system stalls on a node that has failed before": [
        (10, "a rank is killed once", 3), (60, "the file system stalls on one node", 3),
    ],
    "a GPU fails during a stall": [(10, "the file system stalls", 0), (10.2, "uncorrectable ECC error", 3)],
    "all ports of a node die while a switch reboots": [
        (10, "all ports of a node are dead", 3), (10.1, "outage of the fabric, the ports go down", 0),
    ],
    "the spare has no port left while a switch reboots": [
        (10, "dead port", 3), (20, "outage of the fabric, the ports go down", 0), (24, "a node has error 802", 5),
    ],
    "two paths are bad": [(10, NAMED_PATH, 9), (10.8, "bad path, all ranks hang", 1)],
    "a rank cannot be killed, and the script fails on the spare": [
        (10, "the script raises an error on one node", SPARE), (100, "a node's rank cannot be killed", 3),
    ],
    "a GPU fails during an outage": [(10, "outage of the fabric", 0), (12, "Xid 79", 3)],
    "the time limit falls into an outage": [(238, "outage of the data's file server", 0)],
    "a straggler has only a spare with dead ports": [(10, "all ports of a node are dead", 3), (30, "a GPU is slow", 5)],
    "a node that cannot write has only a spare with a bad path": [(10, NAMED_PATH, 3), (30, READ_ONLY, 5)],
    "a flapping port has only a spare with a bad path": [(10, NAMED_PATH, 3), (30, "flapping port", 5)],
    "the save of a preventive move fails": [(10, "the quota is full", 0), (11, "a GPU asks for a reset", 3)],
    "a GPU asks for a reset at another fault, and the spare has no port": [
        (10, "all ports of a node are dead", 3), (30, "a GPU asks for a reset", 5), (30.1, "a rank is killed once", 9),
    ],
    "a GPU asks for a reset while a switch reboots, and the spare has no port": [
        (10, "all ports of a node are dead", 3), (30, "outage of the fabric, the ports go down", 0),
        (30.1, "a GPU asks for a reset", 5),
    ],
    "the controller is lost during a preventive move": [
        (10, "a GPU asks for a reset", 3), (10.9, "the controller's node is lost", 0),
    ],
    "the controller is lost during an outage": [
        (10, "outage of the file server, with checkpoints", 0), (11, "the controller's node is lost", 0),
    ],
}  # fmt: skip
"""Short lives with several incidents, each with its minute and the position of its node. A new kind of incident changes
the life of every seed, so a seed that has found a fault belongs here in this form."""


def life_of(name: str, seed: int = 0) -> Life:
    return scripted_life(COINCIDENCES[name], seed)


def scripted_life(script: list[tuple[float, str, int]], seed: int = 0) -> Life:
    plan = []
    for minute, kind, position in script:
        incident = draw(kind, Random(f"{kind} {position} {seed}"))
        incident.position = position
        plan.append((60.0 * minute, incident))
    return Life(seed, 0.25, plan)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_life_of_a_month(seed: int) -> None:
    life = Life.of_seed(seed).run()
    assert life.attempt.end.code == ExitCode.COMPLETED or life.bug.cost_s > 0


@pytest.mark.parametrize("seed", FOUND_SEEDS)
def test_a_life_that_has_found_a_fault(seed: int) -> None:
    assert Life.of_seed(seed).run().oracle.exemption is FOUND_SEEDS[seed]


def test_the_last_line_names_an_outage_of_the_storage() -> None:
    reason = Life.of_seed(1343).run().attempt.end.reason
    assert "Input/output error" in reason
    assert "start over" not in reason


@pytest.mark.parametrize("name", COINCIDENCES)
def test_a_training_survives_if(name: str) -> None:
    assert life_of(name).run().attempt.end.code == ExitCode.COMPLETED


@pytest.mark.parametrize(
    ("script", "code", "exemption"),
    [
        ([(355, "the quota is full", 0)], ExitCode.NOT_STORED, Exemption.OUTAGE),
        ([(10, NO_MEMORY, SPARE), (20, NO_MEMORY, 3)], ExitCode.NO_PROGRESS, Exemption.SAME_ERROR),
    ],
)
def test_a_training_ends_early_for_what_no_job_can_know(script, code: int, exemption: Exemption) -> None:
    life = scripted_life(script).run()
    assert (life.attempt.end.code, life.oracle.exemption) == (code, exemption)


def test_a_new_controller_continues_the_attempt() -> None:
    life = Life(0, 0.1, [(600.0, draw("the controller's node is lost", Random(0)))]).run()
    assert (life.attempt_count, life.attempt.controller.incarnation) == (1, 2)


@pytest.mark.release
def test_lives_with_new_seeds() -> None:
    first = secrets.randbelow(1 << 32)
    for seed in range(first, first + 100):
        print(f"to see the trace: python -m tests.simulation.trainings.lives {seed}")
        Life.of_seed(seed).run()


@pytest.mark.parametrize(("kind", "has_spare"), CASES)
def test_a_training_survives(kind: str, has_spare: bool) -> None:
    life = Life.of_kind(kind, has_spare=has_spare).run()
    # Without a spare, the ranks train on beside a read-only mount, and other nodes store their last checkpoint.
    is_harmless = kind in HARMLESS or (kind in HARMLESS_WITHOUT_SPARE and not has_spare)
    assert (life.incidents[-1].cost_s == 0) is is_harmless
    assert life.attempt.end.code == ExitCode.COMPLETED


def life_with(kind: str, lasts_s: float, seed: int = 0) -> Life:
    incident = draw(kind, Random(seed))
    incident.lasts_s = lasts_s
    return Life(seed, 1, [(5 * HOUR_S, incident)])


@pytest.mark.parametrize(
    ("kind", "lasts_s", "restarts"),
    [
        ("the file system stalls", 480.0, 0),
        ("the file system stalls", 1800.0, 1),
        ("the file system stalls on one node", 300.0, 1),
        ("several nodes go silent", 300.0, 1),
        ("several nodes go silent", 1800.0, 1),
        ("the quota is full", 3 * HOUR_S, 0),
    ],
)
def test_an_outage_costs_no_node(kind: str, lasts_s: float, restarts: int) -> None:
    life = life_with(kind, lasts_s).run()
    assert life.incidents[0].strikes == restarts
    assert life.scheduler.excluded == []


@pytest.mark.parametrize("position", [3, 9], ids=["on a silent node", "on another"])
def test_a_brief_silence_costs_no_requeue_if_a_gpu_asks_for_a_reset_meanwhile(position: int) -> None:
    spare, silence, gpu = (
        draw(kind, Random(0)) for kind in ("lost node", "several nodes go silent", "a GPU asks for a reset")
    )
    spare.position = SPARE
    silence.position = 2
    silence.lasts_s = 280.0
    gpu.position = position
    life = Life(0, 0.05, [(600.0, spare), (1800.0, silence), (1806.0, gpu)]).run()
    assert life.attempt_count == 1


@pytest.mark.parametrize("lead_s", [20.0, 100.0])
def test_nodes_that_are_silent_together_at_the_time_limit_are_not_excluded(lead_s: float) -> None:
    incident = draw("several nodes go silent", Random(0))
    incident.lasts_s = 200.0
    life = Life(0, 1, [(4 * HOUR_S - lead_s, incident)]).run()
    assert life.scheduler.excluded == []


@pytest.mark.parametrize("has_spare", [True, False], ids=["spare", "no spare"])
def test_the_job_leaves_a_node_that_cannot_write(has_spare: bool) -> None:
    life = Life.of_kind(READ_ONLY, has_spare=has_spare).run()
    incident = life.incidents[-1]
    assert incident.strikes == int(has_spare)
    assert incident.node in life.scheduler.excluded


@pytest.mark.parametrize("has_spare", [True, False], ids=["spare", "no spare"])
@pytest.mark.parametrize("kind", BUGS)
def test_a_bug_ends_the_training(kind: str, has_spare: bool) -> None:
    life = Life.of_kind(kind, has_spare=has_spare).run()
    if life.bug.ends_a_step:
        assert life.furthest_step == life.bug.step - 1
    assert life.attempt.end.code == (ExitCode.NO_PROGRESS if life.bug.ends_a_step else ExitCode.FAILED)


def test_requeues_for_failures_that_are_hours_apart_do_not_add_up() -> None:
    """After a first time limit, pairs of lost nodes use up the spare and then the allocation, four times."""
    times = [(hour + part) * HOUR_S for hour in (5, 7, 9, 11) for part in (0.0, 0.5)]
    plan = [(at, draw("lost node", Random(at))) for at in times]
    for _, incident in plan:
        incident.position = 1
    life = Life(0, 1, plan).run()
    assert len(life.scheduler.excluded) == len(plan)
    assert life.attempt.end.code == ExitCode.COMPLETED


def test_same_seed_gives_the_same_trace() -> None:
    one, other = (Life.of_kind("bad path, the ends take turns", tracing=True).run().trace for _ in range(2))
    assert one == other


def returns(value):
    return lambda *args, **kwargs: value


def with_spare(kind: str):
    return partial(Life.of_kind, kind, has_spare=True)


def without_spare(kind: str):
    return partial(Life.of_kind, kind, has_spare=False)


FAULTS = {
    "a failure of the network is taken for the program's": (
        Rule.COMPLETES, with_spare("bad path, the ends take turns"),
        [(infrastructure, "failed_component", returns(None))],
    ),
    "an outage is not waited for": (
        Rule.COMPLETES, with_spare("outage of the fabric"),
        [(infrastructure, "should_wait", returns(value=False))],
    ),
    "no suspect sits out or is avoided": (
        Rule.COMPLETES, with_spare("bad path, both ends report"),
        [(sit_outs, "candidates", returns([])), (sit_outs, "avoid_suspects", returns(None))],
    ),
    "the nodes that report an outage are suspects": (
        Rule.EXCLUSIONS, without_spare("outage of the fabric"),
        [(sit_outs, "_suspects", lambda job, evidence: list(evidence.suspects)[:2])],
    ),
    "a file server's error counts against the checkpoint": (
        Rule.CHECKPOINTS, with_spare("outage of the file server, with checkpoints"),
        [(infrastructure, "failed_component", returns(None)), (quarantine, "predates_restore", returns(value=False))],
    ),
    "a stall counts as a hang": (
        Rule.PATIENCE, with_spare("the file system stalls"),
        [(file_systems, "blocked_nodes", returns({}))],
    ),
    "silent nodes are not waited for": (
        Rule.PATIENCE, with_spare("several nodes go silent"),
        [(silent_nodes, "_is_worth_waiting", returns(value=False))],
    ),
    "a node that cannot write is not suspected, and no other copies its shards": (
        Rule.COMPLETES, with_spare(READ_ONLY),
        [(unwritable_nodes, "_judge_results", returns(None)), (copy_choice, "candidates", returns([]))],
    ),
    "restarts are unlimited": (
        Rule.LIMITS, with_spare("outage of IMEX on many nodes"),
        [(Budget, "restarts_left", returns(10))],
    ),
    "requeues are unlimited": (
        Rule.LIMITS, with_spare("bug: all ranks hang in one collective"),
        [(Retries, "ask", returns((True, "")))],
    ),
    "a restart waits for hours": (
        Rule.WAITS, with_spare("outage of the fabric"),
        [(infrastructure, "OUTAGE_WINDOW_S", 86_400.0), (infrastructure, "BRIEF_S", 86_400.0)],
    ),
    "the last line names no step": (
        Rule.BUG, with_spare("bug: all ranks hang in one collective"),
        [(giving_up, "_describe_progress", returns(""))],
    ),
    "the nodes are not tested in pairs": (
        Rule.COMPLETES, with_spare("bad path, all ranks hang"),
        [(pair_test, "plan", returns(value=False))],
    ),
    "a port that is back stays unused": (
        Rule.PORTS, with_spare("outage of the fabric, the ports go down"),
        [(returned_ports, "on_update", returns(None))],
    ),
    "a straggler is worse than any spare": (
        Rule.NO_WORSE_NODE, partial(life_of, "a straggler has only a spare with dead ports"),
        [(Reason.STRAGGLER, "mildness", -1)],
    ),
    "a move is announced without a spare": (
        Rule.ANNOUNCED_MOVE, partial(life_of, "a straggler has only a spare with dead ports"),
        [(spares, "can_replace", returns(value=True))],
    ),
    "the log does not announce a bad node": (
        Rule.ANNOUNCED_LIST, with_spare("Xid 79"),
        [(standing, "BadNodeEvent", SitOutEvent)],
    ),
    "a node is avoided after its stall has ended": (
        Rule.EXCLUSIONS, partial(life_with, "the file system stalls on one node", 1200.0),
        [(Reason.STALLED_TWICE, "avoid", Avoid.YES)],
    ),
    "a script's own exception makes its node bad at once": (
        Rule.TRIAL, without_spare("the script raises an error on one node"),
        [(suspect_nodes, "is_own_error", returns(value=False))],
    ),
    "a failed import gets no retry in an attempt that has trained": (
        Rule.IMPORTS, partial(life_of, "an import fails after a fault of another node"),
        [(failed_imports, "_retries", returns(1))],
    ),
    "OOM kills on several nodes get no requeue": (
        Rule.HOST_MEMORY, with_spare("bug: several ranks run out of host memory"),
        [(giving_up, "_take_retry_for_memory", returns(value=False))],
    ),
}  # fmt: skip
"""For each fault: its rule, a function from a seed to a life that shows it, and the patches that cause it."""


def find_violation(rule: Rule, life_of_seed) -> int | None:
    for seed in range(SEARCHED_SEEDS):
        try:
            life_of_seed(seed).run()
        except Violation as violation:
            if violation.rule is rule:
                return seed
    return None


@pytest.mark.parametrize("fault", FAULTS)
def test_simulation_finds_a_fault_whose_fix_is_removed(fault: str) -> None:
    rule, life_of_seed, patches = FAULTS[fault]
    with pytest.MonkeyPatch.context() as monkeypatch:
        for patch in patches:
            monkeypatch.setattr(*patch)
        seed = find_violation(rule, life_of_seed)
    assert seed is not None
    life_of_seed(seed).run()
