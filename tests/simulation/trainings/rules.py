"""The eight rules that protect a user's work (ARCHITECTURE.md), checked against what really happened.

The checks read the disks, the ranks and the controller's outputs, and never the state of the core.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from perdure.controller.core.state.commands import Answer, Finished
from perdure.protocol.control.operator_request import Action, OperatorRequest
from perdure.protocol.exit_codes import ExitCode

from ...exemptions import Exemption, is_exempt
from . import floors
from .disks import FAILING, Checkpoint, Directory
from .trainer import TrueRound
from .training import ScriptFault, Training
from .verdicts import Rule, require

if TYPE_CHECKING:
    from .attempt import Attempt

UNCOUNTED_ROUNDS = 3
"""Allows for failed rounds that `num_in_job_restarts` does not count, such as the first loss of a node."""
QUARANTINED_LIMIT = 2


def check_bounds(attempt: Attempt) -> None:
    """Check that neither failures without a new highest step nor quarantined checkpoints accumulate."""
    training, settings = attempt.training, attempt.settings
    rounds, attempts = attempt.idle_rounds, training.idle_attempts
    require(rounds <= settings.num_in_job_restarts + UNCOUNTED_ROUNDS, Rule.ENDS, f"{rounds} restarts without progress")
    require(attempts <= settings.num_job_retries_on_failure + 1, Rule.ENDS, f"{attempts} requeues without progress")
    if training.directory is not None and len(training.directory.replaced) > QUARANTINED_LIMIT:
        kept = set(training.directory.replaced) & training.quarantined
        require(len(kept) <= QUARANTINED_LIMIT, Rule.ENDS, f"{len(kept)} quarantined directories")


def check_trials(attempt: Attempt) -> None:
    """Check that no step below the resumed one has been committed, where it would supersede the training's."""
    if attempt.searches:
        trials = [checkpoint for checkpoint in attempt.training.stored() if checkpoint.is_trial]
        require(not trials, Rule.ROLLBACK, f"a lower step is committed: {trials}")


def check_resume(attempt: Attempt, round: TrueRound) -> None:
    """Check the checkpoint from which a new round resumes."""
    training, resume = attempt.training, round.resume
    best = training.best(without=_refused_standbys(attempt))
    require(resume is None or training.owns(resume), Rule.OWN_TRAINING, f"{training.name} resumes from {resume}")
    require(resume is None or not resume.is_trial, Rule.ROLLBACK, f"resumes from the lower step of {resume}")
    if attempt.rounds:
        _check_lost_steps(attempt, attempt.rounds[-1], round)
    wanted = attempt.settings.ckpt_step if training.rolled_back_to is None else training.rolled_back_to
    if wanted is not None and resume is not None and resume.branch < training.branch:
        require(resume.step <= wanted, Rule.ROLLBACK, f"resumes from the abandoned {resume}")
    text = f"round {round.index} resumes from step {round.step}"
    if best is not None and training.directory is not None and round.step < best.step:
        require(attempt.rounds, Rule.OWN_TRAINING if wanted is None else Rule.ROLLBACK, f"{text} instead of {best}")
        unless = {Exemption.SUSPECT_STATE: _failures_after_restoring(attempt, best.step)}
        require(False, Rule.EVIDENCE, f"{text} instead of {best}", unless=unless)
    for floor in floors.on_nodes(attempt, attempt.nodes(), Rule.VERIFIED):
        require(round.step >= floor.step, floor.rule, f"{text}, although {floor.holder}", unless=floor.unless)


def _refused_standbys(attempt: Attempt) -> list[Checkpoint]:
    """Return the standby checkpoints that may be awaiting their deletion, because a failure has recurred."""
    is_recurring = sum(bool(round.faults) for round in attempt.rounds) > 1
    doubtful = [each for each in attempt.training.stored() if floors.is_doubtful(attempt, each)]
    return [each for each in doubtful if is_exempt({Exemption.SUSPECT_STATE: is_recurring})]


def _check_lost_steps(attempt: Attempt, before: TrueRound, round: TrueRound) -> None:
    text = f"back from step {before.step} to step {round.step}"
    if before.is_abandoned:
        is_damaged = round.resume is not None and round.resume.save in attempt.operator.known_damage
        require(not is_damaged, Rule.VERIFIED, f"{text}, which is damaged")
        return
    for floor in floors.in_memory(attempt, before):
        require(round.step >= floor.step, floor.rule, f"{text}, although {floor.holder}", unless=floor.unless)


def check_answer(attempt: Attempt, request: OperatorRequest, answer: Answer) -> None:
    """Check that a command which reports success has had its effect."""
    training = attempt.training
    if answer.refusal or request.action is Action.SET:
        return
    if request.action is Action.ROLLBACK:
        resumed = [round.resume.step for round in attempt.rounds if round.resume and round.branch == training.branch]
        require(request.step in resumed, Rule.ROLLBACK, f"no round has resumed as reported: {answer.text}")
    if committed := re.search(r"step (\d+) is committed", answer.text):
        steps = [checkpoint.step for checkpoint in training.stored()]
        require(max(steps, default=-1) >= int(committed[1]), Rule.STORED, f"{answer.text}, but only {steps} are")


