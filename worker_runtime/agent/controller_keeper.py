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
from functools import partial

import trio

from ...protocol.exit_codes import ExitCode
from ...protocol.host.children import RestartLimiter, start, zombie_exit_code
from ...protocol.host.line_state import VARIABLE, state_path
from ...protocol.host.notes import Warn
from ...protocol.host.syscalls import pidfd_open, pidfd_send_signal
from ...protocol.run_files.verdict import AFTER_JOINING, RESTARTED
from .processes.reaper import reap
from .processes.starter import start_child

RESTARTS = 5
"""The number of immediate restarts after a signal within RESTART_WINDOW_S, and of all restarts after a crash within
FAILURE_WINDOW_S."""
PAUSE_S = (1.0, 16.0)
"""The first and the longest delay before further restarts after a signal."""

RESTART_WINDOW_S = 60.0
FAILURE_WINDOW_S = 6 * 3600.0
"""The window for counting crashes. It is long because replaying the journal may trigger the same crash much later."""
RETRY_S = 1.0
"""The delay before retrying when the system refuses a new process or descriptor."""
EXIT_WAIT_S = 5.0
"""How long the controller may take to write `verdict.json` after the agent has finished."""
CLOSE_WAIT_S = 35.0
"""The same for a controller that has ended the job, and may wait 30 s for a frozen run directory."""


async def keep_controller(
    command: Sequence[str],
    log: Warn,
    on_exit: Callable[[int], None],
    is_over: Callable[[], bool],
    stop_signal: Callable[[], int | None],
    has_joined: Callable[[], bool] = lambda: False,
    notifying_s: Callable[[], float] = lambda: 0.0,
) -> None:
    """Run the controller, restarting it as needed, until it exits normally or has crashed too often.

    Args:
        command: The command that starts the controller.
        log: Logs a warning.
        on_exit: Called with the exit code after a normal exit or too many crashes.
        is_over: Returns whether the controller has ended the job. If so, no exit code counts as a crash.
        stop_signal: Returns the signal to send to the controller when this task is cancelled, or None.
        has_joined: Returns whether a controller has accepted this agent.
        notifying_s: Returns how long the controller may take for its last notifications, beyond CLOSE_WAIT_S.
    """
    deaths = RestartLimiter(RESTARTS, RESTART_WINDOW_S, *PAUSE_S)
    failures = RestartLimiter(RESTARTS, FAILURE_WINDOW_S)
    logged = ""
    has_run = False
    while True:
        try:
            pid = await start_child(partial(_start, command, AFTER_JOINING if has_joined() else "1" if has_run else ""))
        except OSError as error:  # for example out of memory; the ranks keep training
            why = f"the controller cannot be started ({error.strerror})"
            if why != logged:
                log(f"{why}; retrying every {RETRY_S:g} s")
            logged = why
            await trio.sleep(RETRY_S)
            continue
        logged = ""
        has_run = True
        code = await _wait(pid, stop_signal, lambda: CLOSE_WAIT_S + notifying_s() if is_over() else EXIT_WAIT_S)
        failed = code == ExitCode.INTERNAL and not is_over()
        if code >= 0 and not failed:
            on_exit(code)
            return
        restarts = failures if failed else deaths
        pause_s = restarts.died(trio.current_time())
        if failed and pause_s:
            log(f"the controller died {restarts.deaths} times within {FAILURE_WINDOW_S:g} s; not restarting it again")
            on_exit(code)
            return
        how = "failed with the traceback above" if failed else f"was killed by signal {-code}"
        log(f"the controller (pid {pid}) {how}; restarting it" + (f" in {pause_s:.0f} s" if pause_s else ""))
        if pause_s:
            await trio.sleep(pause_s)


def _start(command: Sequence[str], restarted: str = "") -> int:
    """Start the controller with SIGINT blocked, because a starting Python would print a traceback for it or lose it."""
    env = {**os.environ, VARIABLE: state_path(), RESTARTED: restarted}
    return start(command, env=env, own_session=True, blocking={signal.SIGINT})


async def _open(pid: int) -> int:
    """Return a pidfd for the child `pid`, retrying until a descriptor is available."""
    while True:
        try:
            return pidfd_open(pid)
        except OSError:
            await trio.sleep(RETRY_S)


async def _wait(pid: int, stop_signal: Callable[[], int | None], exit_wait_s: Callable[[], float]) -> int:
    """Return the controller's exit code or negated signal number. On cancellation, give it time to exit."""
    pidfd = await _open(pid)
    try:
        await trio.lowlevel.wait_readable(pidfd)
        return zombie_exit_code(pid, pidfd)
    except trio.Cancelled:
        number = stop_signal()
        if number is not None:
            with suppress(OSError):
                pidfd_send_signal(pidfd, number)
        with trio.move_on_after(exit_wait_s(), shield=True):
            await trio.lowlevel.wait_readable(pidfd)
        raise
    finally:
        await reap(pid, pidfd)
