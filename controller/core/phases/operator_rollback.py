"""`perdure rollback`: interrupts the ranks, and continues from an earlier checkpoint in the same allocation.

Rules:
1. Nothing is given up before the checkpoint is verified. The round continues while the checkpoint is searched, if it is
   too old for the ledger, and while the ranks read its bytes.
2. The attempt continues with a new ID, so the result is that of a requeue with `ckpt_step`
   (`saves/resume/rollback.py`). The rollback takes effect when the ranks have finished a step, because only that proves
   that the trainer can use the checkpoint. It is undone if the checkpoint is lost before that, may have caused a
   failure, or if that step is late.
3. The present step is saved first, as by `perdure checkpoint --keep`, if the job can do that. The rollback is refused
   if that write fails. Later checkpoints are abandoned, not deleted, and a rollback to one returns to its branch.
4. The steps after the checkpoint count as progress again.
5. Earlier requests and planned restarts finish first.
6. The next round begins only when all ranks have left the abandoned one, or have been killed after `barrier_timeout`.
7. The command succeeds once a later attempt would follow the rollback: the home shows its record and marks. Later
   attempts may reach neither a former directory nor the local tier, so a rollback to a checkpoint there takes effect
   only once a new checkpoint is stored.
8. If Megatron writes the durable checkpoints, the ledger lacks them. The ranks then find the checkpoint by its step, as
   a `RollbackOrder` tells them, and record the rollback in Megatron's directory once it has taken effect. The
   training's record, if there is one, abandons the standby and local checkpoints.
9. The ranges of `--skip` are part of the pending rollback, so they take effect and are undone with it.
"""

from msgspec.structs import replace

from ....protocol.checkpoints import Resume, SaveId
from ....protocol.control.rank_orders import StepQuestion
from ....protocol.faults import ExpiredTimeout
from ....protocol.log_events.checkpoints import RollbackEvent
from ....protocol.skips import SkipRange
from ....protocol.training import Rollback, new_attempt_id
from ..policies.moves import plans
from ..policies.nodes import move_conditions
from ..policies.results import skips
from ..saves import retention
from ..saves.after_fault import carried_writes
from ..saves.resume import rollback
from ..saves.trust import quarantine
from ..state import failed_step, wording
from ..state.blame import RootCause
from ..state.job_state import JobState
from ..state.operator import PendingRequest, RequestPhase
from ..state.phase import ENDING, IN_THE_FUNCTION, JobPhase, Timer
from ..state.roster import is_inside
from ..state.saves import CheckpointRecord, Suspicions, age_of
from ..state.script_errors import cannot_restore
from ..state.training import FrameworkRollback
from . import planned_restart, planning, requested_steps

SLOWEST_READ = 10_000_000
"""The bytes per second and rank that the deadlines allow for, beside their timeouts. All ranks share the storage."""
SLOWEST_SKIP_S = 10.0
"""The seconds that the deadline allows for each skipped step, whose batch the ranks still read."""
SLOWDOWN = 2.0
"""The deadline allows for a set-up and a first step that take this many times as long as the longest so far."""


def advance(job: JobState, pending: PendingRequest) -> bool:
    """Take the rollback's next step, if any. Return whether something has changed."""
    match pending.phase:
        case RequestPhase.QUEUED if not pending.is_applied:
            return _leave_queue(job, pending)
        case RequestPhase.RESTARTING:
            return _follow_round(job, pending)
        case RequestPhase.RECORDING:
            return _confirm_record(job, pending)
        case _:  # the ranks verify the checkpoint, or save one before or after the rollback
            return requested_steps.advance(job, pending)


