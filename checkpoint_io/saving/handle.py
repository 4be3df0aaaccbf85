"""The handle that `round.checkpointer.save` returns."""

import threading
import time
from collections.abc import Callable, Iterable

from ...protocol.checkpoints import SaveId, Tier


class Saving:
    """Tracks this rank's shard of one checkpoint until it is durable or has failed on every tier.

    It does not cover other ranks: only the controller knows whether the whole checkpoint is complete.

    Attributes:
        step: The step of the checkpoint.
        tiers: The tiers that the shard is written to.

    Example:
        saving = round.checkpointer.save(step, state)
        if saving is not None and saving.wait(60) and saving.failures:
            print(saving.failures)
    """

    def __init__(self, save: SaveId, tiers: Iterable[Tier], waited: Callable[[float], object] = lambda _: None) -> None:
        self._waited = waited
        self.save = save
        self.tiers = frozenset(tiers)
        self._open = set(self.tiers)
        self._failed: dict[Tier, str] = {}
        self._settled = {tier: threading.Event() for tier in self.tiers}
        self._settling = threading.Lock()
        # Held until the shard is done. A bare lock rather than a condition, because an interrupt may be raised in the
        # waiter, and must not leave state behind that blocks the writer client's thread.
        self._pending = threading.Lock()
        self._pending.acquire()

    def __repr__(self) -> str:
        if self.failures:
            state = "failed"
        elif self.done:
            state = "done"
        else:
            state = "being written"
        return f"<Saving step={self.step} {state}>"

    @property
    def step(self) -> int:
        return self.save.step

    @property
    def done(self) -> bool:
        """Whether the shard is durable or has failed on every tier."""
        return not self._open

    @property
    def failures(self) -> dict[Tier, str]:
        """The reason for each tier on which the shard could not be written. Empty if there was no failure."""
        return dict(self._failed)

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until the shard is durable or has failed on every tier.

        Args:
            timeout: The longest wait in seconds, or None for no limit.

        Returns:
            The value of `done`. Check `failures` to see whether the shard was written.
        """
        if self.done:
            return True
        began = time.monotonic()
        # The lock only signals the end, so release it at once for other waiters.
        if self._pending.acquire(timeout=-1 if timeout is None else max(timeout, 0.0)):
            self._pending.release()
        if threading.current_thread() is threading.main_thread():
            self._waited(time.monotonic() - began)
        return self.done

    def wait_for(self, tier: Tier, timeout_s: float) -> bool:
        """Wait until `tier` has a result. For perdure's internal use, where no interrupt can be raised."""
        return tier not in self._settled or self._settled[tier].wait(timeout_s)

    def settle(self, tier: Tier, why: str | None = None) -> None:
        """Record the result for `tier`: written, or failed for the reason `why`. For perdure's internal use."""
        with self._settling:
            # The first result stands. A new round fails the handle, but the writer may still report on it.
            if tier not in self._open:
                return
            if why:
                self._failed[tier] = why
            self._open.discard(tier)
            self._settled[tier].set()
            if not self._open:
                self._pending.release()
