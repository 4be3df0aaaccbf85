"""Waits for nodes that have gone silent together, because a switch that reboots is then the likely cause.

Rules:
1. The job waits if at least two nodes are silent, it cannot go on without them, and it can with them. It does not wait
   for a closed connection or for a node that Slurm has set DOWN, during a stop, or if `replacement_timeout` is set.
2. The agents are not declared lost meanwhile. As after a failover, no round is planned and no rank times out. So ranks
   whose fabric works train on, and a round that fails keeps the steps in the silent nodes' memory and local tier.
3. Nodes reach `heartbeat_timeout` seconds apart. So the wait already begins for the first one if another node is
   overdue. It ends after a further `heartbeat_timeout` if that node was only late.
4. Once enough nodes have returned or joined for the job to go on, the missing ones have only RECONNECT_S.
5. If all nodes return, the round that has lost its connections counts against no budget, and against none of them.
6. If several stay silent, the requeue excludes none of them. A scheduler hands out no node that does not respond.

Declaring the nodes lost and then waiting for replacements was rejected: it always costs a restart, and it closes the
round before the silent ranks can save their last step.
"""

from collections.abc import Collection, Iterable

from ....protocol.faults import SILENT_NODES_WAIT_S, ExpiredTimeout, FaultKind
from ....protocol.host.text import counted
from ....protocol.log_events.faults import SilentNodesEvent
from ....protocol.log_events.processes import IsolatedEvent
from ..policies.placement.placement import CannotPlace, world_size
from ..policies.placement.segments import count_usable
from ..saves import orders
from ..state import wording
from ..state.blame import RootCause, Strength
from ..state.doubts import Reason
from ..state.events import NodesDown, Silent
from ..state.job_state import JobState
from ..state.phase import ENDING, Timer
from ..state.roster import AgentRecord
from ..state.silent_nodes import SilenceWait
from . import intake, sizing

RECONNECT_S = 15.0
"""How long an agent may need to reconnect once its network is back."""


FREE_ROUNDS = 3
"""How many rounds may fail through such outages without a new step, before they count as failures."""

_LOST = (FaultKind.NODE_LOST, FaultKind.AGENT_LOST)


# ---- the beginning --------------------------------------------------------------------------------------------


def note_silence(job: JobState, agent: AgentRecord, age_s: float) -> None:
    """Record that `agent` has sent nothing for `age_s`, so that a node that follows soon counts as the second."""
    heard_at = job.silence.heard_at
    heard_at.pop(agent, None)
    heard_at[agent] = job.now - age_s
    oldest = next(iter(heard_at))
    while heard_at[oldest] < heard_at[agent] - job.settings.heartbeat_timeout:
        del heard_at[oldest]
        oldest = next(iter(heard_at))


def holds(job: JobState, agent: AgentRecord, event: Silent) -> bool:
    """Begin or extend the wait for an agent that has reached `heartbeat_timeout`. Return False if it gets no wait."""
    silence = job.silence
    note_silence(job, agent, event.age_s)
    named = (job.roster.agents.get(name) for name in event.overdue)
    overdue = [other for other in named if other is not None and not other.lost]
    if silence.wait is not None:
        _add(job, silence.wait, [agent, *(other for other in overdue if not other.attached)])
        return True
    if agent in silence.dispensable and not overdue:
        silence.dispensable.discard(agent)
        return False
    group = list(dict.fromkeys([*silence.heard_at, *overdue]))
    absent = [other for other in group if other is agent or other in overdue or not other.attached]
    if not _is_worth_waiting(job, group, absent):
        silence.dispensable = set(overdue)  # a rack has many agents, and one scan of all slots is enough
        return False
    wait = _begin(job, group, since=job.now - event.age_s)
    wait.nodes.update(other.node for other in silence.heard_at)
    _add(job, wait, [other for other in absent if other is agent or not other.attached])
    if not job.roster.attached:
        job.log(
            IsolatedEvent("no agent is reachable: either all are dead or this controller is cut off", level="error")
        )
    return True


