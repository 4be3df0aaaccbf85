"""Gives up on nodes that ignore the abort of a failed round, without waiting for all of `heartbeat_timeout`.

A live agent acknowledges the abort within a second, so a silent one is probably dead. That is a guess, and so it is
made only where a mistake costs nothing but the move to a spare:

1. The round has failed anyway, and the user has not set `heartbeat_timeout`.
2. At least half of the agents answer. Otherwise the controller may be the one that is cut off.
3. The job may restart, and keeps its world size without those nodes.
4. The job resumes from the same step with and without them.

An agent that returns becomes a spare, and its loss is not held against it.

Acknowledgements are not journaled, so the controller's loop times them. It sends `AbortIgnored` about once per second
while any is overdue, which also limits how often the scans below run.
"""

from collections.abc import Collection, Set

from msgspec.structs import replace

from .....protocol.faults import ExpiredTimeout, FaultKind, TimeoutSituation
from .....protocol.log_events.faults import NodeBackEvent
from .....protocol.names import AgentName
from .....protocol.reports.rescue import RescueOffer
from ...agents import intake, silent_nodes
from ...saves import orders
from ...saves.trust import trust
from ...state.blame import FaultReport
from ...state.commands import EndSession, Log
from ...state.doubts import Reason
from ...state.events import AbortIgnored
from ...state.job_state import EarlyLoss, JobState
from ...state.node_checks import is_unchecked
from ...state.phase import JobPhase
from ...state.roster import AgentRecord
from ..placement import spares

TIMEOUT_SHARE = 0.2
"""The share of `heartbeat_timeout` for which an agent may ignore the abort. By default, that covers three resends."""

_LOST = (FaultKind.NODE_LOST, FaultKind.AGENT_LOST)


def limit_s(job: JobState) -> float | None:
    """Return how long an agent may ignore the abort, or None if all of `heartbeat_timeout` applies at present."""
    if job.phase is not JobPhase.ABORTING or not job.round.faults.reports:
        return None
    if job.awaits_reconnection or "heartbeat_timeout" in job.sources:
        return None
    return TIMEOUT_SHARE * job.settings.heartbeat_timeout


def on_abort_ignored(job: JobState, event: AbortIgnored) -> None:
    """Declare the silent agents lost if the job can do without all of them."""
    allowed_s = limit_s(job)
    if allowed_s is None or event.age_s < allowed_s:
        return
    named = (job.roster.agents.get(name) for name in event.agents)
    silent = [agent for agent in named if agent is not None and agent.attached]
    if not _can_do_without(job, silent):
        return
    job.round.reported_step = max(job.round.reported_step, event.step)
    why = f"no answer to the abort for {event.age_s:.1f} s, a part of the default timeout (heartbeat_timeout)"
    timeout = ExpiredTimeout("heartbeat_timeout", situation=TimeoutSituation.UNANSWERED_ABORT)
    for agent in silent:
        silent_nodes.note_silence(job, agent, event.age_s)
        intake.lose_agent(job, agent, why, timeout)
        orders.agent_lost(job, agent)
        job.early_losses[agent.name] = EarlyLoss(agent, job.round.index, len(_reports_of_loss(job, agent)))
        job.commands.append(EndSession(agent.name))


def clear_if_back(job: JobState, name: AgentName) -> None:
    """Withdraw the blame from an agent that has just connected, if the same process was given up early."""
    agent = job.roster.agents.get(name)
    if agent is None or not agent.attached:
        return  # it was refused
    loss = job.early_losses.pop(name, None)
    if loss is None or loss.agent is not agent:
        return
    if job.round.index == loss.round and job.closed is not job.round:
        for report in _reports_of_loss(job, agent):
            job.round.faults.add(replace(report.fault, peer_error=True), report.rank, job.now)
    else:
        job.budget.rank_faults = max(job.budget.rank_faults - loss.rank_count, 0)
    job.nodes.clear(Reason.LOST, [agent.node])
    text = f"agent {agent.name} was only slow or unreachable, so its loss does not count against node {agent.node}"
    job.commands.append(Log.of(NodeBackEvent(text, host=agent.host, node=agent.node), loss.round))


