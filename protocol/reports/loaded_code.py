"""A rank's report on the versions of the user's source files that its process runs."""

import msgspec

REPLACED = 0
"""The digest of a version that an edit has replaced on the disk before the process could hash it."""


class LoadedCode(msgspec.Struct, frozen=True, tag="loaded_code"):
    """Some of the files that a rank of `round` has loaded, with the digests of their contents by path."""

    round: int
    digests: dict[str, int]
