"""The parts of a rank's start that a held fork does ahead, because they depend only on the preloaded modules."""

import sys
from collections.abc import Generator
from contextlib import contextmanager

from ...collectives.hooks import COMPILER_RULES, exclude_from_compile
from ...resume_check.source_files import SOURCE_FILES


@contextmanager
def starting_ahead() -> Generator[None]:
    """Do that work, before the block in which the process waits for its slot."""
    if COMPILER_RULES in sys.modules:
        exclude_from_compile(sys.modules[COMPILER_RULES])
    SOURCE_FILES.scan()
    yield
    SOURCE_FILES.note_fork()  # the script has yet to be read, so an edit during the wait has replaced nothing
