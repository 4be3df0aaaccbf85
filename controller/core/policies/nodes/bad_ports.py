"""Keeps the ranks away from nodes whose network ports have failed, or are worse than those of the other nodes.

Rules:
1. A port only changes where the next round runs. It never interrupts the training, and excludes nothing.
2. After a fault, a node whose port is down or has flapped gives its ranks to a hot spare, if there is one. The node
   then stays the last choice among the hot spares, because a link that has flapped tends to do so again.
3. Ports that fail together on more than MOST_NODES nodes blame no node, because a switch is the likely cause. A port
   that stays down after the others have come back is then blamed alone.
4. A node that joins with fewer or slower active ports than most others gets one warning, and is preferred as a hot
   spare. Only ports with at least the usual top rate count, because slower ones often serve the storage.
"""

from collections.abc import Iterable, Mapping
from statistics import median_high

from msgspec.structs import replace

from .....protocol.faults import LINK_FLAP
from .....protocol.host.text import counted, first_few
from .....protocol.log_events.faults import NodeHealthEvent
from .....protocol.names import NO_ROUND
from .....protocol.reports.node_health import ActivePort, HealthFinding, NodeHealth, Problem
from ...saves.resume import reached
from ...state import wording
from ...state.bad_ports import PortFailure
from ...state.budget import LONG_ROUND_S
from ...state.job_state import JobState
from ...state.roster import AgentRecord, SlotRecord

MOST_NODES = 2
"""The most nodes that are blamed for ports that fail together."""
NODES_DESCRIBED = 3
"""The most nodes whose ports the warning at the start lists."""


def failed_nodes(job: JobState) -> list[str]:
    """Return the nodes with ranks whose own port is down, or has gone down since the last progress.

    Call this after the failed round has been closed. The list is empty if ports have failed together on many nodes.
    """
    if job.ports.outage_round == job.round.index:
        return []
    down = _down_by_node(job)
    with_ranks = (node for node in job.ports.blamed if node in job.round.ranks_on)
    return [node for node in with_ranks if node in down or _is_recent(job, job.ports.blamed[node])]


def dead_nodes(job: JobState) -> set[str]:
    """Return the blamed nodes whose port is still down. After a requeue, such a node would be a useless spare."""
    return job.ports.blamed.keys() & _down_by_node(job).keys()


# ---- the evidence ---------------------------------------------------------------------------------------------


def note_down(job: JobState, agent: AgentRecord, findings: Iterable[HealthFinding]) -> None:
    """Record which of the agent's ports are down, from the findings of its latest message."""
    down = tuple(finding for finding in findings if finding.problem is Problem.LINK_DOWN)
    known = job.ports.down.get(agent.name)
    if not down:
        job.ports.down.pop(agent.name, None)
    elif known is None or known.findings != down:
        job.ports.down[agent.name] = _failure_now(job, down)


def conclude(job: JobState) -> None:
    """Blame the nodes whose ports have failed. Call this when a failed round is closed."""
    state = job.ports
    flapped = _take_flaps(job)
    down = _down_by_node(job)
    recent = flapped | {node: failure for node, failure in down.items() if _is_recent(job, failure)}
    # The training has gone on without these ports. They are counted apart, so that they cannot hide a new failure.
    older = {node: failure for node, failure in down.items() if node not in recent and node not in state.blamed}
    if len(recent) > MOST_NODES:
        _blame_fabric(job, list(recent), is_new=bool(flapped) or state.outage_round != job.round.index - 1)
        return
    if len(older) <= MOST_NODES:
        recent |= older
    for node, failure in recent.items():
        if state.blamed.get(node) != failure:
            state.blamed[node] = failure
            _log_blame(job, node, failure)


def _take_flaps(job: JobState) -> dict[str, PortFailure]:
    """Return the nodes whose check after the failed round has found that a link went down."""
    flapped: dict[str, PortFailure] = {}
    for agent in job.roster.agents.values():
        if agent.lost or agent.health is None or agent.health.round != job.round.index:
            continue
        flaps = tuple(finding for finding in agent.health.findings if finding.problem is Problem.LINK_FLAP)
        if not flaps:
            continue
        flapped[agent.node] = _failure_now(job, flaps)
        # The round's last step may have been unknown when the port was reported down.
        if (known := job.ports.down.get(agent.name)) is not None:
            job.ports.down[agent.name] = _failure_now(job, known.findings)
    return flapped


def _down_by_node(job: JobState) -> dict[str, PortFailure]:
    agents = job.roster.agents
    return {agents[name].node: failure for name, failure in job.ports.down.items() if not agents[name].lost}


def _failure_now(job: JobState, findings: tuple[HealthFinding, ...]) -> PortFailure:
    # One more step, because a rank may or may not report the next step before the failure interrupts it.
    return PortFailure(findings, job.round.index, (job.budget.counts_from, job.budget.reached + 1))


def _is_recent(job: JobState, failure: PortFailure) -> bool:
    """Whether the training has made no progress since the failure."""
    budget = job.budget
    if reached.highest_step(job) < 0 and failure.round < job.round.index and job.round.times.ran_s >= LONG_ROUND_S:
        return False  # the trainer reports no steps
    return (budget.counts_from, budget.reached) <= failure.reached


