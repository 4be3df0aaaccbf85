"""Assigns commit, deletion and replication orders to agents. An order stays pending until a report ends it.

Work on the durable tier goes to the agent of rank 0, or to another agent if that one is lost or cannot write. Work
on a node's local tier goes to any attached agent of that node.
"""

from collections.abc import Callable, Container

from ....protocol.checkpoints import CommitOrder, Replicate, SaveId, Tier
from ....protocol.names import AgentName
from ..state.job_state import STOP_GRACE_S, JobState
from ..state.phase import JobPhase, Timer
from ..state.roster import AgentRecord
from ..state.saves import NO_AGENT, PendingCommit

MAX_COMMIT_AGENTS = 3
"""A commit is abandoned after this many agents have failed permanently."""


def end_carry(job: JobState, save: SaveId, tier: Tier) -> None:
    """Remove the order to continue a write beyond its round, because it is complete or no longer wanted."""
    if job.saves.carried.pop((save, tier), None) is None:
        return
    job.saves.records[save].on[tier].is_carried = False
    job.disarm(Timer.CARRIED, Timer.CARRIED_WAIT)
    job.touch_all()
    if job.phase is JobPhase.STOPPING and not job.saves.carried:  # only now do the agents stop their ranks
        job.arm(Timer.STOP, job.settings.termination_grace_time + STOP_GRACE_S)


# ---- the durable tier -----------------------------------------------------------------------------------------


def commit(job: JobState, order: CommitOrder, finder: AgentRecord | None) -> None:
    """Order a checkpoint commit from the agent of rank 0, or from `finder` if no agent has rank 0 yet."""
    agent = _assigned(job, first_rank(job) or finder)
    job.saves.commits[order.save] = PendingCommit(order, job.now, agent)


def end_commit(job: JobState, save: SaveId) -> None:
    """Remove the order to commit a checkpoint, because it is done or no longer wanted."""
    pending_commit = job.saves.commits.pop(save, None)
    if pending_commit is None:
        return
    _touch(job, pending_commit.agent)
    awaited = job.saves.awaited_commit
    if awaited is not None and save.step > awaited.step:  # it has overtaken that one, so the round chooses again
        job.saves.awaited_commit = save


def reassign_commit(job: JobState, pending_commit: PendingCommit) -> bool:
    """Reassign a checkpoint commit that failed permanently on its agent. Return False if the commit is abandoned."""
    pending_commit.tried.add(pending_commit.agent)
    other = job.daemons.first(pending_commit.tried)
    if other is None or len(pending_commit.tried) >= MAX_COMMIT_AGENTS:
        end_commit(job, pending_commit.order.save)
        return False
    _pass_commit(job, pending_commit, other)
    return True


def rotate_committer(job: JobState, pending_commit: PendingCommit) -> bool:
    """Pass a delayed checkpoint commit to the next agent, if any. Return False once `save_timeout` has passed."""
    if job.now - pending_commit.since >= job.settings.save_timeout:
        end_commit(job, pending_commit.order.save)
        return False
    other = job.daemons.after(pending_commit.agent)
    if other is not None and other.name != pending_commit.agent:
        _pass_commit(job, pending_commit, other)
    return True


def _pass_commit(job: JobState, pending_commit: PendingCommit, agent: AgentRecord) -> None:
    _touch(job, pending_commit.agent)
    pending_commit.agent = agent.name
    _touch(job, agent.name)


def committers(job: JobState) -> list[AgentRecord]:
    """Return the agents with a pending checkpoint commit, including briefly disconnected ones, which keep working."""
    agents = (job.roster.agents.get(commit.agent) for commit in job.saves.commits.values())
    return [agent for agent in agents if agent is not None and not agent.lost]


def is_committing(job: JobState) -> bool:
    """Whether an agent has a pending checkpoint commit, and is connected or is awaited after a failover."""
    return any(agent.attached or job.awaits_reconnection for agent in committers(job))


def prune_durable(job: JobState, save: SaveId, wanted: AgentRecord | None = None) -> None:
    """Order a checkpoint's deletion from the durable tier. Prefer the agent `wanted`, by default that of rank 0."""
    if save not in job.saves.durable_prunes:
        job.saves.durable_prunes[save] = _assigned(job, wanted or first_rank(job))


def certify(job: JobState, save: SaveId) -> None:
    """Order the mark that the committed checkpoint `save` is free of silent data corruption."""
    job.saves.certifications[save] = _assigned(job, first_rank(job))


def end_certification(job: JobState, save: SaveId) -> None:
    """Remove the order to mark the checkpoint `save` as uncorrupted, because that is done or it is being deleted."""
    _touch(job, job.saves.certifications.pop(save, NO_AGENT))


def first_rank(job: JobState) -> AgentRecord | None:
    """Return the agent of rank 0, whose checkpoint daemon does the work on the durable tier."""
    record = job.round.assignments.get(0)
    if record is None:
        return None
    return record.agent


def first_writable(job: JobState) -> AgentRecord | None:
    """Return the first connected agent, if possible of a node that is not known to be unable to write."""
    writable = (agent for agent in job.daemons.attached if not job.nodes.cannot_store(agent.node))
    return next(writable, job.daemons.first())


def relieve(job: JobState, node: str) -> None:
    """Pass on the work on the durable tier from a node that cannot write there."""
    names = [agent.name for agent in job.roster.on_node(node)]
    for pending_commit in job.saves.commits.values():
        if pending_commit.agent in names:
            _touch(job, pending_commit.agent)
            pending_commit.agent = _assigned(job, None)
    for orders in (job.saves.durable_prunes, job.saves.certifications):
        for save, assignee in orders.items():
            if assignee in names:
                _touch(job, assignee)
                orders[save] = _assigned(job, None)