def _leave_queue(job: JobState, pending: PendingRequest) -> bool:
    """Refuse a queued rollback, search for its checkpoint, have that verified, save the present step, or go back."""
    step = pending.request.step
    if why := _refusal(job, step) or skips.range_refusal(job, pending.request):
        return job.conclude(pending, why)
    if obstacle := _obstacle(job, pending):
        if job.now < pending.until:
            return False
        return job.conclude(pending, f"{obstacle} has not finished within {pending.limit_s:g} s; try again")
    if job.saves.moves.home:
        fix = f"run {job.recommended('checkpoint')} first, or change save back"
        return job.conclude(pending, f"{job.settings.save} has no checkpoint yet, and cannot record a rollback: {fix}")
    record = None
    if not job.has_megatrons_writer:
        usable = rollback.usable_checkpoints(job)
        same_step = [record for record in usable if record.step == step]
        if not same_step:
            return _search(job, pending, usable)
        # Several branches may have this step. Prefer the current branch, and then the newest checkpoint.
        record = max(same_step, key=lambda record: (not job.training.abandons(record), record.age))
        if _is_unloadable(job, record.save):
            why = "that checkpoint has other load options or another layout, or the framework has written a later one"
            fix = "stop the job, and start it with the framework's own option for the checkpoint"
            return job.conclude(pending, f"the trainer would not resume from step {step}, because {why}: {fix}")
    if pending.verified != _base_id(step, record):
        return _have_verified(job, pending, record)
    if _must_save_first(job, pending):
        pending.save_attempts += 1
        requested_steps.ask(job, pending)
        return True
    job.stop.planned = pending.title
    planned_restart.leave_round(job)
    _roll_back(job, pending, record)
    return True


def _base_id(step: int, base: CheckpointRecord | None) -> SaveId:
    """Identify the rollback's checkpoint. Here and below, `base` is None for one that the framework has written."""
    return SaveId(step, 0, 0) if base is None else base.save


def _must_save_first(job: JobState, pending: PendingRequest) -> bool:
    if pending.present_step is not None or pending.save_attempts >= requested_steps.SAVE_ATTEMPTS:
        return False
    if job.script.phase.is_finished and job.script.phase.round == job.round.index:
        return False  # the ranks have left their loop, and come to no further step
    return not move_conditions.checkpoint_refusal(job, keeps=True)


def _obstacle(job: JobState, pending: PendingRequest) -> str:
    """Return what the rollback must wait for, or an empty string."""
    has_entered = job.phase in IN_THE_FUNCTION and job.round.times.entered is not None
    if job.awaits_reconnection or not has_entered or job.round.faults.reports:
        return "the job's recovery"
    if any(save.step == pending.request.step for save in job.saves.commits):  # it may replace the base
        return f"the commit of step {pending.request.step}"
    if (oldest := job.operator.pending[0]) is not pending:
        return oldest.title
    # The ranks answer one question at a time. This request is the oldest, so the question is a later one's.
    if job.round.orders.question is not None:
        return "a later command"
    return job.stop.planned


def _have_verified(job: JobState, pending: PendingRequest, base: CheckpointRecord | None) -> bool:
    if base is None:
        checkpoint = Resume(_base_id(pending.request.step, base), job.round.size, durable=True)
        pending.spares_base = True
    else:
        directory = job.former_directory(base.save) or job.settings.save or ""
        local = base.local_is_good(job.daemons.reachable())
        checkpoint = Resume(base.save, base.world_size, durable=base.durable_is_good, local=local, directory=directory)
    requested_steps.put_question(job, StepQuestion(0, verifies=checkpoint, is_frameworks=base is None))
    pending.move_to(RequestPhase.CHECKING)
    pending.wait(job.now, _read_limit_s(job, base))
    return True


def _read_limit_s(job: JobState, base: CheckpointRecord | None) -> float:
    """Return how long the ranks may take to read the checkpoint."""
    if base is None:
        rank_bytes = job.script.framework_nbytes // job.round.size
    else:
        rank_bytes = max(base.durable.nbytes, base.local.nbytes) // min(job.round.size, base.world_size)
    return job.settings.save_timeout + rank_bytes // SLOWEST_READ


def _is_unloadable(job: JobState, save: SaveId) -> bool:
    """Whether the trainer has ruled out the step of `save`. That says nothing about checkpoints saved since."""
    limits = job.command_limits
    is_newer = save.attempt_id == job.attempt_id and save.round >= limits.round
    return not is_newer and any(first <= save.step <= last for first, last in limits.unloadable)


