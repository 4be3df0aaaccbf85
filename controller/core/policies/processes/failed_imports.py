"""Leaves the nodes on which an import fails in the set-up, because they may lack a mount or a library.

Rules:
1. A mistake in the script fails on every node, but some report it first. So the job waits until all nodes have failed,
   until the import is known to have succeeded elsewhere, or until no further node has failed for OTHER_NODES_S.
   That time proves nothing if hardly any node is left, because a large job always has a few slow ones.
2. If hot spares can take the ranks of all those nodes, they are excluded. Otherwise a training that has worked asks
   for a requeue without them. Any other job ends as for a mistake in the script.
3. If the error follows a rank to another node, the script is the cause, and the excluded nodes are cleared. A mount
   rarely fails on just one node, so a training whose ranks have all imported the script before needs a third node or
   a requeue to show that, unless other ranks of the same node have not failed.
4. An attempt that has trained first retries in place, as after a race for the cache of a model's remote code.
5. An import after the set-up, as in an evaluation on rank 0, is an error like any other.

An import at the top of a script may fail before the first round, which ends the process (`hold_death`), or in a round
that runs the whole script, which is a fault (`leave_nodes_after_round`).
"""

from collections.abc import Collection, Mapping

from .....protocol.exit_codes import ExitCode
from .....protocol.faults import Fault, FaultKind
from ...saves.resume import reached
from ...state import wording
from ...state.blame import IMPORT_SYMPTOM, RootCause
from ...state.budget import FIRST_STEPS_S
from ...state.doubts import Reason
from ...state.job_state import Death, JobState
from ...state.phase import JobPhase, Timer
from ...state.roster import SlotRecord
from ...state.script_errors import is_import_error
from ..nodes import early_findings, suspect_nodes
from ..placement import spares
from . import preview

OTHER_NODES_S = 30.0
"""How much later than the last node the others may reach the same import, as with a cold file system cache."""

SLOW_SHARE = 0.25
"""Fewer nodes than this share may take even longer."""

_Failures = Mapping[str, Fault]
"""The first failed import of each node."""


def _slots_on(job: JobState, nodes: Collection[str]) -> list[SlotRecord]:
    return [record for node in nodes for record in job.roster.slots_on(node)]


def _are_nearly_all(failed_count: int, node_count: int) -> bool:
    return node_count - failed_count < SLOW_SHARE * node_count


def _has_followed_ranks(job: JobState, nodes: Collection[str]) -> bool:
    earlier = [each for each in suspect_nodes.open_exclusions(job, IMPORT_SYMPTOM) if each.node not in nodes]
    if not earlier:
        return False
    ranks = set(suspect_nodes.ranks_of(job, _slots_on(job, nodes)))
    count = sum(not ranks.isdisjoint(each.ranks) for each in earlier)
    # If the ranks of two nodes have failed and now only those of one do, that is a third node without the mount.
    return count > 1 or (count == len(earlier) == 1 and (job.is_retry or not reached.has_worked(job)))


def _have_spares(job: JobState, nodes: Collection[str], size: int) -> bool:
    """Whether the job may restart, and keeps `size` ranks without `nodes`."""
    if not size or job.settings.num_in_job_restarts == 0 or job.budget.restarts_left(job.settings) <= 0:
        return False
    return spares.can_replace(job, _slots_on(job, nodes), Reason.KEEPS_FAILING, coming=True, size=size)


def _leave(job: JobState, failures: _Failures, *, has_spares: bool) -> None:
    """Exclude the nodes, and ask for a requeue unless hot spares take their ranks."""
    for node, fault in failures.items():
        suspect_nodes.note_exclusion(job, job.roster.slots_on(node), fault)
    fault = next(iter(failures.values()))
    why = f"an import has failed only on {early_findings.name_nodes(list(failures))}"
    if has_spares:
        job.exclude(_slots_on(job, failures), f"{why} ({wording.last_error(fault)})")
        return
    job.doubt(Reason.KEEPS_FAILING, _slots_on(job, failures), why)
    reason = f"{why}, and too few hot spares are left: {wording.last_error(fault)}"
    job.end(fault.code or ExitCode.FAILED, reason, retry=True)


