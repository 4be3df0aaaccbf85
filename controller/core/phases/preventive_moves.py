"""Moves ranks off a node that may fail soon, in a planned restart that loses no step.

Rules:
1. Ranks move for a broken GPU that one of them uses. With `preventive_moves=all`, they also move for a lesser finding.
2. `policies/nodes/move_conditions.py` has the conditions. While one fails, the ranks stay, the log says why, and the
   job saves a checkpoint once, unless the state may be wrong.
3. A move never goes to a slot that an earlier one has left. If a fault has brought ranks back there, only a broken GPU
   moves them again.
4. A move uses no restart budget, and `policies/nodes/move_outcome.py` keeps the world's size.
5. A rank fails at once if it has stalled after a fatal error of its GPU. So does one whose GPU has an uncorrectable
   memory error, if a hot spare can take over.
6. If ranks train on after such an error, the attempt keeps its newest durable checkpoint, and its verdict says so.
"""

from ....protocol.control.operator_request import Action, OperatorRequest
from ....protocol.log_events.faults import NotMovedEvent
from ....protocol.remarks import Topic
from ....protocol.reports.node_health import LESSER, Damage, HealthFinding, HealthUpdate, Problem
from ..agents import intake
from ..policies.nodes import early_findings, move_conditions, node_health
from ..policies.nodes.move_conditions import MOVES_LIMIT, Findings
from ..state.job_state import JobState
from ..state.operator import PendingRequest
from ..state.phase import JobPhase, Timer
from ..state.preventive_moves import PlannedMove
from ..state.roster import SlotRecord
from . import planned_restart, requested_steps

REVIEW_S = 5.0
"""While ranks stay on such a node, the conditions are checked at this interval. A hot spare may become ready."""


def on_update(job: JobState, update: HealthUpdate) -> None:
    """Record an agent's findings, and the fault of each rank that cannot go on."""
    agent = job.roster.agents.get(update.agent)
    if agent is None or agent.lost:
        return
    early_findings.record(job, agent, update.findings)
    if update.round == job.round.index and _may_interrupt(job):
        for record in agent.slots.values():
            finding = job.preventive.by_slot.get(record)
            if record.rank is None or finding is None or finding.problem is not Problem.BROKEN_GPU:
                continue
            if record.index in update.stalled or _fails_for_memory(job, record, finding):
                _fail(job, record, finding, step=update.step, stale_s=update.stalled.get(record.index, 0.0))

    excluded = {record.index for record in agent.slots.values() if record.defect is not None}
    for finding in update.findings:
        if finding.index not in excluded:
            early_findings.log_once(job, agent, finding)


def is_needed(job: JobState) -> bool:
    """Whether `review` may have anything to do."""
    state = job.preventive
    return bool(state.by_slot or state.drained) or not state.reviewed


def review(job: JobState) -> bool:
    """Move the ranks that should leave their nodes, or explain why they stay. Runs in every phase of the job."""
    state = job.preventive
    is_due = job.is_due(Timer.MOVE)
    if job.phase is not JobPhase.RUNNING or job.round.faults.reports:
        return False
    circumstances = job.round.index, job.incarnation, job.settings.preventive_moves, _is_loop_known(job)
    if circumstances == state.reviewed and not is_due:
        return False
    state.reviewed = circumstances
    findings = _reasons_to_leave(job)
    _update_remark(job, findings)
    if not findings:
        job.disarm(Timer.MOVE)
        return False
    job.arm(Timer.MOVE, REVIEW_S)
    if not _is_training(job) or job.stop.holds or job.awaits_reconnection:
        return False
    for record, finding in findings.items():
        if _may_interrupt(job) and _fails_for_memory(job, record, finding):
            _fail(job, record, finding, step=record.state.step, stale_s=0.0)
            return True
    if move_conditions.has_memory_error(job):
        _keep_earlier_checkpoint(job)
    return _move_or_stay(job, findings)


def _reasons_to_leave(job: JobState) -> dict[SlotRecord, HealthFinding]:
    state = job.preventive
    includes_minor = job.settings.preventive_moves == "all"
    reasons: dict[SlotRecord, HealthFinding] = {}
    for record, finding in state.findings(job.roster).items():
        counts_as_minor = includes_minor and finding.problem in LESSER and record not in state.left
        if record.rank is not None and (finding.problem is Problem.BROKEN_GPU or counts_as_minor):
            reasons[record] = finding
    return reasons


def _broken(findings: Findings) -> dict[SlotRecord, HealthFinding]:
    return {record: finding for record, finding in findings.items() if finding.problem is Problem.BROKEN_GPU}


def _update_remark(job: JobState, findings: Findings) -> None:
    remarks = job.training.remarks
    remarks.pop(Topic.FAILING_GPU, None)
    if broken := _broken(findings):
        remarks[Topic.FAILING_GPU] = f"the job uses a failing GPU on {early_findings.describe(broken)}"


