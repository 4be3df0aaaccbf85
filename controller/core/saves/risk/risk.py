"""Derives from the ranks' reports how much work a fault would lose, for the log and for `perdure status`.

Rules:
1. A failed process or GPU loses no finished step if every rank has a replica, and no rank reports a gap. Otherwise the
   job goes back to the most frequent kind of checkpoint. Standby checkpoints count only if all ranks keep them.
2. A lost node needs replicas on other nodes, or else a replicated local checkpoint or a durable one. Local
   checkpoints count only once one has been replicated, because the time for that is part of the cost.
3. A cause is what a rank has observed or a setting states. Without one, none is named.
4. The steps during a write are at risk too. A shorter interval counts only from the tier's next checkpoint on.
   No figure is less than the distance to the newest step that survives that fault (`safety.py`).
5. Each situation is logged once for the job. The line is repeated if a figure has changed by a large factor.
6. The first line and its repeats wait until the automatic intervals are known, because users judge the job by them. A
   job that ends or stalls before its first line logs the figures that it has.

No decision depends on the result. `lost_work.py` compares it with what a fault has lost.
"""

import math
from typing import NamedTuple

from .....protocol.checkpoints import Tier
from .....protocol.log_events.checkpoints import AtRiskEvent
from .....protocol.optional.parts import OptionalPart
from .....protocol.reports.risk import MOST_PROVISIONAL_STEPS, Gap, Protection, ReplicaReach, RiskReport
from ...state.job_state import JobState
from ...state.phase import ENDING, Timer
from ...state.risk import HeldLine, Promise, RoundRisk, Situation, Source, WorkAtRisk
from ..safety import Loss, safe_step
from ..tiers import implied_tier, replication_time
from ..tracking import speeds

REPEAT_FACTOR = 3
REPEAT_WORK_S = 5.0
"""The line is repeated if a figure has changed by this factor, and by this much work."""
FIRST_REPEATS = 8
REPEAT_INTERVAL_S = 3600.0
"""An attempt may have FIRST_REPEATS such lines, and one more for each such period."""
HOLD_S = 30.0
"""The first line waits at most this long, plus the usual time of MOST_PROVISIONAL_STEPS."""
BRIEF_WRITE_S = 2.0
"""The time of a shorter write is mostly noise, so the figures leave it out."""

_CHOSEN_GAPS = (Gap.UNMARKED, Gap.NO_REPLICA)
"""These follow from the kind of training that the user has chosen, so they need no warning."""
_CHECKPOINT_NAMES = {
    Source.STANDBY: "the standby checkpoint",
    Source.LOCAL: "the last local checkpoint",
    Source.DURABLE: "the last durable checkpoint",
}


class Risk(NamedTuple):
    """What a failed process or GPU and a lost node would lose, why, and what helps.

    awaits_replication: `node` will fall once a local checkpoint has been replicated.
    caveat: Why a fault that all processes survive may lose finished steps too.
    lacks_state: See `Protection`.
    """

    promise: Promise
    cause: str | None
    advice: str | None
    is_warning: bool
    awaits_replication: bool = False
    caveat: str | None = None
    lacks_state: bool = False

    @property
    def process(self) -> WorkAtRisk:
        return self.promise.process[0]

    @property
    def node(self) -> WorkAtRisk:
        return self.promise.node[0]

    def describe(self, step_s: float | None) -> str:
        process = self.process.describe(step_s, lacks_state=self.lacks_state)
        node = self.node.describe(step_s, lacks_state=self.lacks_state)
        text = f"a failed process or GPU loses {process}, and a lost node {node}"
        if self.process == self.node and not self.awaits_replication:
            text = f"a failed process, GPU or node loses {process}"
        if self.awaits_replication:
            text += " until a local checkpoint has been replicated"
        if self.cause is not None:
            text += f", because {self.cause}"
        if self.advice is not None:
            text += f"; {self.advice}"
        if self.caveat is not None:
            text += f"; {self.caveat}"
        return text


def on_report(job: JobState, report: RiskReport) -> None:
    if report.round != job.round.index:
        return
    facts = job.risk.of_round(report.round)
    facts.note(report)
    job.risk.latest = facts
    review(job)


def needs_review(job: JobState) -> bool:
    """Whether the risk of a healthy round may have changed without a report. Runs per event, in constant time."""
    if job.risk.latest.round != job.round.index or job.links or job.round.faults.reports:
        return False
    return job.risk.reviewed != _inputs(job)


def _inputs(job: JobState) -> tuple[int, ...]:
    # The time stands for the settings and the measured speeds, which are thus read at most once per second.
    is_tier_off = job.round.transfers.tier_obstacle is not None
    return int(job.now), len(job.operator.pending), len(job.speeds.failing), job.speeds.is_replicating, is_tier_off


