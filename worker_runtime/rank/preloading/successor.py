"""The part of a rank's start that a held fork does ahead, because it depends only on the preloaded modules."""

import sys

from ...collectives.hooks import COMPILER_RULES, exclude_from_compile


def start_ahead() -> None:
    if COMPILER_RULES in sys.modules:
        exclude_from_compile(sys.modules[COMPILER_RULES])
