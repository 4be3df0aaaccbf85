"""Plans a restart for which nothing has failed, for an operator's request or for a policy.

`phases/planned_restart.py` carries it out, and `phases/tentative_restart.py` calls it off if it would lose steps.
"""

from collections.abc import Collection

from .....protocol.log_events.job import PlannedEvent
from ...agents import sizing
from ...state import wording
from ...state.doubts import Reason
from ...state.job_state import JobState
from ...state.phase import ENDING, IN_THE_FUNCTION, JobPhase
from ...state.roster import SlotRecord
from ...state.storage import TentativeRestart
from ..nodes import node_replacement
from ..placement.placement import CannotPlace, world_size
from ..placement.segments import count_usable
from ..stops import stopping


def plan_restart(job: JobState, why: str, *, renews: bool = False) -> str:
    """Plan a restart. Return an empty string, or why it is refused; nothing is changed in that case.

    why: who requested the restart and for what, for the log.
    renews: replace all processes before the next round.
    """
    if refusal := _refusal(job):
        return refusal
    make_tentative(job)
    job.stop.renews = job.stop.renews or renews
    _begin(job, why)
    return ""


def plan_move(job: JobState, why: str, out: Collection[SlotRecord], reason: Reason) -> str:
    """Like `plan_restart`, for slots that hot spares can replace once they are doubted for `reason`."""
    if refusal := _refusal(job):
        return refusal
    out = _with_nodes(job, out)
    _make_undoable(job, out, reason)
    job.doubt(reason, out, why)
    job.nodes.leaving.update(dict.fromkeys(out, why))
    _begin(job, why)
    return ""


def plan_drain(job: JobState, why: str, out: Collection[SlotRecord]) -> str:
    """Like `plan_restart`, without `out`. That may shrink the job, unless a `min_world_size` forbids it."""
    out = _with_nodes(job, out)
    if refusal := _refusal(job) or _size_refusal(job, out, job.given_minimum or 1):
        return refusal
    _make_undoable(job, out, Reason.DRAINED)
    job.fixed_size = min(job.fixed_size, _count_usable_without(job, out))
    for record in out:
        job.drain(record, why)
    _begin(job, why)
    return ""


def _refusal(job: JobState) -> str:
    # If the training is over, that is the better reason.
    if job.round.is_unmodified_script and not why_over(job):
        return "the script runs without perdure's loop or --framework, so its ranks cannot restart without losing work"
    return why_no_round(job)


def _make_undoable(job: JobState, out: Collection[SlotRecord], reason: Reason) -> None:
    """Record only what this request changes, so that calling it off leaves earlier doubts in place."""
    if tentative := make_tentative(job):
        tentative.doubts += [(reason, record) for record in out if not job.nodes.has(record, reason)]


def plan_eviction(job: JobState, why: str, out: Collection[SlotRecord]) -> str:
    """Drain slots that the cluster takes away. Return an empty string, or why the job cannot continue without them.

    Unlike `plan_restart`, this also restarts an unmodified script, and accepts a job that must wait for a replacement.
    """
    out = _with_nodes(job, out)
    # Hot spares can leave without a restart.
    has_ranks = any(record.rank is not None for record in out)
    may_wait = job.phase is JobPhase.FORMING or node_replacement.timeout_s(job) > 0
    if has_ranks and (refusal := why_no_round(job)):
        return refusal
    if not may_wait and (refusal := _size_refusal(job, out, sizing.smallest(job))):
        return refusal
    for record in out:
        job.drain(record, why)
    if has_ranks:
        make_final(job)
        _begin(job, why)
    return ""


def plan_growth(job: JobState, why: str) -> str:
    """Plan a restart with more ranks, also of an unmodified script. Return an empty string, or why it is refused."""
    if not (refusal := why_no_round(job)):
        make_tentative(job)
        _begin(job, why)
    return refusal


def _with_nodes(job: JobState, out: Collection[SlotRecord]) -> Collection[SlotRecord]:
    # Not a set, whose order differs between processes: replaying the journal must give the same decisions.
    return dict.fromkeys(excluded for record in out for excluded in job.excluded_with(record))


def _begin(job: JobState, why: str) -> None:
    stop = job.stop
    if job.phase is JobPhase.FORMING:
        return
    # A request that joins a planned restart must not make it wait for a still later checkpoint.
    if not stop.planned:
        stop.saved_before = job.round.checkpoints.saved_step
    stop.planned = f"{stop.planned}, {why}" if stop.planned else why
    if job.phase in IN_THE_FUNCTION:
        stopping.start_deadline(job)
        job.log(PlannedEvent(f"{why}: restarting after all ranks have stopped at the same step"))
        job.touch_all()


def why_over(job: JobState) -> str:
    """Return why the job's training is over, or an empty string."""
    if job.phase in ENDING or job.stop.request is not None or job.stop.asked is not None:
        return "the job is already ending"
    return "the training is complete" if job.phase is JobPhase.RELEASED else ""


def why_no_round(job: JobState) -> str:
    """Return why the job cannot have another round, or an empty string."""
    if why := why_over(job):
        return why
    if job.is_last_round:
        return f"round {job.round.index} is the last one (max_iterations={job.settings.max_iterations})"
    return ""


def _size_refusal(job: JobState, out: Collection[SlotRecord], least: int) -> str:
    settings = job.settings
    if not out:
        return ""
    try:
        _size_at_least(job, out, least)
    except CannotPlace as error:
        gone = wording.listing(sorted(record.slot for record in out))
        return f"{error}; without {gone} (granularity={settings.granularity}) the job would end"
    return ""


def size_without(job: JobState, out: Collection[SlotRecord] = ()) -> int:
    """Return the next round's world size without `out`. Raises `CannotPlace` if too few ranks would remain."""
    return _size_at_least(job, out, sizing.smallest(job))


def _size_at_least(job: JobState, out: Collection[SlotRecord], least: int) -> int:
    rules = job.script.size_rules(job.settings)
    return world_size(_count_usable_without(job, out), job.settings.active_world_size, least, *rules)


def _count_usable_without(job: JobState, out: Collection[SlotRecord]) -> int:
    there = [record for record in job.roster.remaining(job.settings.granularity) if record not in out]
    return count_usable(there, job.settings.segment_size)


def make_tentative(job: JobState) -> TentativeRestart | None:
    """Let the restart that is about to be planned be called off, if possible. Return the record of its changes."""
    # A request that joins a planned restart shares its state: a final restart does not become tentative again.
    if not job.stop.planned and job.phase is JobPhase.RUNNING and not job.round.is_unmodified_script:
        good = (r for r in job.saves.records.values() if r.durable_is_good and r.function == job.completed)
        newest = max(good, key=lambda record: record.age, default=None)
        job.stop.tentative = TentativeRestart(job.max_size, job.fixed_size, newest.durable.nbytes if newest else 0)
    return job.stop.tentative


def make_final(job: JobState) -> None:
    """Let the ranks leave the training function, whatever becomes of their checkpoint."""
    job.stop.tentative = None
    job.touch_all()
