"""The ordered table of what follows a failed round. The first row that applies decides.

A row's function returns whether it applies, and then has already done its part, such as excluding a node or ending the
job. The rows before `_charge` cost the job nothing. The last row continues in `policies/retries/escalation.py`.
"""

from collections.abc import Callable
from enum import Enum

from ....protocol.exit_codes import ExitCode
from ....protocol.faults import REFUSAL, UNWRITABLE_SAVE, FaultKind
from ....protocol.log_events.blame import TracebackEvent
from ..agents import silent_nodes
from ..policies.diagnosis import debuggers, file_systems, learned_limits
from ..policies.nodes import sit_outs
from ..policies.placement import resizing
from ..policies.processes import editions, failed_imports
from ..policies.results import rerun_elsewhere
from ..policies.retries import bad_steps, escalation, giving_up, optional_parts, teardown_hangs
from ..saves.after_fault import carried_writes
from ..saves.trust import quarantine
from ..state import wording
from ..state.blame import RootCause
from ..state.job_state import JobState
from ..state.phase import ENDING
from ..state.script_errors import cannot_restore, is_bug, is_deterministic_error, uses_nvrx_client
from . import operator_rollback

TRACEBACK_LINES = 100
"""The most lines of a traceback that the console gets. `perdure inspect` shows all."""


class Outcome(Enum):
    """What a row means for the job, unless the row has ended it."""

    FREE_RESTART = "a restart that no budget counts"
    RESTART = "a restart, if `num_in_job_restarts` allows one"
    REMEDY = "a restart with a remedy, for which the row has checked the budget"
    END = "the job ends"


def _charge(job: JobState, blame: RootCause) -> bool:
    """Count the failure against the budgets. This row never decides."""
    round = job.round
    cause = blame.cause.fault
    restored_step = None
    if quarantine.follows_restore(round, cause):
        restored_step = round.resumed_step
    quarantine.note_progress(job)
    sit_outs.note_round(job, blame)
    worked_s = job.budget.spend(round, job.settings, restored=restored_step)
    _log_victims_traceback(job, blame)
    job.retries.failed(cause.step, worked_s)
    learned_limits.discard_after_hang(job, cause)
    job.budget.rank_faults += blame.culprit_count
    round.faults.charged = blame.culprit_count
    bad_steps.note_assert(job, blame)
    bad_steps.advise_reruns_once(job, blame)
    return False


def _log_victims_traceback(job: JobState, blame: RootCause) -> None:
    """Log the traceback of a root cause that looks like a victim, because such a rank prints none itself."""
    cause = blame.cause.fault
    if not cause.peer_error or cause.kind is not FaultKind.EXCEPTION or job.round.is_unmodified_script:
        return
    if "Traceback" not in cause.detail or job.budget.has_recurred(cause):
        return
    # The console shows only the first line of an event. torch's native frames would displace those of the script.
    lines = [line for line in cause.detail.splitlines() if line.strip() and not line.startswith("frame #")]
    for line in lines[-TRACEBACK_LINES:]:
        job.log(TracebackEvent(line, level="warning", rank=blame.cause.rank, slot=cause.slot))


def _end_if_nothing_restores(job: JobState, blame: RootCause) -> bool:
    cause = blame.cause.fault
    if not cannot_restore(cause):
        return False
    why = f"{wording.root_cause(blame)}; not retried, and no checkpoint was changed:\n{cause.detail}"
    return job.end(ExitCode.FAILED if cause.error == REFUSAL else ExitCode.STATE_MISMATCH, why)


def _end_if_script_cannot_run(job: JobState, blame: RootCause) -> bool:
    cause = blame.cause.fault
    if uses_nvrx_client(cause):
        return job.end(ExitCode.USAGE, wording.NVRX_CLIENT)
    # Once the job has worked, the type of an error no longer shows that a retry is useless.
    if job.budget.sound or not is_deterministic_error(cause):
        return False
    code = cause.code if cause.kind is FaultKind.EXIT else ExitCode.FAILED
    record = job.round.assignments.get(blame.cause.rank)
    advice = "" if record is None else record.agent.import_advice
    return job.end(code, wording.hopeless(cause, blame.cause.rank, import_advice=advice), timeout=cause.timeout)


def _end_if_too_many_faults(job: JobState, blame: RootCause) -> bool:
    too_many = job.budget.too_many_faults(job.settings)
    if not too_many:
        return False
    why = f"{too_many}; last: {wording.root_cause(blame)}"
    return job.end(ExitCode.BUDGET_SPENT, why, timeout=blame.cause.fault.timeout)


