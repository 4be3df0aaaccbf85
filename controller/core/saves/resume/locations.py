"""Decides how the ranks of a round learn which nodes have the shards of a local checkpoint.

A rank receives its assignment in one packet, and every node receives a copy, so the locations in it must be few:

1. In a small job, each node receives all locations.
2. In a large job, each node receives the locations of the shards with its own rank numbers. With an unchanged layout
   these are most of what it reads. If the checkpoint is also on the durable tier, the rest comes from there.
3. Otherwise any rank may need any shard. Each node receives one location per shard if that fits.
4. If not, the locations are split by rank into tables, and two checkpoint daemons (*locators*) serve each table. A rank
   receives the addresses of the locators, and asks one when it needs a shard whose location it does not know.
"""

from collections.abc import Iterable, Iterator
from itertools import cycle

from msgspec.structs import replace

from .....protocol.checkpoints import Locator, Resume, ShardHolder, ShardPlace, ShardTable, holders_of
from ...state.daemons import CheckpointDaemons
from ...state.resume_plan import PLACES_LIMIT, ResumePlan
from ...state.saves import CheckpointRecord

PLACES_BYTES = 100_000
"""Maximum size of the shard locations in the 128 KiB packet to a rank."""
TABLE_BYTES = 200_000
"""The size of one locator's table, which travels in a directive of at most 1 MiB."""
COPIES_LISTED = 3
"""The locations per shard in a large job. Every node that has fetched a shard has a copy of it."""
_HOLDER_BYTES = 12
_SPAN_BYTES = 7


def plan_local_resume(
    resume: Resume, record: CheckpointRecord, daemons: CheckpointDaemons, reachable: frozenset[str]
) -> ResumePlan:
    """Return the plan to resume from the local shards of `record`, all of which are on nodes in `reachable`."""
    plan = ResumePlan(replace(resume, local=True))
    addresses = {node: daemons.address(node) for node in reachable}
    for rank in range(record.world_size):
        nodes = [node for node in record.local.usable_holders(rank) if node in reachable]
        plan.places[rank] = tuple(ShardPlace(rank, node, addresses[node]) for node in nodes)
        for node in nodes:
            plan.own.setdefault(node, set()).add(rank)
    is_small = record.world_size - max(len(ranks) for ranks in plan.own.values()) <= PLACES_LIMIT
    if is_small and fits_in_packet(place for places in plan.places.values() for place in places):
        return plan
    plan.wide = True
    if not resume.durable and fits_in_packet(places[0] for places in plan.places.values()):
        plan.places = {rank: places[:1] for rank, places in plan.places.items()}
        return plan
    plan.places = {rank: places[:COPIES_LISTED] for rank, places in plan.places.items()}
    plan.resume = replace(plan.resume, partial=True)
    if not resume.durable:
        # Drained nodes may be shut down at any time, so they serve only if there is no other.
        _assign_locators(plan, addresses, sorted(reachable - daemons.drained or reachable))
    return plan


def fits_in_packet(places: Iterable[ShardPlace]) -> bool:
    holders = holders_of(places)
    return sum(_name_bytes(holder) + _SPAN_BYTES * len(holder.spans) for holder in holders) <= PLACES_BYTES


def _name_bytes(holder: ShardHolder | ShardPlace) -> int:
    return _HOLDER_BYTES + len(holder.node.encode()) + len(holder.address)


def _assign_locators(plan: ResumePlan, addresses: dict[str, str], nodes: list[str]) -> None:
    """Split the shard locations into tables, and give each table to two of `nodes`."""
    locators: list[Locator] = []
    turns = cycle(nodes)
    for places in _split(plan.places.values()):
        holders = holders_of(places)
        servers = dict.fromkeys((next(turns), next(turns)))
        for node in servers:
            earlier = plan.tables[node].holders if node in plan.tables else ()
            plan.tables[node] = ShardTable(plan.resume.save, earlier + holders)
        locators.append(Locator(places[0].rank, tuple(addresses[node] for node in servers)))
    plan.resume = replace(plan.resume, locators=tuple(locators))


def _split(shards: Iterable[tuple[ShardPlace, ...]]) -> Iterator[list[ShardPlace]]:
    """Yield the locations of consecutive shards, in parts of about TABLE_BYTES."""
    part: list[ShardPlace] = []
    named: set[tuple[int, str]] = set()
    size = 0
    for places in shards:
        for choice, place in enumerate(places):
            size += _SPAN_BYTES
            if (choice, place.node) not in named:  # `holders_of` names a node once for all its shards of one choice
                size += _name_bytes(place)
            named.add((choice, place.node))
        part += places
        if size >= TABLE_BYTES:
            yield part
            part = []
            named = set[tuple[int, str]]()
            size = 0
    if part:
        yield part