def review(job: JobState) -> bool:
    """Record what the status states now, and log it if it is news."""
    job.risk.reviewed = _inputs(job)
    risk = assess(job)
    facts = job.risk.latest
    if risk is None or facts.protection is None:
        return False
    facts.promise = risk.promise
    for tier in Tier:
        if steps := _interval(job, facts, facts.protection, tier):
            facts.intervals[tier] = job.saves.tallies[tier].saved_count, steps
    _log_if_new(job, facts, risk)
    return False


def _log_if_new(job: JobState, facts: RoundRisk, risk: Risk) -> None:
    situation = Situation(
        gap=facts.first_gap,
        survives_node=risk.node.source is Source.RESCUE,
        survives_process=risk.process.source is Source.RESCUE,
        lacks_standbys=risk.process.source is Source.DURABLE and bool(facts.standby_obstacles),
        awaits_replication=risk.awaits_replication,
        lacks_tier=implied_tier.obstacle(job) is not None,
        has_caveat=risk.caveat is not None,
    )
    level = "info"
    is_provisional = _is_provisional(job, facts, risk)
    if situation in job.risk.logged:
        if is_provisional or not _deserves_repeat(job, risk, facts.step_s):
            return
        job.risk.repeats += 1
    elif risk.is_warning:
        level = "warning"
    text = risk.describe(facts.step_s)
    if _has_automatic_interval(job, risk.node):
        text += f"; the automatic interval grows while no fault occurs, so see {job.recommended('status')} later"
    job.risk.held = HeldLine(situation, text, level, risk.process.steps, risk.node.steps)
    if is_provisional and not job.risk.logged and job.phase not in ENDING:
        if Timer.RISK not in job.timers:
            job.arm(Timer.RISK, HOLD_S + MOST_PROVISIONAL_STEPS * (facts.step_s or 0.0))
        return
    log_held_line(job)


def log_held_line(job: JobState) -> bool:
    line = job.risk.held
    job.risk.held = None
    job.disarm(Timer.RISK)
    if line is not None:
        job.risk.logged.add(line.situation)
        job.risk.logged_steps = line.process_steps, line.node_steps
        job.log(AtRiskEvent(line.text, level=line.level, process_steps=line.process_steps, node_steps=line.node_steps))
    return False


def _is_provisional(job: JobState, facts: RoundRisk, risk: Risk) -> bool:
    """Whether a measurement is under way that may change a figure."""
    if facts.protection is None or not facts.protection.is_provisional:
        return False
    return risk.process.source is not Source.RESCUE or _has_automatic_interval(job, risk.node)


def _deserves_repeat(job: JobState, risk: Risk, step_s: float | None) -> bool:
    if job.risk.repeats >= FIRST_REPEATS + (job.now - job.began) // REPEAT_INTERVAL_S:
        return False
    process_steps, node_steps = job.risk.logged_steps
    return _differ_much(process_steps, risk.process.steps, step_s) or _differ_much(node_steps, risk.node.steps, step_s)


def _differ_much(old: int | None, new: int | None, step_s: float | None) -> bool:
    if old is None or new is None:
        return old != new
    if step_s is not None and abs(new - old) * step_s < REPEAT_WORK_S:
        return False
    return max(old, new) >= REPEAT_FACTOR * max(min(old, new), 1)


def _has_automatic_interval(job: JobState, work: WorkAtRisk) -> bool:
    settings = job.settings
    intervals = {Source.LOCAL: settings.non_persistent_save_interval, Source.DURABLE: settings.save_interval}
    return intervals.get(work.source) == "auto"


def assess(job: JobState, pinged_step: int = -1) -> Risk | None:
    """Return what a fault would cost now, or None until the round has measured that. The core itself sees no pings."""
    facts = job.risk.of_round(job.round.index)
    protection = facts.protection
    if protection is None or OptionalPart.RISK_REPORT in job.parts.off:
        return None
    on_node, off_node = _sources(job, facts, protection, pinged_step)
    promise = Promise(_best_first([*on_node, *off_node]), _best_first(off_node))
    process = promise.process[0]
    node = promise.node[0]
    if process.source is Source.START:
        return Risk(promise, "the job has no checkpoint directory", "add --save DIRECTORY", is_warning=True)

    gap = facts.first_gap
    is_warning = gap is not None and gap not in _CHOSEN_GAPS
    if gap is Gap.OWN_CHECKPOINTS:  # standby or local checkpoints make up for that
        is_warning = process.source is Source.DURABLE and not protection.standby_steps
    if process.source is Source.DURABLE and facts.standby_obstacles:
        is_warning = True
    if node.steps is None and not protection.is_hand_written:
        is_warning = True
    advice = _advice(job, facts, protection, process, node)
    if node.source is Source.DURABLE and (shortfall := _shortfall_of_replication(job, protection, advice)):
        advice = shortfall
        is_warning = True
    awaits_replication = node.source is Source.LOCAL and not job.speeds.is_replicating
    if awaits_replication:
        promise = promise._replace(node=_best_first([work for work in off_node if work.source is not Source.LOCAL]))
    caveat = _caveat(protection, promise)
    cause = _cause(job, facts, protection)
    return Risk(promise, cause, advice, is_warning, awaits_replication, caveat, protection.lacks_state)


