"""Divides the staging of identical plain tensors among the ranks of a node, so that each is in host memory once.

A rank may omit a tensor only with proof that another rank stages the same bytes, and it needs that proof before `save`
returns and the tensor changes. Every save therefore starts afresh, and replicas may diverge at any step:

1. The ranks exchange a small sample of each tensor. This only selects what is worth hashing.
2. They hash all bytes of the tensors whose samples match, and exchange the checksums. Only the host can compute the
   checksum that a sidecar stores. So all ranks hash a GPU's tensor on the GPU (`device_sums.py`), and just one of them
   reads it, and publishes which checksum belongs to that hash.
3. Each distinct tensor goes to one of the members that hold it. That depends on names and sizes but not on values, so
   the layout of the staging buffers stays the same from save to save.

Why this is safe: all ranks see the same members (`node_exchange.py`), and a member either follows the assignment or,
after any failure, stages everything. If a member skips the save or dies, its shard is missing, so there is no commit
unless a rescue writes that shard in full. The writer hashes the staged bytes again, and the commit and the restore both
require every omitted tensor under its checksum.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Set

import torch
from torch import Tensor
from xxhash import xxh3_64_digest

from ..format.sidecar import DIGEST, Item
from ..state.flatten import Flat
from ..state.layout import Layout, is_shareable
from ..state.ownership import writers_of
from ..state.round_context import RoundContext
from ..writer.messages import Omitted
from ..writer.shard_contents import checksum_of
from .device_sums import hash_on_devices, reduce_on_devices
from .node_exchange import Contribution, NodeChecksums, NodeExchange
from .tensor_reader import TensorReader

LEAST_BYTES = 16 << 20
"""Smaller states are staged by every rank, because the exchanges would take longer than the copy."""
MAX_WORLD_SIZE = 2048
"""In larger jobs the exchanges, of about 30 requests per rank and save, would keep the store busy for seconds."""
WAIT_S = 2.0
"""A save waits this long for progress of the node's other ranks, and as long again for each GB, because that is about
what it takes to allocate their part. Those that have arrived then divide the state among themselves."""
PREDICTION_S = 60.0
"""The allocation of staging buffers waits this much longer, in the background, because restores end at different
times."""
_SAMPLE = 64
"""Elements per tensor."""


class PeerSkipped(Exception):
    """Another rank of the node skips this checkpoint."""

    is_deliberate = True


class NodeSharing:
    """Decides which tensors this rank leaves to the node's other ranks, in one round. For the training thread."""

    def __init__(self, context: RoundContext, exchange: NodeExchange) -> None:
        self._rank = context.rank
        self._exchange = exchange
        self.checksums: dict[str, bytes] = {}
        """The checksums that the latest agreement has found."""
        self._predictions = 0
        self._predicted: dict[str, int] = {}
        """The sizes of the tensors in the latest prediction."""
        self._omitted: Set[str] | None = None
        """The latest prediction or agreement about those tensors."""
        self._on_prediction: Callable[[Set[str]], None] = lambda _: None

    @classmethod
    def of(cls, context: RoundContext, node: str) -> "NodeSharing | None":
        if context.store is None or context.node_ranks < 2 or context.world_size > MAX_WORLD_SIZE:
            return None
        return cls(context, NodeExchange(context, context.store, node))

    def end(self) -> bool:
        return self._exchange.end()

    def applies_to(self, flat: Flat) -> bool:
        return sum(_sizes(flat).values()) >= LEAST_BYTES

    def predict(self, flat: Flat, then: Callable[[Set[str]], None]) -> None:
        """Call `then`, in any thread, with the tensors that a save will probably omit. Waits for no other rank."""
        sizes = _sizes(flat)
        self._on_prediction = then
        if sizes == self._predicted:  # only small entries have changed, which other ranks may not have noticed
            if self._omitted is not None:
                then(self._omitted)
            return
        self._predicted = sizes
        self._omitted = None
        self._predictions += 1
        samples = _samples({name: flat.tensors[name] for name in sizes})
        ties = flat.ties

        def conclude(found: NodeChecksums) -> None:
            # Ignore an exchange that has failed, or that a newer prediction has replaced.
            if found.members and sizes is self._predicted:
                self._omitted = omitted = self._left_to_others(samples, sizes, ties, found).keys()
                self._on_prediction(omitted)

        own = [*samples.values(), *map(_mark, ties.items())]
        wait_s = PREDICTION_S + _wait_s(sizes)
        self._exchange.start(Contribution(f"layout-{self._predictions}", own, wait_s), conclude)

    def skip(self, topic: str) -> None:
        """Report that this rank skips a checkpoint, so that the others neither wait for it nor stage its part."""
        if self._exchange.is_used:
            self._exchange.start(Contribution(f"{topic}/samples", None, 0.0))

    def agree(self, topic: str, flat: Flat, layout: Layout) -> tuple[Omitted, ...]:
        """Return the tensors that another rank stages with the same bytes. Raises PeerSkipped.

        topic: identifies the call of `save` on all ranks.
        """
        sizes = _sizes(flat)
        self.checksums = {}
        tensors = {name: flat.tensors[name] for name in sizes}
        samples = _samples(tensors)
        wait_s = _wait_s(sizes)
        found = self._exchange.gather(Contribution(f"{topic}/samples", samples.values(), wait_s))
        if found.is_skipped:
            raise PeerSkipped
        counts = Counter(sample for held in found.members.values() for sample in held)
        # If ranks are missing, the members hash everything, so that those ranks can omit it later.
        common = {sample for sample, count in counts.items() if count > 1 or not found.is_complete}
        items = [item for item in layout.items if samples.get(item.fqn) in common]
        if not items:
            return ()
        ties = flat.ties
        hashes = _device_hashes(items, tensors)
        unread = hashes.keys() & self._left_to_others({name: samples[name] for name in hashes}, sizes, {}, found)
        to_read = [item for item in items if item.fqn not in unread]
        checksums = self.checksums = TensorReader(tensors).checksums(to_read, self._exchange.report_progress)
        expected = {rank for rank, held in found.members.items() if not common.isdisjoint(held)}
        own = [*(checksums | hashes).values(), *map(_mark, ties.items())]
        pairs = [hashes[name] + checksums[name] for name in hashes.keys() - unread]
        found = self._exchange.gather(Contribution(f"{topic}/checksums", own, wait_s, expected, pairs))
        found, by_hash = _with_checksums(found)
        # A tensor that differs from its reader's gets no checksum, so all ranks that hold it stage it.
        checksums |= {name: by_hash[hashes[name]] for name in unread if hashes[name] in by_hash}
        others = self._left_to_others(checksums, sizes, ties, found)
        self._omitted = others.keys()
        return tuple((name, checksums[name], rank) for name, rank in others.items())

    def _left_to_others(
        self, own: Mapping[str, bytes], sizes: Mapping[str, int], ties: Mapping[str, str], found: NodeChecksums
    ) -> dict[str, int]:
        """Return the other member that stages each tensor, for the tensors that this rank does not stage."""
        members = sorted(found.members.items())
        holders = {name: tuple(rank for rank, held in members if checksum in held) for name, checksum in own.items()}
        # Tied tensors go to one member. That needs the same tie on all holders, or their assignments would differ.
        tied = {
            name: first
            for name, first in ties.items()
            if holders.get(name)
            and holders[name] == holders.get(first)
            and all(_mark((name, first)) in found.members[rank] for rank in holders[name])
        }
        assigned = writers_of(
            {name: (ranks, sizes[name]) for name, ranks in holders.items() if ranks and name not in tied}
        )
        assigned |= {name: assigned[first] for name, first in tied.items()}
        return {name: rank for name, rank in assigned.items() if rank != self._rank}


