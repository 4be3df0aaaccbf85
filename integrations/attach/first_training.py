"""Decides whether a call of a trainer gets the job's checkpoints, in a script that may train several times.

perdure saves only a script's first training. Once that has ended, a restarted script may skip it, so its first call of
`train` can be a later fold or phase, which must not receive the first one's weights. perdure does not try to recognize
folds. It restores a training that has ended only if the script repeats a call that can run only once.

| the first training | the round's first call |
|---|---|
| has not ended | is restored |
| was followed by another one, or is in a loop that has not ended | runs as without perdure |
| is in no loop, and the call has its output directory and its place in the code | is restored |
| any other case | is refused |

The place does not count once the script has run to its end, because it has then shown that it has only one training.
"""

import ast
import inspect
import json
import os
import traceback
from contextlib import suppress
from types import FrameType
from typing import NamedTuple

from ...protocol.formats import require_format
from ...protocol.frameworks import FIRST_TRAINING
from ...protocol.host.source import source_of_frame
from ...protocol.host.source_cache import SourceCache
from ...worker_runtime import Round
from ...worker_runtime.rank.process_hooks import current_round
from ...worker_runtime.training.small_files import read_file, remove_file, write_file

FORMAT = 1
_LOOPS = (ast.For, ast.AsyncFor, ast.While, ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)


class Call(NamedTuple):
    """One call of a trainer.

    lines: the line numbers of the calls that lead from the script to it.
    loops: the number of those calls that are in a loop.
    """

    directory: str
    lines: list[int]
    loops: int = 0


LOOP_CALL = Call("", [])
"""Stands for a loop over `perdure.steps` or `perdure.epochs`."""


def call_with(directory: object) -> Call:
    """Describe the running call, whose trainer has this output directory."""
    lines: list[int] = []
    loops = 0
    for frame, line in traceback.walk_stack(inspect.currentframe()):
        module = str(frame.f_globals.get("__name__"))
        if not module.startswith(("perdure.", "fire.")):  # Fire loops over its arguments
            lines.append(line)
            loops += _is_in_loop(frame, line)
        if module == "__main__" and frame.f_code.co_name == "<module>":
            break
    return Call(os.path.abspath(str(directory)), lines, loops)


def _is_in_loop(frame: FrameType, line: int) -> bool:
    positions = inspect.getframeinfo(frame, 0).positions
    column = (positions and positions.col_offset) or 0
    with SourceCache("loops", _has_loop_at, bool) as cache:
        has_loop = cache.get(source_of_frame(frame), line, column)
    return has_loop is None or has_loop


def _has_loop_at(tree: ast.Module, line: int, column: int) -> bool:
    loops = [node for node in ast.walk(tree) if isinstance(node, _LOOPS)]
    spans = (((loop.lineno, loop.col_offset), (loop.end_lineno or 0, loop.end_col_offset or 0)) for loop in loops)
    return any(start <= (line, column) < end for start, end in spans)


class FirstTraining:
    """One process's view of the file that exists from the end of the first training. Only rank 0 changes it."""

    def __init__(self) -> None:
        self._path = ""
        self._writes = False
        self._copies = False
        """Whether this process keeps its node's copy in the run directory."""
        self._calls: list[Call] = []
        """The first training if it has ended, and the second if it has begun."""
        self._has_script_ended = False

    def is_same(self, round: Round, call: Call) -> bool:
        """Return whether a round's first `call` is the training that perdure saves, or must run as without perdure.

        Raises:
            ValueError: If `call` may be another training, and may also rely on perdure to continue the first.
        """
        self._read(round)
        if not self._calls:
            return True
        first = self._calls[0]
        if len(self._calls) > 1 or (first.loops and not self._has_script_ended):
            self.note(1, call)
            return False
        if doubt := self._doubt(first, call):
            raise ValueError(
                f"the job's checkpoints belong to the finished training in {first.directory}, but the script now "
                f"trains {doubt}: use another save directory, or delete {self._path} if both are one training"
            )
        if self._has_script_ended:  # this job may train further
            self.forget()
        return True

    def _doubt(self, first: Call, call: Call) -> str:
        """Return why `call` may be another training than the finished `first`, or an empty string."""
        if call.directory != first.directory:
            return f"in {call.directory}"
        if first.loops or call.loops:
            return "in a loop, whose iterations may be different trainings"
        if call.lines != first.lines and not self._has_script_ended:
            return "from another line of its code"
        return ""

    def note(self, number: int, call: Call) -> None:
        """Record that the first training (0) has ended, or that the second (1) begins."""
        if len(self._calls) == number:
            self._calls.append(call)
            self._write()

    def note_second_loop(self) -> None:
        """Record that a second loop begins. Every rank writes, because the first one to refuse it ends the job."""
        self._calls = [LOOP_CALL, LOOP_CALL]
        self._writes = True
        self._write()

    def forget(self) -> None:
        """Remove the record of the first training."""
        self._calls = []
        self._has_script_ended = False
        if self._writes:
            remove_file(self._path)
        self._write_copy()

    def end_script(self) -> None:
        if len(self._calls) == 1:
            self._has_script_ended = True
            self._write()

    def _read(self, round: Round) -> None:
        path = _path_of(round)
        try:
            content = read_file(path)
        except OSError:
            content = read_file(_copy_path())  # a restart must work during an outage of the storage
            if content is None or round.index == 0:
                raise
        stored = json.loads(content or "{}")
        require_format(path, stored.get("format", FORMAT), FORMAT)
        self._calls = [Call(*fields) for fields in stored.get("calls", ())]  # `loops` was a list at first
        self._has_script_ended = stored.get("script_ended", False)
        self._path = path
        self._writes = round.rank == 0
        self._copies = round.local_rank == 0 and path != _copy_path()
        self._write_copy()

    def _write(self) -> None:
        if (round := current_round()) is not None:
            self._path = _path_of(round)  # an operator may have changed `save`
        if self._writes:
            self._write_to(self._path)
        self._write_copy()

    def _write_copy(self) -> None:
        if self._copies:
            self._write_to(_copy_path())

    def _write_to(self, path: str) -> None:
        stored = {"format": FORMAT, "calls": self._calls, "script_ended": self._has_script_ended}
        with suppress(OSError):  # the job's own saves report that the storage fails
            write_file(path, json.dumps(stored).encode())


def _path_of(round: Round) -> str:
    if round.settings.save is None:
        return _copy_path()
    return f"{round.settings.save}/{FIRST_TRAINING}"


def _copy_path() -> str:
    return f"{os.environ.get('PERDURE_RUN_DIR', '.')}/{FIRST_TRAINING}"
