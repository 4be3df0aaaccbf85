"""Suspects a node whose file system stalls while that of most nodes answers.

Rules:
1. If a round hangs while the node has ranks, the node and its directory are the root cause, whichever rank timed out.
   The exception is a node whose ranks all wait in a collective while a rank of another node hangs outside of one.
2. A client often recovers by itself, so the node is excluded only if a restart fails there too while its probe is
   blocked: the next round hangs without progress, or its processes are not ready within `startup_timeout`.
3. A requeue avoids an excluded node only while its probe is still blocked.
"""

from .....protocol.faults import FaultKind
from .....protocol.log_events.blame import FileSystemEvent
from .....protocol.reports.node_health import HealthFinding, Problem
from .....protocol.reports.probes import ProbeReport
from ...state import wording
from ...state.blame import Strength
from ...state.doubts import Reason
from ...state.file_systems import Stall
from ...state.job_state import JobState
from ...state.phase import ENDING, Timer
from ...state.roster import COMING, LEAVING, SlotStatus
from ..diagnosis import file_systems
from . import node_health

_RESTARTING = COMING | LEAVING | {SlotStatus.CONDEMNED}


def awaits_probes(job: JobState) -> bool:
    """Whether a node of the hung round has yet to answer the inquiry. A blocked probe takes seconds to show."""
    if job.round.faults.has_failure:
        return False
    agents = job.roster.agents
    return any(name in job.round.assignments_of and agents[name].attached for name in job.file_systems.awaited)


def conclude(job: JobState) -> None:
    """Blame the stalled nodes for a hang, and exclude those that were suspect. Call this when the round is closed."""
    round = job.round
    stalled = {node: report for node, report in _stalled_nodes(job).items() if node in round.ranks_on}
    if not stalled or round.faults.attribute().cause.strength is Strength.CULPRIT:
        return
    if _only_wait_for_other_node(job, stalled):
        return
    _blame(job, stalled)
    earlier = job.nodes.nodes_with(Reason.STALLED)
    job.nodes.clear(Reason.STALLED)
    for node, report in stalled.items():
        if node in earlier:
            _exclude(job, node, report)
        else:
            job.doubt(Reason.STALLED, [node], wording.listing(report.blocked))
            text = f"{_describe(node, report)}: the node is excluded if a restart fails there too"
            job.log(FileSystemEvent(text, level="warning"))
    if job.nodes.of(Reason.STALLED):
        job.arm(Timer.STALLED_NODE, job.settings.startup_timeout)


def exclude_if_not_restarted(job: JobState) -> bool:
    """Exclude the suspects that still stall, and whose processes are not ready. Return whether there are any."""
    if job.phase in ENDING:
        return False
    has_excluded = False
    for node, report in _stalled_nodes(job).items():
        is_restarting = any(record.standing in _RESTARTING for record in job.roster.slots_on(node))
        if is_restarting and job.nodes.has(node, Reason.STALLED):
            job.nodes.clear(Reason.STALLED, [node])
            _exclude(job, node, report)
            has_excluded = True
    return has_excluded


def _stalled_nodes(job: JobState) -> dict[str, ProbeReport]:
    """Return the nodes with blocked probes, unless they share their stall with most others."""
    state = job.file_systems
    if state.stall is not Stall.NONE or state.failed_round == job.round.index:
        return {}
    return file_systems.blocked_nodes(job)


def _only_wait_for_other_node(job: JobState, stalled: dict[str, ProbeReport]) -> bool:
    round = job.round
    cause = round.faults.attribute().cause
    if cause.strength is not Strength.HANG or round.assignments[cause.rank].node in stalled:
        return False
    waiting = {report.rank for report in round.faults.reports.values() if report.fault.in_collective}
    return all(rank in waiting for rank, record in round.assignments.items() if record.node in stalled)


def _describe(node: str, report: ProbeReport) -> str:
    return f"the file system of {wording.listing(report.blocked)} does not answer on node {node}"


def _blame(job: JobState, stalled: dict[str, ProbeReport]) -> None:
    """Make a rank of the first stalled node the round's root cause."""
    round = job.round
    faults = round.faults
    node = min(stalled)
    ranks = [rank for rank, record in round.assignments.items() if record.node == node]
    cause = faults.attribute().cause
    rank = cause.rank if cause.rank in ranks else ranks[0]
    for report in faults.reports.values():
        report.accused = False
        report.is_undecided = False
        report.common_cause = None
    text = _describe(node, stalled[node])
    fault = round.new_fault(rank, FaultKind.SOFT_HANG, text, step=cause.fault.step, stale_s=cause.fault.stale_s)
    faults.add(fault, rank, job.now)
    report = faults.reports[fault.slot, fault.generation]
    report.fault = fault
    report.accused = True
    round.hang.is_common_wait = False


def _exclude(job: JobState, node: str, report: ProbeReport) -> None:
    text = f"{_describe(node, report)}, and a restart has failed there"
    node_health.exclude(job, job.roster.slots_on(node), HealthFinding(Problem.BAD_NODE, text), Reason.STALLED_TWICE)
    job.doubt(Reason.STILL_STALLS, [node], text)
