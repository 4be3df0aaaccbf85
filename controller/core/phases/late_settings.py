"""Restarts a round that has begun before the script could send its settings.

That happens to a program that was taken for an unmodified script, and after the reload of one that creates its own
process group (`planning.py`).

The ranks have just reached their training function, so no work is lost. `policies/requests/script_requests.py` refuses
the settings that such a restart cannot apply.
"""

from msgspec.structs import replace

from ..policies.moves import plans
from ..policies.requests import script_requests
from ..state.events import ScriptConfigured
from ..state.job_state import JobState
from ..state.phase import JobPhase
from . import planned_restart


def on_settings(job: JobState, event: ScriptConfigured) -> None:
    """Apply the script's settings, and end a round that has begun without them."""
    before = job.settings
    is_reloaded = job.script.awaits_settings and job.phase is JobPhase.RUNNING and event.function == job.completed
    if is_reloaded:
        job.script.awaits_settings = False
        event = replace(event, function=None)  # they come from a rank of the round
    script_requests.on_settings(job, event)
    is_late = job.settings != before and (is_reloaded or job.round.is_unmodified_script)
    if is_late and not plans.plan_growth(job, "applying the script's settings"):
        planned_restart.end_round(job)
