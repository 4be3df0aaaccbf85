"""Derives from the ranks' reports how much work a fault would lose, for the log and for `perdure status`.

Rules:
1. A failed process or GPU loses no finished step if every rank has a replica, and no rank reports a gap. Otherwise the
   job goes back to the most frequent kind of checkpoint. Standby checkpoints count only if all ranks keep them.
2. A lost node needs replicas on other nodes, or else a replicated local checkpoint or a durable one. Local
   checkpoints count only once one has been replicated, because the time for that is part of the cost.
3. A cause is what a rank has observed or a setting states. Without one, none is named.
4. Each situation is logged once for the job. Only the status follows the intervals and the time per step.

No decision depends on the result.
"""

from enum import StrEnum
from typing import NamedTuple

from ....protocol.checkpoints import Tier
from ....protocol.host.text import counted, lasting
from ....protocol.log_events.checkpoints import AtRiskEvent
from ....protocol.optional.parts import OptionalPart
from ....protocol.reports.risk import Gap, Protection, ReplicaReach, RiskReport
from ..state.job_state import JobState
from ..state.risk import RoundRisk, Situation
from . import replication_time

_CHOSEN_GAPS = (Gap.UNMARKED, Gap.NO_REPLICA)
"""These follow from the kind of training that the user has chosen, so they need no warning."""
_LOCAL_SETTINGS = ("non_persistent_local_ckpt_dir", "non_persistent_save_interval", "replication")


class Source(StrEnum):
    """Where the job would resume. The values appear in `perdure status --json`."""

    RESCUE = "rescue"
    STANDBY = "standby"
    LOCAL = "local"
    DURABLE = "durable"
    START = "start"


class WorkAtRisk(NamedTuple):
    """What one kind of fault loses. steps: how old `source` gets, or None if it has no known interval."""

    source: Source
    steps: int | None = None

    def seconds(self, step_s: float | None) -> float | None:
        if self.steps is None or step_s is None:
            return None
        return self.steps * step_s

    def describe(self, step_s: float | None) -> str:
        if self.source is Source.RESCUE:
            return "no finished step"
        if self.source is Source.START:
            return "all steps"
        if self.steps is None:
            return "all steps since the last checkpoint"
        text = f"up to {counted(self.steps, 'step')}"
        if step_s is None:
            return text
        return f"{text} ({lasting(self.steps * step_s)})"


class Risk(NamedTuple):
    """What a failed process or GPU and a lost node would lose, why, and what helps.

    awaits_replica: `node` will fall once a local checkpoint has been replicated.
    """

    process: WorkAtRisk
    node: WorkAtRisk
    cause: str | None
    advice: str | None
    is_warning: bool
    awaits_replica: bool = False

    def describe(self, step_s: float | None) -> str:
        process = self.process.describe(step_s)
        text = f"a failed process or GPU loses {process}, and a lost node {self.node.describe(step_s)}"
        if self.process == self.node and not self.awaits_replica:
            text = f"a failed process, GPU or node loses {process}"
        if self.awaits_replica:
            text += " until a local checkpoint has been replicated"
        if self.cause is not None:
            text += f", because {self.cause}"
        if self.advice is not None:
            text += f"; {self.advice}"
        return text


def on_report(job: JobState, report: RiskReport) -> None:
    if report.round != job.round.index:
        return
    facts = job.risk.of_round(report.round)
    facts.note(report)
    job.risk.latest = facts
    _log_if_new(job)


def log_once_replicated(job: JobState) -> bool:
    """Log the cost of a lost node again, as soon as the time to replicate a local checkpoint is known."""
    if job.speeds.is_replicating:
        job.risk.awaits_replica = False
        _log_if_new(job)
    return False


def _log_if_new(job: JobState) -> None:
    risk = assess(job)
    if risk is None:
        return
    facts = job.risk.latest
    job.risk.awaits_replica = risk.awaits_replica
    situation = Situation(
        gap=facts.first_gap,
        survives_node=risk.node.source is Source.RESCUE,
        survives_process=risk.process.source is Source.RESCUE,
        lacks_standbys=risk.process.source is Source.DURABLE and bool(facts.standby_obstacles),
        awaits_replica=risk.awaits_replica,
    )
    if situation in job.risk.logged:
        return
    job.risk.logged.add(situation)
    level = "info"
    if risk.is_warning:
        level = "warning"
    text = risk.describe(facts.step_s)
    if _has_automatic_interval(job, risk.node):
        text += f"; the automatic interval grows while no fault occurs, so see {job.recommended('status')} later"
    job.log(AtRiskEvent(text, level=level, process_steps=risk.process.steps, node_steps=risk.node.steps))


