"""Watches processes that have not exited after their resilient function. Pure.

A script may keep running after its function for any length of time. It is logged periodically, so that users see what
the job is waiting for. An interpreter that has started to exit must finish within `exit_timeout`.
"""

from ....protocol.faults import ExpiredTimeout
from ....protocol.messages.agent_rank import Exiting, StillRunning
from ....protocol.messages.controller_agent import SlotPhase
from .actions import Action, LogLingering
from .slot import LocalSlot, PendingExit

AFTER_S = 30.0
"""The delay before the first reminder about a script that keeps running after its function."""
EXITING_S = 10.0
SHARE = 0.25
"""The first reminder about an exiting interpreter comes after `EXITING_S` or this fraction of `exit_timeout`, whichever
is shorter.
"""
WARNING_SHARE = 0.5
"""An exit that is only slow in libraries, as on a loaded machine, is a warning from this fraction of `exit_timeout`."""
LONGEST_S = 1800.0
"""The longest interval between reminders. The interval doubles each time."""


def track_lingering(local: LocalSlot, now: float) -> None:
    """Start or stop timing the process when it leaves or re-enters a resilient function."""
    # An exit cannot be undone, so `exit_timeout` keeps running whatever the slot's phase is.
    if local.after_function is not None and local.after_function.exits:
        return
    if local.phase is not SlotPhase.OUTSIDE:
        local.after_function = None
    elif local.after_function is None:
        local.after_function = PendingExit(now, now + AFTER_S)


def record_lingering(local: LocalSlot, message: Exiting | StillRunning, now: float, limit_s: float) -> None:
    """Record that a rank's interpreter is exiting, or where its main thread is after the resilient function."""
    if isinstance(message, StillRunning):
        if local.after_function is not None:
            local.after_function.where = message.where
            local.after_function.is_in_user_code = message.is_in_user_code
    elif local.after_function is None or not local.after_function.exits:
        local.after_function = PendingExit(now, now + _first_pause(limit_s), message.code)


def _first_pause(limit_s: float) -> float:
    return min(EXITING_S, SHARE * limit_s)


def deadline(local: LocalSlot, limit_s: float) -> float | None:
    """Return when `check_lingering` has to be called."""
    if local.after_function is None or local.killing:
        return None
    end = local.after_function.since + limit_s if local.after_function.exits else float("inf")
    return min(local.after_function.remind_at, end)


def check_lingering(local: LocalSlot, now: float, limit_s: float, *, observe_only: bool) -> list[Action]:
    """Log a reminder about a process that is past its resilient function, or kill it if its exit has timed out."""
    state = local.after_function
    if state is None or local.killing or not local.alive:
        return []
    elapsed = now - state.since
    where = f": {state.where}" if state.where else ""
    if state.exits and elapsed >= limit_s:
        text = f"no exit within {limit_s:g} s (exit_timeout){where}"
        timeout = ExpiredTimeout("exit_timeout", label=text if where else "")
        if observe_only:
            state.since = now
            state.remind_at = now + _first_pause(limit_s)
            return [local.observed(text, timeout)]
        state.overdue = True
        return local.kill(text, timeout=timeout)
    if now < state.remind_at:
        return []
    # Waiting for as long as has elapsed doubles the interval.
    state.remind_at = now + min(max(elapsed, 1e-3), LONGEST_S)
    if state.exits:
        text = f"still exiting after {elapsed:.0f} of {limit_s:g} s (exit_timeout){where}"
        needs_attention = state.is_in_user_code or elapsed >= WARNING_SHARE * limit_s
        return [LogLingering(local.slot, local.generation, text, "warning" if needs_attention else "debug")]
    text = f"still running {elapsed:.0f} s after its training code returned{where}"
    return [LogLingering(local.slot, local.generation, text, "info")]
