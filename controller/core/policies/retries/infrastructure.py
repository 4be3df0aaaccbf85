"""Recognises the failures that point away from the program, and waits for the end of a possible outage.

A training that has finished steps has shown that its program can run on this kind of cluster. So such a failure gets
the benefit of the doubt: more time, other nodes and a requeue, and no checkpoint is blamed. `escalation.py` has the
table of the remedies. The evidence is partly an error's wording, so a mistake here may cost time, but never work.

| Component | Evidence |
|---|---|
| NETWORK | The ranks span several nodes, and all are victims or wait in one collective, or a link has gone down |
| GPU_SETUP | NCCL or the driver cannot set up a GPU or a connection, as without a fabric manager or IMEX |
| FILE_SERVER | A file operation has failed with an error such as EIO or ESTALE, or a page fault with SIGBUS |
| HOST_MEMORY | The kernel has killed a process for lack of memory, and always on the same one of several nodes |

An outage is waited for with restarts, because only a round shows whether it is over. Most outages are brief, so no
pause is longer than the failures have lasted. Only the last restart waits for the end of OUTAGE_WINDOW_S.
"""

from .....protocol.faults import LINK_FLAP, Fault
from .....protocol.host.text import counted, lasting
from .....protocol.log_events.blame import OutageEvent
from ...saves.choose import fallbacks
from ...saves.resume import reached
from ...saves.trust import quarantine
from ...state import script_errors
from ...state.blame import RootCause, Strength
from ...state.budget import SAME_FAILURE_LIMIT
from ...state.infrastructure import Component
from ...state.job_state import JobState
from ..nodes import bad_ports, sit_outs, suspect_nodes

OUTAGE_WINDOW_S = 900.0
"""How long a possible outage is waited for. A switch reboots in minutes, and a file server fails over in that time."""

BRIEF_S = 30.0
"""Failures that have lasted less than this may be a file server's hiccup, and not yet an outage."""

SPREAD_LIMIT = 10
"""The most restarts that are planned for the rest of that time, if `num_in_job_restarts` allows more."""


# ---- the evidence ---------------------------------------------------------------------------------------------


def failed_component(job: JobState, blame: RootCause) -> Component | None:
    """Return the component that the round's failure points to. None if the program may be the cause."""
    cause = blame.cause.fault
    if not reached.has_worked(job):
        return None
    if _is_of_network(job, blame):
        return Component.NETWORK
    if cause.peer_error:
        return None
    if script_errors.is_gpu_setup_error(cause):
        return Component.GPU_SETUP
    if _is_of_file_server(job, cause):
        return Component.FILE_SERVER
    if _is_of_one_nodes_memory(job, blame):
        return Component.HOST_MEMORY
    return None


def _is_of_network(job: JobState, blame: RootCause) -> bool:
    round = job.round
    cause = blame.cause
    # A GPU that has lost its peer's memory is a victim within its own node.
    if len(round.ranks_on) == 1 or cause.fault.has_failed_device:
        return False
    if cause.fault.error == LINK_FLAP:
        return True
    if len(round.to_return) < round.size:
        return False  # a rank has left before its peers, as with uneven data
    if round.hang.is_common_wait:
        return True
    if round.hang.diagnosis:
        return False  # the round has ended with a hang, which has another explanation
    return cause.strength in (Strength.VICTIM, Strength.WAITING)


def _is_of_file_server(job: JobState, cause: Fault) -> bool:
    if quarantine.is_unreadable(job, cause) and (cause.is_permanent or quarantine.is_damaged(job)):
        return False
    if cause.can_read_other_checkpoint is not None:
        return not cause.can_read_other_checkpoint
    return script_errors.is_file_server_error(cause)


