"""Keeps perdure's keys out of a user's repository."""

import os
from contextlib import suppress
from pathlib import Path


def ignore_in_git(directory: Path, pattern: str) -> None:
    """Add `pattern` to the directory's .gitignore unless it is there. A job goes on if that file cannot be written."""
    line = pattern.encode()
    flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK
    with suppress(OSError), open(os.open(directory / ".gitignore", flags, 0o644), "r+b") as file:
        text = file.read()
        if line in text.splitlines():
            return
        if text and not text.endswith(b"\n"):
            file.write(b"\n")
        # Without O_APPEND, ranks that come here at once write the same bytes to the same place.
        file.write(line + b"\n")
