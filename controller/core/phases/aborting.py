"""The ABORTING phase: waits for all ranks to leave the failed round, finds its root cause and charges the budgets."""

from ....protocol.exit_codes import POLICY_CODES, ExitCode
from ....protocol.faults import REFUSAL, UNWRITABLE_SAVE, ExpiredTimeout, FaultKind
from ....protocol.log_events.blame import TracebackEvent
from ....protocol.log_events.faults import RestartModeEvent
from ..agents import intake, silent_nodes, sizing
from ..policies import round_summary
from ..policies.diagnosis import debuggers, file_systems, hangs, learned_limits
from ..policies.nodes import bad_ports, node_health, sit_outs, stalled_nodes
from ..policies.placement import resizing
from ..policies.processes import editions, failed_imports, process_replacement, unkillable
from ..policies.results import rerun_elsewhere, resume_checks, suspects
from ..policies.retries import bad_steps, escalation, giving_up, optional_parts, stage_warm_up, teardown_hangs
from ..policies.stops import stopping
from ..saves import ledger
from ..saves.after_fault import carried_writes, standbys, write_policy
from ..saves.resume import restores
from ..saves.risk import standby_history
from ..saves.trust import certification, quarantine
from ..state import node_checks, wording
from ..state.blame import RootCause, is_bare_death
from ..state.job_state import JobState
from ..state.phase import ENDING, JobPhase, Timer
from ..state.roster import LEAVING, SlotStatus
from ..state.round import RoundState
from ..state.script_errors import cannot_restore, is_bug, is_deterministic_error
from . import last_work, operator_rollback, planning

TRACEBACK_LINES = 100
"""The most lines of a traceback that the console gets. `perdure inspect` shows all."""


def on_barrier_timeout(job: JobState) -> bool:
    """Kill the ranks that have not left the training function within `barrier_timeout`."""
    round = job.round
    limit = f"within {job.settings.barrier_timeout:g} s (barrier_timeout)"
    timeout = ExpiredTimeout("barrier_timeout")
    # A rank that has offered a rescue is not late: it waits for the controller's order.
    late = round.to_settle.difference(round.rescue.offers)
    intake.give_up(job, late, f"did not leave the training code {limit}", timeout=timeout)
    if round.to_settle:  # these have offered a rescue and waited for the others, and get their order now
        job.arm(Timer.BARRIER, job.settings.barrier_timeout)
        write_policy.answer_offers(job, may_wait=False)
    # A rank that fails its health check has left the training function, but the round may wait for its exit status.
    unfit = [rank for rank, record in round.assignments.items() if record.standing is SlotStatus.UNFIT]
    intake.give_up(job, unfit, f"failed its health check and did not exit {limit}", timeout=timeout)
    node_health.give_up_checks(job, limit)
    return True


def close_when_all_left(job: JobState) -> bool:
    """Close the round once all ranks have left it, then plan the next one or end the job."""
    round = job.round
    assert job.closed is not round, "a round is closed and charged only once"
    if round.to_settle:
        return False
    # The timer is gone once it has fired, so `barrier_timeout` limits these waits too.
    may_wait = Timer.BARRIER in job.timers
    # The checks come first, because a write is worth more if a node is excluded.
    if may_wait and node_checks.awaits_checks(job):
        return False
    if may_wait and stalled_nodes.awaits_probes(job):
        return False
    if write_policy.holds_failed_round(job):
        return False
    if may_wait and _needs_exit_status(job, round):
        return False
    round.times.quiesced = job.now
    job.disarm(Timer.BARRIER)
    node_health.confirm_suspects(job)
    bad_ports.conclude(job)
    optional_parts.confirm_deadlock(job)
    hangs.accuse_blocked_ranks(job)
    hangs.confirm_common_wait(job)
    file_systems.blame_stall(job)
    stalled_nodes.conclude(job)
    suspects.blame_suspects(round)
    stage_warm_up.confirm_failure(job)
    write_policy.check_rescue(job)
    standbys.check(job)
    if job.stop.request is not None:
        resume_checks.note_corruption(job)
        return stopping.end(job)
    if job.closed is not None:
        round_summary.log_running(job)  # it failed before all ranks had entered, so log the previous recovery now
    job.closed = round
    standby_history.note_round(job)  # now, because the job may end or be killed before its next round
    has_ended = _charge_failure(job, round)
    if has_ended:
        last_work.note_suspects(job)
        quarantine.lift(job, "the job got no further without it")
    ledger.review_queued(job)
    if has_ended:
        return True
    unkillable.watch(job)
    file_systems.await_for_restart(job)
    _choose_processes(job, round)
    # The backoff counts towards the time for which `policies/retries/escalation.py` waits out a possible outage.
    job.budget.streak.lasted_s += job.budget.backoff_s(job.settings, round.times.ran_s)
    planning.await_ranks(job)
    job.move(JobPhase.PLANNING)
    return True


