"""The entry point of the core: `Job` takes events and returns commands.

Rules:
1. A handler (`HANDLERS`) first records the event in `JobState`. Then the rules of the current phase (`RULES`) run on
   that state until none changes it. Rules never see the event, so reports may arrive in any order, twice or late.
2. Only `JobState.move` changes the phase. The legal transitions are in `state/phase.py`.
3. Every phase that waits has a timer, and logs what is missing when the timer fires.
4. Agents receive their desired state, not a sequence of actions (`agents/directives.py`). After each event, only the
   directives that have changed are sent.
5. After a failover, no round is planned and no rank times out until every agent has reconnected or timed out.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from ...protocol.checkpoints import CheckpointSighting, NoRoomForTier, WriteTestResult
from ...protocol.control.chaos import StepFaultReport
from ...protocol.divergence import LossReport
from ...protocol.messages.controller_agent import InjectionFailed, SectionTimes
from ...protocol.optional.parts import OptionalPart, PartFailure
from ...protocol.reports.first_vote import FirstVote
from ...protocol.reports.kept_code import CodeReport
from ...protocol.reports.node_health import HealthUpdate, NodeHealth
from ...protocol.reports.observation import ResumeEvidence, StallPositions, StallReport, TrainingSpan
from ...protocol.reports.pair_test import PairReport
from ...protocol.reports.probes import ProbeReport, ProbeRequest
from ...protocol.reports.restore import RestoreReport
from ...protocol.reports.round_progress import FirstStepTime
from ...protocol.reports.standby import StandbyCost
from .agents import directives, first_step, intake, kept_code, links, losses, missing_save, silent_nodes
from .phases import (
    aborting,
    copying,
    ending,
    evictions,
    failover,
    forming,
    growing,
    last_work,
    late_settings,
    operator_requests,
    operator_rollback,
    operator_stop,
    planned_restart,
    planning,
    released,
    reloading,
    running,
    tentative_restart,
)
from .policies.diagnosis import debuggers, file_systems, hangs, learned_limits, output_timeout, stalls
from .policies.moves import preventive_moves, straggler_actions, unreliable_devices, unwritable_nodes
from .policies.nodes import (
    early_findings,
    early_loss,
    move_conditions,
    node_health,
    node_replacement,
    pair_test,
    stalled_nodes,
    standing,
    stragglers,
)
from .policies.processes import deaths, failed_imports, preview, process_replacement, prologue, unkillable
from .policies.requests import chaos, directory_move, script_requests
from .policies.results import replica_mismatch, resume_checks, skips, stored_cases
from .policies.retries import (
    first_vote,
    optional_parts,
    overwrite_guard,
    stage_warm_up,
    teardown_hangs,
    unstored_attempts,
)
from .policies.stops import stop_deadline, stop_rescue, stopping
from .saves import retention
from .saves.after_fault import standbys, write_policy
from .saves.ownership import framework, framework_failures, launches, training
from .saves.resume import restores
from .saves.risk import lost_work, risk
from .saves.tiers import implied_tier, shard_replication
from .saves.tracking import missed_saves, repeated_save
from .saves.trust import divergence
from .state.commands import Command
from .state.events import (
    AbortIgnored,
    AllocationEnds,
    Attached,
    CasesRead,
    CasesSought,
    DirectoriesUnwritable,
    Event,
    InventoryReceived,
    LinkLost,
    NodesDown,
    NodesDrained,
    Opened,
    OperatorAsked,
    Orphaned,
    Planned,
    ProgressReported,
    ReplicasCompared,
    Reported,
    RestartRestricted,
    SavesReported,
    ScriptConfigured,
    SetbackFound,
    Silent,
    SlurmAnswered,
    StopAsked,
    StragglersSearched,
    Tick,
)
from .state.job_state import JobState
from .state.phase import ENDING, JobPhase, Timer
from .state.round import RoundState

HANDLERS: dict[type[Event], Callable[..., None]] = {
    Opened: failover.on_opened,
    Attached: failover.on_attached,
    Reported: intake.on_report,
    LinkLost: links.lost,
    Silent: links.silent,
    AbortIgnored: early_loss.on_abort_ignored,
    Orphaned: links.orphaned,
    SavesReported: training.on_saves,
    InventoryReceived: script_requests.on_inventory,
    DirectoriesUnwritable: script_requests.on_unwritable,
    ProgressReported: output_timeout.on_heartbeat,
    Planned: chaos.on_plan,
    OperatorAsked: operator_requests.on_request,
    InjectionFailed: chaos.missed,
    StepFaultReport: chaos.on_step_fault,
    SectionTimes: learned_limits.on_times,
    learned_limits.CalculatedTimeouts: learned_limits.on_calculated,
    FirstStepTime: first_step.on_time,
    StragglersSearched: stragglers.on_search,
    ReplicasCompared: replica_mismatch.on_comparison,
    LossReport: divergence.on_report,
    CodeReport: kept_code.on_report,
    StopAsked: evictions.on_stop_request,
    SlurmAnswered: stopping.on_slurm_answer,
    AllocationEnds: stop_deadline.on_allocation_end,
    ScriptConfigured: late_settings.on_settings,
    CasesSought: stored_cases.on_sought,
    CasesRead: stored_cases.on_read,
    RestartRestricted: script_requests.on_restriction,
    framework.FrameworkCheckpoint: framework.on_checkpoint,
    framework_failures.FrameworkSave: framework_failures.on_save,
    framework.OwnCheckpointsDeclared: framework.on_declared,
    framework.CommandLimits: framework.on_limits,
    framework.PlannedSteps: framework.on_planned_steps,
    risk.RiskReport: optional_parts.guarded(OptionalPart.RISK_REPORT, risk.on_report),
    SetbackFound: optional_parts.guarded(OptionalPart.RISK_REPORT, lost_work.on_found),
    PartFailure: optional_parts.switch_off,
    skips.SkipOptions: skips.on_options,
    FirstVote: first_vote.on_report,
    StandbyCost: standbys.on_cost,
    NoRoomForTier: implied_tier.on_no_room,
    launches.TrainingPhase: launches.on_phase,
    teardown_hangs.TeardownBegun: teardown_hangs.on_teardown,
    stage_warm_up.WarmUpProgress: stage_warm_up.on_progress,
    stage_warm_up.WarmUpDeclined: stage_warm_up.on_declined,
    StallReport: stalls.on_report,
    StallPositions: stalls.on_positions,
    ProbeRequest: file_systems.on_request,
    ProbeReport: file_systems.on_report,
    PairReport: pair_test.on_report,
    TrainingSpan: overwrite_guard.on_span,
    RestoreReport: restores.on_report,
    ResumeEvidence: overwrite_guard.on_evidence,
    NodeHealth: node_health.on_report,
    HealthUpdate: preventive_moves.on_update,
    move_conditions.InexactResumes: move_conditions.on_inexact_resumes,
    WriteTestResult: unwritable_nodes.on_result,
    CheckpointSighting: missing_save.on_sighting,
    NodesDrained: early_findings.on_drained,
    NodesDown: silent_nodes.on_down,
    Tick: links.tick,
}
"""The function that records each type of event in the state."""


@dataclass(slots=True)
class Rule:
    """One decision of the controller, and the conditions under which it is considered."""

    act: Callable[[JobState], bool]
    """Acts on the job's state. Returns True if all rules must run again, as after any change of the phase."""
    when: Callable[[JobState], object] | None = None
    """A cheap test of whether the rule has anything to do. Rules run after every event, so this must scan nothing."""
    on_timer: Timer | None = None
    """If set, the rule runs only when this timer fires."""


