"""Tracks the agents' connections: joining, reconnecting, and being declared lost.

An agent whose connection closes has a short time to reconnect. If no agent is reachable at all, the controller itself
may be cut off. Then no agent is declared lost yet, and all get `heartbeat_timeout` to reconnect.
Several nodes that go silent together may get longer; see `silent_nodes.py`.
"""

from ....protocol.exit_codes import ExitCode
from ....protocol.faults import ExpiredTimeout, FaultKind
from ....protocol.host.text import counted
from ....protocol.log_events.faults import AgentLostEvent
from ....protocol.log_events.processes import AgentsEvent, AgentStatusEvent, IsolatedEvent, LinkEvent
from ....protocol.messages.controller_agent import PROTOCOL_VERSION, Hello
from ..saves import ledger, orders
from ..state import wording
from ..state.commands import Accept, Refuse
from ..state.events import Attached, LinkLost, Orphaned, Silent, Tick
from ..state.job_state import JobState
from ..state.phase import ENDING, JobPhase, Timer
from ..state.roster import AgentRecord
from . import configuration, intake, kept_code, losses, silent_nodes, sizing

RETURN_S = 3.0
"""How long agents on the failed controller's node may take to find the new controller."""

LINK_GRACE_WITH_PEER_ERRORS_S = 0.25
"""How long an agent may take to reconnect if other ranks already report broken connections."""

LOGGED_ONE_BY_ONE = 64
NEWCOMERS_S = 1.0
"""In a job with more than LOGGED_ONE_BY_ONE agents, those that join within this interval share one log line."""


def attached(job: JobState, event: Attached) -> None:
    """Accept or refuse an agent that joins or reconnects, and record the state in its Hello."""
    hello = event.hello
    if refusal := _refusal(job, hello):
        job.commands.append(Refuse(hello.agent, refusal))
        return
    if refusal := configuration.refusal(job, hello):
        job.commands.append(Refuse(hello.agent, refusal))
        if not job.round.assignments:  # the job is misconfigured, so do not start it
            job.end(ExitCode.USAGE, refusal)
        return
    losses.log_agents(job, hello.node)
    known = job.roster.agents.get(hello.agent)
    if known is not None and not known.lost and known.process != hello.process:
        text = (
            f"agent {known.name} is lost with {counted(len(known.slots), 'slot')}: another process has taken its name"
        )
        job.log(AgentLostEvent(text, level="error", host=known.host))
    agent, replaced = job.roster.admit(hello)
    kept_code.on_agent(job, agent.name, hello.launch)
    job.nodes.forget(replaced)
    orders.agent_attached(job, agent, is_new=known is not agent)
    intake.lose_slots(job, replaced, FaultKind.AGENT_LOST, f"agent {agent.name} was replaced by another process")
    job.links.pop(agent.name, None)
    job.expected = job.expected or hello.expected
    if known is None and job.phase is JobPhase.FORMING and job.expected > LOGGED_ONE_BY_ONE:
        job.newcomers.append(agent.name)
        job.timers.setdefault(Timer.NEWCOMERS, job.now + NEWCOMERS_S)
    else:
        word = "joined" if known is None else "is back"
        text = f"agent {agent.name} {word} with {counted(len(hello.slots), 'slot')}"
        is_expected = job.phase is JobPhase.FORMING  # `still_waiting` reports those that do not come
        job.log(AgentStatusEvent(text, host=hello.host, brief="" if is_expected else None))
    configuration.compare(job, hello)
    if known is not agent:
        configuration.compare_layout(job, hello)
        configuration.check_cpus(job, hello)
    ledger.take(job, agent, hello.saves, from_scan=False)
    intake.take(job, agent, (*hello.pending, *hello.slots))
    sizing.agent_joined(job, hello)
    job.commands.append(Accept(agent.name))
    job.sent.pop(agent.name, None)  # the agent may have missed the last directive
    job.touch(agent)
    _end_wait_if_all_reconnected(job)


