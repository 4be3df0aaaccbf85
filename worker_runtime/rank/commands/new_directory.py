"""Checks and prepares the directory to which `perdure set save=...` moves a running job. All functions block."""

from ....checkpoint_io.directory.claim import CLAIM
from ....checkpoint_io.directory.training_file import IN_HOME, MOVED, real_path
from ....checkpoint_io.format.names import TRACKER, committed_steps
from ....checkpoint_io.format.side_files import move_training, names_in
from ....checkpoint_io.storage.location import Location, location_of
from ....protocol.control.rank_orders import StepQuestion
from ....protocol.host.text import USER_TEXT_LIMIT, clean, shortened
from .restart_checks import unwritable


def check_directory(question: StepQuestion, former: str | None, *, is_first_rank: bool) -> tuple[str, str]:
    """Return why this rank cannot save to the question's directory, and on the first rank its real path.

    The first rank also copies the training's side files from the directory `former`.
    """
    try:
        new = location_of(question.directory)
        why = ""
        if is_first_rank and not question.is_own:
            why = _nesting(new, former) or _occupant(new)
        if not why:
            why = unwritable(question.directory, question.needed_bytes)
        if why or not is_first_rank or former is None:
            return shortened(clean(why), USER_TEXT_LIMIT), ""
        move_training(location_of(former), new)
        return "", real_path(new)
    except (OSError, ValueError) as error:
        return shortened(clean(str(error)), USER_TEXT_LIMIT), ""


def _nesting(directory: Location, former: str | None) -> str:
    """Refuse a directory inside the former one, which the user may delete after the move."""
    if former is not None and real_path(directory).startswith(real_path(location_of(former)).rstrip("/") + "/"):
        return f"{directory} is inside {former}, and would be deleted with it: choose a directory beside it"
    return ""


def _occupant(directory: Location) -> str:
    names = names_in(directory)
    if committed_steps(names) or any(name in (TRACKER, IN_HOME, MOVED) or name.startswith(CLAIM) for name in names):
        return f"{directory} holds checkpoints or belongs to a training: choose an empty or new directory"
    return ""