# ---- before the first round -----------------------------------------------------------------------------------


def _have_all_joined(job: JobState) -> bool:
    return len(job.roster.agents) >= job.expected


def hold_death(job: JobState, death: Death) -> bool:
    """Return whether a process's failed start must not end the job yet, because `decide` examines it."""
    node = death.record.node
    failed = job.failed_imports
    if job.phase is not JobPhase.FORMING or not is_import_error(death.fault):
        return False
    if node in failed.faults:
        return True
    are_all_failing = all(agent.node == node or agent.node in failed.faults for agent in job.roster.agents.values())
    if (are_all_failing and _have_all_joined(job)) or _has_followed_ranks(job, [node]):
        suspect_nodes.clear_excluded(job, IMPORT_SYMPTOM)
        return False
    failed.faults[node] = death.fault
    failed.undecided.append(node)
    job.disarm(Timer.OTHER_RANKS)
    return True


def is_given_up(job: JobState, node: str) -> bool:
    """Whether the node's processes are not started again, because they would fail in the same way."""
    return node in job.failed_imports.faults


def decide(job: JobState) -> bool:
    """Go on without the nodes of a failed import, or end the job. Return whether the job has changed."""
    failed = job.failed_imports
    if job.awaits_reconnection:
        return False
    has_succeeded_elsewhere = job.roster.census.ready > 0
    if not has_succeeded_elsewhere and job.now < job.timers.get(Timer.OTHER_RANKS, job.now):
        return False  # this runs after each report, so the scans below wait for news
    size = job.full_size if job.preview is None else job.preview.size
    knows_checkpoints = job.roster.durable_scanned or not job.keeps_saves
    may_requeue = not knows_checkpoints or reached.has_worked(job)
    # The slots are scanned last, because a mistake in the script brings news from every node.
    may_go_on = may_requeue or not _have_all_joined(job) or _have_spares(job, failed.undecided, size)
    if may_go_on and not has_succeeded_elsewhere and not job.has_waited(Timer.OTHER_RANKS, OTHER_NODES_S):
        return False
    job.disarm(Timer.OTHER_RANKS)
    failures = {node: failed.faults[node] for node in failed.undecided}
    failed.undecided = []
    has_spares = _have_spares(job, failures, size)
    node_count = len({agent.node for agent in job.roster.agents.values()})
    if not has_succeeded_elsewhere and _are_nearly_all(len(failed.faults), node_count):
        suspect_nodes.clear_excluded(job, IMPORT_SYMPTOM)
    elif has_spares or reached.has_worked(job):
        _leave(job, failures, has_spares=has_spares)
        if has_spares and not has_succeeded_elsewhere:
            preview.announce_again(job)
        return True
    node, fault = next(iter(failures.items()))
    advice = next((agent.import_advice for agent in job.roster.on_node(node)), "")
    return job.end(fault.code or ExitCode.FAILED, wording.hopeless(fault, import_advice=advice))


# ---- in a round -----------------------------------------------------------------------------------------------


def _failures_in_round(job: JobState) -> _Failures:
    """Return the failed imports in the round's set-up, unless nearly all of its nodes have had one."""
    round = job.round
    times = round.times
    ran_s = 0.0
    if times.fault is not None and times.runs_since is not None:
        ran_s = times.fault - times.runs_since
    if ran_s >= FIRST_STEPS_S and not reached.has_worked(job):
        return {}  # a script that runs unmodified may have trained without reporting a step
    failures: dict[str, Fault] = {}
    for report in round.faults.reports.values():
        if is_import_error(report.fault) and report.fault.step <= 0:
            failures.setdefault(round.assignments[report.rank].node, report.fault)
    return {} if _are_nearly_all(len(failures), len(round.ranks_on)) else failures


def _retries(job: JobState) -> int:
    failed = job.failed_imports
    return 0 if failed.retried_at is None or job.has_advanced(failed.retried_at) else failed.retries


