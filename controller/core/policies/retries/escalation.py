"""Decides what to try when failures repeat without progress. This is the last row of `phases/responses.py`.

The first two retries only restart. From the third failure on, the evidence selects the remedies. They are tried in the
order of their row, and the job ends (`giving_up.py`) when none is left.

| Evidence | Remedies | Requeue |
|---|---|---|
| *The infrastructure*, in a training that has finished steps (`infrastructure.py`): | | |
| One node has an error of its own | New processes; a hot spare (`suspect_nodes.py`) | Without the node |
| A few nodes report it | New processes; each sits out one round (`sit_outs.py`) | Without at most two |
| All report it, or all only wait | New processes; restarts over 15 minutes; `pair_test.py` | Yes |
| *Perhaps the program*, for all other failures: | | |
| An error in the code, or the end of the data (`code_errors.py`) | One retry, in new processes | No |
| A proven deadlock (`bad_steps.py`) | One retry; without Megatron, a hot spare | No |
| A checkpoint cannot be read | New processes; another checkpoint (`saves/trust/quarantine.py`) | No |
| One node or slot always fails | New processes; a hot spare; then as in the next row | If the node may be the cause |
| The failure follows a restore | New processes; the checkpoint's other tier; one older checkpoint | No |
| Anything else | New processes | No |

*New processes* apply only to restarts in process, which may leave something behind. One process that fails alone is
replaced earlier, and alone (`process_replacement.py`). They are tried again if the loss of a node or a planned restart
has cut their round short.

An exception or an exit may come from the brief outage of a service, and short rounds can fail many times within a
second. So a remedy that blames something also waits until the failure has lasted some time. No remedy resets
`num_in_job_restarts`. Instead the retries are cut short when the remaining restarts are needed for the remedies.
"""

from collections.abc import Callable
from typing import NamedTuple

from .....protocol.faults import ErrorOrigin, Fault, FaultKind
from .....protocol.host.text import counted
from .....protocol.log_events.faults import RestartModeEvent
from ...saves.resume import reached
from ...saves.trust import quarantine
from ...state.blame import RootCause
from ...state.budget import SAME_FAILURE_LIMIT
from ...state.job_state import JobState
from ..nodes import pair_test, sit_outs, suspect_nodes
from ..processes.process_replacement import may_replace_processes
from . import giving_up, infrastructure
from .code_errors import is_code_error

RETRY_S = 5.0
"""How long a possible outage is retried before the processes are replaced."""

OUTAGE_S = 15.0
"""How long a possible outage is retried before a slot, a checkpoint or the program is blamed."""

SETUP_OUTAGE_S = 45.0
"""How long a failure before the restore and the first step is retried. Scripts contact hubs and trackers there."""


class _Remedy(NamedTuple):
    """Something to try, and how long a possible outage must have lasted before that."""

    after_s: float
    apply: Callable[[JobState, RootCause], None]


class _Repetition(NamedTuple):
    """How often the round's failure has occurred in a row, for how long, and whether plain retries are used up."""

    times: int
    lasted_s: float
    is_persistent: bool


def escalate(job: JobState, blame: RootCause) -> bool:
    """Choose the remedy for the round that has just failed, or end the job. Return whether the job ends."""
    cause = blame.cause.fault
    quarantine.note_error(job, cause)
    suspect_nodes.note_failure(job, blame)
    component = infrastructure.failed_component(job, blame)
    if component is None:
        return _escalate_for_program(job, blame)
    infrastructure.note_failure(job, blame, component)
    return _escalate_for_infrastructure(job, blame)


def _apply_when_due(job: JobState, blame: RootCause, remedies: list[_Remedy], repetition: _Repetition) -> None:
    """Apply the first of `remedies`, unless a plain retry still comes first."""
    # Each remedy needs a restart of its own, so further retries would leave one untried.
    is_urgent = repetition.times > 1 and job.budget.restarts_left(job.settings) <= len(remedies)
    has_outlasted = _has_outlasted(job, blame.cause.fault, repetition, remedies[0].after_s)
    if is_urgent or (repetition.is_persistent and has_outlasted):
        remedies[0].apply(job, blame)


def _has_outlasted(job: JobState, cause: Fault, repetition: _Repetition, outage_s: float) -> bool:
    """Whether the failure does not look like an outage, or has lasted for longer than one of `outage_s`.

    A job without a checkpoint that always fails at its furthest step has nothing to lose, so it reports its error soon.
    """
    furthest = job.budget.furthest_step
    has_passed_before = cause.step < 0 <= furthest or cause.step + 1 < furthest  # another rank may be one step ahead
    has_worked = job.round.resumes_from is not None or job.completed > 0 or has_passed_before
    may_be_outage = has_worked and cause.kind in (FaultKind.EXCEPTION, FaultKind.EXIT)
    return not may_be_outage or repetition.lasted_s >= outage_s


