"""Suspects the node on which failures keep occurring, and clears it if they continue without it.

`escalation.py` decides when a suspect is excluded. Rules:
1. A failure points to a node if no rank of another node has failed in the same way. A lack of memory points to none,
   unless other processes hold the GPU's memory. Neither does a timeout, which the healthy side reports.
2. A node is suspect if all of the repeated failures point to it, whichever of its ranks was first.
3. An exclusion is an experiment, because an error in the code or the data can also hit only one node's ranks. Progress
   confirms it. It is refuted if the failure follows the ranks to another node, in this attempt or after a requeue.
   Until the job makes progress, that failure then makes no further node suspect. For an error of the script's own,
   the exclusion is only a trial: no requeue avoids the node unless the training has advanced without it.
   An outage ends the experiment without a result: the node is cleared, but may become suspect again. So does another
   error that keeps coming from the last hot spare, because only the node on trial can give that one its trial.
4. A slot that always fails first is suspect even if other nodes fail similarly. A job of one node has only this rule.
"""

import re

from msgspec.structs import replace

from .....protocol.faults import DEVICE_FAULT, Fault, FaultKind
from .....protocol.host.text import counted
from .....protocol.names import NO_ROUND
from ...state.blame import RootCause, symptom_of
from ...state.doubts import Reason
from ...state.job_state import JobState
from ...state.roster import SlotRecord
from ...state.script_errors import (
    is_bug,
    is_file_server_error,
    is_gpu_setup_error,
    is_own_error,
    lacks_memory,
    may_come_from_node,
)
from ...state.suspect_nodes import Exclusion, NodeStreak
from ..placement import spares

EXCLUSIONS_KEPT = 1024
"""How many unconfirmed exclusions are remembered. One failed import can exclude most of a job's nodes."""

_TIMEOUT = re.compile("timeout|timed out|monitoredBarrier", re.IGNORECASE)
_CONNECTION_TIMEOUT = re.compile("ibv_|client socket has timed out")
"""A timeout in InfiniBand's library or in connecting to the store, which a node with a bad network reports itself."""
_MODEL_ERROR = re.compile(r"\bshapes?\b|size of tensor|size mismatch|dimension|dtype|same device|device-side assert")
"""torch's words for mistakes in a model or its data, which often hit only one stage of a pipeline."""


def has_one_node(job: JobState) -> bool:
    """Whether all of the job's agents, including those with hot spares, are on one node."""
    return len(job.roster.on_node(job.round.assignments[0].node)) == len(job.roster.agents)


# ---- the evidence ---------------------------------------------------------------------------------------------


def note_failure(job: JobState, blame: RootCause) -> None:
    """Count the round's failure against its node, and clear the excluded nodes without which it has recurred."""
    if has_one_node(job):
        return
    symptom = symptom_of(blame.cause.fault)
    _extend_streak(job, _node_of(job, blame), blame.cause.fault)
    if not any(_refutes(job, blame, exclusion) for exclusion in open_exclusions(job, symptom)):
        return
    job.budget.node_streak.node = None
    cleared = clear_excluded(job, symptom)
    if _may_be_outage(job, blame):
        job.retries.exclusions = [each for each in job.retries.exclusions if each.symptom != symptom]
    # An error in the code needs no further retries on the hot spare.
    if _repeats_last_failure(job) and is_bug(blame.cause.fault, repeated=True):
        job.budget.streak.count += sum(exclusion.failures for exclusion in cleared)


def _may_be_outage(job: JobState, blame: RootCause) -> bool:
    """Whether the GPUs' set-up or a file server has failed on more than two nodes at once."""
    cause = blame.cause.fault
    nodes = {job.round.assignments[rank].node for rank in blame.ranks_like_cause()}
    return len(nodes) > 2 and (is_gpu_setup_error(cause) or is_file_server_error(cause))


def open_exclusions(job: JobState, symptom: str) -> list[Exclusion]:
    """Return the exclusions for `symptom` since which the training has made no progress."""
    return [exclusion for exclusion in job.retries.exclusions if exclusion.symptom == symptom]


def is_refuted(job: JobState, cause: Fault) -> bool:
    """Whether a failure like `cause` has recurred without the node that was excluded for it."""
    symptom = symptom_of(cause)
    return any(exclusion.is_refuted and exclusion.symptom == symptom for exclusion in job.retries.exclusions)


def suspect_node(job: JobState) -> str | None:
    """Return the node to which the repeated failures point."""
    streak = job.budget.node_streak
    return streak.node if streak.count > 1 else None


def _node_of(job: JobState, blame: RootCause) -> str | None:
    """Return the node to which the round's failure points."""
    if _points_nowhere(blame.cause.fault):
        return None
    nodes = {job.round.assignments[rank].node for rank in blame.ranks_like_cause()}
    return nodes.pop() if len(nodes) == 1 else None


def _points_nowhere(cause: Fault) -> bool:
    return cause.of_job or lacks_memory(cause) or has_waited(cause)


