"""A simulated network that drops, duplicates, reorders and delays frames, breaks connections and partitions.

As with TCP, no frame of an earlier connection arrives on a later one. Within a connection this network is less reliable
than TCP, because a full ZeroMQ queue does drop frames and the protocol must not assume more.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from .clockwork import Clockwork


@dataclass
class Weather:
    """Probabilities per frame. All zero means a reliable network."""

    lost: float = 0.0
    doubled: float = 0.0
    late: float = 0.0


class Connection:
    """One connection of one agent. Its two ends may detect a disconnect at different times."""

    def __init__(self, clock: Clockwork, weather: Weather) -> None:
        self.open = True
        self.parted = False
        self._clock = clock
        self._weather = weather
        self._free = {"up": 0.0, "down": 0.0}

    def carry(self, way: str, frame: bytes, deliver: Callable[[bytes], None]) -> None:
        """Deliver `frame` after a delay, or drop or duplicate it."""
        chance, weather = self._clock.chance, self._weather
        if not self.open or self.parted or chance.random() < weather.lost:
            return
        copies = 2 if chance.random() < weather.doubled else 1
        for _ in range(copies):
            delay = chance.uniform(0.0002, 0.002)
            if chance.random() < weather.late:
                delay += chance.uniform(0.01, 3.0)  # later frames overtake this one
                when = self._clock.now + delay
            else:
                when = self._free[way] = max(self._free[way], self._clock.now + delay)
            self._clock.at(when, lambda: self._arrive(frame, deliver))

    def _arrive(self, frame: bytes, deliver: Callable[[bytes], None]) -> None:
        if self.open and not self.parted:
            deliver(frame)
