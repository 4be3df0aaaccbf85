"""Applies the columns of `state/doubts.py` that concern time: what ends a doubt, and what the next attempt avoids.

The job announces the nodes to avoid when it begins to end, and takes an announcement back if the doubt ends after that.
`bad-nodes` has exactly these nodes. With rules of its own, that file once listed nodes that the job had cleared.
"""

from dataclasses import replace

from .....protocol.faults import FaultKind
from .....protocol.log_events.blame import BadNodeEvent
from ...state.blame import RootCause
from ...state.doubts import Doubt, Reason, Until
from ...state.job_state import JobState
from ...state.nodes import Place, node_of
from ...state.phase import JobPhase
from ...state.progress import Progress

_REASON_OF_CAUSE = {FaultKind.NODE_LOST: Reason.LOST, FaultKind.HEALTH_CHECK: Reason.FAILED_CHECK}


def note_cause(job: JobState, blame: RootCause) -> None:
    """Doubt the node of a failed round's root cause, if that is the node's own. Call this when the round is closed."""
    cause = blame.cause.fault
    is_injected = job.chaos.last is not None and job.chaos.last.round == job.round.index
    if cause.kind not in _REASON_OF_CAUSE or cause.peer_error or cause.of_job or is_injected:
        return
    node = job.round.assignments[blame.cause.rank].node
    if node not in job.silence.unreached_nodes:
        job.doubt(_REASON_OF_CAUSE[cause.kind], [node], cause.message)


def review(job: JobState) -> bool:
    """End the doubts that the training has outlasted, and announce the nodes to avoid. Runs in every phase."""
    nodes = job.nodes
    if job.phase is JobPhase.RELEASED:
        return False  # it is not known yet whether the function has completed, or has only returned for a stop
    circumstances = job.completed, job.budget.reached, job.round.index, job.phase, job.roster.version
    if nodes.reviewed == (*circumstances, nodes.version):
        return False
    job.retries.exclusions = [each for each in job.retries.exclusions if not _is_confirmed(job, each.since)]
    for reason in nodes.reasons():
        if reason.until is Until.TAKEN_BACK:
            continue
        over = {place: doubt for place, doubt in nodes.of(reason).items() if _is_over(job, place, doubt)}
        nodes.clear(reason, over)
        if reason.until is Until.CONFIRMED:
            for place, doubt in over.items():
                nodes.note(place, replace(doubt, reason=Reason.KEEPS_FAILING))
    if job.phase is JobPhase.STOPPING:
        _announce(job)
    nodes.reviewed = (*circumstances, nodes.version)
    return False


def _is_confirmed(job: JobState, since: Progress) -> bool:
    """Whether the training has advanced since an exclusion. Steps that an earlier attempt has had prove nothing."""
    function, step = job.retries.earlier_progress
    return job.has_advanced(max(since, Progress(function, step, since.round)))


def _is_over(job: JobState, place: Place, doubt: Doubt) -> bool:
    if doubt.reason.until is Until.CONFIRMED:
        return _is_confirmed(job, doubt.since)
    if not job.has_advanced(doubt.since):
        return False
    if doubt.reason.until is Until.TRAINED_THERE:
        return node_of(place) in job.round.ranks_on and job.has_advanced(job.nodes.round_began)
    return True


def _announce(job: JobState) -> None:
    nodes = job.nodes
    if not job.roster.agents_not_lost():
        # The whole step was killed, so the node that was missed first is no more to blame than the others.
        lost = nodes.of(Reason.LOST)
        nodes.clear(Reason.LOST, [node for node in lost if lost[node].since.round == job.round.index])
    avoided = job.nodes_to_avoid()
    for node in [node for node in nodes.announced if node not in avoided]:
        job.acquit(node, "the evidence against it no longer holds")
    for node, doubt in avoided.items():
        if node in nodes.announced:
            continue
        text = f"node {node} {doubt.reason.text} ({doubt.text}): the next attempt should avoid {node}"
        if doubt.reason is Reason.DRAINED:  # the operator knows that
            job.log(BadNodeEvent(text, brief="", node=node))
        else:
            job.log(BadNodeEvent(text, level="warning", node=node))
    nodes.announced = list(avoided)
