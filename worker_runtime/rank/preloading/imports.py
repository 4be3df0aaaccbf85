"""Ends the recording of the script's imports, which `startup/sitecustomize` has begun for the fork server."""

import sys
from typing import Any


def end_recording() -> None:
    """Stop reporting the script's imports to the agent. A forked process has reported none."""
    watch: Any = next((finder for finder in sys.meta_path if type(finder).__name__ == "ImportWatch"), None)
    if watch is not None:
        sys.meta_path.remove(watch)
        watch.finish()
