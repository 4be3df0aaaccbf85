"""Warns if a restart loads source files that were edited while the job ran, unless `perdure reload` has asked for it.

The job continues, because the edit may be harmless or intended, and the earlier version no longer exists.
"""

from .....protocol.host.text import first_few
from .....protocol.log_events.faults import EditedCodeEvent
from .....protocol.remarks import Topic
from .....protocol.reports.loaded_code import REPLACED, LoadedCode
from ...state import wording
from ...state.job_state import JobState

FILES_KEPT = 20_000
"""A script may generate modules with new paths at each start."""
FILES_NAMED = 5
"""The most names in the job's last line."""


def on_report(job: JobState, report: LoadedCode) -> None:
    code = job.training.code
    if report.round < code.first_round:
        return
    edited: list[str] = []
    for path, digest in sorted(report.digests.items()):
        if path not in code.known:
            if len(code.known) < FILES_KEPT:
                code.known[path] = digest, report.round
            continue
        known_digest, known_round = code.known[path]
        if report.round > known_round and digest not in (known_digest, REPLACED):
            code.known[path] = digest, report.round
            edited.append(path)
    if edited:
        _warn(job, edited)


def _warn(job: JobState, paths: list[str]) -> None:
    text = f"the restart has loaded code that was edited while the job ran: {wording.listing(paths)}"
    fix = "if the edit was not meant for this job, undo it and roll back"
    if step := job.round.resumed_step:
        fix += f" to step {step} or earlier"
    job.log(EditedCodeEvent(f"{text}; {fix}", level="warning", files=tuple(paths)))
    edited = job.training.code.edited
    edited.update(paths)
    names = sorted(path.rpartition("/")[2] for path in edited)
    job.training.remarks[Topic.EDITED_CODE] = f"a restart has loaded edited code ({first_few(names, FILES_NAMED)})"


def note_reload(job: JobState) -> None:
    """Accept whatever the next round loads."""
    code = job.training.code
    code.first_round = job.round.index + 1
    code.known = {}
