"""Restarts the first round for the settings of a program that was taken for an unmodified script.

Its ranks have just reached their training function, so no work is lost. `policies/script_requests.py` refuses the
settings that such a restart cannot apply.
"""

from ..policies import script_requests
from ..state.events import ScriptConfigured
from ..state.job_state import JobState
from . import planned_restart


def on_settings(job: JobState, event: ScriptConfigured) -> None:
    """Apply the script's settings, and end a round that has begun without them."""
    before = job.settings
    script_requests.on_settings(job, event)
    is_late = job.settings != before and job.round.is_unmodified_script
    if is_late and not planned_restart.plan_growth(job, "applying the script's settings"):
        planned_restart.end_round(job)