def _is_past_brief_outages(job: JobState, cause: Fault, repetition: _Repetition) -> bool:
    """Whether the failure has lasted long enough for the job to end."""
    is_setup = cause.step < 0 and not quarantine.follows_restore(job.round, cause)
    return _has_outlasted(job, cause, repetition, SETUP_OUTAGE_S if is_setup else OUTAGE_S)


# ---- failures of the infrastructure ---------------------------------------------------------------------------


def _escalate_for_infrastructure(job: JobState, blame: RootCause) -> bool:
    cause = blame.cause.fault
    streak = job.budget.infrastructure
    if job.is_last_round:
        return False  # planning ends the job for `max_iterations`
    if job.budget.restarts_left(job.settings) > 0:
        repetition = _Repetition(streak.count, infrastructure.lasted_s(job), streak.count >= SAME_FAILURE_LIMIT)
        if remedies := _remedies_for_infrastructure(job, blame):
            pair_test.plan(job, would_end=False)  # it need not wait for the round in new processes
            _apply_when_due(job, blame, remedies, repetition)
            return False
        should_wait = repetition.is_persistent and infrastructure.should_wait(job, blame)
        if should_wait:
            infrastructure.delay_restart(job)
        would_end = not should_wait and _is_time_to_end(job, cause, repetition)
        is_test_planned = pair_test.plan(job, would_end=would_end)
        if is_test_planned or not would_end:
            return False
    if infrastructure.may_try_older_checkpoint(job, cause):
        streak.has_tried_older_checkpoint = True
        _skip_unreadable(job, blame)
        return False
    return giving_up.end_for_infrastructure(job, blame)


def _is_time_to_end(job: JobState, cause: Fault, repetition: _Repetition) -> bool:
    """Whether to leave the remaining restarts unused, although neither another node nor waiting is left to try."""
    if not repetition.is_persistent:
        return False  # an exclusion has restarted the count, and the wait is yet to come
    if job.budget.infrastructure.latest.rounds < SAME_FAILURE_LIMIT:
        return False  # the earlier failures were those of another component
    if not job.may_requeue and not _is_loop(job, cause):
        return False  # the end would be final, and failures that vary may yet pass
    return _is_past_brief_outages(job, cause, repetition)


def _remedies_for_infrastructure(job: JobState, blame: RootCause) -> list[_Remedy]:
    """Return the remedies that are left for the round's failure, in order. Waiting comes after all of them."""
    streak = job.budget.infrastructure
    assert streak.first_round is not None, "the streak includes this round"
    remedies: list[_Remedy] = []
    is_renewed = job.budget.recovery.tested_after >= streak.first_round  # also for an earlier error of this streak
    if job.budget.streak.count > 1 and _may_need_new_processes(job) and not is_renewed:
        remedies.append(_Remedy(RETRY_S, _renew_processes))
    if sit_outs.is_own_error_of_one_node(job, blame) and suspect_nodes.replaceable_slots(job, blame):
        return [*remedies, _Remedy(OUTAGE_S, suspect_nodes.replace_suspects)]
    return remedies + [_Remedy(0.0, sit_outs.begin)] * len(sit_outs.candidates(job))


# ---- failures that may be the program's -----------------------------------------------------------------------


def _escalate_for_program(job: JobState, blame: RootCause) -> bool:
    cause = blame.cause.fault
    if (step := quarantine.refuted_at(job, cause)) is not None:
        quarantine.lift(job, "the same failure occurred without it")
        return giving_up.end_after_older_checkpoint(job, blame, first_step=step)
    if is_code_error(job, blame) and not _may_progress_unseen(job):
        if job.budget.streak.count > 1 and not cause.reused:
            return giving_up.end_loop(job, blame)
        if may_replace_processes(job) and not _may_come_from_reuse(job, cause):
            return _retry_in_new_processes(job, blame)
    if _must_skip_checkpoint(job, cause):
        _skip_unreadable(job, blame)
    elif _has_varying_failures(job) and suspect_nodes.replaceable_slots(job, blame):
        suspect_nodes.replace_suspects(job, blame)
    elif remedies := _remedies_for_program(job, blame):
        _apply_when_due(job, blame, remedies, _repetition_of_program(job, cause))
    elif _is_hopeless(job, cause):
        return giving_up.end_loop(job, blame)
    return giving_up.end_if_out_of_restarts(job, blame)


def _may_come_from_reuse(job: JobState, cause: Fault) -> bool:
    """Whether an earlier round may have left something behind, which the usual remedies find out (`recovery.py`)."""
    streak = job.budget.streak
    return streak.all_reused and (streak.count == 1 or cause.step < 0)