def _assigned(job: JobState, wanted: AgentRecord | None) -> AgentName:
    """Choose the agent for a new order on the durable tier, preferably `wanted`, and return its name."""
    chosen = wanted
    if chosen is None or chosen.lost or job.nodes.cannot_store(chosen.node):
        chosen = first_writable(job)
    if chosen is None:
        return NO_AGENT
    job.touch(chosen)
    return chosen.name


# ---- the local tier -------------------------------------------------------------------------------------------


def prune_local(job: JobState, save: SaveId, node: str) -> None:
    """Order `node` to delete its shards of a checkpoint."""
    job.saves.local_prunes.setdefault(node, {})[save] = None
    _touch_node(job, node)


def replicate(job: JobState, order: Replicate, node: str) -> None:
    """Order `node` to fetch a copy of a shard."""
    end_replication(job, order.save, order.place.rank, node)  # the source's address may have changed
    job.saves.copy_orders.setdefault(node, {})[order.save, order.place.rank] = order
    job.saves.copied_from.setdefault(order.place.node, {})[order.save, order.place.rank, node] = None
    job.saves.copying[order.save] += 1
    _touch_node(job, node)


def end_replication(job: JobState, save: SaveId, rank: int, node: str) -> bool:
    """Remove a checkpoint replication order that succeeded, failed or is cancelled. Return False if there was none."""
    orders = job.saves.copy_orders.get(node, {})
    order = orders.pop((save, rank), None)
    if order is None:
        return False
    assert job.saves.copying[save] > 0, "`copying` counts every order in `copy_orders`"
    del job.saves.copied_from[order.place.node][save, rank, node]
    if not orders:
        del job.saves.copy_orders[node]
    job.saves.copying[save] -= 1
    if not job.saves.copying[save]:
        del job.saves.copying[save]
    _touch_node(job, node)
    return True


def stop_replicating(job: JobState, is_cancelled: Callable[[Replicate], bool]) -> None:
    """Cancel the checkpoint replication orders for which `is_cancelled` returns True."""
    for node, orders in list(job.saves.copy_orders.items()):
        for order in list(orders.values()):
            if is_cancelled(order):
                end_replication(job, order.save, order.place.rank, node)


def _stop_copies_to(job: JobState, node: str) -> None:
    for save, rank in list(job.saves.copy_orders.get(node, ())):
        end_replication(job, save, rank, node)


def end_prune(job: JobState, save: SaveId, tier: Tier, node: str) -> None:
    """Remove a checkpoint deletion order that has been carried out."""
    if tier is Tier.DURABLE:
        _touch(job, job.saves.durable_prunes.pop(save, NO_AGENT))
        return
    orders = job.saves.local_prunes.get(node)
    if orders is not None and save in orders:
        del orders[save]
        if not orders:
            del job.saves.local_prunes[node]
        _touch_node(job, node)


# ---- agents that join or leave --------------------------------------------------------------------------------


def agent_attached(job: JobState, agent: AgentRecord, *, is_new: bool) -> None:
    """Reassign pending checkpoint work after `agent` has connected.

    `is_new` means that the agent is a new process, perhaps on another machine of the same name. The node's shards are
    then forgotten until its inventory arrives.
    """
    if is_new:
        for record in (*job.saves.records.values(), *job.saves.carried.values()):
            record.leave_node(agent.node)
        _stop_copies_to(job, agent.node)
        if job.saves.local_prunes.pop(agent.node, None):
            _touch_node(job, agent.node)
    _reassign(job)


def agent_lost(job: JobState, agent: AgentRecord) -> None:
    """Reassign the checkpoint work of a lost agent. Other agents on its node take over its local work."""
    _reassign(job)
    for write in job.saves.carried.values():
        write.leave_node(agent.node)
    siblings = [sibling for sibling in job.roster.on_node(agent.node) if not sibling.lost]
    # No daemon serves the node now, so a replication from or to it cannot finish.
    if not any(sibling.attached for sibling in siblings):
        for save, rank, node in list(job.saves.copied_from.get(agent.node, ())):
            end_replication(job, save, rank, node)
        _stop_copies_to(job, agent.node)
    for sibling in siblings:
        job.touch(sibling)


def _reassign(job: JobState) -> None:
    """Move the work on durable checkpoints from lost agents to connected ones."""
    for pending_commit in job.saves.commits.values():
        pending_commit.agent = _keep_or_replace(job, pending_commit.agent, pending_commit.tried)
    for orders in (job.saves.durable_prunes, job.saves.certifications):
        for save, assignee in orders.items():
            orders[save] = _keep_or_replace(job, assignee)


def _keep_or_replace(job: JobState, assignee: AgentName, tried: Container[AgentName] = ()) -> AgentName:
    agent = job.roster.agents.get(assignee)
    if agent is not None and not agent.lost:
        return assignee
    other = job.daemons.first(tried)
    if other is None:
        return NO_AGENT
    _touch(job, other.name)
    return other.name


def _touch(job: JobState, name: AgentName) -> None:
    agent = job.roster.agents.get(name)
    if agent is not None:
        job.touch(agent)


def _touch_node(job: JobState, node: str) -> None:
    speaker = job.daemons.speaker(node)
    if speaker is not None:
        job.touch(speaker)
