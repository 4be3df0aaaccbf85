"""Carries out the requests that need all ranks to act at the same step: a checkpoint, other intervals, another `save`.

Rules:
1. The ranks agree on the step as `protocol/control/rank_orders.py` describes, for one request at a time. If a rank does
   not answer, the question is withdrawn and nothing has changed.
2. A new directory is checked first, while the ranks train on. The agreed step is then saved there.
3. A request for a checkpoint outlasts a fault: the next round is asked again.
4. The wait for the checkpoint ends after `save_timeout`, unless it is being written, which has its own deadlines.
"""

from msgspec.structs import replace

from ....protocol.checkpoints import SaveId, Tier
from ....protocol.config.changeable import AT_ONE_STEP, INTERVALS
from ....protocol.config.knobs import Value
from ....protocol.control.operator_request import Action
from ....protocol.control.rank_orders import StepAnswer, StepOrder, StepQuestion
from ....protocol.settings import SAVE
from ..agents import configuration
from ..policies.moves.plans import why_over
from ..policies.nodes import move_conditions
from ..policies.requests import directory_move, operator_settings
from ..saves import retention
from ..saves.tracking import outcomes, progress
from ..state import wording
from ..state.job_state import JobState
from ..state.operator import PendingRequest, RequestPhase
from ..state.phase import ENDING, IN_THE_FUNCTION, JobPhase
from ..state.roster import SlotRecord
from ..state.storage import RoundAndStep

ANSWER_S = 30.0
"""How long ranks wait for one that does not answer."""
CHECK_S = 120.0
"""How long the check of a new directory may take."""
SAVE_ATTEMPTS = 2
"""How often a rollback tries to save the present step, if faults prevent that. They may be why the job goes back."""


def change_at_once(job: JobState, pending: PendingRequest) -> bool:
    """Change settings that need no agreement between running ranks. Return whether that applies to the request."""
    values = pending.request.values
    if SAVE in values or (job.phase in IN_THE_FUNCTION and any(name in AT_ONE_STEP for name in values)):
        return False
    job.conclude(pending, text=_change(job, pending))
    return True


def advance(job: JobState, pending: PendingRequest) -> bool:
    """Take the request's next step, if any. Return whether something has changed."""
    match pending.phase:
        case RequestPhase.CHECKING | RequestPhase.AGREEING:
            return _collect_answers(job, pending)
        case RequestPhase.SAVING:
            return _follow_checkpoint(job, pending)
        case _:
            return _leave_queue(job, pending)


def _leave_queue(job: JobState, pending: PendingRequest) -> bool:
    """Refuse a queued request, carry it out at once, or put its question to the ranks."""
    if job.phase in ENDING:
        return _fail(job, pending, why_over(job))
    if why := _refusal(job, pending):
        return _fail(job, pending, why)
    # Settings may change during a stop too, which may wait for space on the disk.
    if pending.request.action is Action.SET and change_at_once(job, pending):
        return True
    if why := why_over(job):
        if SAVE in pending.request.values:
            why += f"; if the disk is full, free some space, for example with {job.recommended('set most_recent_k=1')}"
        return _fail(job, pending, why)
    is_training = job.phase is JobPhase.RUNNING and job.round.times.entered is not None
    # The ranks answer one question at a time.
    if is_training and job.round.orders.question is None:
        ask(job, pending)
        return True
    if job.now >= pending.until:
        return _fail(job, pending, f"no round has run for {pending.limit_s:g} s (save_timeout); try again")
    return False


def _refusal(job: JobState, pending: PendingRequest) -> str:
    if pending.is_automatic and (why := move_conditions.why_no_save(job)):
        return why
    if pending.request.action is not Action.SET:
        return move_conditions.checkpoint_refusal(job, keeps=pending.keeps)
    if pending.is_applied:
        return ""
    return operator_settings.refusal(job, pending.request.values)


# ---- agreeing on the step -------------------------------------------------------------------------------------


