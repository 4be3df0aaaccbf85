"""Handles the start of a controller: the first one, or one that takes over after a failover."""

from ....protocol.exit_codes import ExitCode
from ....protocol.host.text import counted
from ....protocol.log_events.processes import ControllerBackEvent
from ....protocol.names import NO_ROUND
from ..agents import links, silent_nodes
from ..policies.diagnosis import hangs, stalls
from ..policies.nodes import early_loss
from ..policies.processes import process_replacement
from ..policies.requests import chaos, operator_settings, script_requests
from ..policies.retries import overwrite_guard
from ..policies.stops import stop_cause, stop_deadline, stopping
from ..saves.after_fault import write_policy
from ..saves.risk import standby_history
from ..saves.tiers import shard_replication
from ..saves.tracking import progress
from ..state.commands import KeepSettings, Refuse
from ..state.doubts import Reason
from ..state.events import Attached, Opened
from ..state.job_state import STOP_GRACE_S, JobState
from ..state.phase import IN_THE_FUNCTION, JobPhase, Timer
from ..state.roster import is_being_renewed
from . import copying, ending, planning, running

AGE_TICK_S = 10.0
"""With `exit_duration_in_mins`, the journal gets an event at this interval, from which a successor learns the age."""

RECONNECT_S = 1.0
"""How long an agent usually takes to find a new controller."""


def on_opened(job: JobState, event: Opened) -> None:
    """Initialise the job, or after a failover restart its timers and wait for the agents to reconnect."""
    first = job.incarnation == 0
    if first:
        job.settings, job.sources = operator_settings.with_changes(job, event)
        job.ignores_edits = event.ignores_edits
    elif job.operator.stored:  # the previous controller may have died before it stored them
        job.commands.append(KeepSettings(dict(job.operator.stored)))
    job.incarnation = event.incarnation
    former = job.node
    job.node = event.node
    job.quoted_run_dir = event.quoted_run_dir
    job.is_in_slurm = event.is_in_slurm
    job.is_requeued = event.is_requeued
    job.expected = event.expected or job.expected
    # All deadlines are on the previous controller's clock. `_restart_timers` sets those that are still needed.
    job.timers.clear()
    job.links.clear()
    job.diagnoses.awaited_directories.clear()  # the previous controller's reads have ended with it
    job.chaos.runs_since = None  # the old value is on the previous controller's clock
    former_began = job.began
    _translate_start(job, event.wall, first=first)
    if first:
        job.attempt_id = int(event.wall)
        job.origin = event.wall
        past = event.past
        job.retries.follow(past)
        for age, node in enumerate(past.benched, start=1):
            job.doubt(Reason.SAT_OUT, [node], "in an earlier attempt", weight=-age)
        job.budget.inherit(past.rank_faults, past.restarts or past.carried_restarts, past.progress)
        job.speeds.inherited_stop_s = job.speeds.next_stop_s = past.stop_s
        job.speeds.is_measured = past.is_measured
        job.speeds.unfinished_stop_s = job.speeds.next_unfinished_stop_s = past.unfinished_stop_s
        job.diagnoses.inherit(past.cases)
        job.training.skips = past.skips
        job.training.committed = past.committed
        job.editions.current = past.edition
        chaos.simulate(job, was_injected=past.simulated)
        job.learning.known = event.limits  # only the first controller loads these
        job.arm(Timer.FORMING, job.settings.forming_timeout)
        job.user = event.user
        script_requests.add_implied(job)
        return
    links.log_newcomers(job)
    silent_nodes.on_failover(job, former)
    if job.phase is JobPhase.ENDED:
        ending.finish(job)  # the previous controller may have died before it wrote the exit status
    for agent in job.roster.agents.values():
        job.roster.detach(agent)
    job.round.times.untimed = True  # `links` resets this if the agents report no fault
    if job.phase in IN_THE_FUNCTION and job.round.times.runs_since is not None:
        standby_history.note_failover(job, job.round.times.runs_since)
        job.round.times.runs_since = job.now  # the old value is on the previous controller's clock
    job.sent.clear()  # the previous controller's directives may not have arrived
    job.touch_all()
    stop_deadline.on_failover(job, job.began - former_began)
    _restart_timers(job)
    if job.stop.awaits_cause:
        stop_cause.ask(job)
    job.operator.restart_waits(job.now)
    if former != job.node:
        links.expect_no_return(job, former)
    job.log(
        ControllerBackEvent(
            f"controller incarnation {event.incarnation} took over from the journal ({job.phase.value}); "
            f"waiting for {counted(len(job.roster.agents), 'agent')}",
            level="warning",
        )
    )


