"""What one shard contains: the parts of the staging image that are written, the values, and the sidecar.

Once the checksums have shown which of the image's plain tensors another rank writes, the
durable tier gets the image without those. The local tier gets the same, or with the `atomic` algorithm the same bytes
followed by everything else. The durable file is therefore always a prefix of the local one, and can be copied from it.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import pairwise

from msgspec.structs import replace
from xxhash import xxh3_128

from ...protocol.checkpoints import Tier
from ..format.directory_key import contents, seal
from ..format.sidecar import VERSION, DataFile, Item, Sidecar, digest_of, encode_sidecar
from .messages import UseLayout, Value, WriteSave

ALIGNMENT = 64
"""Of values in file 1."""

Span = tuple[int, int]
"""Start and end of a part of the image."""


def checksum_of(item: Item, data: Iterable[bytes | memoryview]) -> bytes:
    """Return the checksum of a tensor's name, shape and bytes; see `Item.digest`."""
    checksum = xxh3_128(repr((item.fqn, item.dtype, item.shape, item.offsets, item.sizes)).encode())
    for part in data:
        checksum.update(part)
    return checksum.digest()


class ShardContents:
    """The data and sidecar of one shard. Call `hash`, then optionally `assign`, before anything is written.

    values: the bytes of file 1.
    share_bytes: the size of file 0 on the durable tier.
    """

    def __init__(self, order: WriteSave, layout: UseLayout) -> None:
        self._order = order
        self._layout = layout
        self.values, self._value_items = _lay_out_values(order.values)
        self.share_bytes = layout.share_bytes
        self._share = list(layout.items[: layout.share])
        self._extra = list(layout.items[layout.share :])
        self._share_spans: list[Span] = [(0, layout.share_bytes)]
        self._extra_spans: list[Span] = [(layout.share_bytes, layout.size)]
        self._writers = dict.fromkeys(layout.held, -1) | dict(zip(layout.held, layout.writers, strict=False))
        self._writers |= {name: rank for name, _, rank in order.omitted}
        self._checks = {name: checksum for name, checksum, _ in order.omitted}
        self._staged = list(layout.items)
        """The items with their positions in the staging buffer, where tied tensors share one."""

    def hash(self, checksum: Callable[[Item], bytes]) -> tuple[tuple[bytes, ...], tuple[int, ...]]:
        """Hash the tensors that other ranks may save too. Return checksums and sizes of those to write only once."""
        items = self._staged
        for number in self._layout.hashed:
            items[number] = self._share[number] = replace(items[number], digest=checksum(items[number]))
        if len({item.at for item in items}) < len(items):
            self._place(())
        found = [(items[number].digest, items[number].length) for number in self._layout.shareable]
        found += [(checksum, 0) for _, checksum, _ in self._order.omitted]
        return tuple(checksum for checksum, _ in found), tuple(size for _, size in found)

    def assign(self, writers: Sequence[int]) -> None:
        """Leave out the identical tensors that other ranks write. writers: one rank for each result of `hash`."""
        layout, rank = self._layout, self._order.rank
        writers, of_omitted = writers[: len(layout.shareable)], writers[len(layout.shareable) :]
        omitted = zip(self._order.omitted, of_omitted, strict=True)
        self._writers |= {name: writer for (name, _, _), writer in omitted if writer >= 0}
        others = {number: writer for number, writer in zip(layout.shareable, writers, strict=True) if writer != rank}
        for number, writer in others.items():
            item = self._staged[number]
            self._writers[item.fqn], self._checks[item.fqn] = writer, item.digest
        self._place(others)

    def _place(self, others: Collection[int]) -> None:
        """Give each item a place of its own in the file. others: the indices of those that other ranks write."""
        layout = self._layout
        ends = dict(pairwise([*sorted({item.at for item in self._staged}), layout.size]))
        placed = [(item, (item.at, ends[item.at])) for item in self._staged]
        share = [placed[number] for number in range(layout.share) if number not in others]
        extra = [placed[number] for number in others] + placed[layout.share :] if layout.atomic else []
        self._share, self._share_spans, self.share_bytes = _packed(share, 0)
        self._extra, self._extra_spans, _ = _packed(extra, self.share_bytes)

    def keep_in_buffer(self) -> None:
        """Make the sidecar describe the staging buffer itself. Call this instead of `assign`."""
        self._share, self._extra = self._staged[: self._layout.share], self._staged[self._layout.share :]

    def spans(self, tier: Tier) -> list[Span]:
        """Return the parts of the staging buffer that make up the shard's tensor file on `tier`."""
        return self._share_spans + (self._extra_spans if tier is Tier.LOCAL else [])

    def sidecar(self, tier: Tier, key: bytes | None, files: tuple[DataFile, ...]) -> bytes:
        """Return the shard's encoded sidecar. key: authenticates its pickled values, if they need that."""
        order = self._order
        extra = self._extra if tier is Tier.LOCAL else []
        items = (*self._share, *self._value_items, *extra)
        return encode_sidecar(
            Sidecar(
                version=VERSION,
                save=order.save,
                rank=order.rank,
                world_size=order.world_size,
                items=items,
                files=files,
                extra=len(extra),
                held=tuple(self._writers),
                writers=tuple(self._writers.values()),
                checks=self._checks,
                seal=seal(key, contents(order.save, order.rank, order.world_size, items)) if key is not None else b"",
                function=order.function,
                structure=self._layout.structure,
            )
        )


def _packed(placed: Sequence[tuple[Item, Span]], at: int) -> tuple[list[Item], list[Span], int]:
    """Place items back to back in a file from offset `at`. Return them, their spans in the staging buffer, the end."""
    items: list[Item] = []
    for item, (start, end) in placed:
        items.append(replace(item, at=at, data_at=at + item.data_at - start))
        at += end - start
    return items, [span for _, span in placed], at


def _lay_out_values(values: Sequence[Value]) -> tuple[bytes, tuple[Item, ...]]:
    """Return the bytes of the shard's file of non-tensor values, and the sidecar items that describe them."""
    parts: list[bytes] = []
    items: list[Item] = []
    at = 0
    for fqn, path, data in values:
        length = len(data)
        items.append(Item(fqn, path, (), None, (), "", None, 1, at, length, at, length, digest_of(data)))
        gap = -length % ALIGNMENT
        parts += (data, bytes(gap))
        at += length + gap
    return b"".join(parts), tuple(items)
