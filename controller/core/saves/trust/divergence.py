"""Follows a training whose loss is not finite, names its last good checkpoint for retention, and warns.

Rules:
1. A divergence begins with the first loss that is not finite on any rank. It ends when those ranks have a finite one
   again. A later round or job continues it, unless its first loss is finite.
2. Retention keeps the last good checkpoint from the start. The warning waits until the divergence has lasted, because
   single losses that are not finite are common and often harmless.
3. For the same reason, the training's record learns of a divergence only when it has lasted, or at a checkpoint.
4. Ruined weights show only in the next step's loss. So the ranks also report a finite loss that follows a checkpoint.
"""

from msgspec.structs import replace

from .....protocol.checkpoints import SaveId, Tier
from .....protocol.divergence import Divergence, LossReport, LossState, last_good_step
from .....protocol.log_events.faults import DivergedEvent
from .....protocol.optional.parts import OptionalPart
from .....protocol.remarks import Topic
from ...state.job_state import JobState
from ...state.phase import ENDING, JobPhase
from ...state.saves import CheckpointRecord


def on_report(job: JobState, report: LossReport) -> None:
    """Record that a rank's loss has changed its state."""
    if report.round != job.round.index:
        return
    losses = job.training.losses
    function = _function_of_round(job)
    before = _known(job).get(function)
    if losses.round != report.round:
        losses.round = report.round
        losses.by_rank = {}
        losses.finite_step = -1
    if report.state is LossState.FINITE:
        losses.finite_step = max(losses.finite_step, report.step)
        found = _after_finite_loss(job, report, before)
    else:
        losses.by_rank[report.rank] = report
        found = _after_bad_loss(function, report, before)
    losses.by_function[function] = found

    if found is None and before is not None:
        if losses.has_warned:
            job.log(DivergedEvent(f"the loss is finite again in step {report.step}", step=before.step))
        losses.has_warned = False
        publish(job)
    elif found is not None and found.state is LossState.DIVERGED and not losses.has_warned:
        losses.has_warned = True
        text = f"the loss has not been finite since step {found.step}. The job continues. {_advice(job, found)}"
        job.log(DivergedEvent(text, level="warning", step=found.step))
        publish(job)
    elif found is not None and job.round.checkpoints.saved_step >= found.step:  # a GPU's loss may arrive that late
        publish(job)


def _function_of_round(job: JobState) -> int:
    return job.function_of(job.save_id(0))


def _after_bad_loss(function: int, report: LossReport, before: Divergence | None) -> Divergence:
    if before is not None:
        return Divergence(function, min(before.step, report.step), max(before.state, report.state))
    if report.earlier_step is not None:
        return Divergence(function, report.earlier_step, report.state)
    return Divergence(function, report.step, report.state)


def _after_finite_loss(job: JobState, report: LossReport, before: Divergence | None) -> Divergence | None:
    by_rank = job.training.losses.by_rank
    ended = by_rank.pop(report.rank, None)
    if before is None or not by_rank:
        return None
    if ended is None or any(other.step <= ended.step for other in by_rank.values()):
        return before
    # In a large job, some rank may have a bad batch in every step. That must not look like one long divergence.
    return replace(before, step=min(other.step for other in by_rank.values()))


def _known(job: JobState) -> dict[int, Divergence]:
    """Return the divergence of each resilient function that has one."""
    latest: dict[int, Divergence | None] = {}
    if job.training.record is not None:
        latest = {stored.function: stored for stored in job.training.record.divergences}
    latest |= job.training.losses.by_function
    return {function: found for function, found in latest.items() if found is not None}


def last_good(job: JobState, function: int, tier: Tier) -> CheckpointRecord | None:
    """Return the checkpoint that `tier` must keep because the loss of `function` is not finite, if any.

    The local tier has little room, so it keeps one only if that is better than the durable tier's.
    """
    found = _known(job).get(function)
    if found is None:
        return None
    own = [record for record in job.saves.records.values() if record.function == function]
    on_branch = [record for record in own if not job.training.abandons(record)]
    usable = [record for record in on_branch if record.durable_is_good]
    if tier is Tier.LOCAL:
        reachable = job.daemons.reachable()
        usable += [record for record in on_branch if record.local_is_good(reachable)]
    step = last_good_step((record.step for record in usable), found.step)
    best = max((record for record in usable if record.step == step), key=lambda record: record.age, default=None)
    if tier is Tier.LOCAL and best is not None and best.durable_is_good:
        return None
    return best


