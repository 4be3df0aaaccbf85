"""Evictions: the cluster sends SIGTERM to an agent to take its node away, and the job continues without that node.

Rules:
1. The agent decides whether its SIGTERM is an eviction (`on_sigterm`), and marks its stop request. Slurm signals
   all processes of a node, so there the controller's own SIGTERM counts as that of its node's agents.
2. A cluster that ends a whole job signals all its agents, but not at the same instant. Requests are therefore collected
   for GATHER_S while the ranks train on. If no agent would remain, the job stops as on any other stop request.
3. Otherwise the nodes are drained in a planned restart (`planned_restart.py`). Unlike `perdure drain`, an eviction
   cannot be refused or taken back. If the job cannot continue without the nodes, it stops, and so saves a checkpoint.
4. An evicted agent exits when its processes are gone. They are ended as soon as they have no rank.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from ....protocol.names import AgentName
from ..policies.moves import plans
from ..policies.stops import stopping
from ..state import wording
from ..state.events import StopAsked
from ..state.job_state import JobState
from ..state.phase import ENDING, JobPhase, Timer
from ..state.roster import ALIVE, AgentRecord, SlotRecord

GATHER_S = 1.0
"""How long after the first eviction the other agents may still get their signal and count as one stop request."""


def on_stop_request(job: JobState, event: StopAsked) -> None:
    """Record an eviction, or handle any other request to stop the job."""
    agents = _evicted_by(job, event)
    if not agents or job.stop.request is not None or job.phase in ENDING:
        stopping.on_request(job, event)
        return
    for agent in agents:
        if not agent.evicted:  # an agent resends its request after a failover
            agent.evicted = True
            job.evictions[agent.name] = replace(event, agent=agent.name)
            job.timers.setdefault(Timer.EVICTION, job.now + GATHER_S)


def _evicted_by(job: JobState, event: StopAsked) -> list[AgentRecord]:
    if not event.drains:
        return []
    if event.agent:
        agent = job.roster.agents.get(AgentName(event.agent))
        return [] if agent is None else [agent]
    if not job.is_in_slurm or job.settings.on_sigterm == "stop":
        return []
    return [agent for agent in job.roster.on_node(job.node) if agent.is_evictable and not agent.lost]


def decide(job: JobState) -> bool:
    """Drain the evicted nodes or stop the job, once the evictions are collected. Runs in every phase of the job."""
    roster = job.roster
    # Once every agent is evicted, there is no further request to collect.
    may_be_more = len(job.evictions) + len(job.leaving) < roster.agents_not_lost()
    if may_be_more and job.is_pending(Timer.EVICTION):
        return False
    job.disarm(Timer.EVICTION)
    requests = job.evictions
    job.evictions = {}
    # Meanwhile an agent may have been lost, or replaced by a new process of the same name that is not evicted.
    leaving = [agent for name in requests if (agent := roster.agents[name]).evicted and not agent.lost]
    if not leaving:
        return False
    out = [record for agent in leaving for record in agent.slots.values()]
    why = f"SIGTERM to {'agent' if len(leaving) == 1 else 'agents'} {wording.listing(agent.name for agent in leaving)}"
    are_gone = (agent.lost or agent.evicted or agent.drained for agent in roster.agents.values())
    if job.stop.request is None and not all(are_gone):
        refusal = plans.plan_eviction(job, why, out)
        if not refusal:
            job.leaving += [agent.name for agent in leaving]
            _end_processes(job, (record for record in out if record.rank is None), why)
            return True
        why = f"{why}, which cannot be drained: {refusal}"
    first = requests[leaving[0].name]
    stopping.on_request(job, StopAsked(first.code, why, first.agent))
    return True


def release_nodes(job: JobState) -> bool:
    """End the processes of evicted agents between rounds, without waiting for the next round to start."""
    names = job.leaving
    job.leaving = []
    for agent in (job.roster.agents[name] for name in names):
        # A new agent may have taken the name since the eviction.
        if agent.evicted:
            _end_processes(job, agent.slots.values(), f"SIGTERM to agent {agent.name}")
    return False


def _end_processes(job: JobState, records: Iterable[SlotRecord], why: str) -> None:
    if job.phase is JobPhase.FORMING:
        return  # before the first round, a drained agent exits by itself
    for record in records:
        if record.standing in ALIVE:
            record.rank = None
            record.condemn(why, makes_room=True)
            job.touch(record.agent)
