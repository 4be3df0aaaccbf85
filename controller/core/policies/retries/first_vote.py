"""Recognises ranks that may update in turn, as in split learning, and so can never complete a vote through the store.

One rank waits in the vote, and another waits for that rank's update through a file or a socket. If the script limits
its own wait, the round ends with an exception or an exit, and not with a hang.

Rules:
1. Until the training has completed a vote, a round that fails after a long wait in one counts as a hang in that vote,
   whatever its fault (`optional_parts.py`). The training's record keeps a complete vote for later jobs.
2. An attempt gets FREE_RESTARTS after such rounds. They use no budget, so even `num_in_job_restarts = 0` allows them.

A time limit in the vote would need no restart, but a rank that is only late would then move checkpoints.
"""

from .....protocol.log_events.faults import FirstVoteEvent
from .....protocol.reports.first_vote import LONG_WAIT_S, FirstVote
from ...state import wording
from ...state.job_state import JobState
from ...state.script_errors import cannot_restore

FREE_RESTARTS = 2
"""The second failure at the same step switches the vote off."""


def on_report(job: JobState, vote: FirstVote) -> None:
    if _has_voted(job):
        return
    if not vote.missing:
        _note_complete_vote(job)
    elif vote.round == job.round.index and waited_step(job) is None:
        job.parts.long_wait = vote
        text = (
            f"perdure's vote before the update of step {vote.step} has waited {LONG_WAIT_S:g} s for "
            f"{wording.ranks(vote.missing)}. A slow rank needs no action. If a rank waits for another one's update "
            "through a file or a socket, pass --rescue off, or the job fails twice before it continues without the vote"
        )
        job.log(FirstVoteEvent(text, level="warning", step=vote.step))


def _has_voted(job: JobState) -> bool:
    record = job.training.record
    return job.parts.has_voted or (record is not None and record.has_voted)


def _note_complete_vote(job: JobState) -> None:
    job.parts.has_voted = True
    job.parts.long_wait = None
    if job.training.record is not None:
        job.training.revise(job.training.record, has_voted=True)
        job.touch_all()


def waited_step(job: JobState) -> int | None:
    """Return the step of the round's first long wait, unless the training has completed a vote."""
    wait = job.parts.long_wait
    if wait is None or wait.round != job.round.index:
        return None
    return wait.step


def grant_free_restart(job: JobState) -> bool:
    """Return whether the restart after the closed round is free, because the vote may have made that round fail."""
    step = waited_step(job)
    if step is None or job.parts.vote_restarts >= FREE_RESTARTS:
        return False
    if cannot_restore(job.round.faults.attribute().cause.fault):
        return False
    job.parts.vote_restarts += 1
    job.preventive.free_rounds += 1
    text = f"perdure's vote in step {step} may have caused this failure, so restart {job.parts.vote_restarts}"
    text += f" of {FREE_RESTARTS} uses no budget"
    job.log(FirstVoteEvent(text, level="warning", step=step, is_free_restart=True))
    return True
