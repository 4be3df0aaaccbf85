"""Keeps the ranks away from nodes whose network ports have failed, or are worse than those of the other nodes.

Rules:
1. A port only changes where the next round runs. It never interrupts the training, and excludes nothing.
2. After a fault, a node whose port is down or has flapped gives its ranks to a hot spare, if there is one. The node
   then stays the last choice among the hot spares, because a link that has flapped tends to do so again.
3. Ports that fail together on more than MOST_NODES nodes blame no node, because a switch is the likely cause. A port
   that stays down after the others have come back is then blamed alone, and so is a node that has no port left.
4. A node that joins with fewer or slower active ports than most others gets one warning, and is preferred as a hot
   spare. Only ports with at least the usual top rate count, because slower ones often serve the storage.
"""

from collections.abc import Iterable, Mapping
from statistics import median_high
from typing import NamedTuple

from msgspec.structs import replace

from .....protocol.faults import LINK_FLAP
from .....protocol.host.grouping import grouped
from .....protocol.host.text import counted, first_few
from .....protocol.log_events.faults import NodeHealthEvent
from .....protocol.names import NO_ROUND
from .....protocol.reports.node_health import ActivePort, NodeHealth, Problem
from ...state import wording
from ...state.doubts import Doubt, Reason
from ...state.job_state import JobState
from ...state.progress import Progress
from ...state.roster import AgentRecord, SlotRecord

MOST_NODES = 2
"""The most nodes that are blamed for ports that fail together."""
NODES_DESCRIBED = 3
"""The most nodes whose ports the warning at the start lists."""


class _Failure(NamedTuple):
    """The ports of one node that have gone down, and the slots that are nearest to them."""

    text: str
    slots: list[SlotRecord]
    since: Progress


def failed_nodes(job: JobState) -> list[str]:
    """Return the nodes with ranks whose own port is down, or has gone down since the last progress.

    Call this after the failed round has been closed. Ports that have failed together on many nodes do not count.
    """
    if job.ports.outage_round == job.round.index:
        return [node for node in job.ports.beyond_outage if node in job.round.ranks_on]
    return [node for node in job.nodes.nodes_with(Reason.DEAD_PORT, Reason.FLAPPED) if node in job.round.ranks_on]


# ---- the evidence ---------------------------------------------------------------------------------------------


def review(job: JobState, node: str) -> None:
    """Let a node whose port has been blamed give way for as long as a port is down. Call this after each report."""
    _review_last_port(job, node)
    if not job.nodes.has(node, Reason.PORT_FAILED_BEFORE):
        return
    slots = job.roster.slots_on(node)
    job.nodes.clear(Reason.DEAD_PORT, [node, *slots])
    if down := [record for record in slots if job.nodes.has(record, Reason.PORT_DOWN)]:
        # The node leaves as a whole. If the hot spares are too few for that, the slots nearest to its port do.
        job.doubt(Reason.DEAD_PORT, [node, *down], _port_down_on(job, down).text)


def _review_last_port(job: JobState, node: str) -> None:
    """Doubt a node for as long as it has no active port. NCCL does without a port only if it has another."""
    ports = job.ports.at_start.get(node)
    doubts = job.nodes.of(Reason.PORT_DOWN)
    down = dict.fromkeys(doubts[record].text for record in job.roster.slots_on(node) if record in doubts)
    if ports and len(down) >= len(ports):
        job.doubt(Reason.NO_PORT, [node], _joined(down))
    elif not ports and job.nodes.has(node, Reason.DEGRADED_PORTS):
        job.doubt(Reason.NO_PORT, [node], "when it joined the job, unlike most nodes")
    else:
        job.nodes.clear(Reason.NO_PORT, [node])