def _log_blame(job: JobState, node: str, failure: PortFailure) -> None:
    text = ", and ".join(dict.fromkeys(finding.text for finding in failure.findings))
    consequence = "other nodes are preferred"
    if node in job.round.ranks_on:
        consequence = "a hot spare takes over if there is one"
    host = job.roster.on_node(node)[0].host
    job.log(NodeHealthEvent(f"node {node}: {text}; {consequence}", level="warning", host=host))


def _blame_fabric(job: JobState, nodes: list[str], *, is_new: bool) -> None:
    """Log the outage, and keep the round's root cause from naming the node that has reported its flap first."""
    job.ports.outage_round = job.round.index
    text = f"network links went down on {counted(len(nodes), 'node')} together"
    if is_new:
        line = f"{text} ({wording.listing(nodes)}); a switch is the likely cause, so no node is blamed"
        job.log(NodeHealthEvent(line, level="warning"))
    faults = job.round.faults
    for report in faults.reports.values():
        if report.fault.error == LINK_FLAP:
            report.fault = replace(report.fault, message=text, of_job=True)
            faults.blame = None


# ---- the comparison at the start ------------------------------------------------------------------------------


def note_start(job: JobState, agent: AgentRecord, report: NodeHealth) -> None:
    """Record the active ports of an agent's first check."""
    if report.round == NO_ROUND and report.ports is not None:
        job.ports.at_start[agent.node] = report.ports
        job.ports.is_compared = False


def compare_nodes(job: JobState) -> None:
    """Find the degraded nodes if any node has joined, and warn of the new ones. Call this before ranks are placed."""
    state = job.ports
    if state.is_compared:
        return
    state.is_compared = True
    top_rates = [max((port.rate_gbps for port in ports), default=0.0) for ports in state.at_start.values()]
    usual_rate = median_high(top_rates)
    counts = {node: sum(port.rate_gbps >= usual_rate for port in ports) for node, ports in state.at_start.items()}
    usual_count = median_high(counts.values())
    known = set(state.degraded)
    state.degraded = sorted((node for node in counts if counts[node] < usual_count), key=lambda node: counts[node])
    new = {node: state.at_start[node] for node in state.degraded if node not in known}
    if new:
        _warn_of_degraded(job, new, f"{counted(usual_count, 'active port')} of {usual_rate:g} Gb/s")


def _warn_of_degraded(job: JobState, nodes: Mapping[str, tuple[ActivePort, ...]], usual: str) -> None:
    described = [f"{node} has {_describe_ports(ports)}" for node, ports in nodes.items()]
    text = f"most nodes have {usual}, but {first_few(described, NODES_DESCRIBED)}"
    consequence = "such a node can slow down every step, so it is preferred as a hot spare"
    job.log(NodeHealthEvent(f"{text}; {consequence}", level="warning"))


def _describe_ports(ports: tuple[ActivePort, ...]) -> str:
    """Format `mlx5_2:1 at 100 Gb/s and mlx5_0:1 mlx5_1:1 at 400 Gb/s`."""
    if not ports:
        return "none"
    rates = sorted({port.rate_gbps for port in ports})
    groups = (f"{' '.join(port.name for port in ports if port.rate_gbps == rate)} at {rate:g} Gb/s" for rate in rates)
    return " and ".join(groups)


# ---- what the next round does without, worst first ------------------------------------------------------------


def dead_groups(job: JobState) -> list[list[SlotRecord]]:
    """Return the groups of slots behind a port that is down. In an outage, that moves no rank."""
    down = _down_by_node(job)
    avoided = (node for node in down if node in job.ports.blamed or node not in job.round.ranks_on)
    return _groups(job, {node: down[node] for node in avoided})


def flapped_groups(job: JobState) -> list[list[SlotRecord]]:
    """Return the groups of slots whose port has failed since the last progress."""
    return _groups(job, {node: failure for node, failure in job.ports.blamed.items() if _is_recent(job, failure)})


def worse_slots(job: JobState) -> list[SlotRecord]:
    """Return the slots of the nodes whose port has ever failed, and of the degraded nodes."""
    return [slot for node in (*job.ports.blamed, *job.ports.degraded) for slot in _slots_on(job, node)]


def _groups(job: JobState, failures: Mapping[str, PortFailure]) -> list[list[SlotRecord]]:
    """Return each node as a whole. If the hot spares are too few for that, the slots nearest to its port follow."""
    groups: list[list[SlotRecord]] = []
    # Hot spares come first, so that no rank moves to a node that is just as bad.
    for node in sorted(failures, key=lambda node: node in job.round.ranks_on):
        slots = _slots_on(job, node)
        nearest = {finding.index for finding in failures[node].findings}
        groups.append(slots)
        groups += [job.excluded_with(slot) for slot in slots if slot.index in nearest]
    return groups


def _slots_on(job: JobState, node: str) -> list[SlotRecord]:
    return [record for agent in job.roster.on_node(node) for record in agent.slots.values()]
