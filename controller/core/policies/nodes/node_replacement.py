"""Keeps a job that is too small waiting for a replacement node, for `replacement_timeout`.

The surviving processes wait at the restart barrier meanwhile. A node that joins in time may take longer to start its
processes, because `startup_timeout` limits that.
"""

from .....protocol.host.text import counted
from .....protocol.log_events.job import ReplacementEvent
from ...state import wording
from ...state.job_state import JobState
from ...state.phase import Timer


def timeout_s(job: JobState) -> float:
    """Return how long the job waits for a node. The controller replaces `auto` where nodes can be expected."""
    timeout = job.settings.replacement_timeout
    return 0.0 if timeout == "auto" else timeout


def wait(job: JobState, shortage: str) -> bool:
    """Begin or continue to wait for a replacement node. Return False if the job must end instead."""
    if job.replacement_is_late or not timeout_s(job):
        return False
    if Timer.REPLACEMENT in job.timers:
        return True
    gone = [agent.name for agent in job.roster.agents.values() if agent.lost or agent.evicted]
    if not gone and "replacement_timeout" not in job.sources:
        return False  # only processes have failed, so the cluster has no reason to start a node
    # A replacement could also have joined during the wait for silent nodes.
    left_s = timeout_s(job) - job.silence.waited_s
    if left_s <= 0:
        return False
    job.arm(Timer.REPLACEMENT, left_s)
    what = f"{counted(len(gone), 'node')} to replace {wording.listing(gone)}" if gone else "another node"
    text = f"waiting up to {left_s:g} s (replacement_timeout) for {what}: {shortage}"
    job.log(ReplacementEvent(f"{text}; the remaining ranks keep their processes", level="warning"))
    return True


def on_timeout(job: JobState) -> bool:
    job.replacement_is_late = True
    return True


def describe_timeout(job: JobState) -> str:
    """Return a suffix for the exit reason of a job that is too small; empty if it has not waited for a node."""
    late = f"; no replacement node joined within {timeout_s(job):g} s (replacement_timeout)"
    return late if job.replacement_is_late else ""


def end_wait(job: JobState) -> None:
    """Reset the wait, because a round begins."""
    job.disarm(Timer.REPLACEMENT)
    job.replacement_is_late = False
    job.silence.waited_s = 0.0