def _has_automatic_interval(job: JobState, work: WorkAtRisk) -> bool:
    settings = job.settings
    intervals = {Source.LOCAL: settings.non_persistent_save_interval, Source.DURABLE: settings.save_interval}
    return intervals.get(work.source) == "auto"


def assess(job: JobState) -> Risk | None:
    """Return what a fault would cost now, or None until the round has measured that."""
    facts = job.risk.of_round(job.round.index)
    protection = facts.protection
    if protection is None or OptionalPart.RISK_REPORT in job.parts.off:
        return None
    on_node, off_node = _sources(job, facts, protection)
    process = _least([*on_node, *off_node])
    node = _least(off_node)
    if process.source is Source.START:
        return Risk(process, node, "the job has no checkpoint directory", "add --save DIRECTORY", is_warning=True)

    gap = facts.first_gap
    is_warning = gap is not None and gap not in _CHOSEN_GAPS
    if process.source is Source.DURABLE and facts.standby_obstacles:
        is_warning = True
    if node.steps is None and not protection.is_hand_written:
        is_warning = True
    advice = _advice(job, facts, protection, process, node)
    awaits_replica = node.source is Source.LOCAL and not job.speeds.is_replicating
    if awaits_replica:
        node = _least([work for work in off_node if work.source is not Source.LOCAL])
    return Risk(process, node, _cause(job, facts, protection), advice, is_warning, awaits_replica)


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


def _sources(job: JobState, facts: RoundRisk, protection: Protection) -> tuple[list[WorkAtRisk], list[WorkAtRisk]]:
    """Return the sources of a resume that are lost with a node, and those that survive it."""
    settings = job.settings
    off_node: list[WorkAtRisk] = []
    on_node: list[WorkAtRisk] = []
    if settings.save is not None or facts.first_gap is Gap.OWN_CHECKPOINTS:
        steps = _interval(job, Tier.DURABLE, settings.save_interval, protection.durable_steps)
        off_node.append(WorkAtRisk(Source.DURABLE, steps))
    if settings.non_persistent_local_ckpt_dir is not None and protection.has_local_tier:
        steps = _interval(job, Tier.LOCAL, settings.non_persistent_save_interval, protection.local_steps)
        on_node.append(WorkAtRisk(Source.LOCAL, steps))
        if settings.replication and _has_other_node(job):
            off_node.append(WorkAtRisk(Source.LOCAL, replication_time.steps_at_risk(job, steps, facts.step_s)))
    if protection.standby_steps and not facts.standby_obstacles:
        on_node.append(WorkAtRisk(Source.STANDBY, protection.standby_steps))
    if facts.first_gap is None and protection.replicas is ReplicaReach.OTHER_NODE:
        off_node.append(WorkAtRisk(Source.RESCUE, 0))
    elif facts.first_gap is None and protection.replicas is ReplicaReach.SAME_NODE:
        on_node.append(WorkAtRisk(Source.RESCUE, 0))
    return on_node, off_node


def _interval(job: JobState, tier: Tier, setting: int | str | None, reported: int | None) -> int | None:
    if tier in job.speeds.failing:
        return None
    if isinstance(setting, int):
        return setting
    return reported


def _least(options: list[WorkAtRisk]) -> WorkAtRisk:
    return min(options, key=lambda work: (work.steps is None, work.steps or 0), default=WorkAtRisk(Source.START))


def _has_other_node(job: JobState) -> bool:
    """Whether a second node could keep replicas of local checkpoints. It may have only hot spares."""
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


def _advice(
    job: JobState, facts: RoundRisk, protection: Protection, process: WorkAtRisk, node: WorkAtRisk
) -> str | None:
    """Return the setting that helps most, if a fault loses a whole interval of the durable tier or more."""
    settings = job.settings
    if node.source in (Source.RESCUE, Source.LOCAL) and node.steps is not None:
        return None
    if job.speeds.failing:
        return f"the {min(tier.value for tier in job.speeds.failing)} tier is failing"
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
    return _advice_on_local_tier(job, protection, process)


def _advice_on_local_tier(job: JobState, protection: Protection, process: WorkAtRisk) -> str:
    missing = protection.local_needs
    if missing is None:
        if not protection.has_local_tier or not _has_other_node(job):
            return "to lose less, lower save_interval"
        missing = tuple(name for name in _LOCAL_SETTINGS if not getattr(job.settings, name))
    elif not _has_other_node(job):
        if process.source is not Source.DURABLE:
            return "to lose less, lower save_interval"
        missing = tuple(name for name in missing if not name.startswith("replication"))
    if not missing:
        return "to lose less, lower non_persistent_save_interval"
    return f"to lose less, set {', '.join(missing)}"