def _can_leave(job: JobState, nodes: Collection[str]) -> bool:
    """Whether the job goes on without these nodes of a round, with hot spares or after a requeue."""
    if not nodes or _has_followed_ranks(job, nodes):
        return False
    has_trained = job.budget.reached > 0 or (job.budget.sound and job.round.index > 0)
    if has_trained and job.budget.restarts_left(job.settings) <= 0:
        return reached.has_worked(job)  # an outage may have used up the restarts, and only a requeue is left
    if has_trained and not _retries(job):
        return False
    # A requeue costs more than a hot spare, so it follows one more retry. A hot spare's round counts as that.
    has_retried = _retries(job) > 1 or bool(suspect_nodes.open_exclusions(job, IMPORT_SYMPTOM))
    may_requeue = reached.has_worked(job) and (not has_trained or has_retried)
    return may_requeue or _have_spares(job, nodes, job.round.size)


def _began_with_import(job: JobState) -> bool:
    first = next(iter(job.round.faults.reports.values()), None)
    return first is not None and is_import_error(first.fault)


def awaits_other_nodes(job: JobState) -> bool:
    """Whether the abort of a failed round must wait, to learn whether the import fails on other nodes too."""
    reports = job.round.faults.reports
    if job.phase is not JobPhase.RUNNING or job.stop.holds or len(reports) >= job.round.size:
        return False
    if not _began_with_import(job):
        return False
    failed = job.failed_imports
    latest = next(reversed(reports.values()))
    node = job.round.assignments[latest.rank].node
    # This runs after each report, so the reports are scanned only once, and the slots only for a further node.
    if Timer.OTHER_RANKS not in job.timers or (is_import_error(latest.fault) and node not in failed.awaiting):
        failed.awaiting = failed.awaiting | {node} if Timer.OTHER_RANKS in job.timers else set(_failures_in_round(job))
        if _are_nearly_all(len(failed.awaiting), len(job.round.ranks_on)) or not _can_leave(job, failed.awaiting):
            return False
        job.arm(Timer.OTHER_RANKS, OTHER_NODES_S)
    return not job.is_due(Timer.OTHER_RANKS)


def _is_import_of_moved_rank(job: JobState, failures: _Failures) -> bool:
    """Whether the import has followed a rank to a node whose other ranks have not failed, as that of a tracker does."""
    round = job.round
    ranks = {report.rank for report in round.faults.reports.values() if is_import_error(report.fault)}
    if len(ranks) >= sum(round.ranks_on[node] for node in failures):
        return False
    earlier = suspect_nodes.open_exclusions(job, IMPORT_SYMPTOM)
    return any(not ranks.isdisjoint(each.ranks) for each in earlier if each.node not in failures)


def leave_nodes_after_round(job: JobState, blame: RootCause) -> bool:
    """Exclude the nodes of a failed import, or ask for a requeue. Return False if the usual rules apply instead."""
    cause = blame.cause.fault
    if cause.kind is FaultKind.EXCEPTION and not is_import_error(cause):
        # The script has got past its imports, so one that fails later shows a further node without the mount.
        job.retries.exclusions = [each for each in job.retries.exclusions if each.symptom != IMPORT_SYMPTOM]
    # A GPU that fails while the job waits for the other nodes becomes the root cause, but explains no failed import.
    if not (is_import_error(cause) or _began_with_import(job)) or job.budget.too_many_faults(job.settings):
        return False
    failures = _failures_in_round(job)
    is_of_rank = _is_import_of_moved_rank(job, failures)
    if is_of_rank or not _can_leave(job, failures):
        if is_of_rank or (not job.budget.sound and (not failures or _has_followed_ranks(job, failures))):
            suspect_nodes.clear_excluded(job, IMPORT_SYMPTOM)
        job.failed_imports.retries = _retries(job) + 1
        job.failed_imports.retried_at = job.progress
        return False
    _leave(job, failures, has_spares=_have_spares(job, failures, job.round.size))
    return True
