"""The ABORTING phase: waits for all ranks to leave the failed round, finds its root cause and charges the budgets."""

from ....protocol.exit_codes import POLICY_CODES, ExitCode
from ....protocol.faults import Fault, FaultKind
from ....protocol.host.text import counted
from ....protocol.log_events.faults import RestartModeEvent
from ..agents import intake
from ..policies import learned_limits, rerun_elsewhere, round_summary, stopping
from ..saves import certified, quarantine, rescue
from ..state import wording
from ..state.blame import Blame
from ..state.budget import cannot_restore, is_deterministic_error
from ..state.job_state import JobState
from ..state.phase import JobPhase, Timer
from ..state.roster import LEAVING, Standing
from ..state.round import RoundState
from . import planning


def on_barrier_timeout(job: JobState) -> bool:
    """Kill the ranks that have not left the training function within `barrier_timeout`."""
    round = job.round
    limit = f"within {job.settings.barrier_timeout:g} s (barrier_timeout)"
    waiting = round.rescue.offers.keys() if round.rescue.order is None else set[int]()
    intake.give_up(job, round.to_settle - waiting, f"did not leave the training function {limit}")
    if round.to_settle:  # these have waited for the others, and get their order now
        job.arm(Timer.BARRIER, job.settings.barrier_timeout)
    unfit = [rank for rank, record in round.seats.items() if record.standing is Standing.UNFIT]
    intake.give_up(job, unfit, f"failed its health check and did not exit {limit}")
    return True


def close_when_all_left(job: JobState) -> bool:
    """Close the round once all ranks have left it, then plan the next one or end the job."""
    round = job.round
    if round.to_settle or (Timer.BARRIER in job.timers and _needs_exit_status(job, round)):
        return False
    round.times.quiesced = job.now
    job.timers.pop(Timer.BARRIER, None)
    rescue.conclude(job)
    if job.stop.request is not None:
        return stopping.end(job)
    if job.closed is not None:
        round_summary.log_running(job)  # it failed before all ranks had entered, so log the previous recovery now
    job.closed = round
    if not _close(job, round):
        has_steps = job.budget.furthest_step >= 0
        if text := job.budget.recovery.close(
            round.index, round.faults.attribute().cause, job.settings, has_steps=has_steps
        ):
            job.log(RestartModeEvent(text, level="warning"))
        planning.await_ranks(job)
        job.move(JobPhase.PLANNING)
    return True


def _needs_exit_status(job: JobState, round: RoundState) -> bool:
    """Whether to wait for the signal or exit code of a dying rank.

    That can decide whether the job ends, and with which code. There is no wait if the next round can begin at once.
    """
    settings, census = job.settings, job.roster.census
    if not any(record in round.rank_of for standing in LEAVING for record in census.of[standing]):
        return False
    limit = settings.max_rank_faults
    last = limit is not None and job.budget.rank_faults + len(round.faults.findings) > limit
    last = last or settings.num_in_job_restarts == 0
    least = round.size if settings.respawn else max(settings.min_world_size, settings.world_size_multiple_of)
    if last or census.ready < least:
        return True
    policy = any(
        f.fault.kind is FaultKind.EXIT and f.fault.code in POLICY_CODES for f in round.faults.findings.values()
    )
    return policy or len(job.roster.candidates(job.completed, settings.granularity)) < least


def _close(job: JobState, round: RoundState) -> bool:
    """Charge the job's failure budgets for a round whose ranks have all left. Return whether the job ends."""
    certified.drop_uncertified(job)
    blame = round.faults.attribute()
    cause = blame.cause.fault
    culprits = 1 + len(blame.companions)
    agent = str(round.seats[blame.cause.rank].agent.name) if blame.cause.rank in round.seats else ""
    worked_s = max(round.times.ran_s - cause.stale_s, 0.0)
    job.retries.failed(cause.step, worked_s)
    learned_limits.discard_after_hang(job, cause)
    spent = job.budget.spend(blame.cause, culprits, job.settings, agent=agent, worked_s=worked_s)
    round.faults.charged = culprits
    if cannot_restore(cause):
        why = f"{_describe_cause(blame)}; not retried, and no checkpoint was changed:\n{cause.detail}"
        return job.end(ExitCode.STATE_MISMATCH, why)
    if not job.budget.sound and is_deterministic_error(cause):
        code = cause.code if cause.kind is FaultKind.EXIT else ExitCode.FAILED
        return job.end(code, wording.hopeless(cause, blame.cause.rank))
    if spent:
        return job.end(ExitCode.BUDGET_SPENT, f"{spent}; last: {_describe_cause(blame)}")
    if round.validation.unaccepted:
        return _handle_rejected_result(job, round, cause)
    if job.settings.num_in_job_restarts == 0:
        why = f"{_describe_cause(blame)}; no restart is allowed (num_in_job_restarts=0)"
        return job.end(ExitCode.BUDGET_SPENT, why, retry=True)
    if quarantine.check_failed_resume(job, round, cause):
        job.budget.forgive()  # the next round resumes from another checkpoint
        return False
    if job.budget.loops() and _break_loop(job, round, blame):
        return True
    wasted = job.budget.out_of_restarts(job.settings)
    return bool(wasted) and job.end(ExitCode.NO_PROGRESS, wasted, retry=True)


def _handle_rejected_result(job: JobState, round: RoundState, cause: Fault) -> bool:
    """Handle a result that was rejected twice by trying another device or checkpoint. Return whether the job ends."""
    if rerun_elsewhere.choose_remedy(job, round, cause):
        return True
    wasted = job.budget.out_of_restarts(job.settings)
    return bool(wasted) and job.end(ExitCode.NO_PROGRESS, wasted, retry=True)


def _break_loop(job: JobState, round: RoundState, blame: Blame) -> bool:
    """Exclude a slot that keeps failing if a hot spare can replace it, else end the job. Return whether it ends."""
    fault = blame.cause.fault
    record = None if fault.of_job else round.seats.get(blame.cause.rank)
    count = job.budget.same_failures
    if record is not None and not record.suspect and job.budget.same_slot and job.has_spare_for(record):
        job.leave_out(
            job.excluded_with(record), f"{counted(count, 'identical failure')} in {fault.slot} without progress"
        )
        job.budget.left_out()
        return False
    times = counted(count, "time")
    step = job.budget.furthest_step
    is_limit_set = "num_in_job_restarts" in job.sources and job.settings.num_in_job_restarts is not None
    if round.is_plain and step < 0 and is_limit_set:
        return False  # the script may progress unseen, so it gets all its restarts, as under torchrun
    unsaid = "" if round.is_plain else " without any step (round.ping)"
    progress = f" without progress beyond step {step}" if step >= 0 else unsaid
    text = f"the same failure {times} in a row{progress}: {_describe_cause(blame)}"
    # Requeue only if one slot fails, because its node may be faulty. If several fail, the program is the cause.
    return job.end(ExitCode.NO_PROGRESS, text, retry=job.budget.same_slot and not blame.companions)


def _describe_cause(blame: Blame) -> str:
    return wording.describe(blame.cause.fault, blame.cause.rank)
