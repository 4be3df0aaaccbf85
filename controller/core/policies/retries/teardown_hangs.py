"""Ends a job whose finished training keeps hanging in its framework's teardown.

Each such hang idles the allocation for `exit_timeout` and `setup`. The first one gets a restart, which resumes from the
last step, so that the code after the training can still run. After the second, neither a restart nor a requeue is worth
its time, because the training's result is stored. Without that checkpoint, the usual rules for hangs apply.
"""

from .....protocol.control.script_requests import TeardownBegun
from .....protocol.exit_codes import ExitCode
from ...saves.safety import Loss, safe_step
from ...state import wording
from ...state.blame import HANGS, RootCause
from ...state.job_state import JobState


def on_teardown(job: JobState, event: TeardownBegun) -> None:
    job.script.teardown_round = max(job.script.teardown_round, event.round)


def end_if_repeated(job: JobState, blame: RootCause) -> bool:
    """Record a hang in the teardown of a stored training, and end the job at the second. Return whether it ends."""
    if blame.cause.fault.kind not in HANGS or job.script.teardown_round != job.round.index:
        return False
    step = safe_step(job, Loss.JOB)
    if step < max(job.budget.reached, 0):
        return False
    # The record of errors outlives a requeue, and a rollback clears it.
    signature = f"a hang in the teardown of function {job.completed} after step {step}"
    if not job.retries.has_occurred_without(signature, step):
        job.retries.note_error(signature, restored=None)
        return False
    reason = (
        f"the training has ended and its last checkpoint (step {step}) is committed, but Megatron's teardown has hung "
        f"twice, so the code after pretrain() has not run: {wording.root_cause(blame)}; the job is not requeued; "
        "if the teardown is only slow, raise --exit-timeout"
    )
    return job.end(ExitCode.NO_PROGRESS, reason)