def _choose_processes(job: JobState, round: RoundState) -> None:
    """Decide which of the round's live processes are replaced before the next round."""
    if process_replacement.replace_failing_process(job):
        return
    cause = round.faults.attribute().cause
    has_steps = job.budget.furthest_step >= 0
    change = job.budget.recovery.close(round.index, cause, job.settings, has_steps=has_steps, world_size=round.size)
    if change:
        job.log(RestartModeEvent(change, level="warning"))


def _needs_exit_status(job: JobState, round: RoundState) -> bool:
    """Whether to wait for the signal or exit code of a dying rank.

    That can decide whether the job ends, with which code, and whether a repeated failure counts against a checkpoint
    or a node. Otherwise there is no wait if the next round can begin at once.
    """
    census = job.roster.census
    if not any(record in round.rank_of for standing in LEAVING for record in census.of[standing]):
        return False
    is_repeated = job.budget.restarts > 0 and not job.budget.has_progressed
    has_suspect_node = job.budget.node_streak.node is not None or job.budget.infrastructure.count > 0
    has_suspect = round.resumes_from is not None or has_suspect_node
    if is_repeated and has_suspect and is_bare_death(round.faults.attribute().cause.fault):
        return True
    # With `respawn`, the next round waits for the dead process's successor. Without it, the world may shrink at once.
    needed = round.size
    if not job.settings.respawn:
        needed = max(sizing.smallest(job), job.settings.world_size_multiple_of)
    # This runs after each report, so the counts come first, and the scans of all faults and slots last.
    if census.ready < needed or _may_exhaust_budget(job, round) or _has_deliberate_exit(round):
        return True
    return len(job.roster.candidates(job.completed, job.settings.granularity)) < needed


def _may_exhaust_budget(job: JobState, round: RoundState) -> bool:
    limit = job.settings.max_rank_faults
    if limit is not None and job.budget.rank_faults + len(round.faults.reports) > limit:
        return True
    return job.settings.num_in_job_restarts == 0


def _has_deliberate_exit(round: RoundState) -> bool:
    """Whether a rank has exited with one of the codes by which a trainer ends the job."""
    faults = (report.fault for report in round.faults.reports.values())
    return any(fault.kind is FaultKind.EXIT and fault.code in POLICY_CODES for fault in faults)