def _reporting(act: Callable[[JobState], bool], when: Callable[[JobState], object]) -> Rule:
    """Return a rule of the risk report, which only records and logs."""
    return Rule(optional_parts.guarded(OptionalPart.RISK_REPORT, act), when)


_IN_EVERY_PHASE = (
    # 1. Lost processes and nodes. They may end the job, and no later rule may count on them.
    Rule(silent_nodes.review, when=lambda job: job.silence.wait),
    Rule(losses.log_overdue, when=lambda job: job.unlogged_losses),
    Rule(debuggers.end_if_quit_outside_round, when=lambda job: job.deaths),
    Rule(deaths.decide, when=lambda job: job.deaths),
    Rule(prologue.raise_startup_timeout, when=prologue.is_longer_than_allowed),
    Rule(file_systems.review, when=lambda job: job.file_systems.needs_review),
    Rule(
        stalled_nodes.exclude_if_not_restarted,
        when=lambda job: Timer.STALLED_NODE in job.timers,
        on_timer=Timer.STALLED_NODE,
    ),
    Rule(risk.log_held_line, when=lambda job: job.risk.held, on_timer=Timer.RISK),
    Rule(unkillable.give_up, when=lambda job: job.roster.ending and job.phase not in ENDING),
    Rule(node_health.empty_defective_slots, when=lambda job: job.roster.defective),
    Rule(evictions.decide, when=lambda job: job.evictions),
    Rule(links.shorten_grace, when=lambda job: job.links),
    Rule(debuggers.follow_prompts, when=lambda job: job.debuggers.prompting),
    Rule(standing.review, when=lambda job: job.nodes or job.retries.exclusions or job.nodes.announced),
    # 2. Checkpoints that can no longer complete, so that no later rule waits for them.
    Rule(missed_saves.expire, when=lambda job: job.round.checkpoints.awaited or Timer.SAVES in job.timers),
    Rule(write_policy.review_carried_writes, when=lambda job: job.saves.carried),
    # 3. The ends of waits for joining nodes, and for evidence about an unmodified script, a resume or a device.
    Rule(growing.decide, when=lambda job: Timer.GROW in job.timers),
    Rule(stalls.conclude, when=lambda job: Timer.STALL in job.timers),
    Rule(overwrite_guard.decide, when=lambda job: Timer.OVERWRITE in job.timers),
    Rule(resume_checks.decide, when=lambda job: job.round.resume.is_open),
    Rule(resume_checks.resume_retention, when=lambda job: job.round.resume.has_held_retention),
    Rule(unreliable_devices.decide, when=lambda job: job.diagnoses.counts.uncounted),
    Rule(preventive_moves.review, when=preventive_moves.is_needed),
    Rule(unwritable_nodes.review, when=unwritable_nodes.is_needed),
    Rule(pair_test.advance, when=lambda job: job.pair_test.needs_review),
    # 4. Further work on checkpoints, on which requests and stops depend.
    Rule(shard_replication.order_missing_copies, when=lambda job: job.settings.replication),
    Rule(copying.advance, when=copying.is_needed),
    Rule(repeated_save.decide, when=lambda job: job.round.checkpoints.repeating),
    Rule(retention.drop_postponed, when=lambda job: job.training.losses.postponed),
    Rule(directory_move.confirm, when=lambda job: job.saves.moves.home),
    # 5. Operators' requests.
    Rule(reloading.follow, when=lambda job: job.editions.reload),
    Rule(operator_requests.advance, when=lambda job: job.operator.pending),
    Rule(reloading.report_settings, when=lambda job: job.editions.setting),
    # 6. Orderly stops. A deadline is extended, and a restart called off, before either is enforced.
    Rule(stop_deadline.adapt, when=lambda job: job.stop.advancing),
    Rule(operator_stop.decide, when=lambda job: job.stop.asked),
    Rule(tentative_restart.decide, when=lambda job: job.stop.planned),
    Rule(stopping.agree, when=lambda job: job.stop.request or job.stop.planned),
)

