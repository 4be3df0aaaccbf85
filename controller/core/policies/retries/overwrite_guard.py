"""Ends the job before a restarted unmodified script overwrites a checkpoint from which it has not resumed.

The agents report when each round trained, and later rounds' ranks recognize its checkpoints by those times
(`worker_runtime/rank/observer/restart_guard.py`). A rank that is about to overwrite one waits for `may_overwrite`. It
gets that if any rank of the round has resumed, or if the user has asked for restarts, with their number or with an
elastic range of nodes, as torchrun requires.
"""

from msgspec.structs import replace

from .....protocol.exit_codes import ExitCode
from .....protocol.log_events.job import SettingsEvent, StartedOverEvent
from .....protocol.reports.observation import ResumeEvidence, TrainingSpan
from .....protocol.settings import KNOBS
from ...state.job_state import JobState
from ...state.phase import IN_THE_FUNCTION, Timer
from ...state.script import IMPLIED

SPANS_KEPT = 8
"""The number of spans in a directive: the first, which has the step at which the job began, and the latest."""
EVIDENCE_S = 2.0
"""How long a held write waits for another node's report that one of its ranks has resumed."""

_CHECKPOINT_SETTINGS = (
    "save",
    "save_interval",
    "non_persistent_local_ckpt_dir",
    "non_persistent_save_interval",
    "replication",
)


def log_terms(job: JobState) -> None:
    """Log at the start of an unmodified script that saving and resuming are its own tasks."""
    if not job.round.is_unmodified_script or job.round.index:
        return
    if job.settings.num_in_job_restarts != 0:
        text = "after a fault, this command is run again as it is, so it must resume from its own checkpoint by itself"
        job.log(StartedOverEvent(f"{text}; --max-restarts=0 ends the job instead"))
    names = (name for name in _CHECKPOINT_SETTINGS if job.sources.get(name) != IMPLIED)
    if given := [KNOBS[name].flag for name in names if getattr(job.settings, name)]:
        text = f"{' and '.join(given)} {'has' if len(given) == 1 else 'have'} no effect so far"
        text += ": perdure saves only with --framework, or in a script that uses perdure.steps, epochs or resilient"
        job.log(SettingsEvent(text, level="warning"))


def on_span(job: JobState, span: TrainingSpan) -> None:
    """Merge the span of one process into that of its round. Spans without steps count only while there is no other."""
    spans = {stored.round: stored for stored in job.script.spans}
    known = spans.get(span.round, span)
    ended_at = max(known.ended_at, span.ended_at)
    best = max(known, span, key=lambda part: (part.has_steps, part.last_step))
    # The training begins once no rank is in its setup any more.
    starts = [part.began_at for part in (known, span) if part.has_steps == best.has_steps]
    began_at = max(starts) if best.has_steps else min(starts)
    spans[span.round] = replace(best, began_at=began_at, ended_at=ended_at)
    ordered = [spans[round] for round in sorted(spans)]
    ordered = [merged for merged in ordered if merged.has_steps] or ordered
    job.script.spans = (ordered[0], *ordered[1:][1 - SPANS_KEPT :])


def on_evidence(job: JobState, evidence: ResumeEvidence) -> None:
    restart = job.round.restart
    if evidence.round != job.round.index or restart.may_overwrite:
        return
    if not evidence.overwrites:
        _permit(job)
    elif not restart.overwrites and job.phase in IN_THE_FUNCTION:
        restart.overwrites = evidence.overwrites
        job.arm(Timer.OVERWRITE, EVIDENCE_S)


def _permit(job: JobState) -> None:
    job.round.restart.may_overwrite = True
    job.disarm(Timer.OVERWRITE)
    job.touch_all()


def decide(job: JobState) -> bool:
    """End the job, or permit the held write, once no rank has reported within EVIDENCE_S that it has resumed."""
    path = job.round.restart.overwrites
    if not job.is_due(Timer.OVERWRITE) or not path or job.phase not in IN_THE_FUNCTION:
        return False
    text = f"the restarted script has started over: it is about to overwrite or delete {path}, a checkpoint of an"
    text = f"{text} earlier round, and no rank has loaded any of those into its model or optimizer"
    if why := _why_restarts_are_wanted(job):
        job.log(StartedOverEvent(f"{text}; continuing, because {why}", level="warning"))
        _permit(job)
        return False
    fix = "make the command resume by itself with load_state_dict, or pass --max-restarts=10 to permit this"
    return job.end(ExitCode.STATE_MISMATCH, f"{text}; the file is unchanged; {fix}")


def _why_restarts_are_wanted(job: JobState) -> str:
    if "num_in_job_restarts" in job.sources:
        return "num_in_job_restarts is set"
    nnodes = job.nnodes[1] if job.nnodes else ""
    return f"--nnodes={nnodes} asks for restarts" if ":" in nnodes else ""
