"""Reads a Megatron checkpoint's origin without torch. The adapter's `checkpoints/origin.py` describes and writes it."""

import msgspec

from ..storage.location import Location, storage
from .names import ORIGIN_FILE
from .sidecar import BadFormat
from .torch_records import MetadataDigest


class StoredOrigin(msgspec.Struct):
    """The fields that a verification and a rollback need."""

    metadata: MetadataDigest | None = None
    options: dict[str, object] = {}
    created: float = 0.0
    lacks: tuple[str, ...] = ()
    first_step: int = 0
    last_step: int | None = None


def read_origin(directory: Location) -> StoredOrigin:
    """Return an empty origin for a checkpoint that has none. Raises BadFormat, OSError."""
    try:
        return msgspec.json.decode(storage(directory / ORIGIN_FILE).read_limited(), type=StoredOrigin)
    except FileNotFoundError:
        return StoredOrigin()
    except (ValueError, msgspec.DecodeError) as error:
        raise BadFormat(f"{ORIGIN_FILE} is corrupt: {error}") from None
