"""Lists the latest commits for `notify_on=checkpoint`. The exporter makes the calls; see `checkpoint_calls.py`."""

from .....protocol.checkpoints import NOTICES_LIMIT, CommitNotice, SaveId
from ...state.job_state import JobState


def note_commit(job: JobState, save: SaveId, path: str) -> None:
    """Note a new durable checkpoint. path: empty if the script has not reported one."""
    if not job.settings.notifies_of_checkpoints:
        return
    notices = job.saves.notices
    if notices and notices[-1].save == save:
        return  # a framework has added the whole state to a checkpoint of the weights
    number = notices[-1].number + 1 if notices else 1
    notices.append(CommitNotice(number, save, path))
    del notices[:-NOTICES_LIMIT]