def _failures_after_restoring(attempt: Attempt, step: int) -> list[TrueRound]:
    restored = (each for each in attempt.rounds if each.was_restored and each.resume and each.resume.step == step)
    return [each for each in restored if each.faults or each.was_unreadable]


def check_quarantine(attempt: Attempt, step: int) -> None:
    """Check that a checkpoint is quarantined only if it is unreadable, or after a retry and new processes."""
    failures = _failures_after_restoring(attempt, step)
    require(failures, Rule.EVIDENCE, f"step {step} is quarantined, and no round has failed after restoring it")
    if any(each.was_unreadable for each in failures):
        return
    require(len(failures) > 1, Rule.EVIDENCE, f"step {step} is quarantined without a retry")
    is_renewed = not all(each.reuses_processes for each in failures)
    require(is_renewed, Rule.EVIDENCE, f"step {step} is quarantined before new processes have tried it")
    last_faults = failures[-1].faults
    errors = {fault.error for fault in last_faults}
    renewed_faults = (fault for each in failures if not each.reuses_processes for fault in each.faults)
    unless = {
        Exemption.SAME_ERROR: any(fault.error in errors and not _is_curable(fault) for fault in renewed_faults),
        Exemption.LAST_RESTARTS: attempt.idle_rounds >= attempt.settings.num_in_job_restarts // 2,
    }
    is_cured = all(map(_is_curable, last_faults))
    require(not is_cured, Rule.EVIDENCE, f"step {step} is blamed for {last_faults}", unless=unless)


def _is_curable(fault: ScriptFault) -> bool:
    return fault.needs_reuse or bool(fault.error and not fault.is_repeatable)


def check_deletion(attempt: Attempt, directory: Directory, checkpoint: Checkpoint) -> None:
    """Check a deletion that is about to happen."""
    training = attempt.training
    if checkpoint.is_trial or is_exempt({Exemption.SUSPECT_STATE: floors.is_doubtful(attempt, checkpoint)}):
        return
    if attempt.searches and attempt.rounds and not attempt.over:
        round = attempt.rounds[-1]
        is_awaited = checkpoint is round.resume and not round.was_restored and not round.has_failed
        is_needed = training.directory is None or checkpoint.save in directory.committed.values()
        require(not (is_awaited and is_needed), Rule.ROLLBACK, f"{checkpoint} is deleted before it is restored")
    if directory is training.directory and checkpoint is training.best():
        bases = [round.resume for round in attempt.rounds if round.branch == training.branch]  # also of a rollback
        current = (each for each in training.stored() if each.branch == training.branch or each in bases)
        has_later = any(each.step > checkpoint.step for each in current)
        require(has_later, Rule.EVIDENCE, f"the best checkpoint is deleted: {checkpoint}")
    is_adopted = checkpoint.is_old_format and training.owns(checkpoint)
    if directory is training.directory or checkpoint.training == training.name or is_adopted:
        return
    is_superseded = checkpoint.is_old_format and any(_has_superseded(each, checkpoint) for each in attempt.others)
    if is_exempt({Exemption.NO_IDENTITY: is_superseded}):
        return  # without an identity, a copy of `save` adopts the original's local checkpoints
    owner = next(each for each in attempt.others if each.name == checkpoint.training)
    require(owner.has_ended, Rule.OWN_TRAINING, f"{checkpoint} is evicted, and its training has not ended")
    if checkpoint.branch == owner.branch and checkpoint.is_intact and owner.disks.is_complete_locally(checkpoint.save):
        has_copy = owner.directory is not None and any(each.step >= checkpoint.step for each in owner.stored())
        require(has_copy, Rule.OWN_TRAINING, f"{checkpoint} is evicted, and is the only copy")


def _has_superseded(training: Training, checkpoint: Checkpoint) -> bool:
    """Whether `training` has inherited the checkpoint, and has ended with that step or a later one in `save`."""
    if checkpoint.save not in training.inherited or not training.has_ended:
        return False
    return any(each.step >= checkpoint.step for each in training.stored())


def check_end(attempt: Attempt, end: Finished) -> None:
    """Check the job's exit code and the step that it reports as safe."""
    training, best = attempt.training, attempt.training.best()
    text = f"exit code {end.code} ({end.reason})"
    if training.directory is not None and best is not None:
        require(end.code != ExitCode.CHECKPOINTS_SPENT, Rule.EVIDENCE, f"{text}, although {best} is intact")
        if end.code == ExitCode.NO_PROGRESS:
            wrong_step = f"step {end.safe_step} is reported instead of {best}"
            require(end.safe_step >= best.step, Rule.EVIDENCE, wrong_step)
        require(attempt.rounds or end.code != ExitCode.FAILED or training.has_syntax_error, Rule.ROLLBACK, text)
    if attempt.rounds and not attempt.rounds[-1].is_abandoned:
        _check_script_errors(attempt, end.code, text)
        _check_exit_code(attempt, end.code, text)
        _check_nothing_is_left(attempt, text)


