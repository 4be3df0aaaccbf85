"""The exit codes of a job: what `perdure run` and the controller end with, and what a batch script may act on.

REQUEUE is the only one on which the job is to be queued again: the controller has judged whether another attempt may
help, and counted those before it. Every other code says why the job is over.

Codes below 16 other than these are the trainer's own and are passed through when the job ends because of one.
"""

from enum import IntEnum

from .host.signals import WARNINGS


class ExitCode(IntEnum):
    COMPLETED = 0
    FAILED = 1
    """The training failed in a way that is not retried (an ImportError before the first step, say)."""
    RESUME_TO_DISAMBIGUATE = 16
    FAILED_VALIDATION = 17
    INTERNAL = 70
    """A defect of perdure itself; stderr has the traceback."""
    REQUEUE = 75
    """Queue the job again: a rank left with this code, or another attempt may be spared the failure of this one."""
    USAGE = 78
    """Wrong command line or configuration; nothing was started. Not 2: with that a trainer ends whose own arguments are
    wrong, and Python if there is no such script."""
    BUDGET_SPENT = 90
    """`max_iterations` or `max_rank_faults` is used up, or `num_in_job_restarts` is 0."""
    WORLD_TOO_SMALL = 91
    """Too few healthy ranks are left for `min_world_size` and `world_size_multiple_of`."""
    NOT_FORMED = 92
    """Agents or ranks were missing when `forming_timeout` passed."""
    NO_PROGRESS = 93
    """The same failure again and again, or too many restarts, without progress."""
    CONTROLLER_LOST = 94
    """An agent was without a controller for `controller_timeout`."""
    CHECKPOINTS_SPENT = 95
    """Every reachable checkpoint is bad, made the training fail, or lacks shards of the local tier."""
    DIRECTORY_IN_USE = 96
    """Another running job owns a checkpoint directory of this job, or has taken it over."""
    STATE_MISMATCH = 97
    """The state that the trainer gives to `restore` does not fit the checkpoint, holds values that need trust, or
    lacks the place of its data; or the trainer begins anew without `restore`."""
    STRAGGLER = 98
    """One rank held up all others, and the job was to stop then (`on_straggler`)."""
    HANGUP = 129
    """SIGHUP: the terminal was closed. Under nohup, which has it ignored, the job goes on."""
    INTERRUPTED = 130
    """Ctrl-C."""
    TERMINATED = 143
    """SIGTERM."""


def code_of_signal(number: int) -> int:
    """With which code a job ends that a signal has ended: after a scheduler's warning it is to be queued again."""
    return int(ExitCode.REQUEUE) if number in WARNINGS else 128 + number


POLICY_CODES = (ExitCode.FAILED_VALIDATION, ExitCode.RESUME_TO_DISAMBIGUATE, ExitCode.REQUEUE)
"""Exit codes of a rank that are policy, not a loss: they end the job with that code. If several ranks leave with
different ones, the first of these counts, whichever was heard of first."""
