"""Logs lost agents, so that a lost node is one line on the console even if it has run an agent for each GPU.

A node's agents are declared lost one by one, up to `heartbeat_interval` apart. Their lines therefore wait until all of
them are lost, or until one of the others has shown that it is alive. The recovery does not wait.
"""

from ....protocol.faults import ExpiredTimeout
from ....protocol.host.text import counted
from ....protocol.log_events.faults import AgentLostEvent, NodeLostEvent
from ..state.commands import Log
from ..state.job_state import AgentLoss, JobState
from ..state.phase import Timer
from ..state.roster import AgentRecord

MARGIN_S = 1.0
"""The lines wait for at most this much longer than `heartbeat_interval`."""


def note(job: JobState, agent: AgentRecord, why: str, timeout: ExpiredTimeout | None) -> None:
    """Log that `agent` was declared lost, now or once it is known whether its whole node is."""
    round = job.round.index if job.round.assignments else None
    loss = AgentLoss(agent, why, round, _last_step(job, agent), timeout)
    job.unlogged_losses.setdefault(agent.node, []).append(loss)
    if all(sibling.lost for sibling in job.roster.on_node(agent.node)):
        _log_node(job, agent.node)
    else:
        job.timers[Timer.LOSSES] = job.now + job.settings.heartbeat_interval + MARGIN_S


def retract(job: JobState, agent: AgentRecord) -> None:
    """Drop the pending line of an agent that no longer counts as lost."""
    others = [loss for loss in _take(job, agent.node) if loss.agent is not agent]
    if others:
        job.unlogged_losses[agent.node] = others


def log_agents(job: JobState, node: str) -> None:
    """Log the lost agents of a node that is not lost as a whole."""
    for loss in _take(job, node):
        event = AgentLostEvent(_describe(loss), level="error", host=loss.agent.host, timeout=loss.timeout)
        job.commands.append(Log.of(event, loss.round))


def log_overdue(job: JobState) -> bool:
    """Log the lost agents whose lines cannot wait any longer, also because a new round has begun or the job ends."""
    may_wait = job.is_pending(Timer.LOSSES)
    for node, (first, *_) in list(job.unlogged_losses.items()):
        if not may_wait or first.round not in (None, job.round.index):
            log_agents(job, node)
    return False


def _take(job: JobState, node: str) -> list[AgentLoss]:
    losses = job.unlogged_losses.pop(node, [])
    if not job.unlogged_losses:
        job.disarm(Timer.LOSSES)
    return losses


def _log_node(job: JobState, node: str) -> None:
    losses = _take(job, node)
    last = losses[-1]
    text = _describe(last)
    if len(losses) > 1:
        for loss in losses:
            job.log(
                AgentLostEvent(_describe(loss), level="error", host=loss.agent.host, brief="", timeout=loss.timeout)
            )
        slots = counted(sum(len(loss.agent.slots) for loss in losses), "slot")
        step = max(loss.step for loss in losses)
        text = f"node {node} is lost with {len(losses)} agents and {slots}{_at(step)}: {last.why}"
    job.log(NodeLostEvent(text, level="error", host=last.agent.host, timeout=last.timeout))


def _describe(loss: AgentLoss) -> str:
    agent = loss.agent
    return f"agent {agent.name} is lost with {counted(len(agent.slots), 'slot')}{_at(loss.step)}: {loss.why}"


def _at(step: int) -> str:
    return f", at step {step} or later" if step >= 0 else ""


def _last_step(job: JobState, agent: AgentRecord) -> int:
    """Return the last step that the round is known to have reached, or -1 if the agent has no rank in it.

    The lost ranks' own reports may be as old as their last checkpoint, but all ranks train in lockstep.
    """
    round = job.round
    ranks = [record.rank for record in agent.slots.values() if record.rank is not None]
    if not ranks:
        return -1
    steps = [round.reported_step, round.checkpoints.saved_step]
    steps += [round.checkpoints.shard_steps.get(rank, -1) for rank in ranks]
    steps += [record.state.step for record in agent.slots.values() if record.state.round == round.index]
    # Every rank may have a report, and thousands of agents may be lost at once, so only the first one is read.
    if first := next(iter(round.faults.reports.values()), None):
        steps.append(first.fault.step)
    return max(steps)