def _stored(attempt: Attempt) -> list[Checkpoint]:
    """Return the checkpoints of the present branch in `save`. Without one, those on the job's nodes count."""
    training, last = attempt.training, attempt.rounds[-1]
    stored = [each for each in training.stored() if training.continues(each) or each is last.resume]
    if training.directory is None:
        return [each for each in stored if training.disks.is_complete_locally(each.save, attempt.nodes())]
    return stored


def _check_nothing_is_left(attempt: Attempt, text: str) -> None:
    """Check that neither the ranks nor the remaining nodes have held a trusted step that is newer than all stored."""
    stored_step = max((checkpoint.step for checkpoint in _stored(attempt)), default=0)
    last = attempt.rounds[-1]
    held = [(floor, True) for floor in floors.on_nodes(attempt, attempt.nodes(), Rule.NOTHING_BEHIND)]
    if last.step > (last.resume.step if last.resume else 0):  # otherwise only the disks count
        held += [(floor, False) for floor in floors.in_memory(attempt, last)]
    for floor, is_on_disk in held:
        deadlines = _deadlines(attempt, is_on_disk=is_on_disk)
        unless = floor.unless | {exemption: holds for exemption, holds in deadlines.items() if holds}
        detail = f"{text} with step {stored_step} instead of {floor.step}, although {floor.holder}"
        require(stored_step >= floor.step, floor.rule, detail, unless=unless)


def _deadlines(attempt: Attempt, *, is_on_disk: bool) -> floors.Conditions:
    """Return what may have ended the job before it could store a step. is_on_disk: a daemon could copy it."""
    is_stop_overdue = attempt.dismissed_at >= attempt.first_stop_at + attempt.settings.preempt_time / 2
    return {
        Exemption.REPEATED_STOP: attempt.is_stop_repeated,
        Exemption.OUTAGE: _has_ended_in_outage(attempt, is_stop_overdue=is_stop_overdue, is_on_disk=is_on_disk),
        Exemption.SLOW_WRITE: is_stop_overdue and attempt.was_storing_at_dismissal,
    }


def _has_ended_in_outage(attempt: Attempt, *, is_stop_overdue: bool, is_on_disk: bool) -> bool:
    """Whether `save` was still broken when the job gave up, or has refused the last try that was possible."""
    training, last = attempt.training, attempt.rounds[-1]
    directory = training.directory
    if directory is None:  # a local write is tried once
        refused = (each for each in training.disks.checkpoints.values() if each.was_refused)
        return any(training.owns(each) and each.step >= last.step for each in refused)
    if not directory.works_since(attempt.started_at + attempt.dismissed_at):
        return True
    if directory.refusal == FAILING:  # no retry cures that error
        refused_at = attempt.copy_failed_at if is_on_disk else directory.refused_at - attempt.started_at
        return refused_at >= max(last.stepped_at, last.began_at)
    return is_stop_overdue and directory.refused_at > attempt.started_at + attempt.first_stop_at


def _check_script_errors(attempt: Attempt, code: int, text: str) -> None:
    if attempt.stop_codes or code in (ExitCode.COMPLETED, ExitCode.NOT_STORED):
        return
    require(attempt.rounds[-1].has_failed, Rule.PLANNED, f"a healthy job ends with {text}")
    if code == ExitCode.REQUEUE and all(agent.alive or agent.left for agent in attempt.agents):
        errors = [{fault.error for fault in each.faults} for each in attempt.rounds[-2:] if not each.is_disturbed]
        require(errors != [{"KeyError"}] * 2, Rule.PLANNED, f"a bug is requeued: {text}")
        cannot_start = all(rank.stderr for agent in attempt.agents for rank in agent.ranks.values())
        require(not cannot_start, Rule.PLANNED, f"a syntax error is requeued: {text}")


def _check_exit_code(attempt: Attempt, code: int, text: str) -> None:
    """Check that code 0 means that the last step is stored, and code 99 that it is not."""
    last = attempt.rounds[-1]
    step, planned = last.step, attempt.controller.job.state.round
    if last.has_failed and planned.index > last.index:  # the job has fallen back, although no rank has entered yet
        step = planned.resumes_from.resume.step if planned.resumes_from else 0
    final = [each for each in _stored(attempt) if each.step >= step]
    if code == ExitCode.COMPLETED:
        unless = {Exemption.OWN_SAVES: last.has_failed and last.resume is None and not attempt.has_written}
        require(final or step == 0, Rule.STORED, f"{text}, and step {last.step} is not stored", unless=unless)
    elif code == ExitCode.NOT_STORED:
        for each in (each for each in final if each.step >= last.step):
            unless = floors.doubts(attempt, each)
            require(False, Rule.STORED, f"{text}, although step {last.step} is stored", unless=unless)
        is_preempted = attempt.stop_codes == {ExitCode.REQUEUE}
        require(not is_preempted or last.has_failed, Rule.STORED, f"{text} instead of a requeue")
