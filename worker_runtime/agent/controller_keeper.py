"""Keeps a controller running as a child of the agent, for a job on this one machine.

The controller runs in a session of its own. So Ctrl-C in the terminal reaches only the agent, which asks the controller
once to end the job. A controller that dies, be it of an exception, is started again and recovers from its journal; the
ranks train on meanwhile. One that ends by itself has ended the job, and so has one that fails again and again: its
successors would find the same in the journal.
"""

import os
import signal
from collections.abc import Callable, Sequence
from contextlib import suppress

import trio

from ...protocol.exit_codes import ExitCode
from ...protocol.host.children import RestartLimiter, exit_code, start
from ...protocol.host.line_state import VARIABLE, state_path
from .processes.reaper import claim_child, reap

RESTARTS = 5
"""How often a controller may die within RESTART_WINDOW_S, or fail within FAILURE_WINDOW_S."""

RESTART_WINDOW_S = 60.0
FAILURE_WINDOW_S = 6 * 3600.0
"""How long it counts that one has ended by an exception: the journal may bring that back each time, after a while."""
RETRY_S = 1.0
"""The pause after a start that the system has refused."""
FAREWELL_S = 5.0
"""How long the controller may take to write the verdict after the agent is done."""


async def keep_controller(
    command: Sequence[str],
    log: Callable[[str], None],
    refused: Callable[[int], None],
    is_over: Callable[[], bool],
    farewell: Callable[[], int | None],
) -> None:
    """Run the controller until it ends by itself.

    command: starts the controller
    log: gets lines for the log
    refused: gets the exit code of a controller that has ended by itself, or fails again and again
    is_over: whether the controller has ended the job; its exit code is the job's then, whatever it is
    farewell: returns the signal with which the controller is to end when this task is cancelled; None for no signal
    """
    deaths, failures = RestartLimiter(RESTARTS, RESTART_WINDOW_S), RestartLimiter(RESTARTS, FAILURE_WINDOW_S)
    told = ""
    while True:
        try:
            pid = claim_child(_start(command))
        except OSError as error:  # no memory for a further process, say: the ranks are to train on
            why = f"the controller cannot be started ({error.strerror})"
            if why != told:
                log(f"{why}; retrying every {RETRY_S:g} s")
            told = why
            await trio.sleep(RETRY_S)
            continue
        told = ""
        code = await _wait(pid, farewell)
        failed = code == ExitCode.INTERNAL and not is_over()
        if code >= 0 and not failed:
            refused(code)
            return
        now = trio.current_time()
        restarts, window_s = (failures, FAILURE_WINDOW_S) if failed else (deaths, RESTART_WINDOW_S)
        restarts.died(now)
        if restarts.pause_s(now):
            log(f"the controller died {restarts.deaths} times within {window_s:g} s; not restarting it again")
            if failed:
                refused(code)
            return
        how = "failed with the traceback above" if failed else f"was killed by signal {-code}"
        log(f"the controller (pid {pid}) {how}; restarting it")


def _start(command: Sequence[str]) -> int:
    """With SIGINT blocked until the controller handles it: a Python that starts prints a traceback, or loses it."""
    return start(command, env={**os.environ, VARIABLE: state_path()}, own_session=True, blocking={signal.SIGINT})


async def _open(pid: int) -> int:
    """A pidfd of our own child, as soon as there is a descriptor for it."""
    while True:
        try:
            return os.pidfd_open(pid)
        except OSError:
            await trio.sleep(RETRY_S)


async def _wait(pid: int, farewell: Callable[[], int | None]) -> int:
    """The exit code of the controller, or minus its signal. After a cancellation it has FAREWELL_S to finish."""
    pidfd = await _open(pid)
    try:
        await trio.lowlevel.wait_readable(pidfd)
        return exit_code(pidfd, os.WNOWAIT) or 0
    except trio.Cancelled:
        number = farewell()
        if number is not None:
            with suppress(OSError):
                signal.pidfd_send_signal(pidfd, number)
        with trio.move_on_after(FAREWELL_S, shield=True):
            await trio.lowlevel.wait_readable(pidfd)
        raise
    finally:
        await reap(pid, pidfd)
