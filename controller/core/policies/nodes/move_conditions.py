"""The conditions for a preventive move. Each `why_` function returns the reason against it, or None."""

from .....protocol.control.script_requests import InexactResumes
from .....protocol.optional.parts import OptionalPart
from .....protocol.remarks import Topic
from .....protocol.reports.node_health import Damage
from ...saves.trust import trust
from ...state.doubts import Reason
from ...state.job_state import JobState
from ...state.preventive_moves import PlannedMove

MOVES_LIMIT = 3
MOVES_PERIOD_S = 3600.0
"""A job plans at most MOVES_LIMIT moves in this time. Each costs a restart, and may take the ranks of several nodes."""
FIRST_RETRY_S = 300.0
"""The wait after a move was called off. It doubles with each further one."""


def on_inexact_resumes(job: JobState, report: InexactResumes) -> None:
    if report.round > job.script.inexact.round:
        job.script.inexact = report


def why_no_restart(job: JobState) -> str | None:
    if job.settings.preventive_moves == "off":
        return "moves are off (preventive_moves=off)"
    return why_no_round(job)


def why_no_round(job: JobState) -> str | None:
    settings = job.settings
    if settings.num_in_job_restarts == 0:
        return "no restart is allowed (num_in_job_restarts=0)"
    if job.is_last_round:
        return f"no further round is allowed (max_iterations={settings.max_iterations})"
    if job.script.forbids_restart:
        return "the script has forbidden a restart"
    return None


def has_memory_error(job: JobState) -> bool:
    """Whether a rank uses a GPU with an uncorrectable memory error."""
    failing = job.nodes.slots_with(Reason.FAILING_GPU)
    return any(record.rank is not None and doubt.weight == Damage.MEMORY for record, doubt in failing.items())


def why_no_save(job: JobState) -> str | None:
    """Return why the training's state may be wrong."""
    if has_memory_error(job):
        return "the data on a GPU with an uncorrectable memory error may be wrong"
    if Topic.DIVERGED in job.training.remarks:
        return "the training has diverged"
    return trust.wrong_results(job)


def why_inexact(job: JobState) -> str | None:
    inexact_step = job.resumes.exactness.inexact_step
    if inexact_step is not None:
        return f"the resume from step {inexact_step} was not exact"
    if job.script.inexact.round >= job.budget.first_round:
        return f"no exact resume is certain: {job.script.inexact.reason}"
    if job.script.own_saves_round >= job.budget.first_round:
        return "the trainer resumes from its own checkpoints, which may change the result"
    if OptionalPart.STATE_SEARCH in job.parts.off:
        return "the search for changed state is switched off, so a resume may not be exact"
    return None


def why_too_soon(job: JobState) -> str | None:
    state = job.preventive
    age_s = job.age_s
    if state.called_off and age_s < state.planned_at[-1] + FIRST_RETRY_S * 2 ** (state.called_off - 1):
        return "the last move was called off, and is tried again later"
    if len(state.planned_at) >= MOVES_LIMIT and age_s < state.planned_at[-MOVES_LIMIT] + MOVES_PERIOD_S:
        return f"the job has had {MOVES_LIMIT} moves within an hour, so the next one waits"
    return None


def why_not_now(job: JobState) -> str | None:
    """Return why a job that may restart must not stop for a move at present."""
    return why_no_save(job) or checkpoint_refusal(job, keeps=False) or why_inexact(job) or why_too_soon(job)


def note_planned(job: JobState, move: PlannedMove) -> None:
    job.stop.move = move
    state = job.preventive
    state.planned_at = [*state.planned_at, job.now - job.began][-MOVES_LIMIT:]


def checkpoint_refusal(job: JobState, *, keeps: bool) -> str:
    """Return why the job cannot save a checkpoint on request, or an empty string."""
    if job.round.is_unmodified_script:
        return "the script runs without perdure's loop or --framework, so only the script itself can save its state"
    if why := job.command_limits.refusals.get("checkpoint"):
        return why
    saves_itself = job.command_limits.saves_itself or job.script.own_saves_round >= job.budget.first_round
    if job.round.assignments and not job.keeps_saves and not saves_itself:
        return "the job has no checkpoint directory: start it with --save"
    if keeps and job.has_megatrons_writer:  # Megatron's adapter marks the checkpoint
        return job.command_limits.refusals.get("keep", "")
    if keeps and saves_itself:
        return (
            "--keep has no effect on the checkpoints that the framework writes: leave it out, and copy the checkpoint"
        )
    if keeps and job.round.assignments and job.settings.save is None:
        return "--keep needs save, because the local tier holds only the newest checkpoints: leave it out"
    return ""