def _reports_of_loss(job: JobState, agent: AgentRecord) -> list[FaultReport]:
    keys = ((record.slot, record.state.generation) for record in agent.slots.values())
    reports = (job.round.faults.reports.get(key) for key in keys)
    return [report for report in reports if report is not None and report.fault.kind in _LOST]


# ---- the conditions -------------------------------------------------------------------------------------------


def _can_do_without(job: JobState, silent: Collection[AgentRecord]) -> bool:
    if 2 * len(silent) > len(job.roster.attached):
        return False
    nodes = {agent.node for agent in silent}
    ranks = {rank for rank, record in job.round.assignments.items() if record.node in nodes}
    if not _have_others_reported(job, nodes, ranks):
        return False
    slots = [record for node in sorted(nodes) for record in job.roster.slots_on(node)]
    has_spares = spares.can_replace(job, slots, Reason.LOST, coming=True)
    return _may_restart(job, len(ranks)) and has_spares and _keeps_all_work(job, nodes, ranks)


def _have_others_reported(job: JobState, nodes: Set[str], ranks: Set[int]) -> bool:
    """Whether it is known what the other ranks can save, and which of the other nodes are healthy."""
    round = job.round
    if round.to_settle.difference(ranks, round.rescue.offers):
        return False
    return not any(is_unchecked(record, round) for record in job.roster.slots() if record.node not in nodes)


def _may_restart(job: JobState, lost_count: int) -> bool:
    """Whether a restart is allowed after the loss of this many further ranks."""
    if job.settings.num_in_job_restarts == 0 or job.script.forbids_restart or job.is_last_round:
        return False
    limit = job.settings.max_rank_faults
    if limit is None:
        return True
    return job.budget.rank_faults + job.round.faults.attribute().culprit_count + lost_count <= limit


def _keeps_all_work(job: JobState, nodes: Set[str], ranks: Set[int]) -> bool:
    """Whether no finished step depends on the GPUs, the memory or the disks of `nodes`, which run `ranks`."""
    round = job.round
    reachable = job.daemons.reachable()
    records = [record for record in job.saves.records.values() if record.function == job.completed]
    records = [record for record in records if not job.training.abandons(record)]
    kept = [record.step for record in records if record.durable.sound or record.local_is_good(reachable - nodes)]
    wanted = [record.step for record in records if record.is_expected or record.local_is_good(reachable)]
    if ranks:
        offers = round.rescue.offers
        if not offers and (round.rescue.is_possible or round.standbys.are_kept):
            return False  # no survivor has reported how far the training has come
        wanted += [offer.step for offer in offers.values()]
        wanted += [save.step for save in round.standbys.ranks]
        wanted += [save.step for save, _ in round.transfers.writes]
        wanted += round.checkpoints.shard_steps.values()
        kept += _rescuable_steps(job, ranks)
    return max(kept, default=-1) >= max(wanted, default=-1)


def _rescuable_steps(job: JobState, lost_ranks: Set[int]) -> list[int]:
    """Return the steps that the survivors can save without `lost_ranks`."""
    round = job.round
    survivors = round.to_settle.difference(lost_ranks, trust.ranks_with_failed_device(round))
    providers: dict[int, set[int]] = {}
    for rank in survivors:
        offer = round.rescue.offers[rank]
        for step in (offer.step, offer.next_step):
            providers.setdefault(step, set()).update(_backed_up(offer, step), [rank])
    whole = [step for step, ranks in providers.items() if len(ranks) == round.size]
    return [step for step in whole if trust.objection_to_rescue(job, step) is None]


def _backed_up(offer: RescueOffer, step: int) -> list[int]:
    return [rank for rank, backup_step in offer.backups if backup_step == step]