def conclude(job: JobState) -> None:
    """Blame the nodes whose ports have failed. Call this when a failed round is closed."""
    flapped = _take_flaps(job)
    slots_down = (record for record in job.nodes.slots_with(Reason.PORT_DOWN) if not record.agent.lost)
    down = {node: _port_down_on(job, slots) for node, slots in grouped((r.node, r) for r in slots_down).items()}
    recent = flapped | {node: failure for node, failure in down.items() if not job.has_advanced(failure.since)}
    job.ports.beyond_outage = _without_any_port(job, down)
    for node in job.ports.beyond_outage:
        _blame(job, node, down[node])
    if len(recent) > MOST_NODES:
        _blame_fabric(job, list(recent), is_new=bool(flapped) or job.ports.outage_round != job.round.index - 1)
        for node in recent.keys() - job.ports.beyond_outage:
            _take_back_blame(job, node)
        return
    # The training has gone on without these ports. They are counted apart, so that they cannot hide a new failure.
    older = [node for node in down if node not in recent and not job.nodes.has(node, Reason.PORT_FAILED_BEFORE)]
    if len(older) <= MOST_NODES:
        recent |= {node: down[node] for node in older}
    for node, failure in recent.items():
        _blame(job, node, failure)


def _without_any_port(job: JobState, down: Mapping[str, _Failure]) -> list[str]:
    """Return the few nodes that have no port left in an outage."""
    nodes = [node for node in down if job.nodes.has(node, Reason.NO_PORT)]
    return nodes if len(nodes) <= MOST_NODES < len(down) - len(nodes) else []


def _take_flaps(job: JobState) -> dict[str, _Failure]:
    """Return the nodes whose check after the failed round has found that a link went down."""
    flapped: dict[str, _Failure] = {}
    for agent in job.roster.agents.values():
        if agent.lost or agent.health is None or agent.health.round != job.round.index:
            continue
        flaps = [finding for finding in agent.health.findings if finding.problem is Problem.LINK_FLAP]
        if not flaps:
            continue
        nearest = {finding.index for finding in flaps}
        slots = [record for record in agent.slots.values() if record.index in nearest]
        flapped[agent.node] = _Failure(_joined(finding.text for finding in flaps), slots, job.progress)
        # The round's last step may have been unknown when the port was reported down.
        for record in agent.slots.values():
            if (known := job.nodes.of(Reason.PORT_DOWN).get(record)) is not None:
                job.nodes.note(record, Doubt(Reason.PORT_DOWN, known.text, job.progress))
    return flapped


def _port_down_on(job: JobState, slots: list[SlotRecord]) -> _Failure:
    doubts = [job.nodes.of(Reason.PORT_DOWN)[record] for record in slots]
    return _Failure(_joined(doubt.text for doubt in doubts), slots, max(doubt.since for doubt in doubts))


def _joined(texts: Iterable[str]) -> str:
    return ", and ".join(dict.fromkeys(texts))


def _blame(job: JobState, node: str, failure: _Failure) -> None:
    doubt = Doubt(Reason.PORT_FAILED_BEFORE, failure.text, failure.since)
    if job.nodes.of(Reason.PORT_FAILED_BEFORE).get(node) == doubt:
        return
    job.nodes.note(node, doubt)
    for place in (node, *failure.slots):
        job.nodes.note(place, Doubt(Reason.FLAPPED, failure.text, failure.since))
    review(job, node)
    consequence = "other nodes are preferred"
    if node in job.round.ranks_on:
        consequence = "a hot spare takes over if there is one"
    host = job.roster.on_node(node)[0].host
    job.log(NodeHealthEvent(f"node {node}: {failure.text}; {consequence}", level="warning", host=host))


def _take_back_blame(job: JobState, node: str) -> None:
    """Clear a node that was blamed since the last progress, because it may only have reported the outage first."""
    doubt = job.nodes.of(Reason.PORT_FAILED_BEFORE).get(node)
    if doubt is None or job.has_advanced(doubt.since):
        return
    for reason in (Reason.PORT_FAILED_BEFORE, Reason.FLAPPED, Reason.DEAD_PORT):
        job.nodes.clear(reason, [node, *job.roster.slots_on(node)])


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
    degraded = sorted((node for node in counts if counts[node] < usual_count), key=lambda node: counts[node])
    new = {node: state.at_start[node] for node in degraded if not job.nodes.has(node, Reason.DEGRADED_PORTS)}
    job.nodes.clear(Reason.DEGRADED_PORTS)
    for node in degraded:
        text = _describe_ports(state.at_start[node])
        job.doubt(Reason.DEGRADED_PORTS, [node], text, weight=usual_count - counts[node])
    for node in counts:
        _review_last_port(job, node)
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