def has_waited(cause: Fault) -> bool:
    """Whether the rank has only given up waiting for another one."""
    if not cause.peer_error or _CONNECTION_TIMEOUT.search(cause.message):
        return False
    return _TIMEOUT.search(cause.message) is not None


def _may_suspect_slot(job: JobState, cause: Fault) -> bool:
    if has_one_node(job):
        return True
    return not is_refuted(job, cause) and not _points_nowhere(cause)


def _extend_streak(job: JobState, node: str | None, cause: Fault) -> None:
    streak = job.budget.node_streak
    symptom = symptom_of(cause)
    # Two nodes once lost the same mount, and the first one's only error made the other's look like the program's.
    if streak.count == 1 and None not in (node, streak.node) and node != streak.node and may_come_from_node(cause):
        job.budget.node_streak = NodeStreak(node, symptom, count=1)
        return
    is_identical = streak.count > 0 and _repeats_last_failure(job) and not _has_defect(job, streak.node)
    if not is_identical and (node, symptom) != (streak.node, streak.symptom):
        job.budget.node_streak = NodeStreak(node, symptom, count=1)
        return
    streak.count += 1
    streak.symptom = symptom
    if node != streak.node:
        streak.node = None


def _has_defect(job: JobState, node: str | None) -> bool:
    """Whether a defect has been found on the node. It explains the node's failures, so these clear no other node."""
    return node is not None and any(record.defect is not None for record in job.roster.slots_on(node))


def _repeats_last_failure(job: JobState) -> bool:
    return job.budget.streak.first_round < job.round.index


def _refutes(job: JobState, blame: RootCause, exclusion: Exclusion) -> bool:
    """Whether a further failure with the symptom of `exclusion` shows that its node was not the cause."""
    node = job.budget.node_streak.node
    if blame.cause.fault.error == DEVICE_FAULT:
        return False  # a health check has found another cause
    if exclusion.is_refuted or node is None:
        return True
    if job.was_in_doubt(node):
        return False  # the hot spare may have had this defect before it got the ranks
    if node == exclusion.node:
        return False  # the hot spare is on the same node, or the scheduler had no other
    # A second bad node may explain an error of a device, a file or the network in other ranks.
    return blame.cause.rank in exclusion.ranks or not may_come_from_node(blame.cause.fault)


def clear_excluded(job: JobState, symptom: str) -> list[Exclusion]:
    """Readmit the nodes that were excluded for `symptom`, because it has recurred. Return their exclusions."""
    exclusions = job.retries.exclusions
    cleared: list[Exclusion] = []
    for index, exclusion in enumerate(exclusions):
        if exclusion.symptom == symptom and not exclusion.is_refuted:
            exclusions[index] = replace(exclusion, is_refuted=True)
            _readmit(job, exclusion)
            cleared.append(exclusion)
    return cleared


def _readmit(job: JobState, exclusion: Exclusion) -> None:
    slots = [record for record in job.roster.slots_on(exclusion.node) if record.slot in exclusion.slots]
    job.nodes.clear(Reason.KEEPS_FAILING, slots)
    job.nodes.clear(Reason.ON_TRIAL, slots)
    job.acquit(exclusion.node, "the same failure has occurred on another node")


# ---- excluding a suspect --------------------------------------------------------------------------------------


def replaceable_slots(job: JobState, blame: RootCause) -> list[SlotRecord]:
    """Return the slots that the repeated failures come from, if hot spares can replace them."""
    slots = _suspect_slots(job, blame)
    is_replaceable = slots and spares.can_replace(job, slots, _reason_for(blame), also=_untried_slots(job, blame))
    return slots if is_replaceable else []


def has_spent_spare(job: JobState, blame: RootCause) -> bool:
    """Whether a suspect node could be replaced, if the hot spares had not gone to nodes that a requeue avoids."""
    if node_to_avoid(job, blame) is None:
        return False
    avoided = (record for node in job.nodes_to_avoid() for record in job.roster.slots_on(node))
    renewed = [record for record in avoided if record.is_excluded and record not in job.round.rank_of]
    slots = _suspect_slots(job, blame)
    return bool(slots and renewed) and spares.can_replace(job, slots, _reason_for(blame), also=renewed)


def _suspect_slots(job: JobState, blame: RootCause) -> list[SlotRecord]:
    record = job.round.assignments.get(blame.cause.rank)
    if record is None or record.is_excluded or blame.cause.fault.of_job:
        return []
    if _is_one_slot(job, blame) and _may_suspect_slot(job, blame.cause.fault):
        return job.excluded_with(record)
    node = suspect_node(job)
    return [] if node is None else job.roster.slots_on(node)


def _untried_slots(job: JobState, blame: RootCause) -> list[SlotRecord]:
    """Return the slots whose trial another error of the script's own keeps from a result, and which could return."""
    cause = blame.cause.fault
    if has_one_node(job) or not is_own_error(cause):
        return []
    # Each error gets one trial in an attempt, or two nodes would take turns.
    if any(exclusion.round != NO_ROUND for exclusion in open_exclusions(job, symptom_of(cause))):
        return []
    others = [reason for reason in job.nodes.reasons() if reason.effect.excludes and reason is not Reason.ON_TRIAL]
    waiting = (record for record in job.nodes.slots_with(Reason.ON_TRIAL) if record.waits_for(job.completed))
    return [record for record in waiting if not job.nodes.has(record, *others)]