def _is_of_one_nodes_memory(job: JobState, blame: RootCause) -> bool:
    """A program that needs too much memory is killed on several nodes, at once or in turns."""
    if suspect_nodes.has_one_node(job) or not script_errors.is_oom_kill(blame.cause.fault):
        return False
    streak = job.budget.infrastructure
    killed = [report for report in (blame.cause, *blame.companions) if script_errors.is_oom_kill(report.fault)]
    nodes = {job.round.assignments[report.rank].node for report in killed}
    evidence = streak.evidence[Component.HOST_MEMORY]
    if streak.sitting_out is None:
        nodes.update(evidence.suspects)
    return sum(not job.was_in_doubt(node) for node in nodes - evidence.stand_ins) <= 1


def note_failure(job: JobState, blame: RootCause, component: Component) -> None:
    """Add the round that has just failed to the streak."""
    streak = job.budget.infrastructure
    if streak.first_round is None:
        streak.first_round = job.round.index
        streak.began_s = job.age_s
    streak.component = component
    streak.count += 1
    streak.cycle_s = job.age_s - streak.restarts_at_s
    streak.restarts_at_s = job.age_s
    sit_outs.note_reports(job, blame)


def lasted_s(job: JobState) -> float:
    """Return the time since the first failure of the streak."""
    return job.age_s - job.budget.infrastructure.began_s


# ---- waiting --------------------------------------------------------------------------------------------------


def should_wait(job: JobState, blame: RootCause) -> bool:
    """Whether time is a better remedy than a requeue, because the failure may be an outage."""
    streak = job.budget.infrastructure
    if streak.component is Component.HOST_MEMORY or lasted_s(job) >= OUTAGE_WINDOW_S:
        return False
    if job.is_retry:
        return True  # a requeue has not helped, and only a few are allowed
    if bad_ports.failed_nodes(job):
        return False
    if not sit_outs.are_suspects_settled(job):
        return True
    if streak.component is Component.FILE_SERVER and streak.latest.has_followed_ranks:
        return True  # unlike a path, a file server has no other end to leave
    return sit_outs.is_seen_only_by_rank_0(job, blame)


def may_be_outage_of_files(job: JobState, blame: RootCause) -> bool:
    """Whether only rank 0 has a file's error, and neither the whole wait nor a requeue has been tried for it."""
    is_untried = not job.is_retry and lasted_s(job) < OUTAGE_WINDOW_S
    return is_untried and sit_outs.is_seen_only_by_rank_0(job, blame)


def delay_restart(job: JobState) -> None:
    """Give the upcoming restart its share of the time that is left."""
    streak = job.budget.infrastructure
    left_s = OUTAGE_WINDOW_S - lasted_s(job)
    restarts = int(min(job.budget.restarts_left(job.settings), SPREAD_LIMIT))
    while restarts > 1 and (restarts - 1) * streak.cycle_s > left_s:
        restarts -= 1
    delay_s = (left_s - (restarts - 1) * streak.cycle_s) / restarts
    is_first_pause = streak.count <= SAME_FAILURE_LIMIT
    if restarts > 1:
        delay_s = min(delay_s, max(lasted_s(job), BRIEF_S / (restarts - 1)))
    elif is_first_pause and lasted_s(job) < BRIEF_S and job.may_requeue and not job.is_retry:
        # With `--max-restarts 3`, the first pause is the last. If the outage lasts, the next attempt waits for it.
        delay_s = left_s = BRIEF_S
    streak.restarts_at_s = job.age_s + delay_s
    evidence = f"{counted(streak.count, 'failure')} in a row point to {streak.component.value}, which may be an outage"
    plan = f"restarting in {lasting(delay_s)}, and trying for up to {lasting(left_s)}"
    job.log(OutageEvent(f"{evidence}: {plan}", level="warning", delay_s=round(delay_s, 1), left_s=round(left_s, 1)))


def may_try_older_checkpoint(job: JobState, cause: Fault) -> bool:
    """Whether the checkpoint is still unreadable after the wait, and the rank could not test another one."""
    streak = job.budget.infrastructure
    if streak.has_tried_older_checkpoint or cause.can_read_other_checkpoint is not None:
        return False
    save = job.round.resumed_save
    return save is not None and quarantine.is_unreadable(job, cause) and bool(fallbacks(job, save))
