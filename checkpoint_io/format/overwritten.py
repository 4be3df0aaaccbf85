"""Recognizes a checkpoint of perdure that `dcp.save` or Megatron has overwritten in place.

Those writers replace the files that they need, so perdure's manifest, sidecars and marks remain and describe nothing.
They write `.metadata` last, after all ranks have finished. So the directory is theirs once that file is theirs. Until
then it is a checkpoint of perdure, whose sizes and digests reveal the damage.
"""

import os
import pickle
import re

from ..storage.location import Location, storage
from .names import DCP_METADATA, MANIFEST, sidecar_name

_FRAMED_PICKLES = (b"\x80\x04\x95", b"\x80\x05\x95")
"""How the output of `pickle.dump` begins. perdure writes protocol 2, which has no frames."""
_TORCHS_SAVE_ID = re.compile(rb"save_id.{1,16}[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.DOTALL)
"""torch gives each save a UUID. perdure's `.metadata` has the `SaveId` there, even if a tool has rewritten it."""


def is_overwritten(directory: Location) -> bool:
    """Whether another writer has finished a checkpoint over perdure's shards in `directory`. Raises OSError.

    This reads only the first bytes of perdure's own `.metadata`.
    """
    path = storage(directory).mounted_path()
    if path is None:  # in an object store, each checkpoint's shards have a prefix of their own
        return False
    try:
        with open(path / DCP_METADATA, "rb") as file:
            if file.read(len(_FRAMED_PICKLES[0])) not in _FRAMED_PICKLES or not (path / sidecar_name(0)).exists():
                return False
            file.seek(-1, os.SEEK_END)
            if file.read(1) != pickle.STOP:  # unfinished or damaged, and possibly huge
                return False
            file.seek(0)
            content = file.read()
    except (FileNotFoundError, NotADirectoryError):
        return False
    return _TORCHS_SAVE_ID.search(content) is not None


def has_own_manifest(directory: Location) -> bool:
    """Whether `directory` has a manifest that is not left over from an overwritten checkpoint. Raises OSError."""
    return (directory / MANIFEST).exists() and not is_overwritten(directory)
