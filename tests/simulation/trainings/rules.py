"""The eight rules that protect a user's work (docs/design.md), checked against what really happened.

The checks read the disks, the ranks and the controller's outputs, and never the state of the core.
"""

from __future__ import annotations

import re
from enum import Enum
from typing import TYPE_CHECKING

from perdure.controller.core.state.commands import Answer, Finished
from perdure.protocol.control.operator_request import Action, OperatorRequest
from perdure.protocol.exit_codes import ExitCode

from .disks import Checkpoint, Directory
from .trainer import TrueRound
from .training import Training

if TYPE_CHECKING:
    from .attempt import Attempt

UNCOUNTED_ROUNDS = 3
"""Allows for failed rounds that `num_in_job_restarts` does not count, such as the first loss of a node."""
QUARANTINED_LIMIT = 2
NOTICED_S = 0.1
"""The controller knows of a written shard or a lost node after this time."""


class Rule(Enum):
    OWN_TRAINING = "a job resumes only its own training"
    EVIDENCE = "a checkpoint is blamed only on evidence"
    ENDS = "every failing job ends"
    PLANNED = "a planned action loses no step"
    ROLLBACK = "a rollback happens once"
    STORED = "exit code 0 means that the work is stored"
    VERIFIED = "nothing is given up before its replacement is verified"
    NOTHING_BEHIND = "the newest state reaches save before any end"


class Violation(AssertionError):
    def __init__(self, rule: Rule, text: str) -> None:
        super().__init__(f"{rule.value}: {text}")
        self.rule = rule


def require(condition: object, rule: Rule, text: str) -> None:
    if not condition:
        raise Violation(rule, text)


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
    if best is None or round.step >= best.step:
        return
    text = f"round {round.index} resumes from step {round.step} instead of {best}"
    nodes = {agent.node for agent in attempt.agents}
    if training.directory is None and (attempt.rounds or not training.disks.is_complete_locally(best.save, nodes)):
        return  # a shard may be on a node that the job has lost
    require(attempt.rounds, Rule.OWN_TRAINING if wanted is None else Rule.ROLLBACK, text)
    require(_failures_after_restoring(attempt, best.step), Rule.EVIDENCE, text)


def _refused_standbys(attempt: Attempt) -> list[Checkpoint]:
    """Return the standby checkpoints that may be awaiting their deletion, because a failure has recurred."""
    if sum(bool(round.faults) for round in attempt.rounds) < 2:
        return []
    return [each for each in attempt.training.stored() if _is_doubtful_standby(attempt, each)]


def _check_lost_steps(attempt: Attempt, before: TrueRound, round: TrueRound) -> None:
    text = f"back from step {before.step} to step {round.step}"
    if before.is_abandoned:
        is_damaged = round.resume is not None and round.resume.save in attempt.operator.known_damage
        require(not is_damaged, Rule.VERIFIED, f"{text}, which is damaged")
    elif not before.has_failed:
        require(round.step >= before.step, Rule.PLANNED, text)
    elif _can_be_rescued(attempt, before):
        attempt.covers("required rescue")
        require(round.step >= before.step, Rule.VERIFIED, f"{text}, although a replica had the state")
    elif _has_safe_standby(attempt, before):
        attempt.covers("required standby")
        step = before.standby_step
        require(round.step >= step, Rule.VERIFIED, f"{text}, although host memory had step {step}")


def _has_safe_standby(attempt: Attempt, round: TrueRound) -> bool:
    """Whether a standby checkpoint has outlived a fault that casts no doubt on it, and all tiers could take it."""
    if not round.standby_step or not round.is_disturbed or round.faults or attempt.had_storage_fault:
        return False
    if attempt.unsteady_at >= round.began_at:
        return False  # a node may have taken its shards with it
    training = attempt.training
    later = [each for each in training.disks.checkpoints.values() if each.step >= round.standby_step]
    return training.directory is not None and all(checkpoint.is_intact for checkpoint in later)