def _translate_start(job: JobState, wall: float, *, first: bool) -> None:
    """Translate the start of the attempt to the new controller's clocks.

    The monotonic clock gives the age at the last event. The wall clocks add the time since then, but only if that is
    plausible, because either clock may be wrong.
    """
    age_s = 0.0 if first else job.before - job.began
    if not first and 0.0 <= wall - job.began_wall - age_s <= AGE_TICK_S + job.settings.controller_timeout:
        age_s = wall - job.began_wall
    job.began = job.now - age_s
    job.began_wall = wall - age_s


def on_attached(job: JobState, event: Attached) -> None:
    """Admit an agent, unless it has followed decisions that are missing from the journal.

    That happens if a controller dies while the run directory is frozen, full or removed. Its successor would plan the
    same round number again, and mix two rounds' shards in one checkpoint.
    """
    hello = event.hello
    reached = NO_ROUND
    if hello.incarnation:
        reached = max((state.round for state in hello.slots), default=NO_ROUND)
    if reached > job.round.index:
        text = f"agent {hello.agent} has run round {reached}, which the journal lacks"
        # The first controller has no predecessor whose decisions could be missing, so the agent is a stranger.
        if job.incarnation == 1:
            job.commands.append(Refuse(hello.agent, f"{text}: it belongs to an earlier start of the job"))
            return
        why = "the previous controller died while the run directory was frozen or full, or its files were missing"
        job.end(ExitCode.CONTROLLER_LOST, f"{text}: {why}", retry=True)
    links.attached(job, event)
    early_loss.clear_if_back(job, hello.agent)


def _restart_waits_for_reports(job: JobState) -> None:
    round = job.round
    if round.hang.to_locate:
        job.arm(Timer.LOCATE, hangs.LOCATE_S)
    if round.stall.awaited:
        job.arm(Timer.STALL, stalls.ANSWER_S)
    if round.restart.overwrites and not round.restart.may_overwrite:
        job.arm(Timer.OVERWRITE, overwrite_guard.EVIDENCE_S)


def _restart_timers(job: JobState) -> None:
    """Restart all running timers, because the new controller may be on another node's clock."""
    settings = job.settings
    # These records hold times of the previous controller's clock.
    job.stop.reasons.clear()
    progress.on_failover(job)
    copying.on_failover(job)
    job.round.hang.heartbeat_at.clear()
    job.round.hang.printed_at = job.now
    # Agents that have stopped their ranks do not reconnect.
    if not job.has_dismissed_agents and job.roster.away:
        links.await_agents(job)
        if job.phase is JobPhase.STOPPING and job.stop.request is not None:
            # The other half is for a copy without the missing agents.
            links.limit_wait(job, min(settings.lead_s, stop_deadline.remaining_s(job)) / 2, least_s=RECONNECT_S)
    if job.phase is JobPhase.RUNNING and job.round.times.entered is None:
        entry_s, _ = job.script.entry_timeout(settings)
        job.arm(Timer.ENTRY, entry_s)
    per_phase = {
        JobPhase.FORMING: (Timer.FORMING, settings.forming_timeout),
        JobPhase.ABORTING: (Timer.BARRIER, settings.barrier_timeout),
        JobPhase.RELEASED: (Timer.REGATHER, settings.forming_timeout),
        JobPhase.STOPPING: (Timer.STOP, settings.termination_grace_time + STOP_GRACE_S),
    }
    if job.phase in per_phase:
        job.arm(*per_phase[job.phase])
    if job.phase is JobPhase.COMPLETING:
        running.arm_completion_timer(job)
    if job.phase in IN_THE_FUNCTION:
        _restart_waits_for_reports(job)
    if job.phase is JobPhase.ABORTING and job.round.rescue.unsettled is not None:
        job.arm(Timer.WRITE, write_policy.SETTLE_S)
    if job.phase is JobPhase.PLANNING:
        planning.await_ranks(job)
        if job.roster.has_any(is_being_renewed):
            process_replacement.await_new_processes(job)
    is_saving = job.stop.request is not None and (job.phase is JobPhase.ABORTING or bool(job.saves.carried))
    if is_saving or (job.stop.holds and job.phase in (*IN_THE_FUNCTION, JobPhase.RELEASED)):
        stopping.resume_deadline(job)
    if job.saves.deferred_shards:
        shard_replication.pause(job)
    for record in job.round.checkpoints.awaited.values():
        record.reported_at = job.now
