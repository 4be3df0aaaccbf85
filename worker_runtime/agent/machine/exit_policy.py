"""Exit codes and signals for the processes that an agent starts, and for its Slurm allocation. Pure."""

import signal

from ....protocol.exit_codes import ExitCode
from ....protocol.host.signals import ENDING
from ....protocol.messages.controller_agent import ExitRecord
from .actions import Leave
from .failover import TURN_S

SPAWN_CANCELLED = ExitRecord(-signal.SIGTERM)
"""The exit status of a process that was killed before it was started."""


def spawn_failed(error: str) -> ExitRecord:
    """Return the exit status of a process that could not be started. A shell uses the same code."""
    return ExitRecord(127, stderr=error)


def after_controller_exit(code: int, *, agents: int, connected: bool) -> Leave | None:
    """Return how the agent exits after its own controller has exited with `code`; None if the agent continues."""
    if code == ExitCode.USAGE and agents > 1:
        return None  # another machine's controller runs the job; if none can, `verdict.json` ends this agent
    if code == ExitCode.INTERNAL:  # the link may not have noticed yet
        return Leave(code, "the controller keeps failing")
    if connected:
        return None
    if code == ExitCode.USAGE:
        return Leave(code, "the controller could not start the job; see its error above")
    # Even if the controller has exited with 0, a job that it has not ended is no success.
    return Leave(code or int(ExitCode.INTERNAL), "the controller exited without ending the job")


def controller_stop_signal(agent_code: int, *, drained: bool, is_failover: bool) -> int:
    """Return the signal for the agent's own controller, if the agent exits before that controller has ended the job."""
    # An agent that is ended by a signal exits with 128 plus its number.
    received = agent_code - 128
    if received in ENDING and not drained:
        return received
    if is_failover or drained:
        return signal.SIGKILL  # leaves the job to the next controller
    return signal.SIGTERM


def allocation_delay_s(agent_code: int, order: int, *, ran_last_controller: bool) -> float | None:
    """Return how long an exiting agent waits before it releases the Slurm allocation; None if it does not do so."""
    if ran_last_controller:
        return 0.0
    if agent_code == ExitCode.CONTROLLER_LOST:
        return order * TURN_S  # all agents exit at once, so take turns
    return None
