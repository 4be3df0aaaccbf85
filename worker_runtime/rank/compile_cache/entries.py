"""Divides a file of Inductor's cache into the part that ranks can have in common, and the rank's own part.

A library has the same bytes on all ranks. A pickled graph never has, because it contains its key and the duration of
its compilation. But on GPUs it also contains Triton's binaries, as long byte strings, so these are cut out. The
division only saves space: the parts always give the original bytes again, and nothing is unpickled.
"""

import hashlib
import pickletools
import zlib
from enum import StrEnum
from io import BytesIO
from typing import NamedTuple

import msgspec

SHORTEST_SHARED_BYTES = 1024
BINBYTES_HEAD = 5
"""The size of the opcode and the length that precede a byte string in a pickle."""

Span = tuple[int, int]
"""An offset and a length."""


class Kind(StrEnum):
    GRAPH = "graph"
    """Its directory is its key, and torch uses the first file there whose guards hold."""
    TUNING = "tuning"
    LIBRARY = "library"


class CacheFile(NamedTuple):
    """A file of Inductor's cache. path: relative to the cache directory."""

    kind: Kind
    path: str
    content: bytes


class Entry(msgspec.Struct, frozen=True):
    """The stored form of a `CacheFile`.

    name: The `name_of` its content.
    own: The compressed content outside of `spans`.
    shared: The `name_of` the content inside of `spans`, if there are any.
    """

    kind: Kind
    path: str
    name: str
    own: bytes
    spans: tuple[Span, ...] = ()
    shared: str | None = None


def name_of(content: bytes) -> str:
    """Return a name that identifies `content`. It includes the size, so that a listing gives a directory's total."""
    return f"{hashlib.sha256(content).hexdigest()}-{len(content)}"


def size_in(name: str) -> int:
    """Return the size at the end of a file's name, or 0 if there is none."""
    size = name.rpartition("-")[2]
    return int(size) if size.isdecimal() else 0


def divide(file: CacheFile) -> tuple[Entry, bytes]:
    """Return the entry of a file, and its shared part."""
    spans = _shared_spans(file)
    own_parts: list[bytes] = []
    shared_parts: list[bytes] = []
    end = 0
    for offset, length in spans:
        own_parts.append(file.content[end:offset])
        end = offset + length
        shared_parts.append(file.content[offset:end])
    own_parts.append(file.content[end:])
    own = zlib.compress(b"".join(own_parts))
    shared = b"".join(shared_parts)
    shared_name = name_of(shared) if spans else None
    return Entry(file.kind, file.path, name_of(file.content), own, spans, shared_name), shared


def join(entry: Entry, shared: bytes) -> bytes:
    """Return the content of the file that `divide` has taken apart."""
    own = BytesIO(zlib.decompress(entry.own))
    common = BytesIO(shared)
    content = BytesIO()
    for offset, length in entry.spans:
        content.write(own.read(offset - content.tell()))
        content.write(common.read(length))
    content.write(own.read())
    return content.getvalue()


def _shared_spans(file: CacheFile) -> tuple[Span, ...]:
    match file.kind:
        case Kind.LIBRARY:
            return ((0, len(file.content)),)
        case Kind.GRAPH:
            return _long_byte_strings(file.content)
        case Kind.TUNING:
            return ()


def _long_byte_strings(pickled: bytes) -> tuple[Span, ...]:
    spans: list[Span] = []
    try:
        for opcode, value, position in pickletools.genops(pickled):
            if opcode.name != "BINBYTES" or value is None or position is None:
                continue
            if len(value) >= SHORTEST_SHARED_BYTES:
                spans.append((position + BINBYTES_HEAD, len(value)))
    except ValueError:  # torch does not promise a pickle
        return ()
    return tuple(spans)
