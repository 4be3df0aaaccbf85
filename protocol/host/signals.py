"""The signals that request termination. A job stopped by one of them exits with 128 + the signal number."""

import signal

ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

WARNINGS = (signal.SIGUSR1, signal.SIGUSR2)
"""Signals with which schedulers warn that they are about to end the job."""

REPEAT_WINDOW_S = 1.0
"""Repeats of a signal within this many seconds count as one request. Slurm sends some signals two or three times."""


def ending_signals() -> list[signal.Signals]:
    """Return the signals that end a job: SIGINT, SIGTERM, SIGQUIT and, unless ignored as under nohup, SIGHUP."""
    ending = (*ENDING, signal.SIGQUIT)
    return [each for each in ending if each is not signal.SIGHUP or signal.getsignal(each) is not signal.SIG_IGN]
