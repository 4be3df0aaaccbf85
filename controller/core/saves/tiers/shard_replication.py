"""Replicates local shards to other nodes: orders copies, protects checkpoints from deletion, and waits for them.

Rules:
1. Each shard should be on `replication` + 1 nodes that are not drained. Copies are ordered when the shard is written.
   Whenever nodes join or leave, the missing copies of the newest checkpoint are ordered again.
2. Replication may take longer than the interval between checkpoints. Retention therefore keeps the checkpoint that best
   survives the loss of a node, and the next one that is being replicated. If some replications fail, the former may be
   very old, so the newest checkpoint whose replication has finished is also kept.
3. Ending the job and draining a node both wait for the copies of the last checkpoint.
4. None of this applies to a checkpoint if an equally new one is on the durable tier.
5. In a large job, nodes join and leave by the hundred, so orders are batched during a short pause. Any wait for
   copies includes that pause.
6. A node fetches the shards of one checkpoint at a time, the oldest first. Newer ones would take bandwidth from it, and
   may be deleted before they arrive.
"""

from collections.abc import Collection, Iterable

from .....protocol.checkpoints import Replicate, SaveId, ShardPlace
from .....protocol.host.grouping import grouped
from .....protocol.log_events.checkpoints import CopiesLagEvent, UncopiedEvent
from ...state import wording
from ...state.job_state import JobState
from ...state.phase import ENDING, IN_THE_FUNCTION, JobPhase, Timer
from ...state.saves import CheckpointRecord, age_of
from .. import orders
from ..resume.rollback import wanted_step

MANY_AWAY = 64
"""Orders are deferred while more agents than this are disconnected, because each reconnect changes all partners."""
PAUSE_S = 1e-4
"""Seconds per rank for which orders are deferred, and between two scans of all shards."""
MANY_RANKS = 1_000
"""With fewer ranks a scan of all shards is cheap, and no pause follows it."""

# ---- ordering copies ----------------------------------------------------------------------------------------


def order_first(job: JobState, record: CheckpointRecord, rank: int) -> None:
    """Order other nodes to keep copies of the checkpoint shard that `rank` has just written."""
    if len(job.roster.away) <= MANY_AWAY:
        _order_missing(job, record, rank)
    else:
        job.saves.deferred_shards.append((record, rank))
        pause(job)


def current_orders(job: JobState, node: str) -> tuple[Replicate, ...]:
    """Return the copies that `node` should fetch now. Its other orders wait in the controller."""
    pending = job.saves.copy_orders.get(node, {}).values()
    first = oldest(job, (order.save for order in pending))
    return tuple(order for order in pending if order.save == first)


def oldest(job: JobState, saves: Iterable[SaveId]) -> SaveId | None:
    return min(saves, key=lambda save: age_of(save, ours=save.attempt_id == job.attempt_id), default=None)


def pause(job: JobState) -> None:
    if job.settings.replication and job.phase not in ENDING:
        job.timers.setdefault(Timer.COPIES, job.now + job.round.size * PAUSE_S)


def _order_missing(job: JobState, record: CheckpointRecord, rank: int, ordered: Collection[str] = ()) -> None:
    """Order the missing copies of the checkpoint shard of `rank`, except on the nodes in `ordered`."""
    daemons = job.daemons
    wanted = job.settings.replication + 1
    sources = [node for node in record.local.usable_holders(rank) if daemons.address(node)]
    missing = wanted - len(ordered) - sum(node not in daemons.drained for node in sources)
    if not sources or missing <= 0:
        return
    taken = {*record.local.holders[rank], *ordered}
    # Ask for more partners than are missing, because some of them may have the shard or an order already.
    free = [node for node in daemons.partners(sources[0], missing + len(taken) - 1) if node not in taken]
    order = Replicate(record.save, ShardPlace(rank, sources[0], daemons.address(sources[0])))
    for node in free[:missing]:
        orders.replicate(job, order, node)


