"""Decides when a job takes the present files, which begins a new *edition*.

Rules:
1. A start that no person has asked for keeps the edition: a restart, a hot spare, a new node, a failover or a requeue.
2. An attempt is a requeue if it has the same command and run directory as the previous one, and that has ended with 75,
   by SIGTERM or by a kill (`journal/counts.py`). After `perdure stop` or `scancel`, it is none.
3. `perdure reload` begins a new edition.
"""

from msgspec.structs import replace

from ...state.editions import Edition
from ...state.job_state import JobState

PROGRAMS_KEPT = 4096
"""Each node may have a command of its own."""


def on_agent(job: JobState, program: str) -> None:
    """Record the command of an agent that joins. The first one decides whether the attempt is a requeue."""
    editions = job.editions
    edition = editions.current
    if edition is None or (not editions.is_chosen and program not in edition.programs):
        edition = Edition(_new_id(job))
    if program not in edition.programs:
        edition = replace(edition, programs=(*edition.programs, program)[-PROGRAMS_KEPT:])
    editions.current = edition
    editions.is_chosen = True


def note_reload(job: JobState) -> None:
    """Begin a new edition for the processes that replace the present ones."""
    editions = job.editions
    assert editions.current is not None, "a job with processes has an edition"
    editions.current = Edition(_new_id(job), editions.current.programs)
    job.touch_all()


def _new_id(job: JobState) -> int:
    wall_s = job.began_wall + job.now - job.began
    return max(round(1000 * wall_s), job.editions.id + 1)