def log_newcomers(job: JobState) -> bool:
    job.disarm(Timer.NEWCOMERS)
    names = job.newcomers
    job.newcomers = []
    if names:
        there = f"{job.roster.agents_not_lost()} of {job.expected} present"
        if len(job.roster.agents) < job.expected:
            there += f" (the others have forming_timeout={job.settings.forming_timeout:g})"
        job.log(AgentsEvent(f"{counted(len(names), 'agent')} joined, {there}: {wording.listing(names)}", agents=names))
    return False


def _end_wait_if_all_reconnected(job: JobState) -> None:
    """End the wait for reconnecting agents as soon as none is missing."""
    if job.awaits_reconnection and not job.roster.away and job.silence.wait is None:
        job.silence.former_node = None
        job.resume_timers()
        # If no fault occurred while the controller was away, later recoveries can be timed.
        if not job.round.faults.reports and job.round.times.entered is not None:
            job.round.times.untimed = False


def _refusal(job: JobState, hello: Hello) -> str:
    """Return why the agent cannot join this job, or an empty string."""
    known = job.roster.agents.get(hello.agent)
    if hello.version != PROTOCOL_VERSION:
        why = f"agent {hello.agent} uses protocol {hello.version}, but this controller uses {PROTOCOL_VERSION}"
        return f"{why}: install the same perdure version on all nodes"
    # The name of a disconnected agent is free, so that a restarted agent can join before its predecessor times out.
    if known is not None and known.attached and known.process != hello.process:
        twice = "if it is another job, give it a --job of its own; if not, " if known.host == hello.host else ""
        return (
            f"the name {hello.agent} is taken by process {known.process.pid} on {known.host}; {twice}"
            "give each machine its own PERDURE_NODE"
        )
    return ""


def lost(job: JobState, event: LinkLost) -> None:
    """Give an agent whose connection has closed time to reconnect, unless it is known to be gone."""
    job.round.reported_step = max(job.round.reported_step, event.step)
    agent = job.roster.agents.get(event.agent)
    if agent is None or agent.lost or not agent.attached:
        return
    job.roster.detach(agent)
    if job.has_dismissed_agents and not agent.busy:
        return  # a normal exit after stopping its ranks
    if event.dead:
        _lose(job, agent, f"its process {agent.process.pid} is dead")
        return
    # It has exited on purpose, and will not reconnect.
    if agent.evicted and agent.drained and not agent.busy:
        _lose(job, agent, "it was evicted")
        return
    grace = job.settings.last_call_wait
    if job.round.faults.peer_errors:
        grace = min(grace, LINK_GRACE_WITH_PEER_ERRORS_S)
    job.links[agent.name] = job.now + grace
    # The console shows the outcome: that the agent is back, or that it is lost.
    text = f"connection to agent {agent.name} closed; it has {grace:g} s to reconnect"
    job.log(LinkEvent(text, host=agent.host, level="warning", brief=""))


def silent(job: JobState, event: Silent) -> None:
    job.round.reported_step = max(job.round.reported_step, event.step)
    agent = job.roster.agents.get(event.agent)
    if agent is not None and not agent.lost and not silent_nodes.holds(job, agent, event):
        limit = job.settings.heartbeat_timeout
        why = f"no heartbeat for {event.age_s:.1f} s (heartbeat_timeout={limit:g})"
        _give_up(job, agent, why, ExpiredTimeout("heartbeat_timeout"))


def orphaned(job: JobState, event: Orphaned) -> None:
    """End the job, because the only agent that it can ever have is dead."""
    for agent in job.roster.agents.values():
        if not agent.lost:
            _lose(job, agent, f"its process {event.pid} is dead")
    job.disarm(Timer.ATTACH)
    text = f"the job's only agent is dead (process {event.pid}) and cannot be replaced"
    job.end(ExitCode.WORLD_TOO_SMALL, text, retry=True)


