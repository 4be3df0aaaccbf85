"""What a framework's script shares with benchmarks/trainers.py."""

import json
import os
import time
from pathlib import Path

FOLDER = Path(os.environ["BENCHMARK_FOLDER"])
SAVE_EVERY = int(os.environ["BENCHMARK_SAVE_EVERY"])
FOREVER = 1_000_000


def finished(step: int) -> None:
    """Report that this rank has finished a step."""
    event = {"t": time.monotonic(), "kind": "step", "pid": os.getpid(), "rank": int(os.environ["RANK"]), "step": step}
    with open(FOLDER / "events.jsonl", "a") as file:
        file.write(json.dumps(event) + "\n")
