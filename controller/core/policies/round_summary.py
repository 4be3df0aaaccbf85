"""Builds the RUNNING and RECOVERED log lines, which summarise the start of a round."""

from ....protocol.config.timeout_advice import advice_for
from ....protocol.control.script_requests import STANDBY_SAVE
from ....protocol.faults import FaultKind
from ....protocol.host.text import counted
from ....protocol.log_events.faults import RecoveredEvent
from ....protocol.log_events.job import RunningEvent
from ....protocol.reports.checked_step import REJECTED
from ....protocol.reports.risk import Gap
from ..saves.tracking import outcomes
from ..state import wording
from ..state.blame import HANGS, RootCause, is_told_later
from ..state.job_state import JobState
from ..state.round import RoundState
from .placement import spares

NO_CHECKPOINT = "perdure has no complete checkpoint"

_PHASES = {
    "abort_ms": "to stop the ranks",
    "respawn_ms": "to start processes",
    "backoff_ms": "of delay after repeated faults",
    "checkpoint_ms": "waiting for a checkpoint",
    "enter_ms": "to start the round",
}
"""What the job does in each phase of `phase_times`."""


def log_running(job: JobState) -> None:
    """Log the start of the round, and the recovery that led to it if there was one."""
    round = job.round
    reserves = spares.count(job)
    if job.closed is not None:
        _log_recovered(job, job.closed, round, reserves)
        job.closed = None
        return
    ranks = f"round {round.index} runs with {counted(round.size, 'rank')} and {counted(reserves, 'hot spare')}"
    resume_step = round.resumed_step
    details = (_resumes(job, round), _planned(round))
    text = _clauses(ranks, *details)
    brief = _clauses(_started(round, reserves, "started"), *details)
    job.log(RunningEvent(text, brief=brief, world_size=round.size, resume_step=resume_step))


def _clauses(*parts: str) -> str:
    return "; ".join(filter(None, parts))


def _started(round: RoundState, reserves: int, verb: str) -> str:
    """Format `8 ranks started with 1 hot spare`."""
    with_spares = f" with {counted(reserves, 'hot spare')}" if reserves else ""
    return f"{counted(round.size, 'rank')} {verb}{with_spares}"


def _planned(round: RoundState) -> str:
    """Return the reason and the moved ranks of a planned restart; empty for any other round."""
    return _clauses(round.follows, round.planned_moves) if round.follows else ""


def _log_recovered(job: JobState, old: RoundState, new: RoundState, reserves: int) -> None:
    """Log the recovery: times, world size, checkpoint, rank changes, budgets, and lastly the failed ranks.

    The failed ranks come last because earlier lines have already described them in detail.
    """
    blame = old.faults.attribute()
    cause = blame.cause
    phases = phase_times(old, new)
    took = timing(phases)
    resumes = _resumes(job, new)
    if new.is_unmodified_script:
        if phases.get("total_ms") is not None:
            took = f"{took} until the command started again"
        resumes = "the script must still set up, resume by itself and repeat its unsaved steps"
    details = (resumes, wording.moves(old, new), _budget_use(job, new.index))
    described, *others = blamed(old, blame)
    after = f"after {described}"
    restarted = _started(new, reserves, f"restarted for round {new.index}")
    # With steps, the console gets the fault's whole cost instead of this part of it.
    if (total_ms := phases.get("total_ms")) and (new.is_unmodified_script or job.budget.furthest_step < 0):
        restarted += f" in {total_ms / 1000:.2f} s"
    if _is_in_process(job, old, new):
        restarted += " (in-process restart)"
    brief = _clauses(restarted, *details)
    # The console gets only what its earlier lines have left open.
    if is_told_later(cause.fault) or cause.fault.kind is FaultKind.OPTIONAL_PART or cause.rank in old.faults.notes:
        brief += f"; {after}"
    elif cause.fault.error == REJECTED:  # a diagnosis is logged only once, but may end several rounds
        brief += f"; the root cause is a rejected result of rank {cause.rank}"
        if blame.companions:
            brief += f"; {others[0]}"
    elif _has_lost_all_agents(old):
        brief += "; all processes were lost"
    elif blame.companions:
        brief += f"; the root cause is rank {cause.rank}; {others[0]}"
    if old.hang.holds_advice and cause.fault.kind in HANGS:
        brief = _clauses(brief, advice_for(old.hang.timeout))
    job.log(
        RecoveredEvent(
            _clauses(took, world(old, new, reserves), *details, after, *others),
            brief=brief,
            rank=None if cause.fault.of_job else cause.rank,
            slot=None if cause.fault.of_job else cause.fault.slot,
            kind=cause.fault.kind.value,
            world_size=new.size,
            reserves=reserves,
            faults=job.budget.rank_faults,
            phases=phases,
            resume_step=new.resumed_step,
            cause=_clauses(described, *others),
        )
    )


def _has_lost_all_agents(round: RoundState) -> bool:
    """Whether every rank of `round` has ended with its agent, so that none of them is the root cause."""
    return sum(report.fault.kind is FaultKind.AGENT_LOST for report in round.faults.reports.values()) == round.size