def why_no_copy(job: JobState, rank: int, *, has_any_replicas: bool) -> str | None:
    """Return why no replica keeps the state of `rank`, if that has been reported.

    Only the lowest rank without a replica reports its cause. That stands for the others if no rank has a replica.
    """
    facts = job.risk.of_round(job.round.index)
    for gap in (Gap.NO_BACKUP, Gap.DIFFERING_ENTRY, Gap.NO_REPLICA):
        if rank in facts.gaps.get(gap, {}):
            return facts.gaps[gap][rank]
    if has_any_replicas:
        return None
    return facts.cause_of(Gap.DIFFERING_ENTRY) or facts.cause_of(Gap.NO_REPLICA)


def _sources(
    job: JobState, facts: RoundRisk, protection: Protection, pinged_step: int
) -> tuple[list[WorkAtRisk], list[WorkAtRisk]]:
    """Return the sources of a resume that are lost with a node, and those that survive it."""
    settings = job.settings
    if facts.first_gap is Gap.NO_BOUNDARY and job.keeps_saves:
        return [], [WorkAtRisk(Source.DURABLE)]
    off_node: list[WorkAtRisk] = []
    on_node: list[WorkAtRisk] = []
    if settings.save is not None or facts.first_gap is Gap.OWN_CHECKPOINTS:
        steps = _steps_until_written(job, facts, protection, Tier.DURABLE)
        off_node.append(WorkAtRisk(Source.DURABLE, _with_lag(job, steps, Loss.JOB, pinged_step)))
    if job.has_local_tier and protection.has_local_tier and job.round.transfers.tier_obstacle is None:
        steps = _steps_until_written(job, facts, protection, Tier.LOCAL)
        on_node.append(WorkAtRisk(Source.LOCAL, _with_lag(job, steps, Loss.PROCESS, pinged_step)))
        if settings.replication and _has_other_node(job):
            steps = replication_time.steps_at_risk(job, steps, facts.step_s)
            off_node.append(WorkAtRisk(Source.LOCAL, _with_lag(job, steps, Loss.NODE, pinged_step)))
    if protection.standby_steps and not facts.standby_obstacles:
        on_node.append(WorkAtRisk(Source.STANDBY, protection.standby_steps))
    if facts.first_gap is None and protection.replicas is ReplicaReach.OTHER_NODE:
        off_node.append(WorkAtRisk(Source.RESCUE, 0))
    elif facts.first_gap is None and protection.replicas is ReplicaReach.SAME_NODE:
        on_node.append(WorkAtRisk(Source.RESCUE, 0))
    return on_node, off_node


def _with_lag(job: JobState, steps: int | None, loss: Loss, pinged_step: int) -> int | None:
    """Raise `steps`, which follows from an interval, if the checkpoints that survive `loss` are older than that."""
    step = safe_step(job, loss)
    if steps is None or (step < 0 and job.may_load_unseen):
        return steps
    step = max(step, 0)
    begins_at = job.round.resumed_step or 0
    if loss is Loss.JOB and isinstance(job.settings.save_interval, int):
        begins_at -= begins_at % job.settings.save_interval
    return max(steps + max(begins_at - step, 0), pinged_step - step)


def _interval(job: JobState, facts: RoundRisk, protection: Protection, tier: Tier) -> int | None:
    """Return the longest interval that `tier` has had since its last checkpoint."""
    setting = job.settings.save_interval
    steps = protection.durable_steps
    if tier is Tier.LOCAL:
        setting = job.settings.non_persistent_save_interval
        steps = protection.local_steps
    if isinstance(setting, int):
        steps = setting
    if tier is Tier.DURABLE and protection.lacks_state:
        return None
    if steps is None or tier in job.speeds.failing:
        return None
    saved_count, longest = facts.intervals.get(tier, (0, 0))
    if saved_count == job.saves.tallies[tier].saved_count:
        return max(steps, longest)
    return steps


