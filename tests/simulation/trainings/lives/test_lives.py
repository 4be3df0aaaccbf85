"""Trainings get through their whole life, and the simulation notices when the code behind one of its rules is off."""

import secrets
from itertools import product
from random import Random

import pytest

from perdure.controller.core.agents import silent_nodes
from perdure.controller.core.policies.diagnosis import file_systems
from perdure.controller.core.policies.moves import unwritable_nodes
from perdure.controller.core.policies.nodes import sit_outs
from perdure.controller.core.policies.retries import giving_up, infrastructure
from perdure.controller.core.saves.tiers import copy_choice
from perdure.controller.core.saves.trust import quarantine
from perdure.controller.core.state.budget import Budget
from perdure.controller.core.state.retries import Retries
from perdure.protocol.exit_codes import ExitCode

from ..verdicts import Violation
from .catalogue import BUGS, INCIDENTS, draw
from .life import HOUR_S, Life
from .oracle import LIKE_BUGS, Rule

pytestmark = pytest.mark.slow

SEEDS = (
    0,
    1,
    2,
    117,  # the hot spare that replaces a suspect has a defect of its own
    228,  # the same
    7000045,  # a suspect that sits out gets the ranks of an excluded node
    7000054,  # an attempt has only two of the nodes without IMEX
    7000081,  # a hang names a node that is silent together with others
    8000012,  # a node lacks a mount from the beginning of an attempt
    8000072,  # the time limit falls into an outage that only rank 0 notices
    8000197,  # a node is excluded for another defect during an outage
    8000359,  # a bad path shows only its sender, and the spare has another defect
    8100313,  # a node that cannot write is replaced by a spare whose port was down from the start
    8100461,  # the file system stalls on a node that has failed before
    8100492,  # a rank that cannot be killed is replaced by a spare that hangs
    8400153,  # the file system stalls on a node that was once lost together with others
    8400315,  # a bad path hides the program's bug in the last rounds
)
SEARCHED_SEEDS = 10
READ_ONLY = "a node cannot write checkpoints"
CASES = list(product(INCIDENTS, (True, False)))


@pytest.mark.parametrize("seed", SEEDS)
def test_a_life_of_a_month(seed: int) -> None:
    life = Life.of_seed(seed).run()
    assert life.attempt.end.code == ExitCode.COMPLETED or life.bug.cost_s > 0


@pytest.mark.parametrize(("seed", "code"), [(8400196, ExitCode.NO_PROGRESS), (8100041, 1)], ids=LIKE_BUGS)
def test_the_same_defect_on_two_nodes_is_taken_for_a_bug(seed: int, code: int) -> None:
    assert Life.of_seed(seed).run().attempt.end.code == code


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
    is_harmless = kind in ("the clock jumps", "the quota is full") or (kind == READ_ONLY and not has_spare)
    assert (life.incidents[-1].cost_s == 0) is is_harmless
    assert life.attempt.end.code == ExitCode.COMPLETED


def life_with(kind: str, lasts_s: float) -> Life:
    incident = draw(kind, Random(0))
    incident.lasts_s = lasts_s
    return Life(0, 1, [(5 * HOUR_S, incident)]).run()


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
    life = life_with(kind, lasts_s)
    assert life.incidents[0].strikes == restarts
    assert life.scheduler.excluded == []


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
    assert life.furthest_step == life.bug.step - 1
    assert life.attempt.end.code == ExitCode.NO_PROGRESS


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


FAULTS = {
    "a failure of the network is taken for the program's": (
        Rule.COMPLETES, "bad path, the ends take turns", True,
        [(infrastructure, "failed_component", returns(None))],
    ),
    "an outage is not waited for": (
        Rule.COMPLETES, "outage of the fabric", True,
        [(infrastructure, "should_wait", returns(value=False))],
    ),
    "no suspect sits out or is avoided": (
        Rule.COMPLETES, "bad path, both ends report", True,
        [(sit_outs, "candidates", returns([])), (sit_outs, "avoid_suspects", returns(None))],
    ),
    "the nodes that report an outage are suspects": (
        Rule.EXCLUSIONS, "outage of the fabric", False,
        [(sit_outs, "_suspects", lambda job, evidence: list(evidence.suspects)[:2])],
    ),
    "a file server's error counts against the checkpoint": (
        Rule.CHECKPOINTS, "outage of the file server, with checkpoints", True,
        [(infrastructure, "failed_component", returns(None)), (quarantine, "predates_restore", returns(value=False))],
    ),
    "a stall counts as a hang": (
        Rule.PATIENCE, "the file system stalls", True,
        [(file_systems, "blocked_nodes", returns({}))],
    ),
    "silent nodes are not waited for": (
        Rule.PATIENCE, "several nodes go silent", True,
        [(silent_nodes, "_is_worth_waiting", returns(value=False))],
    ),
    "a node that cannot write is not suspected, and no other copies its shards": (
        Rule.COMPLETES, READ_ONLY, True,
        [(unwritable_nodes, "_judge_results", returns(None)), (copy_choice, "candidates", returns([]))],
    ),
    "restarts are unlimited": (
        Rule.LIMITS, "outage of IMEX on many nodes", True,
        [(Budget, "restarts_left", returns(10))],
    ),
    "requeues are unlimited": (
        Rule.LIMITS, "bug: all ranks hang in one collective", True,
        [(Retries, "ask", returns((True, "")))],
    ),
    "a restart waits for hours": (
        Rule.WAITS, "outage of the fabric", True,
        [(infrastructure, "OUTAGE_WINDOW_S", 86_400.0)],
    ),
    "the last line names no step": (
        Rule.BUG, "bug: all ranks hang in one collective", True,
        [(giving_up, "_describe_progress", returns(""))],
    ),
}  # fmt: skip
"""For each fault: its rule, the kind of life that shows it, whether that has a spare, and the patches that cause it."""


def find_violation(rule: Rule, kind: str, *, has_spare: bool) -> int | None:
    for seed in range(SEARCHED_SEEDS):
        try:
            Life.of_kind(kind, seed, has_spare=has_spare).run()
        except Violation as violation:
            if violation.rule is rule:
                return seed
    return None


@pytest.mark.parametrize("fault", FAULTS)
def test_simulation_finds_a_fault_whose_fix_is_removed(fault: str) -> None:
    rule, kind, has_spare, patches = FAULTS[fault]
    with pytest.MonkeyPatch.context() as monkeypatch:
        for patch in patches:
            monkeypatch.setattr(*patch)
        seed = find_violation(rule, kind, has_spare=has_spare)
    assert seed is not None
    Life.of_kind(kind, seed, has_spare=has_spare).run()
