"""Records the findings about nodes that have not failed, and logs each once.

They come from the agents' checks and from Slurm. `policies/moves/preventive_moves.py` decides whether ranks move.
"""

from collections.abc import Iterable, Mapping, Sequence

from .....protocol.host.grouping import grouped
from .....protocol.host.text import first_few
from .....protocol.log_events.faults import NodeHealthEvent
from .....protocol.reports.node_health import HealthFinding, Problem
from ...state import wording
from ...state.doubts import Doubt, Reason
from ...state.events import NodesDrained
from ...state.job_state import JobState
from ...state.roster import AgentRecord, SlotRecord
from . import bad_ports

FINDINGS_NAMED = 3

_REASONS = {
    Problem.BROKEN_GPU: Reason.FAILING_GPU,
    Problem.SUSPECT_GPU: Reason.SUSPECT_GPU,
    Problem.LINK_DOWN: Reason.PORT_DOWN,
    Problem.MINOR: Reason.MINOR,
}

Findings = Mapping[SlotRecord, Doubt]


def record(job: JobState, agent: AgentRecord, findings: Sequence[HealthFinding]) -> None:
    """Replace the findings about the agent's slots."""
    for problem, reason in _REASONS.items():
        of_kind = [finding for finding in findings if finding.problem is problem]
        if not of_kind:
            job.nodes.clear(reason, agent.slots.values())
            continue
        for slot in agent.slots.values():
            _record_for_slot(job, slot, reason, [each for each in of_kind if each.index in (None, slot.index)])
    bad_ports.review(job, agent.node)


def _record_for_slot(job: JobState, slot: SlotRecord, reason: Reason, findings: list[HealthFinding]) -> None:
    if not findings:
        job.nodes.clear(reason, [slot])
        return
    damage = max(finding.damage for finding in findings)
    texts = dict.fromkeys(finding.text for finding in findings if finding.damage == damage)
    job.doubt(reason, [slot], ", and ".join(texts), weight=damage)


def log_once(job: JobState, agent: AgentRecord, finding: HealthFinding) -> None:
    if (agent.node, finding.text) in job.preventive.logged:
        return
    job.preventive.logged.add((agent.node, finding.text))
    text = f"node {agent.node}: {finding.text}"
    if finding.problem is Problem.MINOR:
        text += _consequence_of_minor(job, [agent.node])
    elif finding.problem is Problem.LINK_DOWN:
        text += "; other nodes are preferred at the next restart"
    job.log(NodeHealthEvent(text, level="warning", host=agent.host))


def on_drained(job: JobState, event: NodesDrained) -> None:
    """Record Slurm's answer. Nodes with the same reason share a line, because administrators drain whole racks."""
    known = job.nodes.of(Reason.SLURM_DRAINS)
    added = grouped((text, node) for node, text in event.nodes.items() if node not in known)
    job.nodes.clear(Reason.SLURM_DRAINS, [node for node in known if node not in event.nodes])
    for node, text in event.nodes.items():
        job.doubt(Reason.SLURM_DRAINS, [node], text)
    for text, nodes in added.items():
        line = f"{name_nodes(nodes)}: {text}{_consequence_of_minor(job, nodes)}"
        job.log(NodeHealthEvent(line, level="warning"))


def _consequence_of_minor(job: JobState, nodes: Iterable[str]) -> str:
    if not any(node in job.round.ranks_on for node in nodes):
        return "; other nodes are preferred"
    if job.settings.preventive_moves == "all":
        return ""
    return f"; the ranks stay, unless you run {job.recommended('set preventive_moves=all')} and have a hot spare"


def nodes_of(slots: Iterable[SlotRecord]) -> list[str]:
    return list(dict.fromkeys(slot.node for slot in slots))


def name_nodes(nodes: list[str]) -> str:
    noun = "node" if len(nodes) == 1 else "nodes"
    return f"{noun} {wording.listing(nodes)}"


def describe(findings: Findings) -> str:
    """Format `node n1: GPU 0 needs a reset`, for the first few findings."""
    distinct = dict.fromkeys((finding.text, slot.node) for slot, finding in findings.items())
    return first_few([f"{name_nodes(nodes)}: {text}" for text, nodes in grouped(distinct).items()], FINDINGS_NAMED)
