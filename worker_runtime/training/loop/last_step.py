"""Confirms that all ranks end the loop at the same step, before they save that step as the end of the training.

A collective would be matched with the gradients of a rank that trains on, so the ranks meet in the round's store. Hang
detection treats this wait like a collective: it lasts while another rank does declared long work.
"""

import os
import time
from datetime import timedelta
from itertools import islice
from typing import Any

import torch.distributed as dist

from ...rank.round import Round
from ...results.agreement import StepsDiffer

STORE_TIMEOUT = timedelta(seconds=60)
FIRST_POLL_S = 0.001
LONGEST_POLL_S = 0.5
WARN_AFTER_S = 10.0
LIMIT_S = 86_400.0
"""Bounds the wait in a job whose hang timeouts are off."""
RANKS_NAMED = 8
RULE = (
    "all ranks must leave the loop at the same step, so decide on a break with a value that is broadcast or "
    "all-reduced, and give all ranks equally many batches"
)


def confirm_last_step(round: Round, step: int) -> None:
    """Wait until all ranks have called this function.

    Raises:
        StepsDiffer: If another rank has ended at another step, or has not ended in time.
    """
    if round.world_size == 1 or not dist.is_initialized():
        return
    address = os.environ["MASTER_ADDR"]
    port = int(os.environ["MASTER_PORT"])
    stores: Any = dist
    store = stores.PrefixStore("perdure/last-step", stores.TCPStore(address, port, timeout=STORE_TIMEOUT))
    first_rank, first_step = map(int, store.compare_set("first", "", f"{round.rank} {step}").split())
    if first_step != step:
        raise StepsDiffer(f"rank {first_rank} ends at step {first_step} and rank {round.rank} at step {step}: {RULE}")
    store.append("ranks", f"{round.rank} ")
    store.add("count", 1)
    if _wait(store, round.world_size, min(WARN_AFTER_S, round.settings.soft_timeout / 2)):
        return
    if round.rank == first_rank:
        round.log(_describe_wait(store, round, step), "warning")
    if not _wait(store, round.world_size, LIMIT_S):
        raise StepsDiffer(_describe_wait(store, round, step))


def _wait(store: Any, world_size: int, limit_s: float) -> bool:
    until = time.monotonic() + limit_s
    pause_s = FIRST_POLL_S
    while store.add("count", 0) < world_size:
        if time.monotonic() > until:
            return False
        time.sleep(pause_s)
        pause_s = min(1.5 * pause_s, LONGEST_POLL_S)
    return True


def _describe_wait(store: Any, round: Round, step: int) -> str:
    ended = set(map(int, store.get("ranks").split()))
    missing = list(islice((rank for rank in range(round.world_size) if rank not in ended), RANKS_NAMED))
    return f"rank {round.rank} has left its loop at step {step}, and is waiting for ranks {missing}: {RULE}"
