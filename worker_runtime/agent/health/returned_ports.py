"""Finds the ports that a node's ranks do not use, although they work again. Pure.

NCCL lists a process's ports when it creates its first communicator, and skips the inactive ones without a warning. So a
restart during a switch's reboot succeeds, and trains on fewer ports for as long as its processes live.

The agent does not see that moment. It takes every port for skipped that was down during the process's first set-up.
"""

from collections.abc import Mapping, Set
from dataclasses import dataclass, field
from enum import Enum, auto

STEADY_S = 60.0
"""How long a port must have been active again. A link that still flaps is worth no restart."""
SETUP_LIMIT_S = 900.0
"""When the set-up of a script that reports no steps counts as over."""

Process = tuple[str, int]
"""A slot and a generation."""


class NcclUse(Enum):
    """What is known about NCCL in a process."""

    NONE = auto()
    """The process waits for a rank or trains, and has not used NCCL."""
    SETUP = auto()
    """The process may list its ports at any time."""
    TRAINING = auto()
    IDLE = auto()
    """The process has used NCCL, but has no rank in the current round."""


@dataclass
class _Listing:
    """What NCCL may have skipped in one process."""

    open_until: float
    """The end of the set-up, after which no further port is skipped."""
    skipped: set[str] = field(default_factory=set[str])


class ReturnedPorts:
    """Follows the ports and the processes of one agent."""

    def __init__(self) -> None:
        self._listings: dict[Process, _Listing] = {}
        self._down: Set[str] = frozenset()
        self._down_at: dict[str, float] = {}
        """When each port was last found down."""

    def update(self, down: Set[str], processes: Mapping[Process, NcclUse], now: float) -> tuple[str, ...]:
        """Record a poll of the ports, and return the skipped ones that have been active for STEADY_S."""
        listings: dict[Process, _Listing] = {}
        for process, use in processes.items():
            if use is NcclUse.NONE:
                continue
            listing = self._listings.get(process)
            if listing is None:  # its set-up has begun since the previous poll
                listing = _Listing(now + SETUP_LIMIT_S, set(self._down))
                listing.skipped |= down
            if use is not NcclUse.SETUP:
                listing.open_until = min(listing.open_until, now)
            if now < listing.open_until:
                listing.skipped |= down
            listings[process] = listing
        self._listings = listings
        self._down = down
        self._down_at |= dict.fromkeys(down, now)

        of_ranks = (listing for process, listing in listings.items() if processes[process] is not NcclUse.IDLE)
        skipped = {port for listing in of_ranks for port in listing.skipped}
        return tuple(sorted(port for port in skipped if now - self._down_at[port] >= STEADY_S))
