"""Who does what about saves: publish, prune, replicate. An order stands until a report ends it.

What concerns the durable tier is one agent's: that of rank 0, or another one once that is given up. What concerns a
node's local tier is that node's, whichever of its agents is there.
"""

from collections.abc import Callable

from ....protocol.checkpoints import Publish, Replicate, SaveId, Tier
from ....protocol.names import AgentName
from ..state.job_state import JobState
from ..state.roster import AgentRecord
from ..state.saves import NOBODY, Publication

PUBLISHERS = 3
"""Agents that may fail for good to publish a save, before it is given up."""


# ---- the durable tier -----------------------------------------------------------------------------------------


def publish(job: JobState, order: Publish, finder: AgentRecord) -> None:
    """finder: whose work it is while no agent has rank 0."""
    agent = _assigned(job, first_rank(job) or finder)
    job.saves.publications[order.save] = Publication(order, job.now, agent)


def end_publication(job: JobState, save: SaveId) -> None:
    """It is done, or not wanted any more."""
    publication = job.saves.publications.pop(save, None)
    if publication is not None:
        _touch(job, publication.agent)


def try_another(job: JobState, publication: Publication) -> bool:
    """Its agent could not publish it: let another one try. False if none is left."""
    publication.tried.add(publication.agent)
    other = job.depots.first(frozenset(publication.tried))
    if other is None or len(publication.tried) >= PUBLISHERS:
        end_publication(job, publication.order.save)
        return False
    _touch(job, publication.agent)
    publication.agent = _touch(job, other.name)
    return True


def take_turns(job: JobState, publication: Publication) -> bool:
    """Its agent has tried for a while, and would go on: let the next one try, if there is another one. False if that
    has gone on for as long as a save may take."""
    if job.now - publication.since >= job.settings.save_timeout:
        end_publication(job, publication.order.save)
        return False
    other = job.depots.after(publication.agent)
    if other is not None and other.name != publication.agent:
        _touch(job, publication.agent)
        publication.agent = _touch(job, other.name)
    return True


def publishers(job: JobState) -> list[AgentRecord]:
    """Who is to publish something. Some may have lost their connection for a moment, and go on meanwhile."""
    agents = (job.roster.agents.get(each.agent) for each in job.saves.publications.values())
    return [agent for agent in agents if agent is not None and not agent.lost]


def is_publishing(job: JobState) -> bool:
    """Whether somebody who is there is about to publish something."""
    return any(agent.attached for agent in publishers(job))


def prune_durable(job: JobState, save: SaveId, wanted: AgentRecord | None = None) -> None:
    """wanted: whose work it is, if it is there; None: that of rank 0."""
    if save not in job.saves.durable_prunes:
        job.saves.durable_prunes[save] = _assigned(job, wanted or first_rank(job))


def certify(job: JobState, save: SaveId) -> None:
    job.saves.certifications[save] = _assigned(job, first_rank(job))


def end_certification(job: JobState, save: SaveId) -> None:
    """It is marked, or not there any more."""
    _touch(job, job.saves.certifications.pop(save, NOBODY))


def first_rank(job: JobState) -> AgentRecord | None:
    """The agent of rank 0, whose depot does the work on the durable tier."""
    seat = job.round.seats.get(0)
    return seat.agent if seat is not None else None


def _assigned(job: JobState, wanted: AgentRecord | None) -> AgentName:
    there = wanted if wanted is not None and not wanted.lost else job.depots.first()
    if there is None:
        return NOBODY
    job.touch(there)
    return there.name


# ---- the local tier -------------------------------------------------------------------------------------------


def prune_local(job: JobState, save: SaveId, node: str) -> None:
    job.saves.local_prunes.setdefault(node, {})[save] = None
    _touch_node(job, node)


def replicate(job: JobState, order: Replicate, node: str) -> None:
    end_replication(job, order.save, order.place.rank, node)  # its source may have another address by now
    job.saves.replicas.setdefault(node, {})[order.save, order.place.rank] = order
    job.saves.copied_from.setdefault(order.place.node, {})[order.save, order.place.rank, node] = None
    job.saves.copying[order.save] += 1
    _touch_node(job, node)


def end_replication(job: JobState, save: SaveId, rank: int, node: str) -> bool:
    """A copy is there, or will never be. False if none was ordered."""
    orders = job.saves.replicas.get(node)
    if orders is None or (order := orders.pop((save, rank), None)) is None:
        return False
    del job.saves.copied_from[order.place.node][save, rank, node]
    if not orders:
        del job.saves.replicas[node]
    job.saves.copying[save] -= 1
    if not job.saves.copying[save]:
        del job.saves.copying[save]
    _touch_node(job, node)
    return True


def stop_replicating(job: JobState, is_cancelled: Callable[[Replicate], bool]) -> None:
    """No more copies of these."""
    for node, orders in list(job.saves.replicas.items()):
        for order in [order for order in orders.values() if is_cancelled(order)]:
            end_replication(job, order.save, order.place.rank, node)


def _stop_copies_to(job: JobState, node: str) -> None:
    for save, rank in list(job.saves.replicas.get(node, ())):
        end_replication(job, save, rank, node)


def end_prune(job: JobState, save: SaveId, tier: Tier, node: str) -> None:
    """It is deleted."""
    if tier is Tier.DURABLE:
        _touch(job, job.saves.durable_prunes.pop(save, NOBODY))
        return
    orders = job.saves.local_prunes.get(node)
    if orders is not None and save in orders:
        del orders[save]
        if not orders:
            del job.saves.local_prunes[node]
        _touch_node(job, node)


# ---- agents come and go ---------------------------------------------------------------------------------------


def agent_came(job: JobState, agent: AgentRecord, *, anew: bool) -> None:
    """anew: it is another process than before, and maybe another machine of that name. Its stock will tell."""
    if anew:
        for record in job.saves.records.values():
            record.leave_node(agent.node)
        _stop_copies_to(job, agent.node)
        if job.saves.local_prunes.pop(agent.node, None):
            _touch_node(job, agent.node)
    _reassign(job)


def agent_lost(job: JobState, agent: AgentRecord) -> None:
    """An agent was given up: its siblings on that node do its work."""
    _reassign(job)
    siblings = [each for each in job.roster.on_node(agent.node) if not each.lost]
    if not any(sibling.attached for sibling in siblings):
        for save, rank, node in list(job.saves.copied_from.get(agent.node, ())):
            end_replication(job, save, rank, node)
        _stop_copies_to(job, agent.node)
    for sibling in siblings:
        job.touch(sibling)


def _reassign(job: JobState) -> None:
    """Whoever is there does the work of those who are not."""
    for publication in job.saves.publications.values():
        publication.agent = _still(job, publication.agent, frozenset(publication.tried))
    for orders in (job.saves.durable_prunes, job.saves.certifications):
        for save, whose in orders.items():
            orders[save] = _still(job, whose, frozenset())


def _still(job: JobState, whose: AgentName, tried: frozenset[AgentName]) -> AgentName:
    agent = job.roster.agents.get(whose)
    if agent is not None and not agent.lost:
        return whose
    other = job.depots.first(tried)
    return _touch(job, other.name) if other is not None else NOBODY


def _touch(job: JobState, name: AgentName) -> AgentName:
    agent = job.roster.agents.get(name)
    if agent is not None:
        job.touch(agent)
    return name


def _touch_node(job: JobState, node: str) -> None:
    speaker = job.depots.speaker(node)
    if speaker is not None:
        job.touch(speaker)
