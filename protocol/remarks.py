"""Remarks: what a user must know about a job's result, although it does not change the exit code.

A rule of the controller sets `job.training.remarks[topic]` to one short clause, and removes it if it no longer holds.
The remarks appear in the job's last line, which they make a warning, and in `verdict.json`, `perdure status`,
`perdure inspect` and the notifications. Setting one logs nothing. They last for one attempt.
"""

from enum import StrEnum


class Topic(StrEnum):
    """The subject of a remark. The values are JSON keys."""

    DIVERGED = "diverged"
    REJECTED_RESULTS = "rejected_results"
    DROPPED_STATE = "dropped_state"
    EARLIER_MODEL = "earlier_model"
    SWITCHED_OFF = "switched_off"
    ONLY_LOCAL = "only_local"
    LOST_STEPS = "lost_steps"
    FAILING_GPU = "failing_gpu"
    MEMORY_ERROR = "memory_error"
    SKIPPED_STEPS = "skipped_steps"


Remarks = dict[str, str]
"""The text for each `Topic`. The keys are strings, because a later release may have stored other topics."""
