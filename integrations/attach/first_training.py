"""Recognizes the training that the job's checkpoints belong to, in a script that may train several times.

perdure saves only a script's first training. But a script may skip its finished stages or folds, so the first call of
`train` after a restart can be a later training, which must not receive the first one's weights. The file exists from
the end of the first training, and is removed if the script finishes without another one.
"""

import inspect
import json
import os
import re
import traceback
from contextlib import nullcontext, suppress
from typing import NamedTuple

from ... import Round
from ..pytorch.small_files import read_file, remove_file, write_file

FORMAT = 1
NAME = "first-training.json"
_STAMP = re.compile(r"\d[\d_:.T-]{7,}|[0-9a-f]{8,}")
"""A time or a random name, which a script may put into its output directory anew in each round."""


class Call(NamedTuple):
    """One call of a trainer. lines: the line numbers of the calls that lead from the script to it."""

    directory: str
    lines: list[int]


def call_with(directory: object) -> Call:
    """Describe the running call, whose trainer has this output directory."""
    lines: list[int] = []
    for frame, line in traceback.walk_stack(inspect.currentframe()):
        module = str(frame.f_globals.get("__name__"))
        lines += [] if module.startswith("perdure.") else [line]
        if module == "__main__" and frame.f_code.co_name == "<module>":
            break
    return Call(_STAMP.sub("*", os.path.abspath(str(directory))), lines)


class FirstTraining:
    """One process's view of the file. Only rank 0 changes it."""

    def __init__(self) -> None:
        self._path, self._writes = "", False
        self._calls: list[Call] = []
        """The first training if it has ended, and the second if it has begun."""

    def is_same(self, round: Round, call: Call) -> bool:
        """Return whether a round's first `call` is certainly the training that perdure saves.

        Raises:
            ValueError: If nothing shows whether the script has other trainings.
        """
        path = f"{round.settings.save or os.environ.get('PERDURE_RUN_DIR', '.')}/{NAME}"
        with suppress(OSError) if self._path else nullcontext():  # a restart must work during an outage of the storage
            stored = json.loads(read_file(path) or "{}")
            if stored.get("format", FORMAT) != FORMAT:
                raise ValueError(f"{path} has format {stored['format']}, not {FORMAT}: upgrade perdure")
            self._calls = [Call(*each) for each in stored.get("calls", ())]
        self._path, self._writes = path, round.rank == 0
        if len(self._calls) == 1 and call.directory != self._calls[0].directory:
            raise ValueError(
                f"the job's checkpoints belong to the finished training in {self._calls[0].directory}, but the script "
                f"now trains in {call.directory}: use another save directory, or delete {path} if both are one "
                "training"
            )
        return len(self._calls) < 2 or self._calls[0] == call != self._calls[1]

    def note(self, number: int, call: Call) -> None:
        """Record that the first training (0) has ended, or that the second (1) begins."""
        if len(self._calls) != number:
            return
        self._calls.append(call)
        if self._writes:
            with suppress(OSError):  # the job's own saves report that the storage fails
                write_file(self._path, json.dumps({"format": FORMAT, "calls": self._calls}).encode())

    def end_script(self) -> None:
        if len(self._calls) == 1 and self._writes:
            remove_file(self._path)
