"""Lets a training keep its last good checkpoints where a rank deletes checkpoints, and not the controller.

That is so for the checkpoints that Megatron, or a framework at the fallback level, writes itself. A small file beside
them holds, for later rounds and jobs, the first step whose loss was not finite, and the step of the latest inexact
resume. It exists only while there is one of those.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from ...checkpoint_io.format.side_files import DIVERGENCE
from ...protocol.divergence import NOTHING_SPARED, LossReport, LossState, Spared
from ...protocol.host.files import write_atomic
from ...protocol.host.limited_reads import read_limited
from .check import current_check

FORMAT = 1


class _Contents(msgspec.Struct, omit_defaults=True):
    format: int
    step: int | None = None
    inexact_step: int | None = None


class Findings(NamedTuple):
    """What one rank knows about the checkpoints to keep. See `RoundCheck` for the fields."""

    latest_loss: LossReport | None
    inexact_step: int | None


def own_findings() -> Findings:
    check = current_check()
    return Findings(check.latest_loss(), check.inexact_step)


class DivergenceFile:
    """The file in `directory` for the script's training number `call`. Its errors never fail a checkpoint."""

    def __init__(self, directory: Path, call: int = 0) -> None:
        self._path = directory / DIVERGENCE.format(call)

    def read(self) -> int | None:
        """Return the first step whose loss was not finite, as of the latest checkpoint."""
        return self.read_spared().bad_step

    def read_spared(self) -> Spared:
        with suppress(OSError, ValueError):
            stored = msgspec.json.decode(read_limited(self._path), type=_Contents)
            if stored.format == FORMAT:
                return Spared(stored.step, stored.inexact_step)
        return NOTHING_SPARED

    def update(self, findings: Sequence[Findings]) -> Spared:
        """Store and return what to keep, given the findings of all ranks. Call this before a commit."""
        stored = self.read_spared()
        spared = stored
        if losses := [each.latest_loss for each in findings if each.latest_loss is not None]:
            bad = [report for report in losses if report.state is not LossState.FINITE]
            spared = spared._replace(bad_step=min((report.earlier_step or report.step for report in bad), default=None))
        if steps := [each.inexact_step for each in findings if each.inexact_step is not None]:
            spared = spared._replace(inexact_step=min(steps))
        with suppress(OSError):
            if spared == NOTHING_SPARED:
                self._path.unlink(missing_ok=True)
            elif spared != stored:
                write_atomic(self._path, msgspec.json.encode(_Contents(FORMAT, *spared)))
        return spared
