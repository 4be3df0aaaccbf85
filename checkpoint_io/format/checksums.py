"""Compares the checksums that the ranks of one save recorded for their values and plain tensors.

A rank may leave a plain tensor out of its shard if another rank writes an equal one. The rank's sidecar then has the
tensor's checksum in `checks`. The save is whole only if some shard contains that name with that checksum.

Format 1 left tensors out without comparing them, and recorded a checksum of three sampled blocks. The same comparison
therefore finds the format 1 saves that lost a rank's data, provided that the difference was in a sampled block.
"""

from .names import named
from .sidecar import PackedSidecar, Sidecar


class Checksums:
    """Compares the checksums that the ranks recorded in the sidecars of one checkpoint, added in any order."""

    def __init__(self) -> None:
        self._written: dict[tuple[str, bytes], int] = {}
        """Names and checksums of the values and plain tensors that were written, each with the first rank to do so."""
        self._left_out: dict[tuple[str, bytes], int] = {}
        """Names and checksums of the tensors that were left out, each with the first rank that did so."""

    def add(self, sidecar: Sidecar | PackedSidecar) -> None:
        checks = sidecar.checks
        for item in sidecar.items:
            if item.index is not None or item.file == 1:
                self._written.setdefault((item.fqn, item.digest or checks.get(item.fqn, b"")), sidecar.rank)
        for left_out in checks.items():
            self._left_out.setdefault(left_out, sidecar.rank)

    def differing(self) -> tuple[str, ...]:
        """Return the names of the state entries that different ranks wrote with different contents."""
        first: dict[str, bytes] = {}
        return tuple(sorted({name for name, digest in self._written if first.setdefault(name, digest) != digest}))

    def witnesses(self) -> set[int]:
        """Return two ranks with different contents for each name that has any."""
        first: dict[str, int] = {}
        second: dict[str, int] = {}
        for (name, digest), rank in self._written.items():
            if digest and first.setdefault(name, rank) != rank:
                second.setdefault(name, rank)
        return {*second.values(), *(first[name] for name in second)}

    def lost(self) -> str:
        """Describe the tensors that a rank left out and no other rank wrote. Empty if there are none."""
        # A format 1 rank that could not reach the others wrote everything without checksums: nothing to compare.
        lost = sorted(key for key in self._left_out.keys() - self._written if (key[0], b"") not in self._written)
        return explain_loss(sorted({name for name, _ in lost}), self._left_out[lost[0]]) if lost else ""


def explain_loss(names: list[str], rank: int) -> str:
    return (
        f"the checkpoint lacks rank {rank}'s data for {named(names)}: the tensors differ between ranks, but only one"
        " rank's copy was written. Other entries can still be read with perdure.checkpoint_io.load"
    )