def _keep_earlier_checkpoint(job: JobState) -> None:
    """Keep the checkpoints that follow a memory error from displacing the last one before it."""
    remarks = job.training.remarks
    if Topic.MEMORY_ERROR in remarks:
        return
    text = "the training has continued after an uncorrectable memory error, so its weights may be wrong"
    good = (record for record in job.saves.records.values() if record.durable_is_good)
    on_branch = (record for record in good if not job.training.abandons(record))
    newest = max(on_branch, key=lambda record: record.age, default=None)
    if newest is not None:
        job.preventive.before_memory_error = newest.save
        text += f", and the checkpoint of step {newest.step} is kept"
    remarks[Topic.MEMORY_ERROR] = text


def _is_training(job: JobState) -> bool:
    phase = job.script.phase
    has_finished = phase.round == job.round.index and phase.is_after_loop
    return job.phase is JobPhase.RUNNING and job.round.times.entered is not None and not has_finished


def _is_loop_known(job: JobState) -> bool:
    """Whether the round's first steps have shown that the trainer saves checkpoints, and who writes them."""
    return job.risk.of_round(job.round.index).protection is not None


# ---- a rank that fails at once --------------------------------------------------------------------------------


def _may_interrupt(job: JobState) -> bool:
    return _is_training(job) and not job.settings.observe_only and not job.debuggers.suspends_timeouts


def _fails_for_memory(job: JobState, record: SlotRecord, finding: HealthFinding) -> bool:
    if finding.damage is not Damage.MEMORY or move_conditions.why_no_restart(job) is not None:
        return False
    limit = job.settings.max_rank_faults
    if limit is not None and job.budget.rank_faults >= limit:
        return False
    return bool(move_conditions.replaceable(job, {record: finding}))


def _fail(job: JobState, record: SlotRecord, finding: HealthFinding, *, step: int, stale_s: float) -> None:
    intake.blame_device(job, record, finding.text, step=step, stale_s=stale_s)
    node_health.exclude(job, [record], finding)


# ---- moving or staying ----------------------------------------------------------------------------------------


def _move_or_stay(job: JobState, findings: Findings) -> bool:
    is_settled = job.round.is_unmodified_script or _is_loop_known(job)
    if not is_settled or job.operator.tentative_rollback is not None:
        return False
    if why := move_conditions.why_no_restart(job):
        return _stay(job, findings, why)
    leaving = move_conditions.replaceable(job, findings)
    if not leaving:
        return _stay(job, findings, "no healthy hot spare can take them")
    why = (
        move_conditions.why_no_save(job)
        or requested_steps.checkpoint_refusal(job, keeps=False)
        or move_conditions.why_inexact(job)
        or move_conditions.why_too_soon(job)
    )
    if why:
        return _stay(job, findings, why)
    if refusal := _plan_move(job, leaving):
        return _stay(job, findings, refusal)
    return True


def _plan_move(job: JobState, findings: dict[SlotRecord, HealthFinding]) -> str:
    """Plan the restart. Return an empty string, or why it is refused."""
    nodes = early_findings.nodes_of(findings)
    why = f"a preventive move from {early_findings.name_nodes(nodes)}"
    if refusal := planned_restart.plan_restart(job, why, findings):
        return refusal
    tentative = job.stop.tentative
    assert tentative is not None, "no other restart was planned, and the script is not unmodified"
    job.stop.move = PlannedMove(why, findings, list(tentative.slow))
    state = job.preventive
    state.planned_at = [*state.planned_at, job.now - job.began][-MOVES_LIMIT:]
    return ""


def _stay(job: JobState, findings: Findings, why: str) -> bool:
    """Log once why the ranks stay, and save a checkpoint if that is safe. Return whether one is requested."""
    state = job.preventive
    news = {record: finding for record, finding in findings.items() if record not in state.explained}
    if not news:
        return False
    state.explained.update(news)
    text = f"{early_findings.describe(news)}; the ranks stay, because {why}"
    saves = bool(_broken(news)) and _perdure_saves(job) and move_conditions.why_no_save(job) is None
    if saves:
        text += "; saving a checkpoint"
    if remark := job.training.remarks.get(Topic.MEMORY_ERROR):
        text += f"; {remark}"
    job.log(NotMovedEvent(text, level="warning", nodes=early_findings.nodes_of(news)))
    if not saves or any(pending.is_automatic for pending in job.operator.pending):
        return False
    request = OperatorRequest(name="", action=Action.CHECKPOINT, who="")
    pending = PendingRequest(request, "the checkpoint for a failing GPU", is_automatic=True)
    pending.wait(job.now, job.settings.save_timeout)
    job.operator.pending.append(pending)
    return True


def _perdure_saves(job: JobState) -> bool:
    """Whether perdure writes the job's checkpoints, and not a framework or the script."""
    if job.command_limits.saves_itself or job.script.own_saves_round >= job.budget.first_round:
        return False
    return not requested_steps.checkpoint_refusal(job, keeps=False)
