"""Starting, reaping and rate-limiting the restarts of child processes.

A child is identified by its pidfd. Its exit status is one integer: the exit code, or the negated signal number.
"""

import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from math import inf

from .procfs import read_stat
from .sockets import is_ready
from .syscalls import pidfd_send_signal, pidfd_wait
from .text import signal_name

STAT_EXIT_CODE = 49
"""The index of `exit_code` among the fields of /proc/PID/stat that follow the name (proc_pid_stat(5), field 52)."""


def start(
    command: Sequence[str],
    *,
    env: Mapping[str, str] | None = None,
    cwd: str | None = None,
    stdin: int = subprocess.DEVNULL,
    stdout: int | None = None,
    stderr: int | None = None,
    pass_fds: Sequence[int] = (),
    own_session: bool = False,
    process_group: int | None = None,
    ignoring: Sequence[int] = (),
    blocking: Iterable[int] = (),
) -> int:
    """Start `command` and return its pid. Raises OSError. Reap the child with `exit_code` or `collect`.

    Arguments that are not listed are passed to `subprocess.Popen`.

    Args:
        ignoring: Signals that the child ignores until it installs handlers. This costs a fork instead of a vfork.
        blocking: Signals that are blocked in the child until it unblocks them, and in this thread during the call.
    """
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, blocking)  # inside `try`: a handler may raise after the mask is set
        process = subprocess.Popen(
            command,
            env=env,
            cwd=cwd,
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            pass_fds=pass_fds,
            start_new_session=own_session,
            process_group=process_group,
            preexec_fn=partial(ignore_signals, ignoring) if ignoring else None,  # it takes no lock
        )
        # Without a return code, Popen's destructor would reap the child and the caller would lose its exit status.
        process.returncode = 0
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    return process.pid


def ignore_signals(numbers: Iterable[int]) -> None:
    for number in numbers:
        signal.signal(number, signal.SIG_IGN)


def shared_stdin() -> int:
    """Return the `stdin` with which a child shares this process's, or reads /dev/null if this process has none."""
    return subprocess.DEVNULL if sys.__stdin__ is None else 0


def exit_code(pidfd: int, options: int = 0) -> int | None:
    """Reap a child process and return its exit code or negated signal number. Return None if it is still running.

    Pass `os.WNOWAIT` in `options` to leave the child a zombie. Raises ChildProcessError if it was already reaped.
    """
    result = pidfd_wait(pidfd, os.WEXITED | os.WNOHANG | options)
    if result is None:
        return None
    return result.si_status if result.si_code == os.CLD_EXITED else -result.si_status


def zombie_exit_code(pid: int, pidfd: int) -> int:
    """Return the exit code or negated signal number of a child whose pidfd is readable, without reaping the child."""
    code = exit_code(pidfd, os.WNOWAIT)
    if code is not None:
        return code
    # An attached tracer, such as gdb, strace or py-spy, hides the exit from the parent until it has seen it itself.
    return os.waitstatus_to_exitcode(int(read_stat(pid)[STAT_EXIT_CODE]))


def collect(pidfd: int) -> str:
    """Reap a child process and describe how it ended. Return an empty string if it is still running."""
    try:
        code = exit_code(pidfd)
    except ChildProcessError:
        return "ended"  # other code in this process waited for any child and reaped this one
    if code is None:
        return ""
    return f"ended with exit code {code}" if code >= 0 else f"was killed by {signal_name(-code)}"


def has_ended(pidfd: int, within_s: float = 0.0) -> bool:
    """Whether the process has exited, waiting up to `within_s` seconds."""
    return is_ready(pidfd, select.POLLIN, within_s)


def kill(pidfd: int) -> None:
    """Send SIGKILL. Do nothing if the process is gone or may not be signalled."""
    try:
        pidfd_send_signal(pidfd, signal.SIGKILL)
    except OSError:
        pass


class RestartLimiter:
    """Restart backoff: a process that died is restarted immediately, unless it dies too often."""

    def __init__(
        self, free: int, window_s: float = inf, first_pause_s: float = inf, longest_pause_s: float = inf
    ) -> None:
        """
        Args:
            free: The number of deaths within `window_s` seconds that are followed by an immediate restart.
            first_pause_s: The delay after the next death. Each further death doubles it. The default means no restart.
            longest_pause_s: The upper bound of the delay.
        """
        self._free = free
        self._window_s = window_s
        self._first_pause_s = first_pause_s
        self._longest_pause_s = longest_pause_s
        self._deaths: list[float] = []
        self._pause_s = 0.0
        self._next = 0.0

    @property
    def deaths(self) -> int:
        """How often the process has died within the last `window_s` seconds and since its last success."""
        return len(self._deaths)

    def died(self, now: float) -> float:
        """Record a death, and return `pause_s`."""
        self._deaths = [at for at in self._deaths if now - at < self._window_s] + [now]
        excess = self.deaths - self._free
        if excess <= 0:
            self._pause_s = 0.0
        else:
            self._pause_s = self._first_pause_s if excess == 1 else min(self._pause_s * 2, self._longest_pause_s)
        self._next = now + self._pause_s
        return self._pause_s

    def succeeded(self) -> None:
        """Record that the process completed its work, which resets the count of deaths."""
        self._deaths.clear()

    def pause_s(self, now: float) -> float:
        """Return the seconds until the process may be restarted, or infinity if it never may."""
        return max(self._next - now, 0.0)