def _device_hashes(items: Iterable[Item], tensors: Mapping[str, Tensor]) -> dict[str, bytes]:
    """Return a hash of the name, shape and bytes of each item on a GPU, or nothing if the GPU's memory is full."""
    on_gpus = [item for item in items if tensors[item.fqn].is_cuda]
    try:
        hashes = hash_on_devices({item.fqn: tensors[item.fqn] for item in on_gpus})
    except torch.OutOfMemoryError:
        return {}
    return {item.fqn: checksum_of(item, [hashes[item.fqn]]) for item in on_gpus}


def _with_checksums(found: NodeChecksums) -> tuple[NodeChecksums, dict[bytes, bytes]]:
    """Replace the members' device hashes by the checksums that are published for them. Also return those by hash."""
    pairs = sorted(entry for held in found.members.values() for entry in held if len(entry) > DIGEST)
    by_hash = {pair[:DIGEST]: pair[DIGEST:] for pair in pairs}
    members = {rank: frozenset(by_hash.get(entry, entry) for entry in held) for rank, held in found.members.items()}
    return NodeChecksums(members), by_hash


def _sizes(flat: Flat) -> dict[str, int]:
    return {name: tensor.nbytes for name, tensor in flat.tensors.items() if is_shareable(flat, name)}


def _wait_s(sizes: Mapping[str, int]) -> float:
    return WAIT_S * (1 + sum(sizes.values()) / 1e9)


def _mark(tie: tuple[str, str]) -> bytes:
    """Return what a rank adds to its checksums to show that it has a tie."""
    return xxh3_64_digest(ascii(tie).encode())


def _samples(tensors: Mapping[str, Tensor]) -> dict[str, bytes]:
    """Return a checksum of each tensor's name and a few of its elements, with one transfer per device."""
    digests = reduce_on_devices(tensors, _sample)
    return {name: xxh3_64_digest(ascii(name).encode() + digest) for name, digest in digests.items()}


def _sample(tensor: Tensor) -> list[Tensor]:
    row = tensor[tuple(size // 2 for size in tensor.shape[:-1])]
    return [row[:: max(len(row) // _SAMPLE, 1)].clone(memory_format=torch.contiguous_format).view(torch.uint8)]
