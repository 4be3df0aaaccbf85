"""`perdure rollback`: interrupts the ranks, and continues from an earlier checkpoint in the same allocation.

Rules:
1. The round continues until the checkpoint is known to be usable. One that is too old for the ledger is searched first.
2. The attempt continues with a new epoch, so the result is that of a requeue with `ckpt_step` (`saves/rollback.py`).
   But the rollback takes effect at once, because no setting would repeat it in the next attempt.
3. The steps since the newest checkpoint are not saved. Later checkpoints are abandoned, not deleted, and a rollback to
   one of them returns to its branch.
4. The steps after the checkpoint count as progress again.
"""

from msgspec.structs import replace

from ....protocol.checkpoints import SaveId
from ....protocol.log_events.checkpoints import RollbackEvent
from ....protocol.training import Rollback, new_epoch
from ..saves import carried, retention, rollback
from ..state import wording
from ..state.job_state import JobState
from ..state.operator import PendingRequest
from ..state.phase import ENDING, IN_THE_FUNCTION, JobPhase, Timer
from ..state.saves import CheckpointRecord, Suspicions, age_of
from . import reconfiguring


def advance(job: JobState, pending: PendingRequest) -> bool:
    """Take the rollback's next step, if any. Return whether something has changed."""
    step, is_late = pending.request.step, job.now >= pending.until
    if pending.begins is not None:
        return _follow_round(job, pending, pending.begins)
    if why := _refusal(job, step):
        return job.conclude(pending, why)
    if (
        Timer.ATTACH in job.timers
        or job.phase is JobPhase.ABORTING
        or (job.phase in IN_THE_FUNCTION and _has_failed(job))
    ):
        return is_late and job.conclude(pending, f"the job was recovering for {pending.limit_s:g} s; try again")
    usable = _usable(job)
    if not (same_step := [each for each in usable if each.step == step]):
        return _search(job, pending, usable)
    base = max(same_step, key=lambda each: (not job.training.abandons(each), each.age)).save
    if _is_unloadable(job, base):
        why = "that checkpoint has other load options or another layout, or the framework has written a later one"
        fix = "stop the job, and start it with the framework's own option for the checkpoint"
        return job.conclude(pending, f"the trainer would not resume from step {step}, because {why}: {fix}")
    if job.phase in IN_THE_FUNCTION:
        job.stop.planned = ", ".join(filter(None, (job.stop.planned, pending.title)))
        reconfiguring.leave_round(job)
    _roll_back(job, pending, base)
    return True


def _is_unloadable(job: JobState, save: SaveId) -> bool:
    limits = job.command_limits
    is_newer = save.epoch == job.epoch and save.round >= limits.round
    return not is_newer and any(first <= save.step <= last for first, last in limits.unloadable)


def _has_failed(job: JobState) -> bool:
    return bool(job.round.faults.findings)


def _refusal(job: JobState, step: int) -> str:
    script = job.script
    if not job.round.seats:
        return f"the job has not begun: try again, or start it with --ckpt-step {step}"
    if why := reconfiguring.why_no_round(job) or job.command_limits.refusals.get("rollback"):
        return why
    if job.round.is_plain or script.own_saves_round >= 0 or script.framework_step > step:
        fix = "stop the job, and start it with the script's own option for the checkpoint"
        return f"the trainer resumes from checkpoints that it writes by itself: {fix}"
    if job.training.record is None:
        return "the job has no checkpoint directory, so there is nothing to roll back to"
    if job.completed:
        return "only the script's first resilient function can be rolled back, and that has completed"
    return ""


def _usable(job: JobState) -> list[CheckpointRecord]:
    reachable, records = job.depots.reachable(), job.saves.records.values()
    return [each for each in records if not each.function and (each.durable_is_good or each.local_is_good(reachable))]


def _search(job: JobState, pending: PendingRequest, usable: list[CheckpointRecord]) -> bool:
    state, step = job.operator, pending.request.step
    if not pending.question and job.settings.save is not None:
        if state.search is None:
            state.questions = pending.question = state.questions + 1
            state.search = pending.question, step
            job.touch_all()
        if job.now < pending.until:
            return False
    if state.search == (pending.question, step):
        late = f"no agent has scanned {job.settings.save} within {pending.limit_s:g} s (save_timeout)"
        return job.now >= pending.until and job.conclude(pending, late)
    steps = sorted({each.step for each in usable})[-wording.LIST_LIMIT :]
    others = f"the newest are {wording.listing(steps)}" if steps else "the job has none"
    return job.conclude(pending, f"no usable checkpoint of step {step}; {others}; see {job.recommended('checkpoints')}")


def _roll_back(job: JobState, pending: PendingRequest, base: SaveId) -> None:
    training, saves, settings, round = job.training, job.saves, job.settings, job.round.index + 1
    assert training.record is not None
    carried.give_up_all(job, "")
    training.first_epoch, training.first_round = training.first_epoch or job.epoch, round
    job.epoch = new_epoch(training.record.id, int(job.began_wall + job.now - job.began), job.epoch)
    made = Rollback(base.step, base.epoch, job.epoch, launched_with=(settings.ckpt_step, settings.rollback_id))
    record = replace(training.record, epochs=(*training.record.epochs, job.epoch), revision=0, pending=made)
    training.record = rollback.take_effect(record)
    training.rollbacks, training.is_rollback_done = training.record.rollbacks, True
    for each in saves.records.values():
        each.ours, each.age = False, age_of(each.save, ours=False)
    retention.drop_unfinished(job)
    saves.suspicions, saves.doubted = Suspicions(), False
    saves.furthest_offer = saves.forgotten_commit = saves.unlisted_local = -1, -1
    job.outcomes.clear()
    job.budget.go_back(base.step, round)
    job.retries.go_back()
    pending.begins = SaveId(base.step, job.epoch, round)
    pending.wait(job.now, settings.barrier_timeout + settings.startup_timeout)
    job.log(RollbackEvent(f"{pending.title}: abandoning all steps after step {base.step}", step=base.step))
    job.touch_all()


def _follow_round(job: JobState, pending: PendingRequest, first: SaveId) -> bool:
    round, done = job.round, f"the steps after {first.step} are abandoned"
    if round.index >= first.round and round.times.entered is not None:
        plan = round.resumes_from
        text = f"{done}, and round {round.index} {plan.text if plan else 'starts without a checkpoint'}"
        is_met = plan is not None and plan.resume.step == first.step
        return job.conclude(pending, text=text) if is_met else job.conclude(pending, f"{text} instead")
    if job.phase in ENDING:
        return job.conclude(pending, f"{done}, but the job is ending; a later job resumes from step {first.step}")
    late = f"{done}, but no round has begun within {pending.limit_s:g} s; see {job.recommended('status')}"
    return job.now >= pending.until and job.conclude(pending, late)
