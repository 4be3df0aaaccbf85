"""The structure of the state that a rank saved, as a restore needs it before any data is read."""

from collections import Counter
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass
from functools import cache, partial

from ...protocol.checkpoints import Resume
from ..format.sidecar import BadFormat, Item, Sidecar
from ..format.structure import MappingNode, Node, Sharding, TensorNode, ValueNode, decode_structure, from_paths
from .locate import RestoreError, ShardLocations, Shards


@dataclass(frozen=True)
class SavedState:
    """The structure of the saved state that one rank restores from a checkpoint.

    root: the state of the reader's own rank, or in another world that of the rank it takes over from.
    same_world: the reader is that very rank.
    saved_by_any, saved_by_all: whether any rank, or every rank, saved an entry with this name or something inside it.
        These read all sidecars, so they are only called where the state differs from `root`.
    same_job: the running job saved the state, so the trainer's code and options have not changed since.
    """

    root: MappingNode
    same_world: bool
    saved_by_any: Callable[[str], bool]
    saved_by_all: Callable[[str], bool]
    same_job: bool = False


def saved_state(
    own: Sidecar, resume: Resume, where: ShardLocations, parts: Container[str], *, same_world: bool
) -> SavedState:
    """Describe the saved state of the rank that wrote the sidecar `own`. parts: the top-level keys being restored."""
    try:
        root = decode_structure(own.structure) if own.structure else _of_format_1(own, resume, where, parts)
    except BadFormat as error:
        raise RestoreError(resume.save, [f"shard {own.rank}: {error}"]) from error
    counts = cache(partial(_count_names, resume, where))
    return SavedState(root, same_world, lambda name: name in counts(), lambda name: counts()[name] == resume.world_size)


def of_missing_ranks(resume: Resume, where: ShardLocations, parts: Container[str], wanted: Container[str]) -> list[str]:
    """After the world has shrunk, return the names inside `parts` that only ranks beyond the new world saved."""
    if where.rank != 0 or not 0 < where.world_size < resume.world_size:
        return []
    present = set[str]()
    missing = set[str]()
    shards = Shards(resume, where, wanted=())
    ranks = range(resume.world_size) if shards.guide is None else shards.guide.first_ranks
    for sidecar in shards.locate(filter(shards.is_near, ranks)):  # not worth fetching a shard for
        if sidecar.rank < where.world_size:
            present.update(sidecar.held, (item.fqn for item in sidecar.items))
        else:
            missing.update(item.fqn for item in sidecar.items if str(item.path[0]) in parts)
    return sorted(name for name in missing - present if name not in wanted)


def _of_format_1(own: Sidecar, resume: Resume, where: ShardLocations, parts: Container[str]) -> MappingNode:
    """Rebuild a rank's state tree from item paths, which are all that format 1 has. Some are in other sidecars."""
    items = {item.fqn: item for item in own.items}
    writers = dict(zip(own.held, own.writers, strict=False))
    missing = {name for name in own.held if name not in items and any(each in parts for each in prefixes(name))}
    ranks = {writers.get(name, -1) for name in missing}
    for sidecar in Shards(resume, where).locate(range(resume.world_size) if -1 in ranks else sorted(ranks)):
        for item in sidecar.items:
            if item.fqn in missing:
                items.setdefault(item.fqn, item)
    return from_paths((item.path, _leaf(item)) for item in items.values())


def _leaf(item: Item) -> Node:
    if item.offsets is None:
        return ValueNode()
    return TensorNode(item.dtype, item.shape, sharding=None if item.sizes == item.shape else Sharding())


def prefixes(name: str) -> Iterable[str]:
    """Yield `a`, `a.b` and `a.b.c` for `a.b.c`."""
    end = name.find(".")
    while end >= 0:
        yield name[:end]
        end = name.find(".", end + 1)
    yield name


def _count_names(resume: Resume, where: ShardLocations) -> Counter[str]:
    """Return, for each saved name and each prefix of a name, the number of ranks that saved it."""
    shards = Shards(resume, where, wanted=())
    sidecars = shards.locate(range(resume.world_size))
    ranks = Counter(frozenset(each.held).union(item.fqn for item in each.items) for each in sidecars)
    shards.raise_if_lost()
    counts = Counter[str]()
    for names, count in ranks.items():
        for prefix in {prefix for name in names for prefix in prefixes(name)}:
            counts[prefix] += count
    return counts
