"""Separates the files of a checkpoint from those that users have put into its directory."""

import re
from collections.abc import Collection

from ...protocol.host.files import is_leftover
from .keep_mark import DELETING
from .marks import ABANDONED, KEEP, QUARANTINED, judgements_among
from .names import BUNDLE, DCP_METADATA, MANIFEST, MCORE_METADATA
from .side_files import is_side_file_copy

_RANK_FILE = re.compile(r"__\d+(_\d+\.distcp|\.shard|\.metadata)")
"""The files that a rank of perdure or of `torch.distributed.checkpoint` writes."""


def contents_among(names: Collection[str]) -> list[str]:
    """Return the names of the files that hold or describe a saved state, and are wrong for any other."""
    contents = [name for name in names if name == DCP_METADATA or _RANK_FILE.fullmatch(name)]
    if MANIFEST in names:
        contents += [name for name in names if name in (MANIFEST, BUNDLE) or is_side_file_copy(name)]
        contents += judgements_among(names)
    return contents


def others_among(names: Collection[str]) -> list[str]:
    """Return the entries of a job's checkpoint that perdure has not written."""
    contents = contents_among([*names, MANIFEST])  # even if the manifest is lost
    own = {*contents, MCORE_METADATA, ABANDONED, KEEP, QUARANTINED}
    return [name for name in names if name not in own and not _is_temporary(name)]


def _is_temporary(name: str) -> bool:
    is_unfinished_shard = _RANK_FILE.fullmatch(name.removeprefix(".").removesuffix(".tmp")) is not None
    return is_unfinished_shard or is_leftover(name) or name.startswith(DELETING)