def _must_skip_checkpoint(job: JobState, cause: Fault) -> bool:
    """Whether the round could not read its checkpoint, and a retry is useless or not allowed."""
    if not quarantine.is_unreadable(job, cause):
        return False
    return job.budget.restarts_left(job.settings) <= 0 or quarantine.is_damaged(job) or cause.is_permanent


def _has_varying_failures(job: JobState) -> bool:
    """Whether a symptom has recurred too often, although the failures differ in their details. Needs a restart."""
    count = job.budget.node_streak.count
    has_restart = job.budget.restarts_left(job.settings) > 0
    return has_restart and count >= SAME_FAILURE_LIMIT and count > job.budget.streak.count


def _repetition_of_program(job: JobState, cause: Fault) -> _Repetition:
    streak = job.budget.streak
    # A requeued job may have reported no step yet. Earlier attempts have, so its progress is not unknown.
    blames_node = reached.has_worked(job) and suspect_nodes.suspect_node(job) is not None
    has_suspect = streak.count >= SAME_FAILURE_LIMIT and (blames_node or quarantine.is_suspect(job, cause))
    return _Repetition(streak.count, streak.lasted_s, _is_loop(job, cause) or has_suspect)


def _is_loop(job: JobState, cause: Fault) -> bool:
    """Whether the same failure has recurred too often. A requeued job may have reported no step before it."""
    if job.budget.loops():
        return True
    return job.budget.streak.count >= SAME_FAILURE_LIMIT and quarantine.predates_restore(job, cause)


def _is_hopeless(job: JobState, cause: Fault) -> bool:
    """Whether a failure without further remedies has had enough retries."""
    if not _is_loop(job, cause) or _may_progress_unseen(job):
        return False
    if job.budget.restarts_left(job.settings) <= 0:
        return True
    return _is_past_brief_outages(job, cause, _repetition_of_program(job, cause))


def _may_progress_unseen(job: JobState) -> bool:
    """Whether an unmodified script gets all the restarts that the user has set, as under torchrun."""
    is_limit_set = "num_in_job_restarts" in job.sources and job.settings.num_in_job_restarts is not None
    return job.round.is_unmodified_script and job.budget.furthest_step < 0 and is_limit_set


def _remedies_for_program(job: JobState, blame: RootCause) -> list[_Remedy]:
    """Return the remedies that are left for a failure that has recurred, in order. Each needs a restart."""
    cause = blame.cause.fault
    if job.budget.streak.count < 2 or job.budget.restarts_left(job.settings) <= 0:
        return []
    remedies = [_Remedy(RETRY_S, _renew_processes)] if _may_need_new_processes(job) else []
    if quarantine.is_unreadable(job, cause):
        return [*remedies, _Remedy(OUTAGE_S, _skip_unreadable)]
    if suspect_nodes.replaceable_slots(job, blame):
        remedies.append(_Remedy(OUTAGE_S, suspect_nodes.replace_suspects))
    if quarantine.is_suspect(job, cause):
        remedies += [_Remedy(OUTAGE_S, _fall_back)] * quarantine.count_fallbacks(job)
    return remedies


def _may_need_new_processes(job: JobState) -> bool:
    """Whether the processes can be replaced, and new ones have not had this failure yet."""
    round = job.round
    streak = job.budget.streak
    if not may_replace_processes(job):
        return False
    # The first round's processes were new, so they have had this failure already.
    began_with_job = streak.first_round == job.budget.first_rounds[0]
    repeats_first_round = began_with_job and streak.same_step and round.resumes_from is None
    return not repeats_first_round and job.budget.recovery.tested_after < streak.first_round


# ---- the remedies ---------------------------------------------------------------------------------------------


def _renew_processes(job: JobState, _: RootCause) -> None:
    job.budget.recovery.renew_after(job.round.index)
    times = counted(job.budget.streak.count, "time")
    job.log(RestartModeEvent(f"the same failure {times} in a row: restarting all processes once", level="warning"))


def _retry_in_new_processes(job: JobState, blame: RootCause) -> bool:
    """Give an error in the code its one retry, if a restart is left. Return whether the job ends."""
    if giving_up.end_if_out_of_restarts(job, blame):
        return True
    job.budget.recovery.renew_after(job.round.index)
    cause = blame.cause.fault
    problem = "an error in the code"
    if cause.origin is ErrorOrigin.END_OF_DATA:
        problem = "the end of the data"
    text = f"{cause.error} points to {problem}: retrying once, in new processes"
    job.log(RestartModeEvent(text, level="warning"))
    return False


def _fall_back(job: JobState, blame: RootCause) -> None:
    if job.budget.streak.after_restore > 1:
        quarantine.fall_back(job, blame.cause.fault)
        job.budget.skip_backoff()  # an outage that ended during a backoff would seem to confirm the quarantine


def _skip_unreadable(job: JobState, blame: RootCause) -> None:
    quarantine.skip_unreadable(job, blame.cause.fault)
    job.budget.refund()