_REPLACE_SPENT = Rule(process_replacement.replace_spent, when=lambda job: job.roster.spent)

_IN_ONE_PHASE: dict[JobPhase, tuple[Rule, ...]] = {
    JobPhase.FORMING: (
        Rule(script_requests.end_if_restart_is_forbidden),
        Rule(links.log_newcomers, on_timer=Timer.NEWCOMERS),
        Rule(failed_imports.decide, when=lambda job: job.failed_imports.undecided),
        Rule(preview.announce),
        Rule(prologue.review),
        Rule(preview.adopt_unmodified_script),
        Rule(forming.on_forming_timeout),
        Rule(forming.start_after_elastic_wait, when=lambda job: not prologue.is_running(job)),
        Rule(forming.start_when_complete),
    ),
    JobPhase.PLANNING: (
        _reporting(lost_work.note_round_end, when=lambda job: job.risk.ended_round < job.round.index),
        Rule(script_requests.end_if_restart_is_forbidden),
        Rule(evictions.release_nodes),
        Rule(process_replacement.replace_processes),
        _REPLACE_SPENT,
        Rule(operator_rollback.await_ranks),
        Rule(node_replacement.on_timeout, on_timer=Timer.REPLACEMENT),
        Rule(planning.start_next_round),
    ),
    JobPhase.RUNNING: (
        _reporting(lost_work.compare, when=lambda job: job.risk.compared_round < job.round.index),
        Rule(implied_tier.require_second_node, when=lambda job: job.settings.replication),
        Rule(implied_tier.make_room, when=lambda job: job.speeds.tight_round is not None),
        _reporting(risk.review, when=risk.needs_review),
        Rule(stalls.time_out, when=lambda job: job.round.stall.is_timed_out),
        Rule(hangs.on_locate_timeout, on_timer=Timer.LOCATE),
        Rule(running.abort_on_fault),
        _REPLACE_SPENT,  # a process that has left its round too late to get a rank in this one
        Rule(running.note_all_entered),
        Rule(
            skips.warn_without_megatron,
            when=lambda job: job.settings.skip_bad_batches and not job.script.has_checked_skips,
        ),
        Rule(
            stage_warm_up.decline_without_megatron,
            when=lambda job: job.settings.warm_up_stages and not job.parts.has_checked_warm_up,
        ),
        Rule(running.on_entry_timeout, on_timer=Timer.ENTRY),
        Rule(running.start_completing),
        Rule(stop_rescue.on_timer, on_timer=Timer.RESCUE),
        Rule(running.abort_for_rescue, when=lambda job: job.round.rescue.is_asked),
        Rule(running.abort_for_standby, on_timer=Timer.STANDBY),
        Rule(planned_restart.restart_after_checkpoint),
        Rule(planned_restart.on_stop_timeout, on_timer=Timer.GRACE),
        Rule(output_timeout.check_output),
        Rule(straggler_actions.act_on_stragglers),
    ),
    JobPhase.COMPLETING: (
        Rule(hangs.on_locate_timeout, on_timer=Timer.LOCATE),
        Rule(running.abort_on_fault),
        Rule(running.note_all_entered),
        Rule(running.complete_when_all_returned),
        Rule(running.on_completion_timeout, on_timer=Timer.COMPLETION),
        Rule(planned_restart.on_stop_timeout, on_timer=Timer.GRACE),
        Rule(output_timeout.check_output),
    ),
    JobPhase.RELEASED: (
        Rule(released.end_when_all_exited),
        Rule(released.start_next_function),
        Rule(released.await_next_function),
    ),
    JobPhase.ABORTING: (
        Rule(aborting.on_barrier_timeout, on_timer=Timer.BARRIER),
        Rule(write_policy.answer_offers),
        Rule(aborting.close_when_all_left),
    ),
    JobPhase.STOPPING: (
        Rule(ending.lift_quarantines, when=lambda job: job.saves.suspicions.known),
        _reporting(risk.log_held_line, when=lambda job: job.risk.held),
        _reporting(lost_work.note_job_end, when=lambda job: not job.risk.is_passed_on),
        Rule(links.log_newcomers),
        Rule(unkillable.doubt_at_end, when=lambda job: job.roster.ending),
        Rule(unstored_attempts.judge_stop),
        Rule(last_work.decide_removal),
        Rule(ending.finish_when_stopped),
    ),
    JobPhase.ENDED: (),
}

