"""Decides which standby checkpoints a failed round keeps; see `checkpoint_io/saving/standby.py` for the ranks' part.

The controller first hears of a standby checkpoint when its write begins. The writer process of a dead rank begins by
itself, so the controller cannot prevent a write. It deletes the checkpoint instead if the state may be wrong
(`trust.py`), or if a later step is saved. One that stays is retained like a rescue.
"""

from .....protocol.checkpoints import SaveId, SaveReport, Tier
from .....protocol.log_events.checkpoints import NoRescueEvent, StandbyEvent
from .....protocol.reports.standby import StandbyCost
from ...state.job_state import JobState
from ...state.phase import IN_THE_FUNCTION
from ...state.saves import CheckpointKind, CheckpointRecord
from .. import retention, safety
from ..risk import standby_history
from ..tiers import untracked
from ..trust import trust
from . import writes


def on_cost(job: JobState, cost: StandbyCost) -> None:
    """Keep the ranks' measurements for the processes of later rounds."""
    if cost.round == job.round.index:
        job.round.standbys.are_kept = True
        standby_history.note_cost(job, cost)


def note_shard(job: JobState, report: SaveReport) -> None:
    """Record that a rank of the current round writes its shard of a standby checkpoint."""
    save = report.save
    job.round.standbys.are_kept = True  # a fault may come before the first report of their cost
    ranks = job.round.standbys.ranks.setdefault(save, set())
    if report.rank in ranks:
        return
    ranks.add(report.rank)
    if save in job.saves.records:
        mark(job, job.saves.records[save])
    # A dead rank's writer may report before its agent does. The line then waits, so that it follows the fault.
    if len(ranks) == job.round.size and job.phase not in IN_THE_FUNCTION:
        _announce(job, save)


def on_abort(job: JobState) -> None:
    """Log a write that all ranks have begun before the controller knew of the fault."""
    if whole := _whole(job):
        _announce(job, max(whole))


def _announce(job: JobState, save: SaveId) -> None:
    if not _is_newest(job, save) or trust.objection_to_standbys(job) is not None:
        return
    standbys = job.round.standbys
    text = f"saving step {save.step}, which all ranks have kept in host memory"
    if standbys.logged_step is not None:
        text += f", instead of step {standbys.logged_step}"
    standbys.logged_step = save.step
    job.log(StandbyEvent(text, step=save.step))


def _is_newest(job: JobState, save: SaveId) -> bool:
    if _has_framework_saved(job, save):
        return False
    return save == max(_whole(job)) and save.step > safety.usable_step(job)


def _has_framework_saved(job: JobState, save: SaveId) -> bool:
    """Whether the framework has committed a checkpoint of its own, of that step or a later one."""
    script = job.script
    return (
        untracked.is_default(job) and script.framework_function == job.completed and script.framework_step >= save.step
    )


def _whole(job: JobState) -> list[SaveId]:
    """Return the standby checkpoints that all ranks have."""
    return [save for save, ranks in job.round.standbys.ranks.items() if len(ranks) == job.round.size]


def holds_step(job: JobState, step: int) -> bool:
    """Whether all ranks are writing a standby checkpoint of `step` that may be kept."""
    return any(save.step == step for save in _whole(job)) and trust.objection_to_standbys(job) is None


def mark(job: JobState, record: CheckpointRecord) -> None:
    """Set the kind of `record` if it is a standby checkpoint."""
    if record.save in job.round.standbys.ranks and not record.is_last:
        record.kind = CheckpointKind.STANDBY


def is_unwanted(job: JobState, save: SaveId, tier: Tier) -> bool:
    """Whether `save` is a standby checkpoint of the current round that must not complete on `tier`."""
    if save not in job.round.standbys.ranks:
        return False
    if trust.objection_to_standbys(job) is not None or _has_framework_saved(job, save):
        return True
    # Once it is written, it costs nothing more, and a later step that is still being written may yet fail.
    if tier is Tier.LOCAL and len(writes.written_ranks(job, (save, tier))) == job.round.size:
        later = (record for record in safety.on_branch(job, job.round_function) if record.step > save.step)
        return any(record.is_usable(job.daemons.reachable()) for record in later)
    return safety.usable_step(job, durable=tier is Tier.DURABLE) > save.step


def must_await_check(job: JobState, save: SaveId) -> bool:
    """Whether `save` is a standby checkpoint that `check` may yet refuse, and has the step of a quarantined one.

    Its commit would displace that one, which the job needs again if the same failure has recurred.
    """
    standbys = job.round.standbys
    if save not in standbys.ranks or standbys.is_checked:
        return False
    return any(record.is_committed and record.durable.quarantined for record in job.saves.of_step(save.step))


def check(job: JobState) -> None:
    """Judge the standby checkpoints of a round whose ranks have all left, now that all evidence has arrived."""
    standbys = job.round.standbys
    why = trust.objection_to_standbys(job)
    standbys.objection = why
    standbys.is_checked = True
    if not standbys.ranks:
        return
    if why is not None:
        _drop_all(job, why)
    # Retention was suspended until now.
    for tier in Tier:
        retention.drop_superseded(job, tier)


def _drop_all(job: JobState, why: str) -> None:
    for save in job.round.standbys.ranks:
        if save in job.saves.records:
            retention.drop_everywhere(job, job.saves.records[save])
    if whole := _whole(job):
        step = max(whole).step
        text = f"the standby checkpoint of step {step} is not kept: {why}"
        is_repeat = why == job.round.rescue.logged_obstacle
        job.log(NoRescueEvent(text, level="warning", brief="" if is_repeat else None, step=step, reason=why))
