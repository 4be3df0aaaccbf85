"""What a call of Slurm's commands from inside a job needs: the job's ID, and an environment without surprises."""

from collections.abc import Mapping


def slurm_job(environ: Mapping[str, str]) -> str:
    """Return the ID that means only this job. One element of a job array shares SLURM_JOB_ID with the whole array."""
    if array := environ.get("SLURM_ARRAY_JOB_ID"):
        return f"{array}_{environ.get('SLURM_ARRAY_TASK_ID')}"
    return environ["SLURM_JOB_ID"]


def query_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Return `environ` without the user's preferences for `squeue`, which may hide the job or reformat its times."""
    return {name: text for name, text in environ.items() if not name.startswith(("SQUEUE_", "SLURM_TIME_FORMAT"))}
