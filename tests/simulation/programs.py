"""A simulated unmodified script: each process runs a single round and reports only through its exit."""

from __future__ import annotations

from typing import TYPE_CHECKING

from perdure.protocol.names import Slot
from perdure.worker_runtime.agent.machine.hang import RankProgress

from .ranks import Hang, Place, SimRank

if TYPE_CHECKING:
    from .agents import SimAgent

TRACEBACK = 'Traceback (most recent call last):\n  File "/me/train.py", line 7, in <module>\n'
ENDS_AFTER_SIGTERM = (-15, 0, 143, 1)
"""Exit codes after SIGTERM: no handler, a clean exit after saving (0 or 143), or a failure while saving."""


class SimProgram(SimRank):
    """One process of an unmodified script."""

    def __init__(self, agent: SimAgent, slot: Slot, generation: int, environ: dict[str, str]) -> None:
        super().__init__(agent, slot, generation)
        self.place, self.round, self.rank = Place.INSIDE, int(environ["PERDURE_ROUND"]), int(environ["RANK"])
        self._entered_at = self.clock.now
        self._first_step = agent.world.furthest_step
        agent.world.entered(self)
        self._schedule_return()

    def _started(self) -> None:
        """Do nothing, because an unmodified script never waits at the restart barrier."""

    def progress(self) -> RankProgress:
        return RankProgress(None, None, 0.0)

    def _return(self, index: int) -> None:
        if self.place is Place.INSIDE and self.hang is None:
            self.walk()
            self.place = Place.RETURNED  # so that the exit causes no peer errors
            self.die(0)

    def raise_error(self, error: str = "ValueError", *, peer_error: bool = False) -> None:
        if self.place is Place.INSIDE and self.hang is None:
            name, text = ("RuntimeError", "Connection closed by peer") if peer_error else (error, "boom")
            self.stderr = (
                f'Traceback (most recent call last):\n  File "/me/train.py", line 7, in <module>\n{name}: {text}'
            )
            self.die(1)

    def leave(self, code: int) -> None:
        if self.place is Place.INSIDE and self.hang is None:
            self.die(code)

    def hang_up(self, kind: Hang) -> None:
        """Do nothing, because hangs of a script that reports no progress cannot be detected."""

    def terminated(self) -> None:
        """Exit after SIGTERM, within the grace period."""
        self.place = Place.RETURNED if self.place is Place.INSIDE else self.place
        self.die(self.clock.chance.choice(ENDS_AFTER_SIGTERM))
