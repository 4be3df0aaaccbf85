"""The result of comparing replicas, which are ranks that train the same parameters."""

import msgspec


class ReplicaMismatch(msgspec.Struct, frozen=True, array_like=True):
    """A mismatch between the parameters of data-parallel replicas.

    ranks: the ranks that differ from the majority; all ranks if no value has a majority.
    peers: the majority.
    device: the device of the first rank in `ranks`; empty if unknown.
    parameter: the first parameter that differs on that rank; empty if unknown.
    """

    ranks: tuple[int, ...]
    peers: tuple[int, ...]
    device: str = ""
    parameter: str = ""
