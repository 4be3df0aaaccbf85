"""Questions to Slurm from inside a job, and what they need: the job's ID, and an environment without surprises."""

import subprocess
from collections.abc import Mapping

ANSWER_S = 20.0
TRIES = 4
"""How often a question is asked if it times out, which is common on a busy cluster."""


def slurm_job(environ: Mapping[str, str]) -> str:
    """Return the ID that means only this job. One element of a job array shares SLURM_JOB_ID with the whole array."""
    if array := environ.get("SLURM_ARRAY_JOB_ID"):
        return f"{array}_{environ.get('SLURM_ARRAY_TASK_ID')}"
    return environ["SLURM_JOB_ID"]


def is_batch_job(environ: Mapping[str, str]) -> bool:
    """Whether sbatch has submitted this job, and not salloc or srun.

    With `sbatch --export`, a step may lack ENVIRONMENT. It then has SLURM_EXPORT_ENV.
    """
    return "SLURM_JOB_ID" in environ and (environ.get("ENVIRONMENT") == "BATCH" or "SLURM_EXPORT_ENV" in environ)


def query_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Return `environ` without the user's preferences, which may hide the job or reformat Slurm's answers."""
    preferences = "SQUEUE_", "SCONTROL_", "SLURM_TIME_FORMAT"
    return {name: text for name, text in environ.items() if not name.startswith(preferences)}


def runs_in_turn(environ: Mapping[str, str]) -> bool | None:
    """Whether this job's array is known to run one element at a time, as with `--array=1-9%1`. Blocks.

    Returns None if every question has timed out.

    Slurm sets no variable for the throttle. A generated batch script does, for a step without Slurm's commands.
    """
    if throttle := environ.get("_PERDURE_ARRAY_THROTTLE"):
        return throttle == "1"
    command = ["scontrol", "show", "job", slurm_job(environ)]
    for _ in range(TRIES):
        try:
            done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=ANSWER_S, check=False)
        except subprocess.TimeoutExpired:
            continue
        except OSError:
            return False
        if b"timed out" not in done.stderr:
            return b"ArrayTaskThrottle=1" in done.stdout.split()
    return None
