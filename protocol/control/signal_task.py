"""Hears signals in a trio task. Apart from `host/signals`, which knows no trio."""

import signal
from collections.abc import Callable, Collection, Iterable

import trio


async def hear_signals(
    heard: Callable[[int], None],
    wanted: Collection[signal.Signals],
    early: Iterable[int],
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Call `heard` with the number of each signal, for ever.

    wanted: the signals that are heard
    early: those that came before this task began
    """
    with trio.open_signal_receiver(*wanted) as received:
        for number in early:
            heard(number)
        task_status.started()
        async for number in received:
            heard(number)
