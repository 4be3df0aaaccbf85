"""The ABORTING phase: waits for all ranks to leave the failed round, finds its root cause and responds to it."""

from ....protocol.exit_codes import POLICY_CODES
from ....protocol.faults import ExpiredTimeout, FaultKind
from ....protocol.log_events.faults import RestartModeEvent
from ..agents import intake, sizing
from ..policies import round_summary
from ..policies.diagnosis import file_systems, hangs
from ..policies.nodes import bad_ports, node_health, stalled_nodes, standing
from ..policies.processes import process_replacement, unkillable
from ..policies.results import resume_checks, suspects
from ..policies.retries import optional_parts, stage_warm_up
from ..policies.stops import stopping
from ..saves import ledger
from ..saves.after_fault import standbys, write_policy
from ..saves.resume import restores
from ..saves.risk import standby_history
from ..saves.trust import certification
from ..state import node_checks
from ..state.blame import is_bare_death
from ..state.job_state import JobState
from ..state.phase import JobPhase, Timer
from ..state.roster import LEAVING, SlotStatus
from ..state.round import RoundState
from . import ending, last_work, planning, responses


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
    if round.faults.reports:  # a stop may have interrupted the round without any fault
        standing.note_cause(job, round.faults.attribute())
    if job.stop.request is not None:
        resume_checks.note_corruption(job)
        ledger.review_queued(job)
        return stopping.end(job)
    if job.closed is not None:
        round_summary.log_running(job)  # it failed before all ranks had entered, so log the previous recovery now
    job.closed = round
    standby_history.note_round(job)  # now, because the job may end or be killed before its next round
    certification.drop_uncertified(job)
    resume_checks.note_corruption(job)
    restores.note_faults(job)
    has_ended = responses.respond(job, round.faults.attribute())
    if has_ended:
        last_work.note_suspects(job)
        ending.lift_quarantines(job)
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
