"""Prints each traceback once in a job, however many ranks and rounds raise its exception.

The first rank to create the traceback's empty marker file in the run directory prints it. A rank that cannot find out
whether it is the first prints it too. The controller logs each fault with its message and traceback in any case.
"""

import os
from contextlib import suppress
from pathlib import Path
from threading import Event

from xxhash import xxh3_64_hexdigest

from ...protocol.host.background import start_thread
from ...protocol.messages.agent_rank import Enter
from ..shared.stderr import ROUTED_OUTPUT, print_line
from .failure import user_traceback

DIRECTORY = "printed-tracebacks"

DISK_S = 2.0
"""How long a rank waits for the run directory, whose file system may be the cause of the exception."""


class Tracebacks:
    """Prints the exceptions of one process's rounds."""

    def __init__(self) -> None:
        self._last: str | None = None

    def print_if_new(self, error: BaseException, enter: Enter) -> None:
        """Print the traceback of `error` to stderr, unless this or another process of the job has."""
        traceback = user_traceback(error).strip()
        if traceback == self._last:
            return
        self._last = traceback
        # The message is left out, because it often names the rank's device or its free memory.
        frames = [line for line in traceback.splitlines() if line.startswith('  File "')]
        if not _is_printed_elsewhere(repr((enter.original_attempt_id, type(error).__name__, frames))):
            print_line(f"rank {enter.rank} failed in round {enter.round}:\n{traceback}")


def _is_printed_elsewhere(key: str) -> bool:
    """Create the marker for `key`, and return whether it has existed."""
    run_dir = os.environ.get("PERDURE_RUN_DIR")
    if run_dir is None or ROUTED_OUTPUT in os.environ:
        return False
    marker = Path(run_dir, DIRECTORY, xxh3_64_hexdigest(key.encode()))
    has_existed = Event()
    with suppress(RuntimeError):  # the process cannot start a thread
        start_thread("perdure-traceback", _create, marker, has_existed).join(DISK_S)
    return has_existed.is_set()


def _create(marker: Path, has_existed: Event) -> None:
    with suppress(OSError):
        marker.parent.mkdir(exist_ok=True)
        try:
            marker.touch(exist_ok=False)
        except FileExistsError:
            has_existed.set()
