"""File-based communication between a test and its trainers: events and flags. Does not import perdure."""

import json
import os
import time
from pathlib import Path
from typing import Any

FOLDER = Path(os.environ["FAULTS_FOLDER"])


def append(event: str, **more: Any) -> None:
    """Append an event. A single small append is atomic even if the process is killed."""
    with open("/proc/self/stat", "rb") as file:
        start = int(file.read().rpartition(b")")[2].split()[19])
    slot = os.environ.get("PERDURE_SLOT", "")
    record = {"event": event, "pid": os.getpid(), "start": start, "slot": slot, "at": time.monotonic(), **more}
    descriptor = os.open(FOLDER / "events", os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        os.write(descriptor, json.dumps(record).encode() + b"\n")
    finally:
        os.close(descriptor)


def has_flag(name: str) -> bool:
    """Whether the test or another rank has set the flag `name` with `set_flag`."""
    return (FOLDER / f"said-{name}").exists()


def set_flag(name: str) -> None:
    (FOLDER / f"said-{name}").touch()