def _refusal(job: JobState, step: int) -> str:
    script = job.script
    if not job.round.assignments:
        return f"the job has not begun: try again, or start it with --ckpt-step {step}"
    if why := plans.why_no_round(job) or job.command_limits.refusals.get("rollback"):
        return why
    fix = "stop the job, and start it with the script's own option for the checkpoint"
    if job.round.is_unmodified_script or script.own_saves_round >= 0:
        return f"the trainer resumes from checkpoints that it writes by itself: {fix}"
    if script.framework_step > step and not job.has_megatrons_writer:
        return f"the framework would load its own checkpoint of step {script.framework_step}, not step {step}: {fix}"
    if job.training.record is None and not job.has_megatrons_writer:
        return "the job has no checkpoint directory, so there is nothing to roll back to"
    if job.completed:
        return "only the script's first resilient function can be rolled back, and that has completed"
    return ""


def _is_scanning(job: JobState, pending: PendingRequest) -> bool:
    """Order a scan of the durable tier unless the request has one, and return whether its result is outstanding."""
    operator = job.operator
    if pending.scan is None and job.settings.save is not None:
        operator.questions += 1
        pending.scan = operator.questions
        operator.search = (pending.scan, pending.request.step)
        job.touch_all()
    return operator.search is not None


def _search(job: JobState, pending: PendingRequest, usable: list[CheckpointRecord]) -> bool:
    wanted = pending.request.step
    if _is_scanning(job, pending):
        if job.now < pending.until:
            return False
        return job.conclude(
            pending, f"no agent has scanned {job.settings.save} within {pending.limit_s:g} s (save_timeout)"
        )
    nearest = sorted({record.step for record in usable}, key=lambda step: (abs(step - wanted), step))
    others = "the job has none"
    if nearest:
        others = f"the nearest are {wording.listing(sorted(nearest[: wording.LIST_LIMIT]))}"
    if left := job.saves.moves.left:
        others += f"; older ones in {wording.listing(left)} are not searched, and must be copied from there"
    command = job.recommended("checkpoints")
    return job.conclude(pending, f"no usable checkpoint of step {wanted}; {others}; see {command}")


def _roll_back(job: JobState, pending: PendingRequest, base: CheckpointRecord | None) -> None:
    step = pending.request.step
    training = job.training
    next_round = job.round.index + 1
    carried_writes.give_up_all(job, "")
    read_s = _read_limit_s(job, base)
    training.before_rollback = (training.record and training.record.pending, training.rollbacks, job.saves.suspicions)
    training.first_round = next_round
    ranges = _ranges_of_branch(job, step, base)
    if base is None:
        _leave_frameworks_branch(job, step)
    else:
        pending.needs_checkpoint = not base.durable_is_good or bool(job.former_directory(base.save))
        training.framework_rollback = None
        _renew_attempt_id(job, step, base.save.attempt_id, is_frameworks=False)
    skips.add_to_rollback(job, pending.request, ranges)
    _forget_abandoned_steps(job, step)
    job.budget.go_back(step, next_round)
    job.retries.go_back()
    pending.first_save = SaveId(step, job.attempt_id, next_round)
    pending.move_to(RequestPhase.RESTARTING)
    skip_s = SLOWEST_SKIP_S * (failed_step.next_step(job, step) - step - 1)
    start_s = job.settings.barrier_timeout + job.settings.startup_timeout
    known_s = training.longest_first_step_s + (training.record.longest_setup_s if training.record else 0.0)
    pending.wait(job.now, start_s + read_s + skip_s + SLOWDOWN * known_s)
    job.log(RollbackEvent(f"{pending.title}: abandoning all steps after step {step}", step=step))
    job.touch_all()


def _ranges_of_branch(job: JobState, step: int, base: CheckpointRecord | None) -> tuple[SkipRange, ...]:
    record = job.training.record
    ranges = None
    if record is not None and base is not None:
        ranges = record.ranges_of_abandoned(step, base.save.attempt_id)
    elif record is not None and step > job.script.framework_step:  # only the ranks see the marks of lower steps
        ranges = record.ranges_of_abandoned(step, None)
    return job.training.skip_ranges() if ranges is None else ranges