def ask(job: JobState, pending: PendingRequest) -> None:
    """Ask the ranks to check the request's new directory if that is still to do, or else for their steps."""
    directory = pending.request.values.get(SAVE)
    if isinstance(directory, str) and directory and not pending.real_path:
        sizes = (record.durable.nbytes for record in reversed(job.saves.records.values()) if record.durable_is_good)
        put_question(job, StepQuestion(0, directory, next(sizes, 0), directory_move.is_own(job, directory)))
        pending.move_to(RequestPhase.CHECKING)
        pending.wait(job.now, CHECK_S)
    else:
        put_question(job, StepQuestion(0))
        pending.move_to(RequestPhase.AGREEING)
        pending.wait(job.now, ANSWER_S)


def put_question(job: JobState, question: StepQuestion) -> None:
    """Send `question` to the ranks, with the next number."""
    job.operator.questions += 1
    job.round.orders.question = replace(question, number=job.operator.questions)
    job.touch_all()


def owes_an_answer(record: SlotRecord, number: int) -> bool:
    return record.rank is not None and (record.state.answer is None or record.state.answer.number != number)


def _collect_answers(job: JobState, pending: PendingRequest) -> bool:
    """Close the request's question once all ranks have answered, its time is up, or the round is over."""
    question = job.round.orders.question
    if question is None:  # the round that was asked has been replaced
        pending.move_to(RequestPhase.QUEUED)
        return True
    is_running = job.phase in IN_THE_FUNCTION
    if is_running and job.now < pending.until and job.roster.has_any(owes_an_answer, question.number):
        return False
    job.round.orders.question = None
    job.touch_all()
    if not is_running:
        _requeue(job, pending)
        return True

    answers: dict[int, StepAnswer] = {}
    for rank, record in job.round.assignments.items():
        answer = record.state.answer
        if answer is not None and answer.number == question.number:
            answers[rank] = answer
    if len(answers) < job.round.size:
        return _fail_for_silence(job, pending, question, job.round.assignments.keys() - answers.keys())
    if pending.phase is RequestPhase.CHECKING:
        return _take_check(job, pending, question, answers)
    return _order(job, pending, question, list(answers.values()))


def _requeue(job: JobState, pending: PendingRequest) -> None:
    pending.move_to(RequestPhase.QUEUED)
    pending.wait(job.now, job.settings.save_timeout)


def _fail_for_silence(job: JobState, pending: PendingRequest, question: StepQuestion, silent: set[int]) -> bool:
    text = f"{wording.ranks(silent)} did not answer"
    if question.directory:
        text += f" about {question.directory}"
    if question.verifies is not None:
        text += f" about step {question.verifies.step}"
    text += f" within {pending.limit_s:g} s"
    if not pending.is_applied:
        text += ", so nothing has changed"
    return _fail(job, pending, f"{text}; see {job.recommended('stacks')}")


def _take_check(job: JobState, pending: PendingRequest, question: StepQuestion, answers: dict[int, StepAnswer]) -> bool:
    """Refuse a new directory or a rollback's checkpoint that the ranks have checked, or queue the request again."""
    directory = question.directory
    for rank, answer in answers.items():
        if answer.objection:
            where = f"rank {rank} on {job.round.assignments[rank].node}"
            if question.verifies is not None:
                why = f"{where} cannot read step {question.verifies.step}: {answer.objection}; nothing has changed"
                return job.conclude(pending, f"{why}; choose another step from {job.recommended('checkpoints')}")
            return job.conclude(pending, f"{where} cannot save to {directory}: {answer.objection}")
    if question.verifies is not None:
        pending.verified = question.verifies.save
        _requeue(job, pending)
        return True
    real_path = answers[0].real_path
    moves = job.saves.moves
    # The ledger and the daemons cannot take back a directory that the training has left, even under another name.
    if directory in moves.left or any(f"{real_path}/".startswith(f"{left}/") for left in moves.left_paths):
        return job.conclude(
            pending, f"the training has left {directory}, or one of its parents: choose a new directory"
        )
    pending.real_path = real_path
    _requeue(job, pending)
    return True


