"""When a simulated writer or checkpoint daemon tries again, with the pauses of the real ones."""

from dataclasses import dataclass

from perdure.checkpoint_io.daemon import orders
from perdure.checkpoint_io.writer import process


@dataclass
class Retry:
    """Work that `save` has refused since `began_at`. `max_tries` is 0 if only the time `due` ends the tries."""

    began_at: float
    due: float
    max_tries: int = 0
    tries: int = 0
    error: str = ""

    def writers_pause_s(self, now: float) -> float | None:
        """Count a failed try. Return the time until the next one, or None if it was the last."""
        left_s = self.due - now
        pause_s = self._allow(now, min(process.FIRST_PAUSE_S * 2**self.tries, process.LONGEST_PAUSE_S, left_s / 2))
        return pause_s if left_s > process.FIRST_PAUSE_S else None

    def daemons_pause_s(self, now: float) -> float | None:
        """The same for a daemon, whose pause equals the time since its first try."""
        return self._allow(now, min(max(now - self.began_at, orders.FIRST_PAUSE_S), orders.LONGEST_PAUSE_S))

    def _allow(self, now: float, pause_s: float) -> float | None:
        self.tries += 1
        if self.tries == self.max_tries or now + pause_s >= self.due:
            return None
        return pause_s
