"""Moves ranks off a node that may fail soon, in a planned restart that loses no step.

Rules:
1. Ranks move for a broken GPU that one of them uses. With `preventive_moves=all`, they also move for a lesser finding.
2. `policies/nodes/move_conditions.py` has the conditions. While one fails, the ranks stay, the log says why, and the
   job saves a checkpoint once, unless the state may be wrong.
3. A move for a lesser finding goes only to hot spares without any doubt, so never to a slot that an earlier one has
   left. If a fault has brought ranks back there, only a broken GPU moves them again.
4. A move uses no restart budget, and keeps the world's size.
5. A rank fails at once if it has stalled after a fatal error of its GPU. So does one whose GPU has an uncorrectable
   memory error, if a hot spare can take over.
6. If ranks train on after such an error, the attempt keeps its newest durable checkpoint, and its verdict says so.
"""

from .....protocol.control.operator_request import Action, OperatorRequest
from .....protocol.log_events.faults import NotMovedEvent
from .....protocol.remarks import Topic
from .....protocol.reports.node_health import Damage, HealthFinding, HealthUpdate, Problem
from ...agents import intake
from ...state.doubts import Doubt, Reason
from ...state.job_state import JobState
from ...state.operator import PendingRequest
from ...state.phase import JobPhase, Timer
from ...state.preventive_moves import PlannedMove
from ...state.roster import SlotRecord
from ..nodes import early_findings, move_conditions, node_health
from ..nodes.early_findings import Findings
from ..placement import spares
from . import plans, returned_ports

REVIEW_S = 5.0
"""While ranks stay on such a node, the conditions are checked at this interval. A hot spare may become ready."""

_LESSER = (Reason.PORT_DOWN, Reason.MINOR, Reason.SLURM_DRAINS)
_FINDINGS = (Reason.FAILING_GPU, *_LESSER)


def on_update(job: JobState, update: HealthUpdate) -> None:
    """Record an agent's findings, and the fault of each rank that cannot go on."""
    agent = job.roster.agents.get(update.agent)
    if agent is None or agent.lost:
        return
    early_findings.record(job, agent, update.findings)
    returned_ports.on_update(job, update)
    if update.round == job.round.index and _may_interrupt(job):
        for record in agent.slots.values():
            finding = job.nodes.of(Reason.FAILING_GPU).get(record)
            if record.rank is None or finding is None:
                continue
            if record.index in update.stalled or _fails_for_memory(job, record, finding):
                _fail(job, record, finding, step=update.step, stale_s=update.stalled.get(record.index, 0.0))

    excluded = {record.index for record in agent.slots.values() if record.defect is not None}
    for finding in update.findings:
        if finding.index not in excluded:
            early_findings.log_once(job, agent, finding)


def is_needed(job: JobState) -> bool:
    """Whether `review` may have anything to do."""
    if returned_ports.are_reported(job):
        return True
    return bool(job.nodes) or Timer.MOVE in job.timers or Topic.FAILING_GPU in job.training.remarks


def review(job: JobState) -> bool:
    """Move the ranks that should leave their nodes, or explain why they stay. Runs in every phase of the job."""
    state = job.preventive
    is_due = job.is_due(Timer.MOVE)
    if job.phase is not JobPhase.RUNNING or job.round.faults.reports:
        return False
    setting = job.settings.preventive_moves
    circumstances = job.round.index, job.incarnation, job.nodes.version, setting, _is_loop_known(job)
    if circumstances == state.reviewed and not is_due:
        return False
    state.reviewed = circumstances
    findings = _reasons_to_leave(job)
    state.explained = {record: doubt for record, doubt in state.explained.items() if record in findings}
    _update_remark(job, findings)
    if not findings and not returned_ports.are_reported(job):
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
    is_settled = job.round.is_unmodified_script or _is_loop_known(job)
    if not is_settled or job.operator.tentative_rollback is not None:
        return False
    if findings and _move_or_stay(job, findings):
        return True
    return returned_ports.are_reported(job) and returned_ports.restart_or_warn(job)


def _reasons_to_leave(job: JobState) -> Findings:
    """Return the worst finding about each slot whose rank should move, from the worst slot on."""
    found: dict[SlotRecord, Doubt] = {}
    for reason in _FINDINGS if job.settings.preventive_moves == "all" else [Reason.FAILING_GPU]:
        for place, doubt in job.nodes.of(reason).items():
            slots = job.roster.slots_on(place) if isinstance(place, str) else [place]
            if reason in _LESSER:
                slots = [record for record in slots if not job.nodes.has(record, Reason.LEFT)]
            found.update((record, doubt) for record in slots if record not in found)
    records = [record for record in found if record.rank is not None and not record.agent.lost]
    records.sort(key=lambda record: (found[record].order, record.order, record.index))
    return {record: found[record] for record in records}


def _broken(findings: Findings) -> Findings:
    return {record: finding for record, finding in findings.items() if finding.reason is Reason.FAILING_GPU}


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


def _fails_for_memory(job: JobState, record: SlotRecord, finding: Doubt) -> bool:
    if finding.weight != Damage.MEMORY or move_conditions.why_no_restart(job) is not None:
        return False
    limit = job.settings.max_rank_faults
    if limit is not None and job.budget.rank_faults >= limit:
        return False
    return spares.can_replace(job, job.excluded_with(record), Reason.FAILING_GPU)


def _fail(job: JobState, record: SlotRecord, finding: Doubt, *, step: int, stale_s: float) -> None:
    intake.blame_device(job, record, finding.text, step=step, stale_s=stale_s)
    node_health.exclude(job, [record], HealthFinding(Problem.BROKEN_GPU, finding.text, record.index))


# ---- moving or staying ----------------------------------------------------------------------------------------


def _move_or_stay(job: JobState, findings: Findings) -> bool:
    if why := move_conditions.why_no_restart(job):
        return _stay(job, findings, why)
    leaving = {record: findings[record] for record in spares.replaceable(job, findings)}
    if not leaving:
        return _stay(job, findings, "no healthy hot spare can take them")
    if why := move_conditions.why_not_now(job):
        return _stay(job, findings, why)
    if refusal := _plan_move(job, leaving):
        return _stay(job, findings, refusal)
    return True


def _plan_move(job: JobState, findings: dict[SlotRecord, Doubt]) -> str:
    """Plan the restart. Return an empty string, or why it is refused."""
    nodes = early_findings.nodes_of(findings)
    why = f"a preventive move from {early_findings.name_nodes(nodes)}"
    if refusal := plans.plan_move(job, why, findings, Reason.LEFT):
        return refusal
    move_conditions.note_planned(job, PlannedMove(why, findings))
    return ""


def _stay(job: JobState, findings: Findings, why: str) -> bool:
    """Log once why the ranks stay, and save a checkpoint if that is safe. Return whether one is requested."""
    explained = job.preventive.explained
    news = {slot: new for slot, new in findings.items() if slot not in explained or new.order < explained[slot].order}
    if not news:
        return False
    explained.update(news)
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
    return not move_conditions.checkpoint_refusal(job, keeps=False)