def _rerun_rejected_result(job: JobState, blame: RootCause) -> bool:
    if not job.round.validation.unaccepted:
        return False
    rerun_elsewhere.choose_remedy(job, job.round, blame.cause.fault)
    return True


def _end_if_restarts_are_off(job: JobState, blame: RootCause) -> bool:
    cause = blame.cause.fault
    if job.settings.num_in_job_restarts != 0:
        return False
    job.root_cause = wording.root_cause(blame)
    why = f"{job.root_cause}; no restart is allowed (num_in_job_restarts=0)"
    return job.end(ExitCode.BUDGET_SPENT, why, retry=not is_bug(cause, repeated=False), timeout=cause.timeout)


def _wait_for_file_system(job: JobState, blame: RootCause) -> bool:
    if not file_systems.explains(job, blame):
        return False
    file_systems.end_if_repeated(job, blame)
    return True


def _escalate(job: JobState, blame: RootCause) -> bool:
    escalation.escalate(job, blame)
    return True


RESPONSES: tuple[tuple[Outcome, Callable[[JobState, RootCause], bool]], ...] = (
    # The user has quit pdb. A restart would only stop at the same breakpoint.
    (Outcome.END, lambda job, _: debuggers.end_if_quit(job)),
    # perdure itself has ended the round, to try the checkpoint's other tier.
    (Outcome.FREE_RESTART, lambda _, blame: blame.cause.fault.kind is FaultKind.RESUME_DIFFERS),
    # An optional part has failed, and is now switched off. Without perdure, there would have been no fault.
    (Outcome.FREE_RESTART, lambda job, blame: optional_parts.grant_free_restart(job, blame.cause.fault)),
    # The restore from a writer's memory has failed, and the files are still there.
    (Outcome.FREE_RESTART, lambda job, blame: carried_writes.excuses(job, blame.cause.fault)),
    # The trainer refuses its checkpoint in a world of another size.
    (Outcome.FREE_RESTART, lambda job, blame: resizing.return_to_saved_size(job, blame.cause.fault)),
    # A switch was away, and all nodes are back.
    (Outcome.FREE_RESTART, silent_nodes.excuses),
    # The edit that `perdure reload` has applied fails, so the job returns to its kept code.
    (Outcome.FREE_RESTART, lambda job, blame: editions.go_back_after_round(job, blame.cause.fault)),
    # perdure itself has ended the round, to leave a node that has lost its mount of `save`.
    (Outcome.FREE_RESTART, lambda _, blame: blame.cause.fault.error == UNWRITABLE_SAVE),
    # The round has only found that its set-up needs other values.
    (Outcome.FREE_RESTART, lambda job, blame: job.budget.excuses(blame.cause.fault)),
    # The target of `perdure rollback` does not load, so the job returns to where it was.
    (Outcome.FREE_RESTART, operator_rollback.undo_if_to_blame),
    (Outcome.RESTART, _charge),
    # The model has changed. Falling back would only quarantine every checkpoint.
    (Outcome.END, _end_if_nothing_restores),
    # Some nodes lack the mount with the code.
    (Outcome.REMEDY, failed_imports.leave_nodes_after_round),
    # A typo in a new script. Its user is waiting for the error.
    (Outcome.END, _end_if_script_cannot_run),
    # The finished training hangs in its teardown again, and a restart would only repeat that.
    (Outcome.END, teardown_hangs.end_if_repeated),
    # One batch makes a rank leave out a collective, so each retry costs a whole timeout.
    (Outcome.END, bad_steps.end_if_deadlocked_again),
    (Outcome.END, _end_if_too_many_faults),
    # A step's result was rejected twice, so a GPU may compute wrong results.
    (Outcome.RESTART, _rerun_rejected_result),
    (Outcome.END, _end_if_restarts_are_off),
    # A file server stalls on most nodes, so neither a node nor a checkpoint is to blame.
    (Outcome.RESTART, _wait_for_file_system),
    # The first loss of a node is no part of the earlier failures.
    (Outcome.RESTART, lambda job, blame: not job.budget.streak.is_continued_by(blame.cause.fault)),
    (Outcome.REMEDY, _escalate),
)


def respond(job: JobState, blame: RootCause) -> bool:
    """Decide what follows the round that has just been closed. Return whether the job ends."""
    outcome = next(outcome for outcome, applies in RESPONSES if applies(job, blame))
    assert outcome is not Outcome.END or job.phase in ENDING, "such a row ends the job itself"
    if outcome is Outcome.FREE_RESTART:
        # Mark all ranks as charged, so that `planning.py` does not charge this round's late reports either.
        job.round.faults.charged = job.round.size
    elif outcome is Outcome.RESTART and job.phase not in ENDING:
        giving_up.end_if_out_of_restarts(job, blame)
    return job.phase in ENDING