def _can_be_rescued(attempt: Attempt, round: TrueRound) -> bool:
    """Whether a replica has outlived a fault that casts no doubt on its state, and a fast tier could take that."""
    if not attempt.has_replicas or round.faults or round.was_unreadable or attempt.slow_write_s is not None:
        return False
    if attempt.unsteady_at >= round.offered_at or not any(rank.alive or rank.is_retired for rank in round.survivors):
        return False
    if attempt.carries_writes and attempt.lost_at >= round.offered_at:
        return False  # the survivors have not waited for their staged shards
    training = attempt.training
    if not all(each.is_intact for each in training.disks.checkpoints.values() if each.step == round.step):
        return False
    if attempt.carries_writes and _has_staged_for_broken_tier(attempt, round):
        return False
    tiers = [[training.directory]] if training.directory else []
    if attempt.settings.non_persistent_local_ckpt_dir:
        tiers.append([training.disks.local[rank.agent.node] for rank in round.survivors])
    return any(all(not each.is_failing and each.capacity is None for each in tier) for tier in tiers)


def _has_staged_for_broken_tier(attempt: Attempt, round: TrueRound) -> bool:
    """Whether a dead rank may have staged its shard for a local tier that fails after the survivors have left."""
    disks = attempt.training.disks
    of_step = (each for each in disks.checkpoints.values() if (each.save.round, each.step) == (round.index, round.step))
    if not any(not each.is_rescue for each in of_step):
        return False
    nodes = round.nodes - {rank.agent.node for rank in round.survivors}
    return any(disks.local[node].is_failing or disks.local[node].capacity is not None for node in nodes)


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
    # The controller cannot distinguish the last failure from another with the same error in new processes.
    errors = {fault.error for fault in failures[-1].faults}
    renewed_faults = (fault for each in failures if not each.reuses_processes for fault in each.faults)
    faults = failures[-1].faults | {fault for fault in renewed_faults if fault.error in errors}
    if attempt.idle_rounds < attempt.settings.num_in_job_restarts // 2:  # the last restarts are not spent on retries
        is_cured = all(each.needs_reuse or (each.error and not each.is_repeatable) for each in faults)
        require(not is_cured, Rule.EVIDENCE, f"step {step} is blamed for {faults}")


def check_deletion(attempt: Attempt, directory: Directory, checkpoint: Checkpoint) -> None:
    """Check a deletion that is about to happen."""
    training = attempt.training
    if checkpoint.is_trial or _is_doubtful_standby(attempt, checkpoint):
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
    if checkpoint.is_old_format and any(_has_superseded(each, checkpoint) for each in attempt.others):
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


def _is_doubtful_standby(attempt: Attempt, checkpoint: Checkpoint) -> bool:
    """Whether the state may have caused the failure after which it was written, and it has replaced no checkpoint."""
    if not attempt.rounds or not attempt.training.owns(checkpoint):
        return False
    if checkpoint is attempt.rounds[-1].resume:
        return False
    failed = (round for round in attempt.rounds[-2:] if round.faults)  # its deletion may run in the next round
    is_standby = any(checkpoint.save.round == round.index and checkpoint.step in round.standbys for round in failed)
    directory = attempt.training.directory
    replaced = attempt.training.quarantined.intersection(directory.replaced if directory else ())
    has_replaced = any(save.step == checkpoint.step for save in replaced)
    return is_standby and not has_replaced


def _has_trained_on_from_fallback(attempt: Attempt, best: Checkpoint, end: Finished) -> bool:
    """Whether the reported step was saved after `best` had been quarantined, so that it is the newest checkpoint."""
    reported = (each for each in attempt.training.stored() if each.step == end.safe_step)
    return best.save in attempt.training.quarantined and any(each.written_at > best.written_at for each in reported)


def check_end(attempt: Attempt, end: Finished) -> None:
    """Check the job's exit code and the step that it reports as safe."""
    training, best = attempt.training, attempt.training.best()
    text = f"exit code {end.code} ({end.reason})"
    if training.directory is not None and best is not None:
        require(end.code != ExitCode.CHECKPOINTS_SPENT, Rule.EVIDENCE, f"{text}, although {best} is intact")
        if end.code == ExitCode.NO_PROGRESS and not _has_trained_on_from_fallback(attempt, best, end):
            require(end.safe_step >= best.step, Rule.EVIDENCE, f"step {end.safe_step} is reported instead of {best}")
        require(attempt.rounds or end.code != ExitCode.FAILED or training.has_syntax_error, Rule.ROLLBACK, text)
    if attempt.rounds and not attempt.rounds[-1].is_abandoned:
        _check_script_errors(attempt, end.code, text)
        _check_stored(attempt, end.code, text)
        _check_last_standby(attempt, text)
        _check_local_tier(attempt, end.code, text)