def _leave_frameworks_branch(job: JobState, step: int) -> None:
    training = job.training
    script = job.script
    training.framework_rollback = FrameworkRollback(
        step, training.first_round, script.framework_step, replaces=training.unrecorded_rollback
    )
    script.framework_function = 0
    script.framework_step = step
    if training.record is None:  # the job has no checkpoints of perdure
        return
    # No standby or local checkpoint stays, because even a lower step may be on another branch than the base.
    tracked = [record for record in job.saves.records.values() if not record.is_untracked and record.step < step]
    base_attempt_id = max((record.save.attempt_id for record in tracked if not training.abandons(record)), default=0)
    _renew_attempt_id(job, step, base_attempt_id, is_frameworks=True)


def _renew_attempt_id(job: JobState, step: int, base_attempt_id: int, *, is_frameworks: bool) -> None:
    """Continue the attempt with a new ID, and add the pending rollback to the training's record."""
    training = job.training
    assert training.record is not None, "`_refusal` rejects a rollback of a job without a training record"
    training.first_attempt_id = training.first_attempt_id or job.attempt_id
    job.attempt_id = new_attempt_id(training.record.id, int(job.began_wall + job.now - job.began), job.attempt_id)
    launched_with = (job.settings.ckpt_step, job.settings.rollback_id)
    made = Rollback(step, base_attempt_id, job.attempt_id, launched_with=launched_with, is_frameworks=is_frameworks)
    training.record = replace(
        training.record, attempt_ids=(*training.record.attempt_ids, job.attempt_id), revision=0, pending=made
    )
    training.rollbacks = training.record.with_rollback_in_effect().rollbacks
    training.is_rollback_done = True


def _forget_abandoned_steps(job: JobState, base_step: int) -> None:
    """Treat all checkpoints as those of an earlier job, and forget what the job has learned from them."""
    saves = job.saves
    for record in saves.records.values():
        record.ours = False
        record.age = age_of(record.save, ours=False)
    retention.drop_unfinished(job)
    saves.suspicions = Suspicions()
    saves.doubted = False
    saves.furthest_offer = saves.forgotten_commit = saves.unlisted_local = (-1, -1)
    job.outcomes.clear()
    for tally in saves.tallies.values():
        tally.abandon(base_step)


def _follow_round(job: JobState, pending: PendingRequest) -> bool:
    """Wait until the ranks have finished a step from the rollback's checkpoint."""
    round = job.round
    first = pending.first_save
    has_begun = round.index >= first.round and round.times.entered is not None
    # Ranks answer this question only after a step. A question ends with its round, so each new round is asked again.
    if has_begun and job.phase in IN_THE_FUNCTION and round.orders.question is None:
        requested_steps.put_question(job, StepQuestion(0, after_step=first.step))
    has_trained = round.index >= first.round and _has_trained(job)
    if not has_trained and job.phase is not JobPhase.ENDED and job.now < pending.until:
        return False
    round.orders.question = None
    job.touch_all()
    if has_trained:
        _take_effect(job, pending)
        return True
    if job.phase in ENDING:
        why = f"the job has ended before it has finished a step after step {first.step}"
        return job.conclude(pending, f"{why}, so nothing is abandoned; to go back without a job, pass --save")
    if round.index >= first.round and job.phase in IN_THE_FUNCTION:
        job.stop.planned = pending.title
        job.training.first_round = round.index + 1
        planned_restart.leave_round(job)
    why = f"the ranks have finished no step within {pending.limit_s:g} s (barrier_timeout and startup_timeout)"
    return rollback.undo(job, pending, why)


def _has_trained(job: JobState) -> bool:
    """Whether the ranks have finished a step since the rollback, or have completed the training function."""
    if job.completed or any(record.ours and record.was_saved for record in job.saves.records.values()):
        return True
    frameworks = job.training.framework_rollback
    if frameworks is not None and frameworks.is_recorded:  # the ranks have saved a step
        return True
    question = job.round.orders.question
    if question is None or job.phase not in IN_THE_FUNCTION or job.round.faults.reports:
        return False
    return not job.roster.has_any(requested_steps.owes_an_answer, question.number)