def order_missing_copies(job: JobState) -> bool:
    """Order the checkpoint copies that are missing because nodes have joined or left.

    This scans every shard, so it waits until the set of agents has settled, and never runs during a restart.
    """
    saves = job.saves
    if job.is_pending(Timer.COPIES):
        return False
    for record, rank in saves.deferred_shards:
        if not record.local.dropped:
            _order_missing(job, record, rank)
    saves.deferred_shards.clear()
    # While agents are reconnecting, the set of nodes is about to change again.
    if saves.copied_for == job.roster.version or job.links or job.awaits_reconnection:
        return False
    if job.phase not in (*IN_THE_FUNCTION, JobPhase.RELEASED) or job.round.to_enter or job.round.faults.reports:
        return False
    saves.copied_for = job.roster.version
    _scan_all_shards(job)
    if job.round.size >= MANY_RANKS:
        pause(job)
    return False


def order_again(job: JobState) -> None:
    """Make `order_missing_copies` run although the nodes are the same."""
    job.saves.copied_for = -1


def _scan_all_shards(job: JobState) -> None:
    saves = job.saves
    daemons = job.daemons
    present = _not_yet_durable(job, [r for r in saves.records.values() if r.local.holders and not r.local.dropped])
    reachable = daemons.reachable()
    _warn_if_too_few(job, len(reachable - daemons.drained))
    newest = max((r for r in present if r.local_is_good(reachable)), key=lambda record: record.age, default=None)
    wanted = [r for r in present if r is newest or r.save in saves.copying or (r.seen and not r.local.complete)]
    # An order names its source by address, which is useless once that daemon is gone or has moved.
    orders.stop_replicating(job, lambda order: order.place.address != daemons.address(order.place.node))
    ordered = grouped((shard, node) for node, shards in saves.copy_orders.items() for shard in shards)
    for record in wanted:
        for rank in record.local.holders:
            _order_missing(job, record, rank, ordered.get((record.save, rank), ()))


def _warn_if_too_few(job: JobState, nodes: int) -> None:
    wanted = job.settings.replication
    were_too_few = job.saves.lacks_nodes
    job.saves.lacks_nodes = nodes <= wanted
    if were_too_few or not job.saves.lacks_nodes:
        return
    if job.settings.has_optional_tier and nodes <= 1:  # the line on the work at risk reports that
        return
    if not job.keeps_saves and job.settings.trainer_save_dir is not None:  # that line also says why perdure saves none
        return
    if job.keeps_saves:
        text = f"replication={wanted} needs {wanted + 1} nodes, and the job has {nodes}: shards get fewer copies"
    else:
        text = f"replication={wanted} has no effect, because perdure keeps no checkpoints in this job: set save"
    job.log(UncopiedEvent(text, level="warning"))


# ---- retention ------------------------------------------------------------------------------------------------


def kept_for_node_loss(job: JobState, good: list[CheckpointRecord]) -> list[CheckpointRecord]:
    """Return the checkpoints to keep in case a node is lost. `good` holds the usable local ones, newest first."""
    newer = _not_yet_durable(job, good) if job.settings.replication else []
    if not newer:
        return []
    # Briefly disconnected nodes count, because a deletion could not be undone when they reconnect.
    nodes = {agent.node for agent in job.roster.agents.values() if not (agent.lost or agent.drained)}
    safety = {record.save: _safety(record, nodes, job.settings.replication + 1) for record in newer}
    safest = max(newer, key=lambda record: safety[record.save])
    pending = [record for record in newer if record.save in job.saves.copying]
    finished = [record for record in newer if record.save not in job.saves.copying]
    return [safest, *finished[:1], *pending[-1:]]  # daemons replicate the oldest first


def _safety(record: CheckpointRecord, nodes: set[str], wanted: int) -> tuple[int, int]:
    """Return a key that is greater for safer checkpoints: the fewest copies of any shard, then fewer sole holders."""
    holders = [nodes.intersection(record.local.usable_holders(rank)) for rank in range(record.world_size)]
    sole_holders = {node for of_shard in holders if len(of_shard) == 1 for node in of_shard}
    return min(wanted, *map(len, holders)), -len(sole_holders)


