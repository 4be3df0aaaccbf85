"""The true contents of a simulated job's disks, the checkpoint daemons that change them, and their invariants.

Storage has its own random generator, so that it does not change the runs of jobs without checkpoints.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING

from msgspec.structs import replace

from perdure.protocol.checkpoints import (
    NO_ORDERS,
    CommitOrder,
    CopyShard,
    DaemonOrders,
    Prune,
    Replicate,
    Resume,
    SaveEvent,
    SaveId,
    SaveReport,
    SaveReports,
    ShardFailure,
    ShardPlace,
    Tier,
    checkpoint_digest,
)
from perdure.protocol.messages.controller_agent import InventoryPart

if TYPE_CHECKING:
    from .agents import SimAgent
    from .world import World

AnOrder = CommitOrder | Prune | Replicate | CopyShard


def digest_of(save: SaveId, rank: int) -> bytes:
    return f"{save!r} {rank}".encode()


class Storage:
    """The checkpoints on all disks.

    saving: uncommitted checkpoints on the durable tier.
    published: committed checkpoints by step.
    local: checkpoints on the local tier, by node.
    written: every shard ever written to the durable tier.
    poisoned: checkpoints that make training fail after a resume.
    """

    def __init__(self, world: World, seed: int) -> None:
        self.world = world
        self.chance = Random(seed)
        self.saving: dict[SaveId, set[int]] = {}
        self.published: dict[int, SaveId] = {}
        self.sizes: dict[SaveId, int] = {}
        self.local: dict[str, dict[SaveId, set[int]]] = {}
        self.written: dict[SaveId, set[int]] = {}
        self.poisoned: set[SaveId] = set()
        self.publishes: list[SaveId] = []
        self.resumes: list[Resume | None] = []
        self.drops = 0
        """Number of checkpoint cancellations that ranks received."""
        self.troubled = False
        """Whether writers and daemons are randomly slow, fail or write bad data."""
        self._seen_orders: set[SaveId] = set()
        self._seen_prunes: set[SaveId] = set()

    def trouble(self) -> None:
        """Enable random storage faults, and sometimes add a checkpoint left by an earlier job."""
        self.troubled = True
        if self.chance.random() < 0.3:
            save = self.published[50] = SaveId(50, 77, 0)
            self.sizes[save] = 2
            self.written[save] = {0, 1}

    def bad_luck(self, probability: float) -> bool:
        return self.troubled and self.chance.random() < probability

    def write(self, save: SaveId, rank: int, tier: Tier, node: str, world_size: int) -> SaveReport:
        self.sizes[save] = world_size
        if tier is Tier.LOCAL:
            self.local.setdefault(node, {}).setdefault(save, set()).add(rank)
        else:
            self.saving.setdefault(save, set()).add(rank)
            self.written.setdefault(save, set()).add(rank)
        where = node if tier is Tier.LOCAL else ""
        return SaveReport(save, SaveEvent.WRITTEN, tier, rank, where, world_size, 1000, digest_of(save, rank), 0.1)

    def relaunched(self, agent: SimAgent) -> None:
        """Bring a node back, sometimes with empty disks."""
        alone = not any(other.alive and other.node == agent.node for other in self.world.agents)
        if alone and self.bad_luck(0.3):
            self.local.pop(agent.node, None)

    def inventory_of(self, node: str) -> tuple[SaveReport, ...]:
        local = [
            SaveReport(save, SaveEvent.WRITTEN, Tier.LOCAL, rank, node, self.sizes[save], 1000, digest_of(save, rank))
            for save, ranks in self.local.get(node, {}).items()
            for rank in sorted(ranks)
        ]
        durable = [
            SaveReport(s, SaveEvent.COMMITTED, Tier.DURABLE, world_size=self.sizes[s]) for s in self.published.values()
        ]
        return (*local, *durable)

    # ---- invariants -------------------------------------------------------------------------------------------

    def check_orders(self) -> None:
        """Check the controller's commit, prune and replication orders. Called after every event."""
        saves = self.world.controller.job.state.saves
        commits = saves.commits
        assert len({save.step for save in commits}) == len(commits), f"one step twice: {commits}"
        for save in commits.keys() - self._seen_orders:
            self._seen_orders.add(save)
            self._check_publish(commits[save].order)
        for save in saves.durable_prunes.keys() - self._seen_prunes:
            self._seen_prunes.add(save)
            if save in self.published.values():
                left = [r for r in saves.records.values() if r.durable_is_good and r.save != save]
                assert left, f"{save} is the last good one, and to be deleted"
                assert any(r.save in self.published.values() for r in left), f"{save} is the last one"
                assert max(r.age for r in left) > saves.records[save].age, f"{save} is the newest good one"
        assert dict(saves.copying) == dict(Counter(save for orders in saves.copy_orders.values() for save, _ in orders))
        assert not any(saves.records[save].local.dropped for save in saves.copying), "what is deleted is copied"
        for save in self.world.controller.job.state.round.checkpoints.cancelled:
            assert save not in commits, f"{save} is given up, and to be published"
            record = saves.records.get(save)
            if record is not None:
                is_only_durable_part = ShardFailure.REPLACED in record.durable.failures.values()
                assert not record.durable.complete, f"{record} is given up"
                assert is_only_durable_part or not record.local.complete, f"{record} is given up"

    def _check_publish(self, order: CommitOrder) -> None:
        save = order.save
        job = self.world.controller.job.state
        # One message from a reconnecting agent may both complete a checkpoint and start the next round.
        assert save.attempt_id == job.attempt_id, f"{save} is another job's"
        is_recent = save.round in (job.round.index, job.round.index - 1)
        is_final_copy = job.copy.record is not None and job.copy.record.save == save
        assert is_recent or is_final_copy, f"{save} is committed in {job.round.index}"
        assert self.written[save] == set(range(order.world_size)), f"{save} has only {self.written[save]}"
        assert order.digest == checkpoint_digest(digest_of(save, rank) for rank in range(order.world_size))

    def check_resume(self) -> None:
        """Check that every rank of a newly planned round can read the checkpoint that the round resumes from."""
        job = self.world.controller.job.state
        choice = job.round.resumes_from
        self.resumes.append(None if choice is None else choice.resume)
        if choice is None:
            return
        resume, reachable = choice.resume, job.daemons.reachable()
        assert resume.local or resume.durable
        if resume.durable:
            assert self.published.get(resume.step) == resume.save, f"{resume} is not published"
        for node in reachable if resume.local else ():
            told = choice.for_node(node, ())
            ranks = {place.rank for place in told.places} | self._own(node, resume.save)
            assert ranks >= set(range(resume.world_size)), f"{node} is told {told}, and has {ranks}"
            for place in told.places:
                self._check_place(resume.save, place)

    def _own(self, node: str, save: SaveId) -> set[int]:
        if self._known_alive(node):
            return self.local.get(node, {}).get(save, set())
        return set(range(self.sizes[save]))

    def _check_place(self, save: SaveId, place: ShardPlace) -> None:
        there = self.local.get(place.node, {}).get(save, set())
        assert place.rank in there or not self._known_alive(place.node), f"{place} of {save} has only {there}"

    def _known_alive(self, node: str) -> bool:
        """Whether all agents that the controller believes to be on `node` are alive, so its view can be trusted."""
        agents = [a for a in self.world.controller.job.state.roster.agents.values() if a.node == node and a.attached]
        living = {a.process for a in self.world.living()}
        return all(agent.process in living for agent in agents)


