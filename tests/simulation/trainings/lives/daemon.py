"""A node's writers and checkpoint daemon. They report to the controller as `../daemon.py` does, in fewer messages."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from msgspec.structs import replace

from perdure.controller.core.state.events import DirectoriesUnwritable, InventoryReceived, SavesReported
from perdure.protocol.checkpoints import (
    CommitOrder,
    CopyShard,
    DaemonOrders,
    Prune,
    Replicate,
    SaveEvent,
    SaveId,
    SaveReport,
    ShardFailure,
    Tier,
    UnusableDirectory,
    WriteTest,
    WriteTestResult,
)
from perdure.protocol.training import TrainingRecord, TrainingScan
from perdure.worker_runtime.agent.daemon_link import DURABLE_SCANNERS

from .cluster import WORLD_SIZE

if TYPE_CHECKING:
    from .agent import Agent

SAVE = "/save"
TRAINING_ID = 12345
SHARD_BYTES = 10 << 30


@dataclass
class Storage:
    """The directory `save`. The local tier is in shared memory, which Slurm clears after each attempt.

    unreadable: the committed checkpoints that have a shard on a failed disk.
    error: what the server's clients get during an outage, which ends at `returns_at`.
    """

    committed: dict[int, SaveId] = field(default_factory=dict)
    unreadable: set[SaveId] = field(default_factory=set)
    record: TrainingRecord | None = None
    error: str = ""
    returns_at: float = 0.0


class Daemon:
    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._clock = agent.clock
        self._node = agent.node.name
        self._life = agent.attempt.life
        self._storage = self._life.storage
        self._orders = DaemonOrders()
        self._done: set[object] = set()
        self._local: dict[tuple[SaveId, int], SaveReport] = {}
        """The shards on the node's local tier, by checkpoint and rank."""
        self._write_test: WriteTest | None = None
        self._is_blocked = False

    @property
    def _is_outage(self) -> bool:
        return self._clock.now < self._storage.returns_at

    def begin_session(self) -> None:
        """A new session repeats the orders, and their results."""
        self._done.clear()
        self._write_test = None
        self._scan()

    def _scan(self) -> None:
        """Report the inventory, or wait for the storage. As in a real job, only the first daemons scan `save`."""
        agent = self._agent
        storage = self._storage
        if (until := self._life.stalled_until(agent.node)) > self._clock.now:
            self._clock.at(until, self._scan)
            return
        if self._is_outage:
            problem = UnusableDirectory(Tier.DURABLE, storage.error, is_outage=True)
            agent.send(DirectoriesUnwritable(agent.name, (problem,)))
            self._clock.at(storage.returns_at, self._scan)
            return
        address = f"tcp://{agent.node.address}"
        local = tuple(self._local.values())
        if agent.attempt.agents.index(agent) >= DURABLE_SCANNERS:
            agent.send(InventoryReceived(agent.name, address, local, durable=False, training=TrainingScan(TRAINING_ID)))
            return
        scan = TrainingScan(TRAINING_ID, SAVE, SAVE, storage.record, lacks_tracker=storage.record is None)
        reports = (*map(_committed, storage.committed.values()), *local)
        agent.send(InventoryReceived(agent.name, address, reports, training=scan))

    def write(self, save: SaveId, tier: Tier, ranks: list[int], *, is_last: bool) -> None:
        reports = tuple(replace(self._shard(save, rank, tier), alone=True, last=is_last) for rank in ranks)
        self._agent.send(SavesReported(self._agent.name, reports))

    def _shard(self, save: SaveId, rank: int, tier: Tier) -> SaveReport:
        node = self._node if tier is Tier.LOCAL else ""
        if tier is Tier.DURABLE and (error := self._life.write_error(self._agent.node)):
            failure, why = error
            return SaveReport(save, SaveEvent.FAILED, tier, rank, node, WORLD_SIZE, why=why, failure=failure)
        report = SaveReport(save, SaveEvent.WRITTEN, tier, rank, node, WORLD_SIZE, SHARD_BYTES, bytes([rank]))
        if tier is Tier.LOCAL:
            self._local[save, rank] = report
        return report

    def follow(self, orders: DaemonOrders) -> None:
        self._orders = orders
        if (until := self._life.stalled_until(self._agent.node)) > self._clock.now:
            if not self._is_blocked:
                self._is_blocked = True
                self._clock.at(until, self._follow_after_stall)
            return
        if orders.write_test != self._write_test:
            self._test_writing(orders.write_test)
        record = orders.training
        stored = self._storage.record
        if record is not None and record is not stored and not self._is_outage and record.replaces(stored):
            self._storage.record = record
        wanted = (*orders.commit, *orders.prune, *orders.replicate, *orders.copy)
        reports = tuple(self._execute(order) for order in wanted if order not in self._done)
        self._done = set(wanted)
        if reports:
            self._agent.send(SavesReported(self._agent.name, reports))

    def _follow_after_stall(self) -> None:
        self._is_blocked = False
        if self._agent.is_alive:
            self.follow(self._orders)

    def _test_writing(self, test: WriteTest | None) -> None:
        self._write_test = test
        if test is not None:
            failure, why = self._life.write_error(self._agent.node) or (None, None)
            self._agent.send(WriteTestResult(test.number, self._node, why, is_full=failure is ShardFailure.NO_SPACE))

    def _execute(self, order: CommitOrder | Prune | Replicate | CopyShard) -> SaveReport:
        save = order.save
        committed = self._storage.committed
        match order:
            case CommitOrder() if error := self._life.write_error(self._agent.node):
                _, why = error
                return SaveReport(save, SaveEvent.COMMIT_FAILED, Tier.DURABLE, why=why)
            case CommitOrder():
                committed[save.step] = save
                return _committed(save)
            case Prune(tier=Tier.LOCAL):
                self._local = {shard: report for shard, report in self._local.items() if report.save != save}
                return SaveReport(save, SaveEvent.PRUNED, Tier.LOCAL, node=self._node)
            case Prune():
                if committed.get(save.step) == save:
                    self._life.oracle.check_deletion(save.step)
                    del committed[save.step]
                return SaveReport(save, SaveEvent.PRUNED, Tier.DURABLE)
            case Replicate():
                return self._shard(save, order.place.rank, Tier.LOCAL)
            case CopyShard():
                return replace(self._shard(save, order.rank, Tier.DURABLE), is_copy=True)


def _committed(save: SaveId) -> SaveReport:
    return SaveReport(save, SaveEvent.COMMITTED, Tier.DURABLE, world_size=WORLD_SIZE)