def tick(job: JobState, event: Tick) -> None:
    """Handle the agents that have not reconnected by their deadline."""
    for name in [name for name, at in job.links.items() if job.now >= at]:
        del job.links[name]
        _give_up(job, job.roster.agents[name], "its connection closed and it did not reconnect")
        _end_wait_if_all_reconnected(job)
    if job.silence.wait is not None:
        return  # `silent_nodes.review` owns the deadline
    if job.is_due(Timer.ATTACH) and not silent_nodes.holds_after_failover(job):
        limit = "before the job had to end" if job.stop.request else f"within {job.settings.heartbeat_timeout:g} s"
        why = f"did not reconnect to the controller {limit}"
        for agent in job.roster.agents.values():
            has_left = job.has_dismissed_agents and not agent.busy
            if not (agent.attached or agent.lost or has_left):
                _lose(job, agent, why)


def shorten_grace(job: JobState) -> bool:
    """Shorten the time to reconnect if ranks report broken connections, because the node is then probably down.

    This does not apply during a failover, because agents need about a second to find the new controller.
    """
    was_short = job.grace_is_short
    job.grace_is_short = not job.awaits_reconnection and bool(job.round.faults.peer_errors)
    # One scan is enough, because `lost` shortens the time of agents that disconnect later.
    if job.grace_is_short and not was_short:
        soon = job.now + LINK_GRACE_WITH_PEER_ERRORS_S
        job.links = {name: min(at, soon) for name, at in job.links.items()}
    return False


def await_agents(job: JobState) -> None:
    """Suspend round planning and timers until every agent has reconnected or `heartbeat_timeout` has passed."""
    until = job.timers[Timer.ATTACH] = job.now + job.settings.heartbeat_timeout
    job.timers = {timer: at if job.is_pause(timer) else max(at, until) for timer, at in job.timers.items()}
    job.links = {name: max(at, until) for name, at in job.links.items()}


def expect_no_return(job: JobState, node: str) -> None:
    """Shorten the wait for the agents on `node`, which probably failed together with the previous controller."""
    for agent in job.roster.agents.values():
        if agent.node == node and not agent.lost and job.awaits_reconnection:
            job.links[agent.name] = job.now + RETURN_S


def limit_wait(job: JobState, grace_s: float, *, least_s: float = RETURN_S) -> None:
    """Limit the wait for disconnected agents to `grace_s`, because the job is about to end."""
    if job.awaits_reconnection:
        job.timers[Timer.ATTACH] = min(job.timers[Timer.ATTACH], job.now + max(grace_s, least_s))


def _give_up(job: JobState, agent: AgentRecord, why: str, timeout: ExpiredTimeout | None = None) -> None:
    """Declare an unreachable agent lost, unless no agent is reachable and this controller may be the one cut off."""
    alone = job.roster.attached <= {agent}
    if not alone or job.phase in ENDING or job.silence.wait is not None:
        _lose(job, agent, why, timeout)
        return
    job.roster.detach(agent)
    job.links.pop(agent.name, None)
    if job.awaits_reconnection:
        return  # the job is waiting for its agents already, and that wait must not be extended
    for other in job.round.faults.lost_agents:
        if job.roster.agents[other.name] is other:
            job.roster.set_lost(other, lost=False)  # probably lost moments ago for the same reason
            losses.retract(job, other)
    stop_at = job.timers.get(Timer.GRACE)
    await_agents(job)
    if stop_at is not None:  # agents that return get the time that was left, as far as `stop_deadline.py` allows
        job.arm(Timer.GRACE, stop_at - job.now)
    text = f"no agent is reachable (last: {agent.name}: {why}). Either all are dead or this controller is cut off"
    job.log(IsolatedEvent(f"{text}: waiting {job.settings.heartbeat_timeout:g} s for them", level="error"))


def _lose(job: JobState, agent: AgentRecord, why: str, timeout: ExpiredTimeout | None = None) -> None:
    intake.lose_agent(job, agent, why, timeout)
    orders.agent_lost(job, agent)