def may_have_ruined(job: JobState, record: CheckpointRecord) -> bool:
    """Whether an update may have ruined the weights of `record`, because no finite loss has followed it."""
    found = _known(job).get(record.function)
    return found is not None and found.state >= LossState.APPLIED and record.step + 1 >= found.step


def awaits_loss(job: JobState, save: SaveId) -> bool:
    """Whether this job has yet to learn from a finite loss that the weights of its checkpoint `save` are sound."""
    losses = job.training.losses
    function = job.function_of(save)
    if job.phase in ENDING or function < job.completed or save.attempt_id != job.attempt_id:
        return False
    if function not in losses.by_function or OptionalPart.RESUME_CHECK in job.parts.off:
        return False  # perdure sees no loss of this training
    return losses.round < save.round or losses.finite_step <= save.step


def publish(job: JobState) -> None:
    """Bring the training's record and the job's remark up to date."""
    training = job.training
    known = tuple(_known(job).values())
    if training.record is not None and training.record.divergences != known:
        training.revise(training.record, divergences=known)
        job.touch_all()
    update_remark(job)


def update_remark(job: JobState) -> None:
    training = job.training
    training.remarks.pop(Topic.DIVERGED, None)
    for found in _known(job).values():
        if _needs_remark(job, found):
            training.remarks[Topic.DIVERGED] = _describe(job, found)


def _needs_remark(job: JobState, found: Divergence) -> bool:
    if found.function not in job.training.losses.by_function and (job.round.resumed_step or 0) < found.step:
        return False  # this job has only loaded a checkpoint from before an earlier job's divergence
    if job.phase is JobPhase.ENDED:  # no further step will show whether the last updates were harmless
        return found.state >= LossState.APPLIED
    return found.state is LossState.DIVERGED


def _kept(job: JobState, found: Divergence) -> CheckpointRecord | None:
    """Return the checkpoint to name to the user. A later job may not reach the local tier."""
    durable = last_good(job, found.function, Tier.DURABLE)
    local = last_good(job, found.function, Tier.LOCAL)
    if job.phase is JobPhase.ENDED:
        return durable or local
    return local or durable


def _describe(job: JobState, found: Divergence) -> str:
    text = f"the loss has not been finite since step {found.step}"
    if kept := _kept(job, found):
        text += f", so the checkpoint of step {kept.step} is kept"
    return text


def _advice(job: JobState, found: Divergence) -> str:
    script = job.script
    is_megatrons = job.has_megatrons_writer
    is_out_of_reach = not is_megatrons and (script.framework_step >= found.step or not job.keeps_saves)
    if is_out_of_reach or script.own_saves_round >= 0 or found.function or "rollback" in job.command_limits.refusals:
        return f"To go back, stop it, remove the cause, and start it from a checkpoint before step {found.step}"
    # A good checkpoint that is still being written will take the place of the kept one.
    own = (record for record in job.saves.records.values() if job.is_of_round(record.save))
    steps = [record.step for record in own if record.durable.is_present and not record.durable.failures]
    if kept := _kept(job, found):
        steps.append(kept.step)
    step = last_good_step(steps, found.step)
    if step is not None and not is_megatrons:  # the ledger has only the standby and local checkpoints of such a job
        command = job.recommended(f"rollback {step}")
        kept_text = f"It keeps the checkpoint of step {step}"
        if step + 1 == found.step:
            kept_text += ", although that step's update may be the cause"
        return f"{kept_text}. To go back, remove the cause and run {command}"
    # The checkpoint may not be reported yet, or be too old for the controller to know it.
    listing = job.recommended("checkpoints")
    return f"If {listing} lists an earlier step, remove the cause and run {job.recommended('rollback STEP')}"
