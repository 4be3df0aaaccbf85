"""The signals that request termination. A job stopped by one of them exits with 128 + the signal number."""

import signal
from math import inf

ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

WARNINGS = (signal.SIGUSR1, signal.SIGUSR2)
"""Signals with which schedulers warn that they are about to end the job."""

REPEAT_WINDOW_S = 1.0
"""Repeats of a signal within this many seconds count as one request. Slurm sends some signals two or three times."""


def ending_signals() -> list[signal.Signals]:
    """Return the signals that end a job: SIGINT, SIGTERM, SIGQUIT and, unless ignored as under nohup, SIGHUP."""
    ending = (*ENDING, signal.SIGQUIT)
    return [each for each in ending if each is not signal.SIGHUP or signal.getsignal(each) is not signal.SIG_IGN]


class GraceEnd:
    """Recognizes a batch job's second SIGTERM, which must force nothing.

    Slurm sends one when the grace time of a preemption begins, and one when it ends. The job then still has `KillWait`.
    """

    def __init__(self, *, in_batch_job: bool) -> None:
        self._in_batch_job = in_batch_job
        self._count = 0
        self._counted_at = -inf

    def matches(self, number: int, now: float) -> bool:
        """Count a signal, and return whether it is the second SIGTERM or a duplicate of that."""
        if number != signal.SIGTERM or not self._in_batch_job:
            return False
        if now - self._counted_at >= REPEAT_WINDOW_S:
            self._count += 1
            self._counted_at = now
        return self._count == 2