def _check_local_tier(attempt: Attempt, code: int, text: str) -> None:
    """Check that the remaining nodes hold no trusted checkpoint that is newer than all in `save`."""
    training = attempt.training
    directory = training.directory
    if directory is None or attempt.had_storage_fault or ExitCode.CONTROLLER_LOST <= code <= ExitCode.STATE_MISMATCH:
        return
    if attempt.is_stop_repeated:
        return
    if attempt.unsteady_at >= attempt.ending_at - NOTICED_S:
        return  # the copy is tried once, and a node may have failed during it
    nodes = attempt.last_nodes
    stored_step = max((checkpoint.step for checkpoint in training.stored()), default=-1)
    for save, checkpoint in training.disks.checkpoints.items():
        is_current = training.owns(checkpoint) and checkpoint.branch == training.branch and not checkpoint.is_trial
        is_trusted = checkpoint.is_intact and save not in training.quarantined
        was_reported = checkpoint.written_at < attempt.started_at + attempt.ending_at - NOTICED_S
        if not (is_current and is_trusted and was_reported) or _is_doubtful_standby(attempt, checkpoint):
            continue
        if _is_unidentifiable(attempt, checkpoint):
            continue
        if nodes and training.disks.is_complete_locally(save, nodes):
            require(save.step <= stored_step, Rule.NOTHING_BEHIND, f"{text}, and {save} is only on the local tier")


def _is_unidentifiable(attempt: Attempt, checkpoint: Checkpoint) -> bool:
    """Whether an earlier job has stored no identity and left nothing in `save`, so that it may be of any training."""
    if not checkpoint.is_old_format or attempt.is_old_release:
        return False
    return not any(each.is_old_format for each in attempt.training.stored())


def _check_last_standby(attempt: Attempt, text: str) -> None:
    """Check that a job which ends after a fault has stored its standby checkpoint for the next attempt."""
    last = attempt.rounds[-1]
    if _has_safe_standby(attempt, last):
        attempt.covers("required standby at the end")
        is_stored = any(checkpoint.step >= last.standby_step for checkpoint in attempt.training.stored())
        require(is_stored, Rule.VERIFIED, f"{text} without step {last.standby_step}, although host memory had it")


def _check_script_errors(attempt: Attempt, code: int, text: str) -> None:
    if attempt.stop_codes or code in (ExitCode.COMPLETED, ExitCode.NOT_STORED):
        return
    require(attempt.rounds[-1].has_failed, Rule.PLANNED, f"a healthy job ends with {text}")
    if code == ExitCode.REQUEUE and all(agent.alive or agent.left for agent in attempt.agents):
        errors = [{fault.error for fault in each.faults} for each in attempt.rounds[-2:] if not each.is_disturbed]
        require(errors != [{"KeyError"}] * 2, Rule.PLANNED, f"a bug is requeued: {text}")
        cannot_start = all(rank.stderr for agent in attempt.agents for rank in agent.ranks.values())
        require(not cannot_start, Rule.PLANNED, f"a syntax error is requeued: {text}")


def _check_stored(attempt: Attempt, code: int, text: str) -> None:
    training, last = attempt.training, attempt.rounds[-1]
    current = (each for each in training.stored() if each.branch == training.branch or each is last.resume)
    step, planned = last.step, attempt.controller.job.state.round
    if last.has_failed and planned.index > last.index:  # the job has fallen back, although no rank has entered yet
        step = planned.resumes_from.resume.step if planned.resumes_from else 0
    final = [each for each in current if each.step >= step]
    is_stored = step == 0 or any(each.is_intact for each in final)
    if code == ExitCode.COMPLETED:
        # Until a script has restored or saved a checkpoint, perdure must assume that it saves by other means.
        is_unknown = last.has_failed and last.resume is None and not attempt.has_written
        require(final or is_stored or is_unknown, Rule.STORED, f"{text}, and step {last.step} is not stored")
    elif code == ExitCode.REQUEUE and attempt.slow_write_s is not None:
        may_lose = last.has_failed or attempt.had_storage_fault or last.step == (last.resume and last.resume.step)
        require(final or is_stored or may_lose, Rule.PLANNED, f"{text}, and step {last.step} is not stored")
    elif code == ExitCode.NOT_STORED and not last.has_failed:
        require(not is_stored, Rule.STORED, f"{text}, although step {last.step} is stored")
        require(attempt.had_storage_fault, Rule.STORED, f"{text}, although the storage works")
        require(attempt.stop_codes != {ExitCode.REQUEUE}, Rule.STORED, f"{text} instead of a requeue")