def holds_after_failover(job: JobState) -> bool:
    """Begin the wait for the agents that have not found the new controller in time. Return False if they get none."""
    former_node = job.silence.former_node
    job.silence.former_node = None
    if former_node is None or not job.roster.attached:
        return False
    agents = job.roster.agents.values()
    absent = [agent for agent in agents if not agent.attached and (not agent.lost or agent.node == former_node)]
    if not _is_worth_waiting(job, absent, absent):
        return False
    wait = _begin(job, absent, since=job.now - job.settings.heartbeat_timeout)
    _add(job, wait, absent)
    return True


def on_failover(job: JobState, former_node: str) -> None:
    """Forget the times of the previous controller's clock."""
    job.silence.wait = None
    job.silence.heard_at.clear()
    job.silence.former_node = former_node


def _is_worth_waiting(job: JobState, group: Collection[AgentRecord], absent: Collection[AgentRecord]) -> bool:
    """group: the agents that have gone silent together. absent: those of them that are not back."""
    if _is_stopping(job) or not job.round.assignments or "replacement_timeout" in job.sources:
        return False
    if job.settings.heartbeat_timeout >= min(SILENT_NODES_WAIT_S, _limit_s(job) - RECONNECT_S):
        return False
    if len({agent.node for agent in group}) < 2:
        return False
    return not _can_go_on(job, without=absent) and _can_go_on(job, counting=absent)


def _begin(job: JobState, group: Collection[AgentRecord], *, since: float) -> SilenceWait:
    wait = job.silence.wait = SilenceWait(since, job.now)
    job.silence.dispensable.clear()
    nodes = sorted({agent.node for agent in group})
    left_s = since + _limit_s(job) - job.now
    finding = f"{counted(len(nodes), 'node')} went silent together, as when a switch reboots: {wording.listing(nodes)}"
    text = f"{finding}; waiting up to {left_s:.0f} s for them, because no spares can replace them"
    job.log(SilentNodesEvent(text, level="warning"))
    return wait


def _add(job: JobState, wait: SilenceWait, agents: Iterable[AgentRecord]) -> None:
    for agent in agents:
        job.roster.detach(agent)
        job.links.pop(agent.name, None)
        wait.missing[agent] = None
        wait.nodes.add(agent.node)
    wait.is_replaceable = False
    wait.attached_count = len(job.roster.attached)
    _set_deadline(job, wait)


def _set_deadline(job: JobState, wait: SilenceWait) -> None:
    until = wait.since + _limit_s(job)
    if len(wait.nodes) < 2:
        until = min(until, wait.began + job.settings.heartbeat_timeout)
    job.suspend_timers(until, least_s=RECONNECT_S)


def _limit_s(job: JobState) -> float:
    """Return the longest silence that the job waits out. Agents stop their ranks after `controller_timeout`."""
    settings = job.settings
    # The last heartbeat may have arrived a whole interval before the outage.
    limit_s = settings.heartbeat_interval + SILENT_NODES_WAIT_S + RECONNECT_S
    return min(limit_s, settings.heartbeat_timeout + settings.controller_timeout)


def _is_stopping(job: JobState) -> bool:
    return job.stop.request is not None or job.phase in ENDING


def _can_go_on(job: JobState, *, without: Collection[AgentRecord] = (), counting: Collection[AgentRecord] = ()) -> bool:
    """Whether the slots allow a round, `without` the nodes of some agents or `counting` some lost ones."""
    settings = job.settings
    nodes = {agent.node for agent in without}
    slots = [record for record in job.roster.remaining(settings.granularity) if record.node not in nodes]
    slots += [record for agent in counting if agent.lost for record in agent.slots.values() if not record.is_excluded]
    usable = count_usable(slots, settings.segment_size)
    try:
        world_size(usable, sizing.largest(job) or None, sizing.smallest(job), *job.script.size_rules(settings))
    except CannotPlace:
        return False
    return True


# ---- the end --------------------------------------------------------------------------------------------------


