"""Incidents that announce a fault, so that the job may leave the node before it."""

from functools import partial

from perdure.controller.core.state.events import NodesDrained
from perdure.protocol.reports.node_health import Damage, HealthFinding, HealthUpdate, Problem

from . import incidents
from .incidents import Incident
from .sharded import SECOND_FAULTS, ShardedAttempt, fail_gpu


def announce_failure(attempt: ShardedAttempt, damage: Damage = Damage.NONE) -> None:
    """Let the GPU of a rank ask for a reset. With a fatal `damage`, the rank has also stalled."""
    training_ranks = [rank for rank in attempt.ranks() if rank.trains]
    if not training_ranks:
        return
    rank = attempt.clock.chance.choice(training_ranks)
    agent = rank.agent
    index = int(rank.slot.rpartition("/")[2])
    finding = HealthFinding(Problem.BROKEN_GPU, "a GPU needs a reset", index, damage)
    attempt.findings[agent.node] = (*attempt.findings.get(agent.node, ()), finding)
    stalled = {}
    if damage is not Damage.NONE:
        attempt.disturb()
        stalled[index] = 0.0
    agent.push(HealthUpdate(agent.name, rank.round, attempt.findings[agent.node], rank.step, stalled))


def stall_after_xid(attempt: ShardedAttempt) -> None:
    announce_failure(attempt, attempt.clock.chance.choice((Damage.FATAL, Damage.MEMORY)))


def drain_in_slurm(attempt: ShardedAttempt) -> None:
    """Drain one node, and resume any other."""
    controller = attempt.controller
    if controller.up and controller.finished is None:
        node = attempt.clock.chance.choice(attempt.agents).node
        controller.decide(NodesDrained({node: "Slurm has set the state DRAIN"}))


FAULTS_DURING_MOVES: dict[str, Incident] = SECOND_FAULTS | {"failed GPU": fail_gpu}


def fail_during_move(attempt: ShardedAttempt) -> None:
    chance = attempt.clock.chance

    def strike(name: str) -> None:
        if attempt.ranks() and not attempt.over and attempt.controller.job.state.stop.move is not None:
            attempt.clock.say("INCIDENT", name)
            attempt.covers(f"{name} during a move")
            FAULTS_DURING_MOVES[name](attempt)

    chance.choice((announce_failure, drain_in_slurm))(attempt)
    delay_s = chance.uniform(0.0, 0.2 + attempt.write_s)
    attempt.clock.after(delay_s, partial(strike, chance.choice(list(FAULTS_DURING_MOVES))))


MOVE_INCIDENTS: list[tuple[Incident, float]] = [
    *((incident, weight / 8) for incident, weight in incidents.INCIDENTS),
    (announce_failure, 3),
    (drain_in_slurm, 2),
    (stall_after_xid, 1),
    (fail_during_move, 5),
]
"""The incidents of `scenario.MOVE_SEEDS`, and their relative weights."""
