"""Copies of local shards on other nodes: which are ordered, which saves stay for them, and what is waited for.

Rules:
1. A shard is to lie on `replication` + 1 nodes that stay in the job. Its copies are ordered when it is written, and
   what the newest save lacks is ordered again whenever nodes have come or gone.
2. Copies come later than their save, and may take longer than the time between two saves. So the save that a lost node
   would hurt least stays, and so does the next one that is getting its copies. Where some copies fail, the first may be
   very old: so the newest that has all it will ever get stays, too.
3. The end of the job and the drain of a node wait for the copies of the last save.
4. A save needs none of this care beside a durable one that is as new.
5. Nodes of a large job come and go by the hundred, so it gathers orders for a pause. Who waits for copies waits for
   that, too.
"""

from collections.abc import Collection

from ....protocol.checkpoints import Replicate, SaveId, ShardPlace
from ..state import wording
from ..state.job_state import JobState
from ..state.phase import ENDING, IN_THE_FUNCTION, JobPhase, Timer
from ..state.saves import SaveRecord
from . import orders

MANY_AWAY = 64
"""Agents. While more have no connection, orders are put off: each that comes back changes all partners."""
PAUSE_S = 1e-4
"""For each rank: how long orders are put off, and how far two looks at every shard are apart."""
MANY_RANKS = 1_000
"""With fewer a look is cheap, and no pause follows it."""

# ---- what is ordered ------------------------------------------------------------------------------------------


def order_first(job: JobState, record: SaveRecord, rank: int) -> None:
    """The shard of `rank` has been written."""
    if len(job.roster.away) <= MANY_AWAY:
        _order_missing(job, record, rank)
    else:
        job.saves.put_off.append((record, rank))
        pause(job)


def pause(job: JobState) -> None:
    if job.settings.replication and job.phase not in ENDING:
        job.timers.setdefault(Timer.COPIES, job.now + job.round.size * PAUSE_S)


def _order_missing(job: JobState, record: SaveRecord, rank: int, ordered: Collection[str] = ()) -> None:
    """Have the shard of `rank` copied as often as it lacks.

    ordered: the nodes that are to copy it already.
    """
    depots, wanted = job.depots, job.settings.replication + 1
    sources = [node for node in record.local.usable_holders(rank) if depots.address(node)]
    missing = wanted - len(ordered) - sum(node not in depots.drained() for node in sources)
    if not sources or missing <= 0:
        return
    taken = {*record.local.holders[rank], *ordered}
    free = [node for node in depots.partners(sources[0], missing + len(taken) - 1) if node not in taken]
    order = Replicate(record.save, ShardPlace(rank, sources[0], depots.address(sources[0])))
    for node in free[:missing]:
        orders.replicate(job, order, node)


def make_up(job: JobState) -> bool:
    """Order what is missing since nodes have come or gone. That costs a look at every shard: so not before it is known
    who is there, and not on the way from a fault to the next round."""
    saves = job.saves
    if not job.is_due(Timer.COPIES) and Timer.COPIES in job.timers:
        return False
    for record, rank in saves.put_off:
        if not record.local.dropped:
            _order_missing(job, record, rank)
    saves.put_off.clear()
    if saves.copied_for == job.roster.version or job.links or Timer.ATTACH in job.timers:
        return False
    if job.phase not in (*IN_THE_FUNCTION, JobPhase.RELEASED) or job.round.to_enter or job.round.faults.findings:
        return False
    saves.copied_for = job.roster.version
    _look_at_every_shard(job)
    if job.round.size >= MANY_RANKS:
        pause(job)
    return False


def _look_at_every_shard(job: JobState) -> None:
    saves, depots = job.saves, job.depots
    present = _at_stake(job, [r for r in saves.records.values() if r.local.holders and not r.local.dropped])
    reachable = depots.reachable()
    _tell_if_too_few(job, len(reachable - depots.drained()))
    newest = max((r for r in present if r.local_is_good(reachable)), key=lambda record: record.age, default=None)
    wanted = [r for r in present if r is newest or r.save in saves.copying or (r.seen and not r.local.complete)]
    orders.stop_replicating(job, lambda order: order.place.address != depots.address(order.place.node))
    ordered: dict[tuple[SaveId, int], list[str]] = {}
    for node, shards in saves.replicas.items():
        for shard in shards:
            ordered.setdefault(shard, []).append(node)
    for record in wanted:
        for rank in record.local.holders:
            _order_missing(job, record, rank, ordered.get((record.save, rank), ()))