def _charge_failure(job: JobState, round: RoundState) -> bool:
    """Charge the job's failure budgets for a round whose ranks have all left. Return whether the job ends."""
    certification.drop_uncertified(job)
    resume_checks.note_corruption(job)
    restores.note_faults(job)
    if debuggers.end_if_quit(job):
        return True
    blame = round.faults.attribute()
    cause = blame.cause.fault
    is_retry = cause.kind is FaultKind.RESUME_DIFFERS or optional_parts.grant_free_restart(job, cause)
    is_excused = is_retry or carried_writes.excuses(job, cause) or resizing.return_to_saved_size(job, cause)
    is_excused = is_excused or silent_nodes.excuses(job, blame)
    is_excused = is_excused or editions.go_back_after_round(job, cause)
    is_move = cause.error == UNWRITABLE_SAVE
    if is_excused or is_move or job.budget.excuses(cause) or operator_rollback.undo_if_to_blame(job, blame):
        # Mark all ranks as charged, so that `planning.py` does not charge this round's late reports either.
        round.faults.charged = round.size
        return False
    restored_step = None
    if quarantine.follows_restore(round, cause):
        restored_step = round.resumed_step
    quarantine.note_progress(job)
    sit_outs.note_round(job, blame)
    worked_s = job.budget.spend(round, job.settings, restored=restored_step)
    _log_victims_traceback(job, blame)
    job.retries.failed(cause.step, worked_s)
    learned_limits.discard_after_hang(job, cause)
    too_many_faults = job.budget.spend_more(blame.culprit_count, job.settings)
    round.faults.charged = blame.culprit_count
    return _end_or_choose_remedy(job, blame, too_many_faults)


def _log_victims_traceback(job: JobState, blame: RootCause) -> None:
    """Log the traceback of a root cause that looks like a victim, because such a rank prints none itself."""
    cause = blame.cause.fault
    if not cause.peer_error or cause.kind is not FaultKind.EXCEPTION or job.round.is_unmodified_script:
        return
    if "Traceback" not in cause.detail or job.budget.has_recurred(cause):
        return
    # The console shows only the first line of an event. torch's native frames would displace those of the script.
    lines = [line for line in cause.detail.splitlines() if line.strip() and not line.startswith("frame #")]
    for line in lines[-TRACEBACK_LINES:]:
        job.log(TracebackEvent(line, level="warning", rank=blame.cause.rank, slot=cause.slot))


def _end_or_choose_remedy(job: JobState, blame: RootCause, too_many_faults: str) -> bool:
    """End the job if no restart is allowed or can help, or else choose what to try next. Return whether it ends."""
    cause = blame.cause.fault
    if cannot_restore(cause):
        why = f"{wording.root_cause(blame)}; not retried, and no checkpoint was changed:\n{cause.detail}"
        return job.end(ExitCode.FAILED if cause.error == REFUSAL else ExitCode.STATE_MISMATCH, why)
    if not too_many_faults and failed_imports.leave_node_after_round(job, blame):
        return job.phase in ENDING
    # Once the job has worked, the type of an error no longer shows that a retry is useless.
    if not job.budget.sound and is_deterministic_error(cause):
        code = cause.code if cause.kind is FaultKind.EXIT else ExitCode.FAILED
        record = job.round.assignments.get(blame.cause.rank)
        advice = "" if record is None else record.agent.import_advice
        return job.end(code, wording.hopeless(cause, blame.cause.rank, import_advice=advice), timeout=cause.timeout)
    bad_steps.note_assert(job, blame)
    bad_steps.advise_reruns_once(job, blame)
    if teardown_hangs.end_if_repeated(job, blame) or bad_steps.end_if_deadlocked_again(job, blame):
        return True
    if too_many_faults:
        why = f"{too_many_faults}; last: {wording.root_cause(blame)}"
        return job.end(ExitCode.BUDGET_SPENT, why, timeout=cause.timeout)
    if job.round.validation.unaccepted:
        if rerun_elsewhere.choose_remedy(job, job.round, cause):
            return True
        return giving_up.end_if_out_of_restarts(job, blame)
    if job.settings.num_in_job_restarts == 0:
        job.root_cause = wording.root_cause(blame)
        why = f"{job.root_cause}; no restart is allowed (num_in_job_restarts=0)"
        return job.end(ExitCode.BUDGET_SPENT, why, retry=not is_bug(cause, repeated=False), timeout=cause.timeout)
    if file_systems.explains(job, blame):
        return file_systems.end_if_repeated(job, blame) or giving_up.end_if_out_of_restarts(job, blame)
    return escalation.escalate(job, blame)
