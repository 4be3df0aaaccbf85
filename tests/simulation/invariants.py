"""Invariants checked after every event, against the simulation's true state, which controller and agents cannot see."""

from __future__ import annotations

from typing import TYPE_CHECKING

from perdure.controller.core.state.phase import JobPhase
from perdure.controller.core.state.roster import ALIVE, SlotStatus
from perdure.controller.core.state.round import RoundState
from perdure.protocol.messages.controller_agent import Phase

if TYPE_CHECKING:
    from .agents import SimAgent
    from .ranks import SimRank
    from .world import World

WAITING = frozenset({JobPhase.FORMING, JobPhase.PLANNING, JobPhase.COMPLETING, JobPhase.ABORTING, JobPhase.STOPPING})
"""Phases that wait for something, and so must have a timeout."""


def check_job(world: World) -> None:
    """Check all job invariants. The simulated controller calls this after every event."""
    job, deadline = world.controller.job.state, world.controller.job.deadline()
    may_take_its_time = world.plain and job.phase is JobPhase.COMPLETING
    if job.phase in WAITING and not may_take_its_time:
        assert deadline is not None, f"{job.phase.value} waits without a timer"
    round = job.round
    if job.phase is JobPhase.RUNNING:
        assert not round.to_enter or deadline is not None, "waits for ranks to enter, without a timer"
    if job.phase is JobPhase.ENDED:
        assert job.reason, "ended without a reason"
    if round.index != world.last_round:
        check_plan(world)
    check_budget(world)
    check_indexes(world)
    if world.storage is not None:
        world.storage.check_orders()


def check_plan(world: World) -> None:
    """Check a new round: it has the next index, its ranks are 0..n-1, and no process has two ranks."""
    round = world.controller.job.state.round
    assert sorted(round.assignments) == list(range(round.size))
    assert len(
        {(record.agent.process, record.slot, round.generations[rank]) for rank, record in round.assignments.items()}
    ) == (round.size), "one process with two ranks"
    rebuilt = RoundState(round.index, round.assignments, round.generations, round.times)
    for name in ("rank_of", "assignments_of", "ranks_on", "groups"):
        assert getattr(round, name) == getattr(rebuilt, name), f"{name} has kept something of the round before"
    ranks = {record: record.rank for record in world.controller.job.state.roster.slots() if record.rank is not None}
    assert ranks == round.rank_of
    assert round.generations == {rank: record.state.generation for rank, record in round.assignments.items()}
    assert world.controller.job.state.stop.request is None, f"round {round.index} of a job that is to stop"
    assert not world.controller.job.state.stop.planned, f"round {round.index} is held before it begins"
    assert round.index == world.last_round + 1, f"round {round.index} after round {world.last_round}"
    world.last_round = round.index
    world.round_began()
    if world.storage is not None:
        world.storage.check_resume()
    settings = world.settings
    least = settings.min_world_size
    if least == "auto":
        least = 1 if world.has_asked_for_drain else settings.active_world_size or world.launched_size
    assert least <= round.size, f"a world of {round.size}"
    assert round.size % settings.world_size_multiple_of == 0, f"a world of {round.size}"
    assert round.size <= (settings.active_world_size or round.size)


def check_indexes(world: World) -> None:
    """Check that the incrementally maintained indexes match a full scan."""
    job = world.controller.job.state
    roster, slots = job.roster, list(job.roster.slots())
    counted = {(record, standing) for standing, records in roster.census.of.items() for record in records}
    assert counted == {(record, record.standing) for record in slots if record.standing in roster.census.of}
    assert roster.census.ready == sum(record.standing is SlotStatus.READY for record in slots)
    there = {agent for agent in roster.agents.values() if not agent.lost}
    assert roster.attached == there - roster.away == {agent for agent in there if agent.attached}
    assert roster.without_inventory == {agent for agent in there if not agent.has_inventory}
    assert job.round.faults.peer_errors == {
        key for key, finding in job.round.faults.reports.items() if finding.fault.peer_error
    }
    assert sum(map(len, job.saves.copied_from.values())) == job.saves.copying.total()


def check_budget(world: World) -> None:
    """Check that fault counts never decrease, even across a failover, and that the job stays within its budgets."""
    job = world.controller.job.state
    count = job.budget.rank_faults
    assert count >= world.rank_faults, f"{count} rank faults after {world.rank_faults}"
    world.rank_faults = count
    limit = world.settings.max_rank_faults
    if limit is not None and job.phase is JobPhase.RUNNING:
        assert count <= limit, f"runs on with {count} rank faults of at most {limit}"
    rounds = world.settings.max_iterations
    if rounds is not None:
        assert job.round.index < rounds, f"round {job.round.index} of at most {rounds}"


def check_entered(world: World, entering: SimRank) -> None:
    """Check that a rank enters the current round, and that no rank that the controller relies on runs an older one."""
    job = world.controller.job.state
    if stands_by_the_job(world, entering.agent, entering):
        assert entering.round == job.round.index, f"{entering} runs round {entering.round}, the job {job.round.index}"
        assert entering.done == job.completed, f"{entering} runs function {entering.done}, the job {job.completed}"
    for agent in world.agents:
        for rank in agent.ranks.values() if agent.alive else ():
            if rank.place.value == "inside" and rank.round < entering.round:
                assert not stands_by_the_job(world, agent, rank), (
                    f"{entering} runs round {entering.round} while {rank} still runs round {rank.round}"
                )


def check_stopped(world: World, leaving: SimRank, passed: int | None) -> None:
    """Check that in a graceful stop all ranks leave after the same step, which none had passed when it was held."""
    step = world.stops.setdefault(leaving.round, leaving.step)
    assert leaving.step == step, f"{leaving} leaves after step {leaving.step}, another one after {step}"
    assert passed is not None, f"{leaving} left, and was never held"
    assert passed < step, f"{leaving} had passed step {passed} and leaves after step {step}"


def stands_by_the_job(world: World, agent: SimAgent, rank: SimRank) -> bool:
    """Whether the controller relies on this process: its agent was never declared lost and its slot counts as alive."""
    record = world.controller.job.state.roster.agents.get(agent.name)
    if record is None or record.process != agent.process or record.lost or was_lost(world, agent):
        return False
    slot = record.slots.get(rank.slot)
    return slot is not None and slot.standing in ALIVE and slot.state.generation == rank.generation


def was_lost(world: World, agent: SimAgent) -> bool:
    """Whether the agent was ever declared lost, in which case it may not know about later rounds yet."""
    return any(
        said.event in ("agent_lost", "node_lost") and f"agent {agent.name} " in said.text
        for said in world.controller.log
    )


def may_be_killed(world: World, agent: SimAgent, rank: SimRank, why: str) -> None:
    """Check that no healthy rank is killed before the job ends, unless an operator asked for it."""
    over = agent.machine.directive.phase is Phase.END
    wanted = "by ada" in why or why in ("replaced by a new process", "its slot has failed the health check")
    assert over or rank.sick or wanted, f"{rank} is healthy ({rank.place.value}) and is killed: {why}"
