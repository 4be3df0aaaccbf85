"""Child processes: how one is started, how it ended, and when the next may be started in its place.

A child is named by its pidfd. How it ended is one number everywhere: its exit code, or minus the signal that killed it.
"""

import os
import select
import signal
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from math import inf

from .text import signal_name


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
    ignoring: Iterable[int] = (),
    blocking: Iterable[int] = (),
) -> int:
    """Start `command` and return its pid; the arguments are those of `subprocess.Popen`. Raises OSError.

    ignoring: signals that it ignores until it handles them, though this process does; for its main thread. One that
        comes to this process in the milliseconds of the start is lost to it.
    blocking: signals that are kept from it until it unblocks them, and from this thread during the start.

    The caller has to collect the child, by `exit_code` or `collect`.
    """
    handlers = {number: signal.signal(number, signal.SIG_IGN) for number in ignoring}
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, blocking)  # in here: a handler may raise when the mask is set already
        process = subprocess.Popen(
            command,
            env=env,
            cwd=cwd,
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            pass_fds=pass_fds,
            start_new_session=own_session,
        )
        # Popen's destructor collects a child whose exit code it does not know, and so would take it from the caller.
        process.returncode = 0
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    return process.pid


def exit_code(pidfd: int, options: int = 0) -> int | None:
    """Collect a child that has ended: its exit code, or minus its signal; None if it lives.

    options: os.WNOWAIT leaves it a zombie, to be collected later.
    Raises ChildProcessError if it was collected before.
    """
    result = os.waitid(os.P_PIDFD, pidfd, os.WEXITED | os.WNOHANG | options)
    if result is None:
        return None
    return result.si_status if result.si_code == os.CLD_EXITED else -result.si_status


def collect(pidfd: int) -> str:
    """Collect a child that has ended, and say how, in words; empty if it lives."""
    try:
        code = exit_code(pidfd)
    except ChildProcessError:
        return "ended"  # other code in this process waits for any child, and has taken the exit code
    if code is None:
        return ""
    return f"ended with exit code {code}" if code >= 0 else f"was killed by {signal_name(-code)}"


def has_ended(pidfd: int, within_s: float = 0.0) -> bool:
    """Whether the process has ended, or does so within `within_s` seconds."""
    waiter = select.poll()
    waiter.register(pidfd, select.POLLIN)
    return bool(waiter.poll(max(within_s, 0.0) * 1000))


def kill(pidfd: int) -> None:
    """Send SIGKILL. Does nothing if the process is gone, or may not be signalled."""
    try:
        signal.pidfd_send_signal(pidfd, signal.SIGKILL)
    except OSError:
        pass


class RestartLimiter:
    """When a process that died may be started again: at once, unless it dies too often."""

    def __init__(
        self, free: int, window_s: float = inf, first_pause_s: float = inf, longest_pause_s: float = inf
    ) -> None:
        """
        free: so many deaths within `window_s` are followed by a start at once
        first_pause_s: the pause after the next death; it doubles with each further one. By default it never ends.
        longest_pause_s: where the doubling ends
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
        """Deaths within the window and since the last success."""
        return len(self._deaths)

    def died(self, now: float) -> None:
        self._deaths = [at for at in self._deaths if now - at < self._window_s] + [now]
        beyond = self.deaths - self._free
        if beyond <= 0:
            self._pause_s = 0.0
        else:
            self._pause_s = self._first_pause_s if beyond == 1 else min(self._pause_s * 2, self._longest_pause_s)
        self._next = now + self._pause_s

    def succeeded(self) -> None:
        """The process has done its work: earlier deaths no longer count."""
        self._deaths.clear()

    def pause_s(self, now: float) -> float:
        """Seconds until the next start; infinite if there will be none."""
        return max(self._next - now, 0.0)