class SimDaemon:
    """One agent's checkpoint daemon. It reports its inventory and executes each order after a separate delay."""

    def __init__(self, storage: Storage, agent: SimAgent) -> None:
        self._storage = storage
        self._agent = agent
        self._orders = NO_ORDERS
        self._pending: set[AnOrder] = set()
        self._answered: set[AnOrder] = set()
        agent.clock.after(storage.chance.choice((0.05, 0.5, 3.0)) if storage.troubled else 0.05, self._report_inventory)

    def _report_inventory(self) -> None:
        if self._agent.alive:
            address = f"tcp://{self._agent.node}"
            self._agent.push(InventoryPart(address, self._storage.inventory_of(self._agent.node)))

    def order(self, orders: DaemonOrders) -> None:
        self._orders = orders
        wanted: list[AnOrder] = [*orders.commit, *orders.prune, *orders.replicate, *orders.copy]
        self._answered &= set(wanted)
        for order in wanted:
            if order not in self._pending and order not in self._answered:
                self._pending.add(order)
                slow_s = self._storage.chance.choice((0.002, 0.05, 1.0)) if self._storage.troubled else 0.01
                self._agent.clock.after(slow_s, self._doing(order))

    def _doing(self, order: AnOrder) -> Callable[[], None]:
        return lambda: self._do(order)

    def _do(self, order: AnOrder) -> None:
        if not self._agent.alive:
            return
        self._pending.discard(order)
        self._answered.add(order)
        match order:
            case CommitOrder():
                report = self._publish(order)
            case Prune():
                report = self._prune(order)
            case Replicate():
                report = self._replicate(order)
            case CopyShard():
                report = self._copy(order)
        self._agent.clock.say(
            self._agent, f"daemon: {report.event.value} {report.save} {report.tier.value} {report.rank}"
        )
        self._agent.push(SaveReports((report,)))

    def _publish(self, order: CommitOrder) -> SaveReport:
        storage, save = self._storage, order.save
        there = storage.published.get(save.step)
        if there is not None and there != order.over:
            storage.saving.pop(save, None)
        elif len(storage.saving.get(save, ())) < order.world_size or storage.bad_luck(0.15):
            return SaveReport(save, SaveEvent.COMMIT_FAILED, Tier.DURABLE, why="no luck")
        else:
            storage.saving.pop(save)
            there = storage.published[save.step] = save
            storage.publishes.append(save)
        return SaveReport(there, SaveEvent.COMMITTED, Tier.DURABLE, world_size=storage.sizes[there])

    def _prune(self, order: Prune) -> SaveReport:
        storage, save, node = self._storage, order.save, self._agent.node
        if order.tier is Tier.LOCAL:
            storage.local.get(node, {}).pop(save, None)
            return SaveReport(save, SaveEvent.PRUNED, Tier.LOCAL, node=node)
        storage.saving.pop(save, None)
        if storage.published.get(save.step) == save:
            del storage.published[save.step]
            assert storage.published, f"{save} was the last one"
        return SaveReport(save, SaveEvent.PRUNED, Tier.DURABLE)

    def _replicate(self, order: Replicate) -> SaveReport:
        storage, save, place = self._storage, order.save, order.place
        there = place.rank in storage.local.get(place.node, {}).get(save, set())
        if there and not storage.bad_luck(0.1):
            return storage.write(save, place.rank, Tier.LOCAL, self._agent.node, storage.sizes[save])
        return SaveReport(
            save, SaveEvent.FAILED, Tier.LOCAL, place.rank, self._agent.node, why="it could not be fetched"
        )

    def _copy(self, order: CopyShard) -> SaveReport:
        storage = self._storage
        if order.rank not in storage.local.get(self._agent.node, {}).get(order.save, set()):
            return order.report(SaveEvent.FAILED, "no such shard")
        return replace(storage.write(order.save, order.rank, Tier.DURABLE, "", order.world_size), is_copy=True)