def _call_off_trials(job: JobState, slots: list[SlotRecord]) -> None:
    job.nodes.clear(Reason.ON_TRIAL, slots)
    for node in dict.fromkeys(record.node for record in slots):
        job.acquit(node, "the training has not advanced without it, and another error keeps coming from another node")


def _reason_for(blame: RootCause) -> Reason:
    return Reason.ON_TRIAL if is_own_error(blame.cause.fault) else Reason.KEEPS_FAILING


def replace_suspects(job: JobState, blame: RootCause) -> None:
    """Exclude the `replaceable_slots`."""
    budget = job.budget
    slots = replaceable_slots(job, blame)
    if not spares.can_replace(job, slots, _reason_for(blame)):
        _call_off_trials(job, _untried_slots(job, blame))
    why = _describe_streak(job)
    if _is_one_slot(job, blame):
        why = f"{counted(budget.streak.count, 'identical failure')} in {blame.cause.fault.slot} without progress"
    if not has_one_node(job):
        note_exclusion(job, slots, blame.cause.fault)
    job.exclude(slots, why + _note_on_memory(blame), _reason_for(blame))
    # The hot spare has not failed yet, so it gets its own retries.
    budget.streak.count = 0
    budget.node_streak = NodeStreak()
    budget.infrastructure.start_again()
    budget.skip_backoff()


def node_to_avoid(job: JobState, blame: RootCause) -> str | None:
    """Return the suspect node, if the evidence suffices for a requeue without it. That costs more than a hot spare."""
    cause = blame.cause.fault
    is_lost_connection = cause.peer_error and not cause.has_failed_device
    if is_lost_connection or len(job.round.ranks_on) == 1:
        return None
    if _MODEL_ERROR.search(cause.message) or is_work_of_rank_0(job, blame):
        return None
    return suspect_node(job)


def is_work_of_rank_0(job: JobState, blame: RootCause) -> bool:
    """Whether only rank 0 raises, and not for its GPU. It alone writes files and logs in to trackers."""
    cause = blame.cause.fault
    is_alone = blame.cause.rank == 0 and job.budget.streak.same_slot and not blame.companions
    return is_alone and cause.kind in (FaultKind.EXCEPTION, FaultKind.EXIT) and cause.device_error is None


def avoid_suspect(job: JobState, blame: RootCause) -> None:
    """Record the `node_to_avoid` of a job that is about to end, if there is one."""
    node = node_to_avoid(job, blame)
    if node is not None and _reason_for(blame) is Reason.KEEPS_FAILING:
        slots = job.roster.slots_on(node)
        note_exclusion(job, slots, blame.cause.fault)
        job.doubt(Reason.KEEPS_FAILING, slots, _describe_streak(job) + _note_on_memory(blame))


def _is_one_slot(job: JobState, blame: RootCause) -> bool:
    """Whether one slot always fails first, and no rank that would remain without that slot has the same failure."""
    streak = job.budget.streak
    if not streak.same_slot or streak.count < job.budget.node_streak.count:
        return False
    signature = blame.cause.fault.signature
    alike = {report.fault.slot for report in blame.companions if report.fault.signature == signature}
    return alike <= {record.slot for record in job.excluded_with(job.round.assignments[blame.cause.rank])}


def note_exclusion(job: JobState, slots: list[SlotRecord], cause: Fault) -> None:
    """Record that the job leaves `slots` for `cause`, so that a recurrence can clear them."""
    exclusion = Exclusion(
        node=slots[0].node,
        # A slot that is already excluded stays so if the node is cleared.
        slots=tuple(record.slot for record in slots if not job.nodes.has(record, Reason.KEEPS_FAILING)),
        ranks=ranks_of(job, slots),
        symptom=symptom_of(cause),
        failures=job.budget.node_streak.count,
        reached=(job.progress.function, job.progress.step),
        round=job.progress.round,
    )
    job.retries.exclusions.append(exclusion)
    del job.retries.exclusions[:-EXCLUSIONS_KEPT]


def ranks_of(job: JobState, slots: list[SlotRecord]) -> tuple[int, ...]:
    """Return the ranks that `slots` have in the current round, or for which they were started before the first."""
    world = job.round if job.round.assignments or job.preview is None else job.preview
    return tuple(world.rank_of[record] for record in slots if record in world.rank_of)


def _describe_streak(job: JobState) -> str:
    streak = job.budget.node_streak
    return f"{counted(streak.count, 'failure')} in a row on node {streak.node} without progress"


def _note_on_memory(blame: RootCause) -> str:
    return " (other processes hold the GPU's memory)" if blame.cause.fault.is_gpu_occupied else ""
