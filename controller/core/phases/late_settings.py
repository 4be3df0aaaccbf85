"""Ends a round that has begun before the script could send its settings.

That happens to a program that was taken for an unmodified script, and after the reload of one that creates its own
process group (`planning.py`).

The ranks have just reached their training function, so no work is lost. `policies/requests/script_requests.py` refuses
the settings that such a restart cannot apply.

Megatron's settings name the checkpoint directories, which only a forming job can take. So the job forms again instead.
Its processes are not restarted, because some may be in the middle of preparing data. They continue as if they had been
started for a preview (`policies/processes/preview.py`), and the next round counts as the job's first.
"""

from msgspec.structs import replace

from ....protocol.control.script_requests import GROUP_SIZE
from ....protocol.log_events.job import ProgramEvent
from ....protocol.names import NO_ROUND
from ..policies.moves import plans
from ..policies.processes import prologue
from ..policies.requests import script_requests
from ..state.events import ScriptConfigured
from ..state.job_state import JobState
from ..state.phase import IN_THE_FUNCTION, JobPhase, Timer
from ..state.round import RoundState
from ..state.round_records import Times
from . import planned_restart


def on_settings(job: JobState, event: ScriptConfigured) -> None:
    """Apply the script's settings, and end a round that has begun without them."""
    if GROUP_SIZE in event.values and job.round.is_unmodified_script:
        if job.phase not in IN_THE_FUNCTION or job.stop.holds:
            return  # the round is ending, and the process of a later one sends the settings again
        _form_again(job)
    before = job.settings
    is_reloaded = job.script.awaits_settings and job.phase is JobPhase.RUNNING and event.function == job.completed
    if is_reloaded:
        job.script.awaits_settings = False
        event = replace(event, function=None)  # they come from a rank of the round
    script_requests.on_settings(job, event)
    is_late = job.settings != before and (is_reloaded or job.round.is_unmodified_script)
    if is_late and not plans.plan_growth(job, "applying the script's settings"):
        planned_restart.end_round(job)


def _form_again(job: JobState) -> None:
    """Turn the round of an unmodified script that has called `pretrain()` into the preview of the next round."""
    round = job.round
    text = "the script has called Megatron's pretrain(), so perdure saves and resumes its training"
    job.log(ProgramEvent(f"{text}, and earlier warnings about an unmodified script no longer apply"))
    round.times.quiesced = job.now
    for record in round.assignments.values():
        record.rank = None
        record.served = 0
    job.preview = RoundState(
        NO_ROUND, round.assignments, round.generations, Times(job.now), master_port=round.master_port
    )
    job.round = RoundState(round.index, {}, {}, Times(job.now))  # no round's number is used twice
    job.closed = None
    job.budget.first_rounds[-1] = round.index + 1
    job.preventive.free_rounds += 1
    job.unmodified_script = False
    job.script.unmodified_rounds = round.index + 1
    job.script.open_function = job.completed
    job.disarm(Timer.ENTRY, Timer.COMPLETION, Timer.LOCATE, Timer.STALL, Timer.OVERWRITE, Timer.GROW)
    prologue.begin(job, elapsed_s=job.now - round.times.planned)
    job.move(JobPhase.FORMING)