_INJECT_FAULT = Rule(chaos.inject_when_due, when=lambda job: job.chaos.waiting or job.chaos.last)

RULES = {phase: (*_IN_EVERY_PHASE, *own_rules, _INJECT_FAULT) for phase, own_rules in _IN_ONE_PHASE.items()}
"""All rules of each phase, highest priority first. A rule runs only if none before it has changed the job.

So the phase's own rules see a job whose losses and requests are handled, and a fault is injected only into a job that
has nothing else to decide.
"""

NEW_ROUNDS_KEPT = 8
"""More than the rounds that can begin between two iterations of the controller's loop."""


class Job:
    """The state machine of one job."""

    def __init__(self) -> None:
        self.state = JobState()
        self.new_rounds: deque[RoundState] = deque(maxlen=NEW_ROUNDS_KEPT)
        """The rounds that have begun and that the history has not taken yet. No rule reads this."""

    def on(self, event: Event, now: float) -> list[Command]:
        """Process one event and return the resulting commands. `now` is in seconds and monotonic per controller."""
        job = self.state
        job.before = job.now
        job.now = now
        job.commands = []
        round = job.round
        if job.debuggers.suspends_timeouts:
            debuggers.postpone_timers(job)
        if job.timers:
            file_systems.hold_timers(job)
        HANDLERS[type(event)](job, event)
        has_changed = True
        while has_changed:
            has_changed = _run_rules(job)
            # One event can begin and replace a round, so this is checked after each pass.
            if job.round is not round:
                round = job.round
                self.new_rounds.append(round)
        if job.touched:
            job.commands += directives.changed_directives(job)
        return job.commands

    def deadline(self) -> float | None:
        """Return the time at which the core needs a `Tick`, or None if no timer is set."""
        return min((*self.state.timers.values(), *self.state.links.values()), default=None)

    @property
    def wants_beats(self) -> bool:
        """Whether the core currently needs the ranks' heartbeats."""
        job = self.state
        return missed_saves.wants_beats(job) or output_timeout.wants_beats(job) or job.chaos.watched_step >= 0


def _run_rules(job: JobState) -> bool:
    """Run the rules of the current phase in order, until one changes the job. Return whether one did."""
    for rule in RULES[job.phase]:
        if rule.when is not None and not rule.when(job):
            continue
        if rule.on_timer is not None and not job.is_due(rule.on_timer):
            continue
        if rule.act(job):
            return True
    return False