def _tell_if_too_few(job: JobState, nodes: int) -> None:
    wanted = job.settings.replication
    were_too_few, job.saves.lacks_nodes = job.saves.lacks_nodes, nodes <= wanted
    if job.saves.lacks_nodes and not were_too_few:
        text = f"replication={wanted} needs {wanted + 1} nodes, and the job has {nodes}: shards get fewer replicas"
        job.tell("uncopied", text, level="warning")


# ---- what stays -----------------------------------------------------------------------------------------------


def kept_for_a_lost_node(job: JobState, good: list[SaveRecord]) -> list[SaveRecord]:
    """Of good local saves, the newest first, those of rule 2."""
    newer = _at_stake(job, good) if job.settings.replication else []
    if not newer:
        return []
    # Also a node whose connection is away for a moment: what is deleted meanwhile does not come back with it.
    nodes = {agent.node for agent in job.roster.agents.values() if not (agent.lost or agent.drained)}
    safety = {record.save: _safety(record, nodes, job.settings.replication + 1) for record in newer}
    safest = max(newer, key=lambda record: safety[record.save])
    coming = [record for record in newer if record.save in job.saves.copying]
    through = [record for record in newer if record.save not in job.saves.copying]
    return [safest, *through[:1], *coming[-1:]]  # depots copy the oldest first


def _safety(record: SaveRecord, nodes: set[str], wanted: int) -> tuple[int, int]:
    """Greater is safer: on how many of `nodes` each shard is at least; then, how few nodes are the only one of any."""
    holders = [nodes.intersection(record.local.usable_holders(rank)) for rank in range(record.world_size)]
    return min(wanted, *map(len, holders)), -len({node for each in holders if len(each) == 1 for node in each})


def _at_stake(job: JobState, records: list[SaveRecord]) -> list[SaveRecord]:
    """Those that a round might have to resume from: `ckpt_step` allows it, and no durable one is as new."""

    def counts(record: SaveRecord) -> bool:
        return record.ours or job.settings.ckpt_step in (None, record.step)

    published = max((r.age for r in job.saves.records.values() if r.durable_is_good and counts(r)), default=None)
    return [record for record in records if counts(record) and (published is None or record.age > published)]


def tell_lag(job: JobState, record: SaveRecord) -> None:
    """A local save is about to make room: say so, once, if it has not got its copies yet."""
    if job.saves.is_lag_told or record.save not in job.saves.copying or not _at_stake(job, [record]):
        return
    if Timer.ATTACH in job.timers:
        return  # it was saved while there was no controller to order copies
    job.saves.is_lag_told = True
    text = f"replication is falling behind: step {record.step} is deleted before it reaches {_copiers(job, record)}"
    cost = "losing a node may lose more steps than non_persistent_save_interval (logged only once)"
    job.tell("copies_lag", f"{text}; {cost}", level="warning", step=record.step)


# ---- what is waited for ---------------------------------------------------------------------------------------


def may_follow(job: JobState) -> bool:
    """Whether orders may be given when the present pause ends."""
    return Timer.COPIES in job.timers and (bool(job.saves.put_off) or job.saves.copied_for != job.roster.version)


def are_awaited(job: JobState) -> bool:
    """Whether the job's last save is on the local tier only, and copies of it are under way."""
    last = job.saves.last_local
    return last is not None and (last.save in job.saves.copying or may_follow(job)) and bool(_at_stake(job, [last]))


def one_is_through(job: JobState, after: int) -> bool:
    """Whether the present round has saved a step beyond `after` that waits for no copy."""
    return any(
        record.durable_is_good or (record.local.sound and save not in job.saves.copying and not may_follow(job))
        for save, record in job.saves.records.items()
        if save.step > after and (save.epoch, save.round) == (job.epoch, job.round.index)
    )


def what_is_late(job: JobState, limit: str) -> str:
    """For people: the last saves have had their time, which is `limit`."""
    last = job.saves.last_local
    if last is not None and are_awaited(job) and not orders.is_publishing(job):
        return f"checkpoint written but not replicated within {limit}: step {last.step}, to {_copiers(job, last)}"
    steps = wording.listing(sorted(save.step for save in job.saves.publications))
    return f"checkpoints written but not committed within {limit}: steps {steps}"


def tell_at_the_end(job: JobState) -> None:
    last = job.saves.last_local
    if last is not None and are_awaited(job):
        text = f"the job is ending before step {last.step} is replicated to {_copiers(job, last)}"
        job.tell("uncopied", f"{text}: losing a node may lose that checkpoint", level="warning", step=last.step)


def _copiers(job: JobState, record: SaveRecord) -> str:
    nodes = (node for node, shards in job.saves.replicas.items() if any(save == record.save for save, _ in shards))
    return wording.listing(sorted(nodes) or ["other nodes"])