def _steps_until_written(job: JobState, facts: RoundRisk, protection: Protection, tier: Tier) -> int | None:
    """Return how many steps old the newest complete checkpoint of `tier` gets."""
    interval = _interval(job, facts, protection, tier)
    times = job.speeds.write_s[tier] or [speeds.write_s(job, tier) or 0.0]
    if tier is Tier.DURABLE:  # these include the wait for the local tier, and a framework's own saves
        times = [*times, *job.speeds.stored_s]
    write_s = max(times)
    step_s = facts.step_s
    if interval is None or not step_s or write_s < BRIEF_WRITE_S:
        return interval
    steps = math.ceil(write_s / step_s)
    if steps <= interval:
        return interval + steps
    return interval + 2 * steps  # its own write, and that of the next checkpoint that is not skipped


def _best_first(options: list[WorkAtRisk]) -> tuple[WorkAtRisk, ...]:
    ordered = sorted(options, key=lambda work: (work.steps is None, work.steps or 0))
    return *ordered, WorkAtRisk(Source.START)


def _has_other_node(job: JobState) -> bool:
    """Whether a second node could keep copies of local checkpoints. It may have only hot spares."""
    nodes = job.round.ranks_on
    return len(nodes) > 1 or any(job.daemons.partners(node, 1) for node in nodes)


def _cause(job: JobState, facts: RoundRisk, protection: Protection) -> str | None:
    """Return why a rescue would not cover both kinds of fault."""
    gap = facts.first_gap
    if gap is Gap.OWN_CHECKPOINTS and job.risk.declined_save is not None:
        return f"{facts.cause_of(gap)}: {job.risk.declined_save}"
    if gap is not None:
        return facts.cause_of(gap)
    if job.round.size == 1:
        return "the job has only one rank"
    if protection.replicas is not ReplicaReach.SAME_NODE:
        return None
    if len(job.round.ranks_on) == 1:
        return "all ranks are on one node"
    return "a rank has replicas only on its own node"


def _caveat(protection: Protection, promise: Promise) -> str | None:
    """Return where an exception or a hang goes back to if a blocked kernel prevents its rescue."""
    if not protection.blocking_features:
        return None
    fallback = next(work.source for work in promise.process if work.source is not Source.RESCUE)
    target = _CHECKPOINT_NAMES.get(fallback, "the first step")
    features = " and ".join(protection.blocking_features)
    return f"an exception or a hang may go back to {target}, because no abort releases the kernels of {features}"


def _advice(
    job: JobState, facts: RoundRisk, protection: Protection, process: WorkAtRisk, node: WorkAtRisk
) -> str | None:
    """Return the setting that helps most, if a fault loses a whole interval of the durable tier or more."""
    settings = job.settings
    if node.source in (Source.RESCUE, Source.LOCAL) and node.steps is not None:
        return None
    if facts.first_gap is Gap.NO_BOUNDARY:
        return None
    if job.speeds.failing:
        return f"the {min(tier.value for tier in job.speeds.failing)} tier is failing"
    if protection.lacks_state:
        return protection.advice or "only stops and faults save the whole state; to lose less, add --replication 1"
    if settings.save is None and node.steps is None:
        return "add --save DIRECTORY"
    if node.steps is None:
        return "add --save-interval STEPS"
    if process.source is Source.DURABLE and protection.advice is not None:
        return protection.advice
    if process.source is Source.DURABLE and facts.standby_obstacles:
        return f"there are no standby checkpoints: {next(iter(facts.standby_obstacles.values()))}"
    if process.source is Source.DURABLE and protection.standby_steps:
        return "to lose less, set a shorter standby_interval or save_interval"
    if not protection.has_local_tier or not _has_other_node(job):
        return "to lose less, lower save_interval"
    if not (settings.replication and job.has_local_tier):
        return "to lose less, add --replication 1"
    return "to lose less, lower non_persistent_save_interval"


def _shortfall_of_replication(job: JobState, protection: Protection, advice: str | None) -> str | None:
    """Return what replaces `advice` if `replication` should have implied a local tier, and none protects the job."""
    if advice is None or not implied_tier.is_requested(job.settings, job.sources):
        return None
    if Tier.DURABLE in job.speeds.failing:  # `advice` names that, which is more urgent
        return None
    text = "replication has no effect"
    if not (job.has_local_tier or job.settings.save) or not protection.has_local_tier:  # the trainer saves by itself
        return f"{text} on these checkpoints; {advice}"
    if obstacle := implied_tier.obstacle(job):
        return f"{text}, because {obstacle.why}; to lose less, {obstacle.fix}"
    if protection.is_hand_written and protection.local_steps is None and job.settings.has_optional_tier:
        fix = "save whenever the checkpointer's `due` returns True"
        return f"{text}, because the loop does not ask when a checkpoint is due; to lose less, {fix}"
    return None
