"""The exit codes of `perdure run` and the controller, on which a batch script can act.

Only REQUEUE asks the scheduler to requeue the job; the controller has already decided that another attempt may help,
and has counted the earlier ones. Every other code states why the job ended for good. Codes below 16 that are not listed
here are the trainer's own, and are passed through.
"""

from enum import IntEnum

from .host.signals import WARNINGS


class ExitCode(IntEnum):
    COMPLETED = 0
    FAILED = 1
    """Training failed in a way that is not retried, such as an ImportError before the first step."""
    RESUME_TO_DISAMBIGUATE = 16
    FAILED_VALIDATION = 17
    INTERNAL = 70
    """A bug in perdure; stderr has the traceback."""
    REQUEUE = 75
    """Requeue the job, because a rank exited with this code or because another attempt may succeed."""
    USAGE = 78
    """The command line or configuration is invalid, and nothing was started. This is not 2, which Python uses for a
    missing script and argparse for a trainer's bad arguments."""
    BUDGET_SPENT = 90
    """`max_iterations` or `max_rank_faults` is used up, or `num_in_job_restarts` is 0."""
    WORLD_TOO_SMALL = 91
    """Too few healthy ranks are left for `min_world_size` and `world_size_multiple_of`."""
    NOT_FORMED = 92
    """Agents or ranks were still missing when `forming_timeout` expired."""
    NO_PROGRESS = 93
    """The same failure repeated, or there were too many restarts, without training progress."""
    CONTROLLER_LOST = 94
    """An agent could not reach a controller for `controller_timeout`."""
    CHECKPOINTS_SPENT = 95
    """Every reachable checkpoint is bad, made the training fail, or lacks shards of the local tier."""
    DIRECTORY_IN_USE = 96
    """Another running job owns a checkpoint directory of this job, or has taken it over."""
    STATE_MISMATCH = 97
    """The state passed to `restore` does not match the checkpoint, holds values that need trust, or lacks the data
    position; or the trainer started from scratch without calling `restore`; or the state cannot be saved; or a
    restarted unmodified script has started over, and was about to overwrite its checkpoint; or a rank of Megatron
    has built another configuration than the job's; or Megatron cannot load its checkpoint with the job's options."""
    STRAGGLER = 98
    """A straggler was detected, and `on_straggler` is `stop`."""
    NOT_STORED = 99
    """The job would have exited with 0, but the checkpoint of its last step is missing or its latest checkpoint has
    failed. `require_stored=false` gives 0 instead. It also ends a job whose attempts keep reaching their time limit
    without storing a step."""
    HANGUP = 129
    """SIGHUP: the terminal was closed. Under nohup the signal is ignored and the job continues."""
    INTERRUPTED = 130
    """Ctrl-C."""
    TERMINATED = 143
    """SIGTERM."""


def code_of_signal(number: int) -> int:
    """Return the exit code of a job that was ended by a signal: REQUEUE for a scheduler's warning, else 128 + N."""
    return int(ExitCode.REQUEUE) if number in WARNINGS else 128 + number


POLICY_CODES = (ExitCode.FAILED_VALIDATION, ExitCode.RESUME_TO_DISAMBIGUATE, ExitCode.REQUEUE)
"""Exit codes by which a rank deliberately ends the job with that code. If ranks exit with different ones, the earliest
in this tuple wins, regardless of the order of arrival."""
