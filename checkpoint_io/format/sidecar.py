"""What perdure writes beside the data: a sidecar for each shard, a manifest for each published save.

Neither is pickle. A sidecar (msgpack) is enough to find and verify every byte of its shard; all sidecars of a save
together are enough to read it at any world size, without DCP's `.metadata`. Both carry a digest of themselves, so that
decoding one finds any bit of it that flipped: a sidecar as its last bytes, a manifest as its last field.
"""

import hashlib
from functools import partial
from typing import Generic, TypeVar

import msgspec

from ...protocol.checkpoints import SaveId
from ...protocol.checkpoints import digest_of_save as digest_of_save  # read here by whoever reads the formats
from ...protocol.errors import PerdureError

VERSION = 2
"""The format that is written. In format 1, `Sidecar.checks` sampled three blocks of a tensor, replicas were left out
without proof that they were equal, and there was no `Sidecar.structure`."""
READABLE = (1, 2)
SMALL_BYTES = 64 << 10
"""Every rank writes its own plain tensors of up to this size, such as generator states and counters."""
CHUNK = 16 << 20
"""Bytes of a file that one digest covers; the last one may be shorter."""
DIGEST = 16
"""Bytes of `digest_of`."""


class Item(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One value, or one chunk of one tensor, in one file of a shard.

    fqn: its flattened name, as DCP makes it.
    path: the keys that lead to it in the nested state dict.
    shape: of the whole tensor; () for a value that is no tensor.
    offsets, sizes: the chunk in it; None and () for a value.
    dtype: `float32`, as torch names it; empty for a value.
    index: DCP's MetadataIndex.index.
    at, length: the item in file number `file`: a complete zip archive of torch.save.
    data_at, nbytes: the tensor's raw bytes in that file, contiguous in row-major order.
    digest: for a value, `digest_of` its bytes; a value is unpickled, so its digest must be hard to forge. For a tensor
        that another rank may have saved under the same name, a checksum of its name, shape and bytes. Otherwise empty.
    """

    fqn: str
    path: tuple[str | int, ...]
    shape: tuple[int, ...]
    offsets: tuple[int, ...] | None
    sizes: tuple[int, ...]
    dtype: str
    index: int | None
    file: int
    at: int
    length: int
    data_at: int
    nbytes: int
    digest: bytes = b""

    @property
    def is_per_rank(self) -> bool:
        """Whether this is a value or a whole plain tensor, of which each rank may have its own, not a DTensor chunk."""
        return self.offsets is None or self.index is not None


class PackedItem(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An `Item` of which what many have in common is not decoded: that halves the time for the millions of a save.

    It keeps all bytes of its sidecar alive.
    """

    fqn: str
    path: msgspec.Raw
    shape: msgspec.Raw
    offsets: msgspec.Raw
    sizes: msgspec.Raw
    dtype: msgspec.Raw
    index: int | None
    file: int
    at: int
    length: int
    data_at: int
    nbytes: int
    digest: bytes = b""

    def unpacked(self) -> Item:
        """Raises BadFormat."""
        try:
            return _items.decode(_encoder.encode(self))
        except msgspec.DecodeError as error:
            raise BadFormat(f"{self.fqn!r} is not a valid sidecar item: {error}") from error


ItemT = TypeVar("ItemT", Item, PackedItem)


class DataFile(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """size: in bytes.
    digests: xxh3_64 of each CHUNK bytes.
    """

    size: int
    digests: tuple[int, ...]


class SidecarOf(msgspec.Struct, Generic[ItemT], frozen=True):
    """All about one shard.

    items: those that the shard counts as its share come first.
    files: by number (`names.data_name`).
    extra: so many items follow the share (algorithm `atomic`), which other ranks' shards hold as well. They are on the
        local tier only: a durable shard has none.
    held: names that this rank holds and has left to others to write; whoever publishes checks that somebody has.
    writers: the rank that writes each of `held`, -1 where this rank cannot know. A hint for whoever restores.
    checks: the checksum of each plain tensor in `held`. A restore accepts only an item with that checksum.
    seal: of whoever has the folder's key, on the values; empty if none of them needs trust. See `folder_key`.
    function: which of the job's resilient functions (0, 1, ...) saved it.
    structure: the nesting of the rank's state; see `structure.py`.
    """

    version: int
    save: SaveId
    rank: int
    world_size: int
    items: tuple[ItemT, ...]
    files: tuple[DataFile, ...]
    extra: int = 0
    held: tuple[str, ...] = ()
    writers: tuple[int, ...] = ()
    checks: dict[str, bytes] = {}
    seal: bytes = b""
    function: int = 0
    structure: bytes = b""

    @property
    def nbytes(self) -> int:
        """Of its data files."""
        return sum(file.size for file in self.files)


class Sidecar(SidecarOf[Item], frozen=True):
    """As it is written, and read by whoever needs a few."""


class PackedSidecar(SidecarOf[PackedItem], frozen=True):
    """As it is read by whoever goes through all of a save."""


SidecarT = TypeVar("SidecarT", Sidecar, PackedSidecar)


class Manifest(msgspec.Struct, frozen=True):
    """What a published folder holds. Digests are in hex.

    nbytes: of all data files.
    digest: `digest_of_save`.
    metadata: `digest_of` DCP's .metadata.
    created: seconds since 1970, for people.
    function: as in its sidecars; left out where it is 0.
    check: of all the above; `seal_manifest` fills it in.
    """

    version: int
    step: int
    epoch: int
    round: int
    world_size: int
    nbytes: int
    digest: str
    metadata: str
    created: float
    function: int | msgspec.UnsetType = msgspec.UNSET
    check: str = ""

    @property
    def save(self) -> SaveId:
        return SaveId(self.step, self.epoch, self.round)


class BadFormat(PerdureError, ValueError):
    """A checkpoint's manifest or sidecar is damaged, or has a format version that this perdure cannot read."""


new_digest = partial(hashlib.blake2b, digest_size=DIGEST)
"""`digest_of` bytes that come piece by piece."""


def digest_of(data: bytes | memoryview) -> bytes:
    """The digest of everything but tensors' data."""
    return new_digest(data).digest()


_encoder = msgspec.msgpack.Encoder()
_items = msgspec.msgpack.Decoder(Item)
_manifests = msgspec.json.Decoder(Manifest)


def _check_version(version: int) -> None:
    if version not in READABLE:
        raise BadFormat(f"written by version {version} of the format; this perdure reads versions 1 to {VERSION}")


def encode_sidecar(sidecar: Sidecar) -> bytes:
    body = _encoder.encode(sidecar)
    return body + digest_of(body)


def decode_sidecar(data: bytes) -> Sidecar:
    """Raises BadFormat."""
    return decode_with_digest(data, Sidecar)[0]


def packed(sidecar: Sidecar) -> PackedSidecar:
    return msgspec.msgpack.decode(_encoder.encode(sidecar), type=PackedSidecar)


def decode_with_digest(data: bytes, kind: type[SidecarT]) -> tuple[SidecarT, bytes]:
    """The sidecar and `digest_of` its file, which is hashed once for both. Raises BadFormat."""
    body, end = memoryview(data)[:-DIGEST], data[-DIGEST:]
    digest = new_digest(body)
    if digest.digest() != end:
        raise BadFormat("not a sidecar of perdure, or damaged: its trailing digest does not match its contents")
    try:
        sidecar = msgspec.msgpack.decode(body, type=kind)
    except msgspec.DecodeError as error:
        raise BadFormat(f"not a sidecar of perdure: {error}") from error
    _check_version(sidecar.version)
    digest.update(end)
    return sidecar, digest.digest()


def seal_manifest(manifest: Manifest) -> tuple[Manifest, bytes]:
    """`manifest` with the digest of itself, and its file."""
    check = digest_of(msgspec.json.encode(msgspec.structs.replace(manifest, check=""))).hex()
    sealed = msgspec.structs.replace(manifest, check=check)
    return sealed, msgspec.json.format(msgspec.json.encode(sealed), indent=2) + b"\n"


def encode_manifest(manifest: Manifest) -> bytes:
    """Its file, whether it has the digest of itself or not."""
    return seal_manifest(manifest)[1]


def decode_manifest(data: bytes) -> Manifest:
    """Raises BadFormat."""
    try:
        manifest = _manifests.decode(data)
    except msgspec.DecodeError as error:
        raise BadFormat(f"not a manifest of perdure: {error}") from error
    _check_version(manifest.version)
    if encode_manifest(manifest) != data:
        raise BadFormat("damaged: the manifest does not match its own digest")
    return manifest
