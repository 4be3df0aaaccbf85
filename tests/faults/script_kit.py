"""Helpers for unmodified test scripts, which use torchrun's environment variables and not perdure's runtime."""

import os
import time
from typing import Any

from events_and_flags import append, has_flag, set_flag

LIMIT_S = 60.0

RANK, WORLD = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
RESTART = int(os.environ["TORCHELASTIC_RESTART_COUNT"])


def emit(event: str, **more: Any) -> None:
    append(event, round=RESTART, rank=RANK, world=WORLD, **more)


def wait_flag(name: str) -> None:
    end = time.monotonic() + LIMIT_S
    while not has_flag(name):
        if time.monotonic() > end:
            raise TimeoutError(f"the flag {name!r} was not set within {LIMIT_S} s")
        time.sleep(0.005)


def meet() -> None:
    """Wait until every rank of this restart is here."""
    set_flag(f"in-{RESTART}-{RANK}")
    for rank in range(WORLD):
        wait_flag(f"in-{RESTART}-{rank}")
