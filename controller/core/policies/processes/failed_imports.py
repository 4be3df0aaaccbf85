"""Tries once without the only node on which an import has failed, because that node may lack a mount or a library.

Rules:
1. A mistake in the script fails on every node, but one of them reports it first. So the job waits until a second node
   fails in the same way, until the import is known to have succeeded elsewhere, or for OTHER_NODES_S.
2. If hot spares can take the node's ranks, it is excluded. Otherwise a training that has worked asks for a requeue
   without it. Any other job ends as for a mistake in the script.
   An attempt that has trained keeps its usual retries, because its nodes have all imported the script before.
3. If an import fails again before the training has made progress, also after a requeue, the script is the cause.

An import at the top of a script may fail before the first round, which ends the process (`hold_death`), or in a round
that runs the whole script, which is a fault (`leave_node_after_round`).
"""

from .....protocol.exit_codes import ExitCode
from .....protocol.faults import Fault
from ...saves.resume import reached
from ...state import wording
from ...state.blame import IMPORT_SYMPTOM, RootCause
from ...state.job_state import Death, JobState
from ...state.phase import JobPhase, Timer
from ...state.script_errors import is_import_error
from ...state.suspect_nodes import FailedImport
from ..nodes import suspect_nodes
from ..placement.segments import count_usable
from . import preview

OTHER_NODES_S = 30.0
"""How much later than the first node the others may reach the same import, as with a cold file system cache."""


def _may_try_other_nodes(job: JobState) -> bool:
    """Whether the job has several nodes, and has not left one for an import since its last progress."""
    has_several_nodes = len({agent.node for agent in job.roster.agents.values()}) > 1
    return has_several_nodes and not suspect_nodes.has_open_exclusion(job, IMPORT_SYMPTOM)


def _has_spares_for(job: JobState, node: str, size: int) -> bool:
    """Whether the job may restart, and keeps `size` ranks without `node`."""
    settings = job.settings
    if settings.num_in_job_restarts == 0 or job.budget.restarts_left(settings) <= 0:
        return False
    expected = job.roster.expected(job.completed, settings.granularity, respawn=settings.respawn)
    others = [record for record in expected if record.node != node and not record.agent.evicted]
    return count_usable(others, settings.segment_size) >= size


def _exclude(job: JobState, node: str, fault: Fault) -> None:
    slots = job.roster.slots_on(node)
    suspect_nodes.note_exclusion(job, slots, fault)
    job.leave_out(slots, f"an import has failed only on node {node} ({wording.last_error(fault)})")


def _requeue(job: JobState, node: str, fault: Fault, code: int) -> bool:
    suspect_nodes.note_exclusion(job, job.roster.slots_on(node), fault)
    why = f"an import has failed only on node {node}"
    suspect_nodes.avoid_node(job, node, why)
    return job.end(code, f"{why}, and no hot spare can replace it: {wording.last_error(fault)}", retry=True)


# ---- before the first round -----------------------------------------------------------------------------------


def hold_death(job: JobState, death: Death) -> bool:
    """Return whether a process's failed start must not end the job yet, because `decide` examines it."""
    node = death.record.node
    if job.phase is not JobPhase.FORMING or not is_import_error(death.fault):
        return False
    known = job.failed_import
    if known is not None and known.node == node:
        return True
    if known is not None or not _may_try_other_nodes(job):
        suspect_nodes.clear_excluded(job, IMPORT_SYMPTOM)
        return False
    job.failed_import = FailedImport(node, death.fault)
    return True


def is_given_up(job: JobState, node: str) -> bool:
    """Whether the node's processes are not started again, because they would fail in the same way."""
    return job.failed_import is not None and job.failed_import.node == node


def decide(job: JobState) -> bool:
    """Go on without the node of a failed import, or end the job. Return whether the job has changed."""
    failed = job.failed_import
    if failed is None or failed.is_decided or job.awaits_reconnection:
        return False
    has_succeeded_elsewhere = job.roster.census.ready > 0
    if not has_succeeded_elsewhere and job.now < job.timers.get(Timer.OTHER_RANKS, job.now):
        return False  # this runs after each report, so the scans below wait for news
    size = job.full_size if job.preview is None else job.preview.size
    has_spares = _has_spares_for(job, failed.node, size)
    knows_checkpoints = job.roster.durable_scanned or not job.keeps_saves
    may_have_worked = not knows_checkpoints or reached.has_worked(job)
    must_wait = not has_succeeded_elsewhere and (has_spares or may_have_worked)
    if must_wait and not job.has_waited(Timer.OTHER_RANKS, OTHER_NODES_S):
        return False
    job.disarm(Timer.OTHER_RANKS)
    failed.is_decided = True
    code = failed.fault.code or ExitCode.FAILED
    if has_spares:
        _exclude(job, failed.node, failed.fault)
        if not has_succeeded_elsewhere:
            preview.announce_again(job)
        return True
    if reached.has_worked(job):
        return _requeue(job, failed.node, failed.fault, code)
    advice = next((agent.import_advice for agent in job.roster.on_node(failed.node)), "")
    return job.end(code, wording.hopeless(failed.fault, import_advice=advice))


# ---- in a round -----------------------------------------------------------------------------------------------


def _only_failing_node(job: JobState, cause: Fault) -> str | None:
    """Return the node of a failed import in a round before the attempt's first step, if no other node has had one."""
    round = job.round
    if not is_import_error(cause) or job.budget.reached > 0 or len(round.ranks_on) == 1:
        return None
    reports = round.faults.reports.values()
    nodes = {round.assignments[report.rank].node for report in reports if is_import_error(report.fault)}
    return nodes.pop() if len(nodes) == 1 else None


def _can_leave(job: JobState, node: str) -> bool:
    """Whether the job goes on without the node of a round, with hot spares or after a requeue."""
    if not _may_try_other_nodes(job):
        return False
    if _has_spares_for(job, node, job.round.size):
        return True
    # A job that has run for a while gets retries anyway, and a requeue after them.
    return reached.has_worked(job) and not job.budget.sound


def awaits_other_nodes(job: JobState) -> bool:
    """Whether the abort of a failed round must wait, to learn whether the import fails on other nodes too."""
    reports = job.round.faults.reports
    if job.phase is not JobPhase.RUNNING or job.stop.holds or len(reports) >= job.round.size:
        return False
    node = _only_failing_node(job, next(iter(reports.values())).fault)
    if node is None:
        return False
    # This runs after each report, so the slots are scanned only before the wait begins.
    if Timer.OTHER_RANKS not in job.timers and not _can_leave(job, node):
        return False
    return not job.has_waited(Timer.OTHER_RANKS, OTHER_NODES_S)


def leave_node_after_round(job: JobState, blame: RootCause) -> bool:
    """Exclude the node of a failed import, or ask for a requeue. Return False if the usual rules apply instead."""
    cause = blame.cause.fault
    node = _only_failing_node(job, cause)
    if node is None or not _can_leave(job, node):
        if is_import_error(cause) and not job.budget.sound:
            suspect_nodes.clear_excluded(job, IMPORT_SYMPTOM)
        return False
    if _has_spares_for(job, node, job.round.size):
        _exclude(job, node, cause)
        return True
    return _requeue(job, node, cause, ExitCode.FAILED)
