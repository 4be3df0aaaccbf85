"""Tracks *standby checkpoints*: steps that are staged like any checkpoint, but are written only after a fault.

They bound the loss at the death of a process without the cost of a write in every step. Until the fault, only the
writer process and the agent know of one. From then on it is an ordinary local checkpoint that is under way.

Rules:
1. A standby checkpoint is dropped before the update that follows a newer checkpoint. All ranks have staged the newer
   one by then, because they have taken part in that step's collectives.
2. It gives its staging buffer up to any other checkpoint. As always, only the writer releases the buffer.
3. A rank that has raised an exception drops its standby checkpoints. The state may be the cause, so only a rescue,
   with its checks, can then complete them.
4. After a failure to keep one, rank 0 schedules written checkpoints for the rest of the round.
"""

from collections.abc import Callable
from math import inf
from time import monotonic

from msgspec.structs import replace

from ...protocol.checkpoints import WITHDRAWN, SaveEvent, SaveId, SaveReport, Tier
from ..writer.messages import Failed, ImageReleased, WriteSave
from .handle import Saving
from .writer_client import Writer

RELEASE_S = 5.0
"""How long other checkpoints wait for the buffer of a dropped one. A responsive writer needs a millisecond."""


class Standbys:
    """The standby checkpoints of one process. `forget` is thread-safe; the rest is for the training thread."""

    def __init__(self, writer: Writer, send_report: Callable[[SaveReport], None]) -> None:
        self._writer, self._send_report = writer, send_report
        self._kept: dict[SaveId, SaveReport] = {}
        """Each with the report that withdraws it from the agent."""
        self._unreleased: dict[SaveId, Saving] = {}
        """Those that occupy a staging buffer, each with a handle that is done at the release."""
        self._dropped_at = 0.0
        self.has_failed = False

    def add(self, order: WriteSave) -> None:
        self._unreleased[order.save] = Saving(order.save, order.tiers)
        self._kept[order.save] = replace(order.report(SaveEvent.FAILED, Tier.LOCAL), why=WITHDRAWN)

    def __len__(self) -> int:
        return len(self._unreleased)

    def __contains__(self, save: SaveId) -> bool:
        return save in self._unreleased

    def drop(self, *, below: float = inf) -> None:
        """Drop the checkpoints of steps below `below`, which must have gone to the writer."""
        for save, withdrawal in list(self._kept.items()):
            if save.step < below:  # all of this may be repeated after an interrupt
                self._send_report(withdrawal)
                self._writer.drop((save,))
                self._dropped_at = monotonic()
                self._kept.pop(save, None)

    def await_dropped(self, limit_s: float = RELEASE_S) -> None:
        """Wait for the buffers of the dropped checkpoints, until `limit_s` seconds after the last drop."""
        for save, release in list(self._unreleased.items()):
            if save not in self._kept:
                release.wait(self._dropped_at + limit_s - monotonic())

    def forget(self, outcome: Failed | ImageReleased) -> None:
        """Apply an outcome of any checkpoint. A standby checkpoint that is kept has one only if it is lost."""
        if (withdrawal := self._kept.pop(outcome.save, None)) is not None:
            self.has_failed |= isinstance(outcome, Failed)
            self._send_report(withdrawal)
        if isinstance(outcome, ImageReleased) and (release := self._unreleased.pop(outcome.save, None)) is not None:
            release.settle(Tier.LOCAL)

    def promote(self, track: Callable[[SaveId], Saving]) -> list[SaveId]:
        """Make the kept checkpoints ordinary ones, and return them for `Writer.offer`. track: creates a handle."""
        promoted: list[SaveId] = []
        for save in list(self._kept):
            saving = track(save)
            if self._kept.pop(save, None) is None:
                saving.settle(Tier.LOCAL, "the writer process died")
            else:
                self._unreleased.pop(save, None)
                promoted.append(save)
        return promoted
