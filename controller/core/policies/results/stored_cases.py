"""Passes the cases of rejected results to a later job that shares only the checkpoint directory with this one.

Exit code 16 asks the user to start the job again on other nodes. A scheduler gives that job another ID, and so another
run directory. The cases are therefore also stored beside the checkpoints, as Megatron stores them in its checkpoint.

The controller reads them in the background, and the first round waits for that read, which has a deadline.

The directory may have served another experiment or an earlier version of the script. So a stored case whose result is
now accepted proves no fault, and does not make the job distrust its own state (`agents/results.py`).
"""

from msgspec.structs import replace

from .....protocol.exit_codes import ExitCode
from .....protocol.settings import Settings
from ...state.diagnoses import Cases
from ...state.events import CasesRead, CasesSought
from ...state.job_state import JobState

REJECTED_RESULT_CODES = (ExitCode.RESUME_TO_DISAMBIGUATE, ExitCode.FAILED_VALIDATION)
"""Exit codes for a rejected result. The next attempt inherits only the suspected silent data corruption cases."""


def directory_of(settings: Settings) -> str | None:
    """Return the directory for the cases, or None if the job has no durable checkpoints on a file system."""
    directory = settings.save or settings.trainer_save_dir
    if directory is None or "://" in directory:
        return None
    return directory


def on_sought(job: JobState, event: CasesSought) -> None:
    job.diagnoses.awaited_directories.add(event.directory)


def on_read(job: JobState, event: CasesRead) -> None:
    job.diagnoses.awaited_directories.discard(event.directory)
    job.diagnoses.read_directories.add(event.directory)
    job.diagnoses.inherit(tuple((key, replace(case, from_other_job=True)) for key, case in event.cases))


def to_store(job: JobState) -> Cases | None:
    """Return the cases that replace the stored ones at the end of the job, or None to leave those unchanged."""
    if not job.round.assignments:
        return None
    lasting = tuple((key, case) for key, case in job.diagnoses.for_next_attempt() if case.comes_again)
    if lasting and job.code in REJECTED_RESULT_CODES:
        return lasting
    inherited = [case for case in job.diagnoses.cases.values() if case.inherited]
    if not inherited:
        return None
    if job.code != ExitCode.COMPLETED and any(case.is_open for case in inherited):
        return None  # the job has ended before it reached the step, as at a preemption
    return ()
