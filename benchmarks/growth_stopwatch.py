"""The clock of `growth.py`. A workload prepares its input, and then does the measured work inside `with stopwatch`."""

import gc
import time
from collections.abc import Callable
from pathlib import Path


class Stopwatch:
    """Adds up the CPU time of all threads of this process. `folder` is an empty directory for the workload."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.cpu_s = 0.0
        self._began = 0.0

    def __enter__(self) -> None:
        # Otherwise a collection would charge this work for the objects of the imports and of the preparation.
        gc.freeze()
        self._began = time.process_time()

    def __exit__(self, *error: object) -> None:
        self.cpu_s += time.process_time() - self._began
        gc.unfreeze()


Workload = Callable[[int, Stopwatch], None]
"""Takes a size."""