def review(job: JobState) -> bool:
    """End the wait if the nodes are back, the time is up or the job stops. Return whether it has ended."""
    wait = job.silence.wait
    assert wait is not None, "the rule runs only during a wait"
    has_changed = wait.roster_version != job.roster.version
    wait.roster_version = job.roster.version
    if has_changed:
        # An agent that another process has replaced is no longer in the roster.
        agents = job.roster.agents
        wait.missing = {agent: None for agent in wait.missing if agents[agent.name] is agent and not agent.attached}
    if not wait.missing:
        _end_with_return(job, wait)
        return True
    if _is_stopping(job):
        _note_unreached(job, wait)
        _give_up(job, wait, "the job stops")
        return True
    if job.now >= job.timers[Timer.ATTACH]:
        _note_unreached(job, wait)
        _give_up(job, wait, "it has not come back")
        return True
    has_arrivals = has_changed and len(job.roster.attached) > wait.attached_count
    if has_arrivals and not wait.is_replaceable and _has_enough_slots(job, wait):
        wait.is_replaceable = True
        job.suspend_timers(min(job.timers[Timer.ATTACH], job.now + RECONNECT_S), least_s=RECONNECT_S)
    return False


def _note_unreached(job: JobState, wait: SilenceWait) -> None:
    """Keep the requeue from excluding the missing nodes, if they are several."""
    nodes = {agent.node for agent in wait.missing}
    if len(nodes) > 1:
        job.silence.unreached_nodes |= nodes


def _has_enough_slots(job: JobState, wait: SilenceWait) -> bool:
    # Hundreds of agents may return one by one, so a count comes before the scan of all slots.
    missing_count = sum(len(agent.slots) for agent in wait.missing if not agent.lost)
    if job.roster.not_lost() - missing_count < sizing.smallest(job):
        return False
    return _can_go_on(job, without=wait.missing)


def on_down(job: JobState, event: NodesDown) -> None:
    """Give up the nodes that Slurm has set DOWN, and the others too unless they are still worth the wait."""
    wait = job.silence.wait
    if wait is None:
        return
    down = [agent for agent in wait.missing if agent.node in event.nodes]
    if not down:
        return
    for agent in down:
        del wait.missing[agent]
        wait.nodes.discard(agent.node)
        job.silence.heard_at.pop(agent, None)
        _lose(job, wait, agent, "Slurm has set its node DOWN")
    if not wait.missing or len(wait.nodes) < 2 or not _can_go_on(job, counting=wait.missing):
        _give_up(job, wait, "Slurm has set another silent node DOWN")


def _end_with_return(job: JobState, wait: SilenceWait) -> None:
    _end(job)
    job.silence.ended_at_age_s = job.age_s
    job.silence.returned_nodes = wait.nodes
    text = f"the silent nodes are back after {job.now - wait.since:.0f} s: {wording.listing(sorted(wait.nodes))}"
    job.log(SilentNodesEvent(text))


def _give_up(job: JobState, wait: SilenceWait, why: str) -> None:
    for agent in wait.missing:
        _lose(job, wait, agent, why)
    _end(job)
    job.silence.heard_at.clear()
    job.silence.waited_s = job.now - wait.began


def _lose(job: JobState, wait: SilenceWait, agent: AgentRecord, why: str) -> None:
    if agent.lost:
        return
    age_s = job.now - job.silence.heard_at.get(agent, wait.since)
    text = f"no heartbeat for {age_s:.1f} s (heartbeat_timeout={job.settings.heartbeat_timeout:g}), and {why}"
    intake.lose_agent(job, agent, text, ExpiredTimeout("heartbeat_timeout"))
    orders.agent_lost(job, agent)


def _end(job: JobState) -> None:
    job.silence.wait = None
    job.resume_timers()
    if Timer.BARRIER in job.timers:  # the returning ranks learn only now that their round has failed
        job.arm(Timer.BARRIER, job.settings.barrier_timeout)


def excuses(job: JobState, blame: RootCause) -> bool:
    """Return whether the restart is free, because an outage that is over explains the round's failure."""
    silence = job.silence
    has_just_ended = silence.has_just_ended(job.age_s)
    silence.ended_at_age_s = None
    if not has_just_ended:
        return False
    reports = (blame.cause, *blame.companions)
    if any(report.strength is Strength.CULPRIT and report.fault.kind not in _LOST for report in reports):
        return False
    job.nodes.clear(Reason.LOST, silence.returned_nodes)
    if silence.excused_since is None or job.has_advanced(silence.excused_since):
        silence.excused_since = job.progress
        silence.excused_count = 0
    silence.excused_count += 1
    return silence.excused_count <= FREE_ROUNDS