def _not_yet_durable(job: JobState, records: list[CheckpointRecord]) -> list[CheckpointRecord]:
    """Return those of `records` that rollbacks allow and that are newer than every durable checkpoint."""

    def counts(record: CheckpointRecord) -> bool:
        return record.ours or (wanted_step(job) in (None, record.step) and not job.training.abandons(record))

    committed = max((r.age for r in job.saves.records.values() if r.durable_is_good and counts(r)), default=None)
    return [record for record in records if counts(record) and (committed is None or record.age > committed)]


def log_lag(job: JobState, record: CheckpointRecord) -> None:
    """Warn, once per job, if a local checkpoint is about to be deleted before it has been replicated."""
    if job.saves.lag_logged or record.save not in job.saves.copying or not _not_yet_durable(job, [record]):
        return
    if job.awaits_reconnection:
        return  # the checkpoint was written while no controller was running to order copies
    if job.settings.non_persistent_save_interval == "auto" and _is_interval_settling(job):
        return
    job.saves.lag_logged = True
    text = (
        f"replication is falling behind: step {record.step} is deleted before it reaches {_destinations(job, record)}"
    )
    cost = "losing a node may lose more steps than non_persistent_save_interval (logged only once)"
    job.log(CopiesLagEvent(f"{text}; {cost}", level="warning", step=record.step))


def _is_interval_settling(job: JobState) -> bool:
    """Whether an automatic interval may not yet leave time for replication. It is chosen one checkpoint ahead."""
    return len(job.speeds.replicated_s) < 2


# ---- waiting for copies -------------------------------------------------------------------------------------


def may_follow(job: JobState) -> bool:
    """Whether more orders to replicate checkpoints may follow after the pause in which they are batched."""
    if Timer.COPIES not in job.timers:
        return False
    return bool(job.saves.deferred_shards) or job.saves.copied_for != job.roster.version


def are_awaited(job: JobState) -> bool:
    """Whether the job's last checkpoint is only on the local tier and is still being replicated."""
    last = job.saves.last_local
    if last is None:
        return False
    is_being_replicated = last.save in job.saves.copying or may_follow(job)
    return is_being_replicated and bool(_not_yet_durable(job, [last]))


def has_protected_checkpoint(job: JobState, after: int) -> bool:
    """Whether the current round has a checkpoint beyond step `after` that is durable or fully replicated."""
    return any(
        record.durable_is_good or (record.local.sound and save not in job.saves.copying and not may_follow(job))
        for save, record in job.saves.records.items()
        if save.step > after and job.is_of_round(save)
    )


def describe_late(job: JobState, limit: str) -> str:
    """Describe the checkpoint commits or replications that did not finish within `limit`."""
    last = job.saves.last_local
    if last is not None and are_awaited(job) and not orders.is_committing(job):
        return f"checkpoint written but not replicated within {limit}: step {last.step}, to {_destinations(job, last)}"
    steps = wording.listing(sorted(save.step for save in job.saves.commits))
    return f"checkpoints written but not committed within {limit}: steps {steps}"


def log_final_summary(job: JobState) -> None:
    last = job.saves.last_local
    if last is None:
        return
    if are_awaited(job):
        text = f"the job is ending before step {last.step} is replicated to {_destinations(job, last)}"
    elif job.speeds.lacks_copies and _not_yet_durable(job, [last]):
        text = f"step {last.step} could not be replicated completely"
    else:
        return
    job.log(UncopiedEvent(f"{text}: losing a node may lose that checkpoint", level="warning", step=last.step))


def _destinations(job: JobState, record: CheckpointRecord) -> str:
    nodes = (node for node, shards in job.saves.copy_orders.items() if any(save == record.save for save, _ in shards))
    return wording.listing(sorted(nodes) or ["other nodes"])
