"""Records the findings about nodes that have not failed, logs each once, and orders the hot spares by them.

The findings come from the agents' checks and from Slurm. `phases/preventive_moves.py` decides whether ranks move.
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain

from .....protocol.host.grouping import grouped
from .....protocol.host.text import first_few
from .....protocol.log_events.faults import NodeHealthEvent
from .....protocol.reports.node_health import LASTING, HealthFinding, Problem
from ...state import wording
from ...state.events import NodesDrained
from ...state.infrastructure import Component
from ...state.job_state import JobState
from ...state.preventive_moves import severity
from ...state.roster import AgentRecord, SlotRecord
from ..placement.segments import avoid, count_usable
from . import bad_ports

FINDINGS_NAMED = 3


def record(job: JobState, agent: AgentRecord, findings: Sequence[HealthFinding]) -> None:
    """Replace the findings about the agent's slots."""
    bad_ports.note_down(job, agent, findings)
    state = job.preventive
    lasting = sorted((finding for finding in findings if finding.problem in LASTING), key=severity)
    if not lasting and not state.by_slot:
        return
    for slot in agent.slots.values():
        before = state.by_slot.pop(slot, None)
        worst = next((finding for finding in lasting if finding.index == slot.index), None)
        if worst is not None:
            state.by_slot[slot] = worst
        if worst != before:
            state.reviewed = ()
        if worst is not None and (before is None or severity(worst) < severity(before)):
            state.explained.discard(slot)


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
    state = job.preventive
    added = grouped((text, node) for node, text in event.nodes.items() if node not in state.drained)
    state.drained = event.nodes
    state.reviewed = ()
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


def describe(findings: Mapping[SlotRecord, HealthFinding]) -> str:
    """Format `node n1: GPU 0 needs a reset`, for the first few findings."""
    distinct = dict.fromkeys((finding.text, slot.node) for slot, finding in findings.items())
    return first_few([f"{name_nodes(nodes)}: {text}" for text, nodes in grouped(distinct).items()], FINDINGS_NAMED)


# ---- the order of the hot spares ------------------------------------------------------------------------------


def prefer_healthy(job: JobState, ready: list[SlotRecord], size: int) -> list[SlotRecord]:
    """Return the slots from which a round of `size` ranks chooses."""
    bad_ports.compare_nodes(job)
    ready = _without_broken(job, ready, size)
    ready = _without_groups(job, ready, size, bad_ports.dead_groups(job))
    ready = _without_groups(job, ready, size, _unwritable(job))
    if job.roster.doubted:
        ready = avoid(job, ready, size, job.roster.doubted)
    ready = _without_groups(job, ready, size, bad_ports.flapped_groups(job))
    ready = _without_groups(job, ready, size, _benched(job))
    ready = _without_groups(job, ready, size, _failed_stand_ins(job))
    return _without_worse_spares(job, ready, size)


def expects_better_slots(job: JobState, ready: list[SlotRecord], size: int) -> bool:
    """Whether `size` ranks would need a node whose network is in doubt, only because other processes still start.

    The process of a hot spare is ready at once, so such a node would otherwise win every race for a rank. The doubts
    have the order of `prefer_healthy`, because a node with a lesser doubt is worth the wait too.
    """
    worse_spares = [slot for slot in bad_ports.worse_slots(job) if _is_spare(job, slot)]
    worst_first = (
        bad_ports.dead_groups(job),
        _unwritable(job),
        bad_ports.flapped_groups(job),
        _benched(job),
        _failed_stand_ins(job),
        [worse_spares],
    )
    avoided: set[SlotRecord] = set()
    for groups in worst_first:
        further = set(chain(*groups)) - avoided
        avoided |= further
        if further and _expects_other_slots(job, ready, size, avoided):
            return True
    return False


def _expects_other_slots(job: JobState, ready: list[SlotRecord], size: int, avoided: set[SlotRecord]) -> bool:
    """Whether `size` ranks need slots of `avoided` now, and fewer of them once the starting processes are ready."""
    settings = job.settings
    usable_now = count_usable([slot for slot in ready if slot not in avoided], settings.segment_size)
    if usable_now >= size:
        return False
    expected = job.roster.expected(job.completed, settings.granularity, respawn=settings.respawn)
    return count_usable([slot for slot in expected if slot not in avoided], settings.segment_size) > usable_now


def _unwritable(job: JobState) -> list[list[SlotRecord]]:
    """Return the nodes that cannot write checkpoints. The hot spares come first, so that they replace no suspect."""
    state = job.unwritable
    return [job.roster.slots_on(node) for node in (*sorted(state.unfit_spares), *state.suspects)]


def _benched(job: JobState) -> list[list[SlotRecord]]:
    return [job.roster.slots_on(node) for node in job.benched_nodes]


def _failed_stand_ins(job: JobState) -> list[list[SlotRecord]]:
    """Return the nodes that should give a suspect's ranks back, because the network has failed with them too.

    An outage is best waited for on the nodes that have trained before it. A hot spare may have a bad path of its own,
    and would then make the outage seem to last.
    """
    streak = job.budget.infrastructure
    if streak.component is not Component.NETWORK or job.budget.has_progressed:
        return []
    return [job.roster.slots_on(node) for node in sorted(streak.latest.stand_ins)]


def _without_broken(job: JobState, ready: list[SlotRecord], size: int) -> list[SlotRecord]:
    """Return `ready` without as many slots with a broken GPU as `size` ranks allow."""
    findings = job.preventive.findings(job.roster)
    broken = [slot for slot, finding in findings.items() if finding.problem is Problem.BROKEN_GPU]
    if job.settings.preventive_moves == "off":
        broken = [slot for slot in broken if _is_spare(job, slot)]
    return _without(job, ready, size, broken)


def _without_worse_spares(job: JobState, ready: list[SlotRecord], size: int) -> list[SlotRecord]:
    """Return `ready` without as many hot spares that have or had a finding as `size` ranks allow."""
    state = job.preventive
    findings = state.findings(job.roster)
    serious = [slot for slot, finding in findings.items() if finding.problem is not Problem.MINOR]
    left = sorted(state.left, key=lambda slot: slot.slot)
    worst_first = [*serious, *bad_ports.worse_slots(job), *findings, *left]
    return _without(job, ready, size, [slot for slot in worst_first if _is_spare(job, slot)])


def _is_spare(job: JobState, slot: SlotRecord) -> bool:
    return not any(other in job.round.rank_of for other in job.excluded_with(slot))


def _without(job: JobState, ready: list[SlotRecord], size: int, worst_first: list[SlotRecord]) -> list[SlotRecord]:
    return _without_groups(job, ready, size, [job.excluded_with(slot) for slot in worst_first])


def _without_groups(
    job: JobState, ready: list[SlotRecord], size: int, worst_first: list[list[SlotRecord]]
) -> list[SlotRecord]:
    """Return `ready` without each whole group of slots that `size` ranks can spare."""
    if not worst_first:
        return ready
    kept = set(ready)
    for slots in worst_first:
        group = kept.intersection(slots)
        if not group or len(kept) - len(group) < size:
            continue
        kept -= group
        if count_usable(kept, job.settings.segment_size) < size:
            kept |= group
    return [slot for slot in ready if slot in kept]