def _is_in_process(job: JobState, old: RoundState, new: RoundState) -> bool:
    """Whether the job restarts in process, and any process of the round `old` also has a rank in `new`."""
    # A single-use process that never entered `old` is kept too, but that is no in-process restart.
    if new.is_unmodified_script or job.budget.recovery.restarts_processes(job.settings):
        return False
    for rank, record in new.assignments.items():
        old_rank = old.rank_of.get(record)
        if old_rank is not None and old.generations[old_rank] == new.generations[rank]:
            return True
    return False


def _resumes(job: JobState, round: RoundState) -> str:
    """Describe what the round resumes from; empty if the job has no checkpoints, or if that was just logged."""
    if round.resumes_from is not None:
        has_other = job.settings.trainer_save_dir is not None and job.settings.save is None
        has_other = has_other or (round.resumes_from.resume.is_untracked and STANDBY_SAVE in job.script.asked)
        return round.resumes_from.text + (", unless the trainer has a newer checkpoint" if has_other else "")
    if round.index == job.budget.first_rounds[0]:
        return ""
    if not job.keeps_saves:
        return "the job has no checkpoint directory, so the training starts over" if _only_perdure_resumes(job) else ""
    if framework_resumes(job):
        return "the framework has a checkpoint of its own"
    missing = f"{NO_CHECKPOINT} of this function" if job.completed else NO_CHECKPOINT
    records = (record for record in job.saves.records.values() if record.function == job.completed)
    has_quarantined = any(record.local.quarantined or record.durable.quarantined for record in records)
    if has_quarantined:
        missing += " outside the quarantine"
    if round.index == job.budget.first_round:
        return missing  # the function runs for the first time
    if job.command_limits.saves_itself and not has_quarantined:
        return "the trainer writes its own checkpoints, and chooses the one to resume from"
    if _only_perdure_resumes(job):
        return f"{missing}, so the training starts over"
    return f"{missing}, so the training starts over unless the script loads one itself"


def _only_perdure_resumes(job: JobState) -> bool:
    """Whether the trainer is known to resume from perdure's checkpoints, and not known to have any others."""
    facts = job.risk.latest
    has_own_saves = job.script.own_saves_round >= 0 or job.settings.trainer_save_dir is not None
    if has_own_saves or facts.first_gap is Gap.OWN_CHECKPOINTS or framework_resumes(job):
        return False
    if facts.protection is not None and not facts.protection.is_hand_written:
        return True
    return job.keeps_saves and outcomes.uses_checkpointer(job)


def framework_resumes(job: JobState) -> bool:
    """Whether the script's framework is known to have a checkpoint of its own for the next round."""
    if job.script.framework_function == job.completed:
        return True
    return not job.completed and any(scan.has_framework_checkpoint for scan in job.training.scans.values())


def _budget_use(job: JobState, index: int) -> str:
    """Describe how much of each configured failure budget is used."""
    settings = job.settings
    details = list[str]()
    if settings.max_rank_faults is not None:
        details.append(f"rank fault {job.budget.rank_faults} of {settings.max_rank_faults}")
    if settings.max_iterations is not None:
        details.append(f"round {index + 1 - job.preventive.free_rounds} of {settings.max_iterations}")
    return ", ".join(details)


def blamed(round: RoundState, blame: RootCause) -> list[str]:
    """Describe the root cause, the concurrent failures, the victims and the killed ranks."""
    details = [wording.describe(blame.cause.fault, blame.cause.rank, short=True)]
    if blame.companions:
        details.append(f"also failed: {wording.ranks(f.rank for f in blame.companions)}")
    if blame.victims:
        details.append(f"victims: {wording.ranks(f.rank for f in blame.victims)}")
    if round.faults.killed:
        details.append(f"killed: {wording.given_up(round.faults.killed, round.faults.kill_timeouts)}")
    return details


def world(old: RoundState, new: RoundState, reserves: int) -> str:
    spare = counted(reserves, "hot spare")
    before = "" if old.size == new.size else f" instead of {old.size}"
    return f"{counted(new.size, 'rank')}{before}, {spare}"


def phase_times(old: RoundState, new: RoundState) -> dict[str, float | None]:
    """Return the milliseconds of each phase from the first fault until all ranks run again; empty after a failover."""
    if old.times.untimed or new.times.untimed:
        return {}
    manned = old.times.quiesced if old.times.staffed is None else old.times.staffed
    waited = old.times.resume_wait
    return {
        "abort_ms": wording.milliseconds(old.times.fault, old.times.quiesced),
        "respawn_ms": wording.milliseconds(old.times.quiesced, manned),
        "backoff_ms": wording.milliseconds(manned, new.times.planned if waited is None else waited),
        **({} if waited is None else {"checkpoint_ms": wording.milliseconds(waited, new.times.planned)}),
        "plan_ms": wording.milliseconds(old.times.quiesced, new.times.planned),  # the sum of the three phases above
        "enter_ms": wording.milliseconds(new.times.planned, new.times.entered),
        "total_ms": wording.milliseconds(old.times.fault, new.times.entered),
    }


def timing(phases: dict[str, float | None]) -> str:
    """Format the phases that took time: `9.0 ms (6.2 ms to stop the ranks, 2.8 ms to start the round)`."""
    if not phases:
        return "not timed because of a controller failover"
    durations = ", ".join(f"{phases[key]} ms {purpose}" for key, purpose in _PHASES.items() if phases.get(key))
    details = f" ({durations})" if durations else ""
    if phases["total_ms"] is None:
        return f"ended before all ranks had entered{details}"
    return f"{phases['total_ms']} ms{details}"
