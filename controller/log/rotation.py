"""Keeps the log files of a run directory within a fixed total size.

`perdure.log` becomes `perdure.log.1` when it is full, `.1` becomes `.2`, and so on; likewise `perdure.jsonl`. The logs
of archived attempts share one more allowance of the same size, and the oldest are deleted. The history is separate,
so `perdure inspect` loses nothing.
"""

import contextlib
import os
import stat
from dataclasses import dataclass
from pathlib import Path

HISTORY_NAME = "history"
"""The directory of an attempt's history. An attempt without one is from an early release, whose log is its history."""


@dataclass(frozen=True, slots=True)
class Rotation:
    """The size in bytes at which a log file is rotated, and the number of rotated files that are kept."""

    file_bytes: int = 16 << 20
    backups: int = 3

    def is_due(self, found: os.stat_result, more: int) -> bool:
        """Whether the file must be rotated before `more` bytes are appended."""
        return stat.S_ISREG(found.st_mode) and found.st_size > 0 and found.st_size + more > self.file_bytes

    def make_room(self, path: Path, more: int) -> None:
        """Rotate the log at `path` if that is due, and delete old attempts' logs. A symbolic link is left alone."""
        with contextlib.suppress(OSError):
            if self.is_due(os.lstat(path), more):
                names = [path, *(path.with_name(f"{path.name}.{number + 1}") for number in range(self.backups))]
                for older, newer in zip(names[:0:-1], names[-2::-1], strict=True):
                    if newer.exists():
                        newer.rename(older)
        with contextlib.suppress(OSError):
            self._delete_archived(path)

    def _delete_archived(self, path: Path) -> None:
        numbers = [directory.name.removeprefix("attempt-") for directory in path.parent.glob("attempt-*")]
        left = self.file_bytes * (1 + self.backups)
        for number in sorted(filter(str.isdecimal, numbers), key=int, reverse=True):
            directory = path.parent / f"attempt-{number}"
            if not (directory / HISTORY_NAME).is_dir():
                continue
            for log in sorted([*directory.glob(path.name), *directory.glob(f"{path.name}.[0-9]")]):
                left -= log.lstat().st_size
                if left < 0:
                    log.unlink()


ROTATION = Rotation()
