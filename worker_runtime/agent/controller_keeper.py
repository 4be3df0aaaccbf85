"""Runs the controller as a child of the agent, for a single-node job or after a failover.

The controller has its own session, so Ctrl-C in the terminal reaches only the agent, which sends it one request to end
the job. A controller that is killed or crashes is restarted and recovers from its journal while the ranks keep
training. A normal exit means that the job has ended. Repeated crashes also end the job, because every successor would
replay the same journal.
"""

import os
import signal
from collections.abc import Callable, Sequence
from contextlib import suppress

import trio

from ...protocol.exit_codes import ExitCode
from ...protocol.host.children import RestartLimiter, exit_code, start
from ...protocol.host.line_state import VARIABLE, state_path
from ...protocol.run_files.verdict import RESTARTED
from .processes.reaper import claim_child, reap

RESTARTS = 5
"""The maximum number of restarts after a signal within RESTART_WINDOW_S, or after a crash within FAILURE_WINDOW_S."""

RESTART_WINDOW_S = 60.0
FAILURE_WINDOW_S = 6 * 3600.0
"""The window for counting crashes. It is long because replaying the journal may trigger the same crash much later."""
RETRY_S = 1.0
"""The delay before retrying when the system refuses a new process or descriptor."""
EXIT_WAIT_S = 5.0
"""How long the controller may take to write `verdict.json` after the agent has finished."""


async def keep_controller(
    command: Sequence[str],
    log: Callable[[str], None],
    on_exit: Callable[[int], None],
    is_over: Callable[[], bool],
    stop_signal: Callable[[], int | None],
) -> None:
    """Run the controller, restarting it as needed, until it exits normally or has died too often.

    Args:
        command: The command that starts the controller.
        log: Logs a warning.
        on_exit: Called with the exit code after a normal exit or too many crashes.
        is_over: Returns whether the controller has ended the job. If so, no exit code counts as a crash.
        stop_signal: Returns the signal to send to the controller when this task is cancelled, or None.
    """
    deaths, failures = RestartLimiter(RESTARTS, RESTART_WINDOW_S), RestartLimiter(RESTARTS, FAILURE_WINDOW_S)
    logged, has_run = "", False
    while True:
        try:
            pid = claim_child(_start(command, is_restart=has_run))
        except OSError as error:  # for example out of memory; the ranks keep training
            why = f"the controller cannot be started ({error.strerror})"
            if why != logged:
                log(f"{why}; retrying every {RETRY_S:g} s")
            logged = why
            await trio.sleep(RETRY_S)
            continue
        logged, has_run = "", True
        code = await _wait(pid, stop_signal)
        failed = code == ExitCode.INTERNAL and not is_over()
        if code >= 0 and not failed:
            on_exit(code)
            return
        now = trio.current_time()
        restarts, window_s = (failures, FAILURE_WINDOW_S) if failed else (deaths, RESTART_WINDOW_S)
        restarts.died(now)
        if restarts.pause_s(now):
            log(f"the controller died {restarts.deaths} times within {window_s:g} s; not restarting it again")
            if failed:
                on_exit(code)
            return
        how = "failed with the traceback above" if failed else f"was killed by signal {-code}"
        log(f"the controller (pid {pid}) {how}; restarting it")


def _start(command: Sequence[str], *, is_restart: bool = False) -> int:
    """Start the controller with SIGINT blocked, because a starting Python would print a traceback for it or lose it."""
    env = {**os.environ, VARIABLE: state_path(), RESTARTED: "1" if is_restart else ""}
    return start(command, env=env, own_session=True, blocking={signal.SIGINT})


async def _open(pid: int) -> int:
    """Return a pidfd for the child `pid`, retrying until a descriptor is available."""
    while True:
        try:
            return os.pidfd_open(pid)
        except OSError:
            await trio.sleep(RETRY_S)


async def _wait(pid: int, stop_signal: Callable[[], int | None]) -> int:
    """Return the controller's exit code or negated signal number. On cancellation, give it EXIT_WAIT_S to exit."""
    pidfd = await _open(pid)
    try:
        await trio.lowlevel.wait_readable(pidfd)
        return exit_code(pidfd, os.WNOWAIT) or 0
    except trio.Cancelled:
        number = stop_signal()
        if number is not None:
            with suppress(OSError):
                signal.pidfd_send_signal(pidfd, number)
        with trio.move_on_after(EXIT_WAIT_S, shield=True):
            await trio.lowlevel.wait_readable(pidfd)
        raise
    finally:
        await reap(pid, pidfd)
