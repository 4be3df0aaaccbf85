"""Receives signals in a trio task. Separate from `host/signals`, which must not import trio."""

import signal
from collections.abc import Callable, Collection, Iterable

import trio


async def receive_signals(
    heard: Callable[[int], None],
    wanted: Collection[signal.Signals],
    early: Iterable[int],
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Call `heard` with the number of each `wanted` signal, until cancelled.

    The signals in `early`, which arrived before this task started, are delivered first.
    """
    with trio.open_signal_receiver(*wanted) as received:
        for number in early:
            heard(number)
        task_status.started()
        async for number in received:
            heard(number)
