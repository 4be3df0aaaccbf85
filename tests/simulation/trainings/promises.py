"""Checks the stated risk, the copies to `save` and the warnings about lost work against what really happened."""

from __future__ import annotations

from collections import Counter
from math import inf
from typing import TYPE_CHECKING

from perdure.controller.core.phases import copying
from perdure.controller.core.state.commands import Log
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.history.risk import work_at_risk
from perdure.protocol.lost_work import LossReason

from ...exemptions import Exemption, is_exempt
from . import floors
from .disks import Checkpoint
from .trainer import STEP_S, TrueRound
from .verdicts import Rule, require

if TYPE_CHECKING:
    from .attempt import Attempt

COSTLY_WRITE_S = 1.0
"""A write of this duration takes as long as a whole `save_interval`."""
WATCH_S = 0.25
REACTION_S = 1.5
"""Within this time, the controller has received a report or an inventory, and a daemon its order."""


# ---- the stated risk ----------------------------------------------------------------------------------------------


def check_risk(attempt: Attempt) -> None:
    """Check after a step that `perdure status` states no less than the loss of a process or a node would cost now."""
    round, job = attempt.rounds[-1], attempt.controller.job.state
    if not attempt.controller.up or round.has_failed or round.is_abandoned or job.round.index != round.index:
        return
    stated = work_at_risk(job, STEP_S, round.step)
    if stated is None:
        return
    nodes = attempt.nodes()
    has_replicas = attempt.has_replicas and attempt.training.marks_updates
    process_step = max(_safe_step(attempt, nodes), round.standby_step)
    if stated.process.steps and round.step - process_step > stated.process.steps:  # this takes longer
        process_step = max(process_step, _staged_step(attempt))
    node_step = min(_safe_step(attempt, nodes - {node}) for node in round.nodes)
    for fault, figure, step, has_survivor in (
        ("process", stated.process.steps, process_step, round.size > 1),
        ("node", stated.node.steps, node_step, len(round.nodes) > 1),
    ):
        lost_steps = 0 if has_replicas and has_survivor else round.step - step
        text = f"a lost {fault} costs {lost_steps} steps after step {round.step}, but the status says: {stated.text}"
        if figure is None or figure >= lost_steps:
            continue
        # A rank keeps no standby checkpoint of a step that it saves, and cannot know that the tier will refuse that.
        refused = (each.step for each in attempt.training.disks.checkpoints.values() if each.was_refused)
        is_standby = fault == "process" and stated.process.resumes_from == "standby"
        unless = {Exemption.FURTHER_FAULT: is_standby and any(0 < round.step - step <= figure for step in refused)}
        require(False, Rule.RISK, text, unless=unless)


def _safe_step(attempt: Attempt, nodes: set[str]) -> int:
    """Return the newest step that `save` or `nodes` have, sound or not."""
    training, resume = attempt.training, attempt.rounds[-1].resume
    steps = [each.step for each in floors.complete_on(attempt, nodes)]
    before_rollback = (each for each in training.disks.checkpoints.values() if each.branch < training.branch)
    kept = (each for each in before_rollback if each.training == training.name and training.continues(each))
    steps += [each.step for each in kept if nodes and training.disks.is_complete_locally(each.save, nodes)]
    if resume is not None and nodes and training.disks.is_complete_locally(resume.save, nodes):
        steps.append(resume.step)
    if (directory := training.directory) is not None:
        written = (training.disks.checkpoints[save] for save in directory.shards)
        written = [each for each in written if len(directory.shards[each.save]) == each.world_size]
        steps += [each.step for each in (*training.stored(), *written) if training.continues(each) or each is resume]
    return max(steps, default=0)


def _staged_step(attempt: Attempt) -> int:
    """Return the newest step of which all ranks have left a shard with their writers, or have written it."""
    staged = Counter(save for save, _ in {shard for rank in attempt.trainers for shard in rank.held_shards()})
    whole = [
        save.step for save, count in staged.items() if count == attempt.training.disks.checkpoints[save].world_size
    ]
    return max(whole, default=0)


# ---- the copies ---------------------------------------------------------------------------------------------------


def check_copies(attempt: Attempt) -> None:
    """Check that a step which `save` lacks and would accept does not stay on the nodes while nothing copies it."""
    checkpoint = _uncopied(attempt)
    if checkpoint is None:
        attempt.idle_since = inf
        return
    attempt.idle_since = min(attempt.idle_since, attempt.clock.now)
    idle_s = attempt.clock.now - attempt.idle_since
    next_try_at = attempt.copy_failed_at + copying.FIRST_PAUSE_S * 2 ** (attempt.failed_copies - 1)
    unless = {
        Exemption.OUTAGE: attempt.clock.now < next_try_at + REACTION_S,
        Exemption.SUSPECT_STATE: attempt.controller.job.state.phase is JobPhase.ABORTING,  # a fault is being judged
        Exemption.SLOW_WRITE: attempt.controller.job.state.awaits_reconnection,  # an absent agent's rank may be writing
    }
    if is_exempt(unless):
        attempt.idle_since = inf
        return
    text = f"nothing has copied {checkpoint.save} for {idle_s:.1f} s"
    require(idle_s < REACTION_S, Rule.NO_IDLE_GAP, text)