def _order(job: JobState, pending: PendingRequest, question: StepQuestion, answers: list[StepAnswer]) -> bool:
    """Order the ranks to act at the step after the furthest one that they have reported."""
    request = pending.request
    is_set = request.action is Action.SET
    ignores_due = any(answer.ignores_due for answer in answers)
    # Check again, because the job may have changed while the ranks answered.
    if why := _refusal(job, pending):
        return _fail(job, pending, why)
    if ignores_due and pending.saves_present:
        pending.save_attempts = SAVE_ATTEMPTS
        _requeue(job, pending)
        return True
    if ignores_due and (not is_set or request.values.keys() & INTERVALS):
        fix = "a hand-written loop must ask after every step; see docs/resilient.md#hand-written-loops"
        return _fail(job, pending, f"the training has not asked whether a checkpoint is due: {fix}")

    first = job.save_id(max(answer.step for answer in answers) + 1)
    pending.wait(job.now, job.settings.save_timeout)
    # A request that is asked again after a fault has changed its settings already, and needs only the checkpoint.
    values: dict[str, Value] = {}
    if not pending.is_applied:
        values = {name: value for name, value in request.values.items() if name in AT_ONE_STEP}
    if SAVE in values:
        directory_move.begin(job, first, pending.real_path)
    if values:
        pending.note_applied(_change(job, pending))
    saves = not is_set or SAVE in request.values
    job.round.orders.order = StepOrder(question.number, first.step, saves, values, keeps=pending.keeps)
    if not saves:
        return job.conclude(pending, text=f"{pending.changes}, from step {first.step} on")
    if ignores_due:
        later = "the trainer decides when to save, and later attempts inherit save once a checkpoint is committed there"
        return job.conclude(pending, text=f"{pending.changes}; {later}")
    pending.first_save = first
    pending.move_to(RequestPhase.SAVING)
    return True


def _change(job: JobState, pending: PendingRequest) -> str:
    text = operator_settings.apply(job, pending.request.values)
    configuration.note_edits(job, pending.request.values)
    if "most_recent_k" in pending.request.values:  # a full disk takes no further checkpoint that would prompt this
        dropped = len(job.saves.durable_prunes)
        retention.drop_superseded(job, Tier.DURABLE)
        steps = sorted(save.step for save in list(job.saves.durable_prunes)[dropped:])
        if steps:
            text += f", which deletes the checkpoints of these steps: {wording.listing(steps)}"
    return text


# ---- waiting for the checkpoint -------------------------------------------------------------------------------


def _follow_checkpoint(job: JobState, pending: PendingRequest) -> bool:
    """Conclude a request whose checkpoint is stored or has failed, or queue it again if its round is over."""
    first = pending.first_save
    known = outcomes.of(job, first)
    stored = _stored_step(job, first)
    if stored is not None and _conclude_stored(
        job, pending, pending.kept or SaveId(stored, first.attempt_id, first.round)
    ):
        return True
    is_over = first.round != job.round.index
    failed = _step_from(first, known.failed)
    is_committing = any(save.round == first.round and save.step >= first.step for save in job.saves.commits)
    # A later step may fulfil the request, and after a fault the next round is asked again.
    may_still_succeed = stored is not None or is_over or is_committing or job.round.faults.reports
    if failed is not None and not may_still_succeed:
        return _fail(job, pending, f"the checkpoint of step {failed} has failed: {known.why}")
    if job.phase is JobPhase.RELEASED and pending.is_applied and _last_step(job) < first.step:
        return _fail(job, pending, f"the training has completed before step {first.step}")
    if job.phase is JobPhase.ENDED:
        return _fail(job, pending, "the job has ended before the checkpoint was stored")
    if not is_over and job.now < pending.until:
        return False
    if _is_being_saved(job, first):
        pending.until = max(pending.until, job.now + ANSWER_S)
        return False
    if is_over:
        pending.kept = None
        _requeue(job, pending)
        return True
    why = "the ranks have not reached it, and will save it when they do"
    if _step_from(first, known.skipped) is not None:
        why = "the disk was busy"
    return _fail(job, pending, f"step {first.step} was not stored within {pending.limit_s:g} s (save_timeout): {why}")


