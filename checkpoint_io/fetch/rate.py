"""Measures how fast the shard of a rank that has moved arrives from other nodes.

Without `network_interface`, shards take the network of the host name, which is often a slow management network.
"""

from ...protocol.host.notes import Note
from ...protocol.host.text import size

SLOW_BYTES_PER_S = 250e6
"""The rate of each of eight ranks that share a link of 16 Gbit/s."""
SLOW_AFTER_S = 5.0
"""A shorter transfer costs little, and its rate mostly shows the latency."""


class FetchRate:
    """Sums up the chunks that are fetched for one rank. The time between two chunks does not count."""

    def __init__(self) -> None:
        self._nbytes = 0
        self._seconds = 0.0

    def add(self, nbytes: int, seconds: float) -> None:
        self._nbytes += nbytes
        self._seconds += seconds

    def log(self, who: str, note: Note) -> None:
        """Log the rate of the chunks since the last call, if there were any."""
        if not self._seconds:
            return
        rate = self._nbytes / self._seconds
        text = f"{who} has fetched {size(self._nbytes)} in {self._seconds:.1f} s ({size(int(rate))}/s)"
        if rate < SLOW_BYTES_PER_S and self._seconds >= SLOW_AFTER_S:
            note("warning", f"{text}, which is slow: if the nodes have a faster network, set network_interface to it")
        else:
            note("info", text)
        self._nbytes = 0
        self._seconds = 0.0
