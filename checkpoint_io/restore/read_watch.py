"""Notices when a rank begins to read the checkpoint that its round resumes from.

Only a failure after that moment is evidence against the checkpoint. The watch belongs to the process, because `load`
and `read_back` can read the checkpoint too, and are not given the round.
"""

from collections.abc import Callable

from ...protocol.checkpoints import Resume, SaveId


class ReadWatch:
    """Reports whether the current round's checkpoint is still unread."""

    def __init__(self) -> None:
        self._save: SaveId | None = None
        self._set_unread: Callable[[bool], None] = lambda _: None

    def begin(self, resume: Resume | None, set_unread: Callable[[bool], None]) -> None:
        """Begin a round that resumes from `resume`. `set_unread` is called now, and when the checkpoint is read."""
        self._save, self._set_unread = resume.save if resume is not None else None, set_unread
        set_unread(resume is not None)

    def note_read(self, save: SaveId) -> None:
        """Record that this process begins to read the checkpoint `save`."""
        if save == self._save:
            self._save = None
            self._set_unread(False)


RESUME_WATCH = ReadWatch()