def _step_from(first: SaveId, checkpoint: RoundAndStep) -> int | None:
    """Return the step of `checkpoint` if that is `first` or a later one of the same round."""
    round, step = checkpoint
    if round == first.round and step >= first.step:
        return step
    return None


def _stored_step(job: JobState, first: SaveId) -> int | None:
    """Return the step of a stored checkpoint that is `first` or a later one of the same round."""
    stored = _step_from(first, outcomes.of(job, first).stored)
    if stored is None or not job.command_limits.saves_itself:
        return stored
    if first.step <= job.script.framework_step <= stored:  # a local checkpoint may precede the framework's
        return job.script.framework_step
    return None


def _last_step(job: JobState) -> int:
    return max(outcomes.current(job).begun[1], job.round.highest_step())


def _is_being_saved(job: JobState, first: SaveId) -> bool:
    saves = [*job.saves.commits, *job.saves.carried_saves]
    if first.round == job.round.index:
        saves += job.round.checkpoints.awaited
        saves += (SaveId(step, first.attempt_id, first.round) for step in progress.steps(job))
    return any(save.round == first.round and save.step >= first.step for save in saves)


def _conclude_stored(job: JobState, pending: PendingRequest, save: SaveId) -> bool:
    """Conclude a request whose checkpoint `save` is stored. Return False if `--keep` or a move is still pending."""
    record = job.saves.records.get(save)
    request = pending.request
    if SAVE in request.values and job.saves.moves.home:
        return False
    if pending.keeps and job.has_megatrons_writer:
        if pending.kept is None:
            why = (
                f"the framework has saved step {save.step} instead of the requested one, and has not marked it as kept"
            )
            return _fail(job, pending, f"{why}; try again")
    elif pending.keeps and record is None:
        if _is_being_saved(job, save):
            return False
        fix = "so --keep has no effect on it: copy the checkpoint"
        return job.conclude(pending, f"the framework has saved step {save.step}, {fix}")
    elif pending.keeps and not (record and record.is_kept and record.durable_is_good):
        return False
    if pending.saves_present:
        pending.present_step = save.step
        pending.kept = None
        _requeue(job, pending)
        return True
    return job.conclude(pending, text=_describe_stored(job, pending, save))


def _describe_stored(job: JobState, pending: PendingRequest, save: SaveId) -> str:
    if save not in job.saves.records:
        text = f"the framework has saved step {save.step}"
    elif job.settings.save is None:
        text = f"step {save.step} is saved on the local tier only, because the job has no save"
    else:
        text = f"step {save.step} is committed in {job.former_directory(save) or job.settings.save}"
    if pending.is_applied:
        text = f"{pending.changes}; {text}"
    if SAVE in pending.request.values:
        text += ". Pass the new --save to jobs that you submit later"
    if pending.request.keeps:
        text += ", and is exempt from most_recent_k"
    return text


def _fail(job: JobState, pending: PendingRequest, why: str) -> bool:
    if pending.is_applied and pending.request.action is Action.ROLLBACK:
        why = f"{pending.changes}, but {why}. Until a checkpoint is committed, a requeue would undo the rollback"
    elif pending.saves_present and pending.phase is RequestPhase.SAVING:
        option = "the script's own option for step" if job.has_megatrons_writer else "--ckpt-step"
        fix = f"to go back without it, stop the job, and start it with {option} {pending.request.step}"
        why = f"the job has not gone back, because it cannot save the present step first: {why}; {fix}"
    elif pending.is_applied and (home := job.saves.moves.home):
        why = f"{pending.changes}, but {why}. Until a checkpoint is committed there, a requeue would resume from {home}"
    return job.conclude(pending, why)
