"""Bounds the waits of trio tasks: for events, and for calls that may never return, as on a frozen file system."""

from collections.abc import Callable

import trio


async def run_abandonable[*Arguments, T](
    function: Callable[[*Arguments], T], *arguments: *Arguments, limiter: trio.CapacityLimiter | None = None
) -> T:
    """Call `function` in a thread. A cancellation returns at once, and leaves the thread running."""
    return await trio.to_thread.run_sync(function, *arguments, abandon_on_cancel=True, limiter=limiter)


async def wait_for(event: trio.Event, limit_s: float) -> bool:
    """Wait up to `limit_s` seconds, which may be negative, and return whether `event` is set."""
    with trio.move_on_after(max(limit_s, 0.0)):
        await event.wait()
    return event.is_set()
