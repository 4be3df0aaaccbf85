"""The format version in the run directory's JSON files.

Each file has the key `version`. Early releases wrote no such key, which means version 1. A new optional key keeps the
version, because readers ignore unknown keys. Any other change raises it.
"""

from pathlib import Path

import msgspec

HISTORY_VERSION = 1
"""The version in the first line of each history file."""


class NewerFormat(msgspec.DecodeError):
    """A newer perdure wrote the file. The message names the file, both versions and the fix."""

    def __init__(self, source: Path | str, found: int, known: int) -> None:
        super().__init__(
            f"{source} has format version {found}, and this perdure reads versions up to {known}: a newer perdure "
            "wrote it; upgrade perdure, or use another directory"
        )


class _Versioned(msgspec.Struct):
    version: int = 1


def decode_versioned[T](data: bytes, kind: type[T], source: Path | str, known: int = 1) -> T:
    """Decode the JSON `data` of the file `source`. Raises NewerFormat above version `known`, or else MsgspecError."""
    found = msgspec.json.decode(data, type=_Versioned).version
    if found > known:
        raise NewerFormat(source, found, known)
    return msgspec.json.decode(data, type=kind)


def encode_readable(content: msgspec.Struct) -> bytes:
    """Return `content` as indented JSON with a final newline."""
    return msgspec.json.format(msgspec.json.encode(content)) + b"\n"