def _uncopied(attempt: Attempt) -> Checkpoint | None:
    training, directory = attempt.training, attempt.training.directory
    if directory is None or not directory.works or not attempt.controller.up or attempt.is_storing:
        return None
    stored_step = max((each.step for each in training.stored() if training.continues(each)), default=0)
    if (resume := attempt.rounds[-1].resume) is not None and resume in training.stored():
        stored_step = max(stored_step, resume.step)
    own = (each for each in training.disks.checkpoints.values() if training.owns(each))
    due = [each.step for each in own if each.is_due and each.branch == training.branch and each.step > stored_step]
    if not due:
        return None
    held = floors.complete_on(attempt, attempt.nodes())
    trusted = (each for each in held if not any(floors.doubts(attempt, each).values()))
    return next((each for each in trusted if each.step >= min(due)), None)


# ---- the warnings -------------------------------------------------------------------------------------------------


def check_loss(attempt: Attempt, line: Log) -> None:
    """Check the figures of a warning, and that its reason has affected those very steps.

    `floors.py` checks that the job could not have kept any of them.
    """
    reason = LossReason(line.fields["reason"])
    attempt.covers(f"lost work: {reason}")
    rounds = [(each, round) for each in attempt.training.attempts for round in each.rounds]
    finished_step, resume_step = line.fields["finished_step"], line.fields["resume_step"]
    having = [index for index, (_, round) in enumerate(rounds) if round.step >= finished_step and round.has_stated_risk]
    require(having, Rule.VERIFIED, f"no round has finished that step: {line.text}")
    first = having[-1]
    if (resume := rounds[first][1].resume) is not None and resume.step > resume_step:
        # The loss includes steps of earlier rounds.
        first = max(index for index in range(first + 1) if _first_step(rounds[index][1]) <= resume_step or not index)
    checkpoints = attempt.training.disks.checkpoints.values()
    lost = [each for each in checkpoints if attempt.training.owns(each) and each.step >= resume_step]
    require(_has_cause(reason, rounds[first:], lost), Rule.VERIFIED, f"{reason}: {line.text}")


def _first_step(round: TrueRound) -> int:
    return round.resume.step if round.resume else 0


def _has_other_training_lost_node(first: Attempt) -> bool:
    """Whether a node has failed in another training's job after `first`. That empties the node's whole local tier."""
    others = (attempt for training in first.training.attempts[-1].others for attempt in training.attempts)
    return any(each.nodes_lost_since(0.0) for each in others if each.started_at > first.started_at)


def _has_cause(reason: LossReason, since: list[tuple[Attempt, TrueRound]], lost: list[Checkpoint]) -> bool:
    """Whether `reason` applies to the rounds `since` the first lost step, or to the checkpoints from there on."""
    attempts = {attempt for attempt, _ in since}
    has_script_fault = any(round.faults or round.was_unreadable for _, round in since)
    has_second_fault = sum(round.disturbances for _, round in since) > 1
    has_lost_node = any(attempt.nodes_lost_since(round.began_at) for attempt, round in since)
    has_lost_node = has_lost_node or _has_other_training_lost_node(since[0][0])
    has_lost_writer = any(each.save in attempt.died_with_writer for attempt in attempts for each in lost)
    was_refused = any(each.was_refused for each in lost)
    is_slow = any(attempt.slow_write_s is not None for attempt in attempts)
    match reason:
        case LossReason.SUSPECT_STATE:
            return has_script_fault
        case LossReason.DAMAGED_CHECKPOINT:
            return any(each.is_damaged for each in lost)
        case LossReason.FAILING_STORAGE:
            return was_refused
        case LossReason.NO_RESCUE:
            return has_second_fault or has_script_fault or was_refused or has_lost_writer
        case LossReason.SECOND_FAULT:
            return has_second_fault or has_script_fault or has_lost_writer
        case LossReason.LATE_CHECKPOINT:
            return is_slow or was_refused
        case LossReason.TOO_COSTLY:
            has_waited = any(
                each.write_s >= COSTLY_WRITE_S or "death in a hand-over" in each.covered for each in attempts
            )
            return is_slow or was_refused or has_waited
        case LossReason.ABRUPT_END:
            return has_lost_node or any(attempt.stop_codes for attempt in attempts)
        case LossReason.MISSING_CHECKPOINT:
            return has_lost_node or was_refused or has_lost_writer
        case LossReason.UNEXPLAINED:
            return False
