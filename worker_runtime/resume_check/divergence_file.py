"""Lets a diverged training keep its last good checkpoint where a rank deletes checkpoints, and not the controller.

That is so for the checkpoints that Megatron, or a framework at the fallback level, writes itself. A small file beside
them holds the first step whose loss was not finite, for later rounds and jobs. It exists only during a divergence.
"""

import json
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from ...checkpoint_io.format.side_files import DIVERGENCE
from ...protocol.divergence import LossReport, LossState
from ...protocol.host.files import write_atomic
from ...protocol.host.limited_reads import read_limited

FORMAT = 1


class DivergenceFile:
    """The file in `directory` for the script's training number `call`. Its errors never fail a checkpoint."""

    def __init__(self, directory: Path, call: int = 0) -> None:
        self._path = directory / DIVERGENCE.format(call)

    def read(self) -> int | None:
        """Return the first step whose loss was not finite, as of the latest checkpoint."""
        with suppress(OSError, ValueError):
            match json.loads(read_limited(self._path)):
                case {"format": int(version), "step": int(step)} if version == FORMAT:
                    return step
                case _:
                    pass
        return None

    def update(self, reports: Iterable[LossReport | None]) -> int | None:
        """Store and return that step, given `RoundCheck.latest_loss` of all ranks. Call this before a commit."""
        known = [report for report in reports if report is not None]
        if not known:
            return self.read()
        bad = [report for report in known if report.state is not LossState.FINITE]
        step = min((report.earlier_step or report.step for report in bad), default=None)
        with suppress(OSError):
            if step is None:
                self._path.unlink(missing_ok=True)
            else:
                write_atomic(self._path, json.dumps({"format": FORMAT, "step": step}).encode())
        return step
