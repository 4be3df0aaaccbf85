"""Ends the recording of the script's imports, which `startup/sitecustomize` has begun for the fork server."""

import sys
from typing import Any


def end_recording() -> None:
    """Stop reporting the script's imports to the agent. Any thread may call this. A forked process reports none."""
    finders: list[Any] = list(sys.meta_path)
    for finder in finders:
        if type(finder).__name__ == "ImportWatch":
            finder.finish()