def _take_effect(job: JobState, pending: PendingRequest) -> None:
    round = job.round
    record = job.training.record
    done = f"the steps after {pending.request.step} are abandoned"
    plan = round.resumes_from
    if job.training.framework_rollback is not None:  # its ranks fail unless they can resume from that step
        resumed = f"resumes from step {pending.request.step}"
    elif plan is not None and plan.resume.step >= pending.request.step:
        resumed = plan.text
    else:
        job.conclude(pending, f"{done}, but round {round.index} has not resumed from that step")
        return
    present = "the step that the job had reached could not be saved"
    if pending.present_step is not None:
        present = f"step {pending.present_step} is saved, and exempt from most_recent_k"
    skipped = skips.announce_ranges(job, pending.request)
    pending.note_applied(f"{done}, and round {round.index} {resumed}{skipped}; {present}")
    if pending.needs_checkpoint:
        pending.move_to(RequestPhase.QUEUED)
    else:
        if record is not None:
            unrecorded = job.training.unrecorded_rollback
            unmarked_until = None if unrecorded is None else unrecorded.former_step
            job.training.revise(record.with_rollback_in_effect(), unmarked_until=unmarked_until)
        pending.move_to(RequestPhase.RECORDING)
    pending.wait(job.now, job.settings.save_timeout)


def undo_if_to_blame(job: JobState, blame: RootCause) -> bool:
    """Undo a tentative rollback if its checkpoint may have caused the round's failure. Return whether it is undone."""
    pending = job.operator.tentative_rollback
    cause = blame.cause.fault
    if pending is None or _has_trained(job):
        return False
    if job.training.framework_rollback is None:
        is_suspect = quarantine.is_suspect(job, cause)
    else:  # the job does not see when the framework begins to read
        is_suspect = cause.entered and quarantine.may_come_from_state(cause)
    if not is_suspect and not cannot_restore(cause):
        return False
    failure = wording.root_cause(blame)
    return rollback.undo(job, pending, f"the round that resumed from step {pending.request.step} has failed: {failure}")


def _confirm_record(job: JobState, pending: PendingRequest) -> bool:
    """Conclude the rollback once the home shows it, so that any later job would follow it."""
    has_ended = job.phase is JobPhase.ENDED
    awaits_ranks = job.training.unrecorded_rollback is not None
    is_only_frameworks = job.training.framework_rollback is not None and job.settings.save is None
    is_stored = is_only_frameworks or job.training.stored_attempt_id == job.attempt_id
    if (awaits_ranks or not is_stored) and job.now < pending.until and not has_ended:
        return False
    has_committed = any(record.ours and record.durable_is_good for record in job.saves.records.values())
    if not awaits_ranks and (is_stored or has_committed):
        return job.conclude(pending, text=pending.changes)
    if has_ended:
        why = "the job has ended meanwhile"
    elif awaits_ranks:
        why = f"the ranks have not recorded that in the framework's directory within {pending.limit_s:g} s"
    else:
        why = f"{job.settings.save} has not stored the rollback within {pending.limit_s:g} s (save_timeout)"
    risk = "Until a checkpoint is committed, a requeue may undo it"
    return job.conclude(pending, f"{pending.changes}, but {why}. {risk}")


def await_ranks(job: JobState) -> bool:
    """Kill the ranks that have not left an abandoned round within `barrier_timeout`. Return whether any was killed."""
    if not planning.has_abandoned_ranks(job):
        job.disarm(Timer.BARRIER)
        return False
    limit_s = job.settings.barrier_timeout
    if not job.has_waited(Timer.BARRIER, limit_s):
        return False
    for record in filter(is_inside, job.roster.slots()):
        why = f"did not leave the training code within {limit_s:g} s (barrier_timeout)"
        record.condemn(why, makes_room=True, timeout=ExpiredTimeout("barrier_timeout"))
        record.await_generation(record.state.generation + 1)
        job.touch(record.agent)
    job.arm(Timer.RESPAWN, job.settings.startup_timeout)
    return True
