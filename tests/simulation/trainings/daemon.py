"""A simulated checkpoint daemon, which scans and changes the disks as `checkpoint_io/daemon` does."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from perdure.checkpoint_io.daemon.orders import DELAYED_S
from perdure.checkpoint_io.storage.commits import quarantined
from perdure.controller.core.state.durable_copy import CopyPhase
from perdure.protocol import training
from perdure.protocol.checkpoints import (
    NO_ORDERS,
    CommitOrder,
    CopyShard,
    DaemonOrders,
    Prune,
    Replicate,
    SaveEvent,
    SaveId,
    SaveReport,
    SaveReports,
    Tier,
    abandoned_by_rollback,
)
from perdure.protocol.messages.controller_agent import InventoryPart

from ..agents import SimAgent
from ..storage import AnOrder, digest_of
from .disks import FAILING, IN_HOME, READ_ONLY, TRANSIENT, Directory
from .retries import Retry

if TYPE_CHECKING:
    from .attempt import Attempt


class Daemon:
    """One agent's checkpoint daemon. Orders of one kind run in sequence, and a withdrawn order does not start."""

    def __init__(self, attempt: Attempt, agent: SimAgent) -> None:
        self._attempt, self._agent, self._clock = attempt, agent, attempt.clock
        self._disks, self._durable = attempt.training.disks, attempt.training.directory
        self._local = self._disks.local[agent.node] if attempt.settings.non_persistent_local_ckpt_dir else None
        self._orders = NO_ORDERS
        self._wanted: list[AnOrder] = []
        self._taken: set[AnOrder] = set()
        self._free_at: dict[type, float] = {}
        self._answered: set[AnOrder] = set()
        self._retries: dict[AnOrder, Retry] = {}
        self._reported: training.Rollback | None = None

    @property
    def is_storing(self) -> bool:
        """Whether a copy to `save` or a commit is queued, runs, or awaits its next try."""
        pending = (order for order in self._wanted if order not in self._answered)
        return self._agent.alive and any(map(self._stores, pending))

    def _stores(self, order: AnOrder) -> bool:
        if isinstance(order, Prune):  # a copy begins with the deletion of the failed write that has its name
            copy = self._attempt.controller.job.state.copy
            return order in self._retries and copy.phase is CopyPhase.PREPARING and copy.record.save == order.save
        return isinstance(order, CommitOrder | CopyShard)

    # ---- the inventory ------------------------------------------------------------------------------------------

    def begin_session(self) -> None:
        self._taken.clear()
        self._reported = None
        self._clock.after(self._clock.chance.choice((0.05, 0.5)), self._scan)

    def _scan(self) -> None:
        if not self._agent.alive:
            return
        reports = list(self._scan_durable(self._durable)) if self._durable else []
        for save, ranks in self._local.shards.items() if self._local else ():
            unconfirmed = training.training_id_of(save.attempt_id) not in self._local.confirmed
            reports += [replace(self._shard(save, rank, Tier.LOCAL), unconfirmed=unconfirmed) for rank in sorted(ranks)]
        _, included_step = self._orders.search or (None, None)
        scan = None if self._attempt.is_old_release else replace(self._scan_records(), included_step=included_step)
        self._agent.push(InventoryPart(f"tcp://{self._agent.node}", tuple(reports), training=scan))

    def _scan_records(self) -> training.TrainingScan:
        new_id = self._clock.chance.randrange(training.LOCAL_ONLY + 1, 1 << training.ID_BITS)
        scan = training.TrainingScan(new_id, on_node=tuple(self._local.records.values()) if self._local else ())
        if (home := self._durable) is None:
            return scan
        scan = replace(scan, home=home.path, directory=home.path)
        if (stored := home.records.get(IN_HOME)) is None:
            return replace(scan, lacks_tracker=not home.committed)
        return replace(scan, stored=stored, is_copy=self._disks.durable.get(stored.directory, home) is not home)

    def _scan_durable(self, directory: Directory) -> Iterator[SaveReport]:
        yield from map(self._committed, directory.committed.values())
        for save, ranks in directory.shards.items():
            if len(ranks) == self._size(save) and directory.committed.get(save.step, save) <= save:
                yield from (self._shard(save, rank, Tier.DURABLE) for rank in sorted(ranks))
            else:
                yield SaveReport(save, SaveEvent.COMMIT_FAILED, Tier.DURABLE, why="unfinished")

    def _size(self, save: SaveId) -> int:
        return self._disks.checkpoints[save].world_size

    def _shard(self, save: SaveId, rank: int, tier: Tier) -> SaveReport:
        node = self._agent.node if tier is Tier.LOCAL else ""
        return SaveReport(save, SaveEvent.WRITTEN, tier, rank, node, self._size(save), 1000, digest_of(save, rank))

    def _committed(self, save: SaveId) -> SaveReport:
        return SaveReport(save, SaveEvent.COMMITTED, Tier.DURABLE, world_size=self._size(save))

    # ---- the training's identity --------------------------------------------------------------------------------

    def _store_record(self) -> None:
        record = self._orders.training
        if self._local and self._orders.confirmed:
            self._local.confirmed.add(record.id if record else training.NO_ID)
        if record and self._durable:
            self._durable.store_record(IN_HOME, record)
            stored = self._durable.records.get(IN_HOME)
            record = replace(record, home_age=stored.age if stored else training.NEVER_STORED)
            if stored and stored.rollbacks and stored.rollbacks[-1] != self._reported:
                last = self._reported = stored.rollbacks[-1]
                report = SaveReport(SaveId(last.step, last.attempt_id, 0), SaveEvent.ROLLED_BACK, Tier.DURABLE)
                self._agent.push(SaveReports((report,)))
        if record and self._local:
            self._local.store_record(record.id, record)

    def _evict(self, local: Directory, own: training.TrainingRecord) -> None:
        for other in local.records.values():
            home = self._disks.durable.get(other.directory)
            if other.id == own.id or home is None or not home.committed or IN_HOME not in home.records:
                continue
            committed = home.committed.values()
            tracked = max(set(committed) - abandoned_by_rollback(committed))
            for save in [
                save for save in local.shards if other.owns(save.attempt_id) and not own.owns(save.attempt_id)
            ]:
                if training.may_evict(
                    save.step, save.attempt_id, home.records[IN_HOME], tracked.step, tracked.attempt_id
                ):
                    self._attempt.covers("eviction")
                    self._attempt.delete(local, save)

    # ---- orders -------------------------------------------------------------------------------------------------

    def order(self, orders: DaemonOrders) -> None:
        if self._local and orders.training and not self._orders.training:
            self._evict(self._local, orders.training)
        if orders.search not in (None, self._orders.search):
            self._clock.after(0.05, self._scan)
        self._orders = orders
        self._store_record()
        self._wanted = [*orders.commit, *orders.prune, *orders.replicate, *orders.copy]
        for order in self._wanted:
            if order not in self._taken:
                start = max(self._clock.now, self._free_at.get(type(order), 0.0))
                end = self._free_at[type(order)] = start + self._clock.chance.choice((0.002, 0.02, 0.2))
                self._clock.at(end, partial(self._execute, order))
                self._answered.discard(order)
                self._retries.pop(order, None)
        self._taken = set(self._wanted)

    def _execute(self, order: AnOrder) -> None:
        if not self._agent.alive or order not in self._wanted:
            return
        self._store_record()
        match order:
            case CommitOrder():
                reports = self._commit(order)
            case Prune() if (self._local if order.tier is Tier.LOCAL else self._durable).is_read_only:
                self._tries_again(order, READ_ONLY)
                return
            case Prune():
                reports = [self._prune(order)]
            case Replicate():
                reports = [self._replicate(order)]
            case CopyShard():
                reports = [self._copy(order)]
        if isinstance(order, CommitOrder | CopyShard) and self._tries_again(order, reports[-1].why):
            return
        self._answered.add(order)
        self._clock.say(self._agent, f"daemon: {reports[-1].event.value} {order.save!r} {reports[-1].tier.value}")
        self._agent.push(SaveReports(tuple(reports)))

    def _tries_again(self, order: CommitOrder | CopyShard | Prune, error: str) -> bool:
        """Schedule another try if `save` has refused the order, unless `save_timeout` is over by then."""
        now = self._clock.now
        retry = self._retries.setdefault(order, Retry(now, now + self._attempt.settings.save_timeout))
        pause_s = retry.daemons_pause_s(now) if error in TRANSIENT else None
        if pause_s is None:
            del self._retries[order]
            if error in (FAILING, *TRANSIENT) and not isinstance(order, Prune):
                self._attempt.copy_failed_at = now
                self._attempt.failed_copies += 1
            return False
        if isinstance(order, CommitOrder) and now - retry.began_at >= DELAYED_S:
            self._agent.push(SaveReports((SaveReport(order.save, SaveEvent.DELAYED, Tier.DURABLE, why=error),)))
        self._clock.say(self._agent, f"daemon: retries {order.save!r} in {pause_s:.1f} s")
        self._clock.after(pause_s, lambda: self._execute(order) if self._retries.get(order) is retry else None)
        return True

    def _commit(self, order: CommitOrder) -> list[SaveReport]:
        directory, save = self._durable, order.save
        assert directory is not None
        failed = partial(SaveReport, save, SaveEvent.COMMIT_FAILED, Tier.DURABLE)
        there = directory.committed.get(save.step)
        if there is not None and there != order.over:
            directory.shards.pop(save, None)
            return [self._committed(there), *([] if there == save else [failed(why=f"{there} was committed first")])]
        if directory.is_failing:
            self._attempt.note_refusal(directory, save)
            return [failed(why=directory.refusal)]
        if len(directory.shards.get(save, ())) < order.world_size:
            return [failed(why="shards are missing")]
        del directory.shards[save]
        directory.committed[save.step] = save
        self._attempt.note_commit(save)
        if there is not None:
            directory.replaced.append(there)
        if there is not None and order.quarantined:
            directory.marked.append(there)
            for old in directory.marked[: -quarantined.QUARANTINED_KEPT]:
                directory.delete(old)
        return [self._committed(save)]

    def _prune(self, order: Prune) -> SaveReport:
        is_local = order.tier is Tier.LOCAL
        self._attempt.delete(self._local if is_local else self._durable, order.save)
        return SaveReport(order.save, SaveEvent.PRUNED, order.tier, node=self._agent.node if is_local else "")

    def _replicate(self, order: Replicate) -> SaveReport:
        save, rank, node = order.save, order.place.rank, self._agent.node
        exists = rank in self._disks.local[order.place.node].shards.get(save, ())
        if error := (self._attempt.write(save, rank, Tier.LOCAL, node) if exists else "no such shard"):
            return SaveReport(save, SaveEvent.FAILED, Tier.LOCAL, rank, node, why=error)
        return self._shard(save, rank, Tier.LOCAL)

    def _copy(self, order: CopyShard) -> SaveReport:
        self._attempt.covers("final copy")
        exists = order.rank in self._local.shards.get(order.save, ())
        if error := (self._attempt.write(order.save, order.rank, Tier.DURABLE, "") if exists else "no such shard"):
            return order.report(SaveEvent.FAILED, error)
        return replace(self._shard(order.save, order.rank, Tier.DURABLE), is_copy=True)
