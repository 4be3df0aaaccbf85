"""Handles a script that refuses an output directory which is not empty, although its own training has filled it.

Such a check protects another training's results. It passes in the first round, and would fail in each later one.

1. The examples of transformers accept the directory if `get_last_checkpoint` finds a checkpoint there, which they pass
   to `train`. perdure's checkpoints are elsewhere, so that function returns a *placeholder*, and the adapter removes it
   from the call of `train`. Nothing is written to the directory, so a run without perdure sees no difference.
2. Only a caller that raises an error for a missing checkpoint gets the placeholder. Any other might try to open it.
3. A stricter check could only be passed by hiding the user's files. `refusal_in` recognizes its error, so that the job
   ends at once with the fix.

These rules apply only to a directory in which this run has begun to train (`note_training`).
"""

import ast
import inspect
import os
import traceback
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Any

from ...protocol.host.source import parsed, source_of_frame
from ...protocol.host.source_cache import SourceCache
from ..cpython.frames import module_of
from .record import RunRecord, current, intercept

PLACEHOLDER = "checkpoint-of-perdure"
_KEY = "output directory"
_SEARCH = "get_last_checkpoint"
_INSPECTIONS = ("listdir", "scandir", "iterdir", "exists", "isdir", "is_dir")


def install() -> None:
    intercept("transformers.trainer_utils", _SEARCH, _last_checkpoint, in_all_modules=True)


def note_training(directory: str) -> None:
    """Record that the training of this round begins, with this output directory."""
    record = current()
    if record is None:
        return
    record.has_trained = True
    path = os.path.abspath(directory)
    if record.rank == 0 and record.get(_KEY) != path:
        record.put(_KEY, path, replace=True)


def is_placeholder(checkpoint: object) -> bool:
    return isinstance(checkpoint, str | Path) and Path(checkpoint).name == PLACEHOLDER


def _is_own(record: RunRecord, directory: object) -> bool:
    if not isinstance(directory, str | Path):
        return False
    return os.path.abspath(directory) == record.get(_KEY) and os.path.isdir(directory)


# ---- the check that accepts a checkpoint --------------------------------------------------------------------------


def _last_checkpoint(record: RunRecord, original: Any, folder: Any) -> Any:
    found = original(folder)
    if found is not None or record.has_trained or not _is_own(record, folder):
        return found
    for frame, line in traceback.walk_stack(inspect.currentframe()):
        if module_of(frame).startswith("perdure."):
            continue
        with SourceCache("checkpoint-searches", _requires_checkpoint, bool) as cache:
            if cache.get(source_of_frame(frame), line):
                return os.path.join(folder, PLACEHOLDER)
        break
    return None


def _requires_checkpoint(tree: ast.AST, line: int) -> bool:
    """Return whether the code raises an error under the condition that the search at `line` has found nothing."""
    results: set[str] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and node.lineno == line and ast.unparse(node.func).endswith(_SEARCH):
            results.add(ast.unparse(node))
        elif isinstance(node, ast.Assign) and node.value.lineno == line:
            results.update(map(ast.unparse, node.targets))
    conditions = {form.format(result) for result in results for form in ("{} is None", "not {}")}
    later = (test for test, statement in _guarded_errors(tree) if statement.lineno >= line)
    return any(ast.unparse(part) in conditions for test in later for part in ast.walk(test))


# ---- stricter checks ----------------------------------------------------------------------------------------------


def refusal_in(error: BaseException) -> str:
    """Return why no restart can succeed, if the set-up has raised `error` because the output directory exists."""
    record = current()
    if record is None or record.has_trained:
        return ""
    if isinstance(error, FileExistsError) and _is_own(record, error.filename):
        fix = "create the directory with exist_ok=True"
    elif _is_check_of_directory(record, error):
        fix = "remove that check, or turn it off with the script's option for overwriting"
    else:
        return ""
    problem = f"the script refuses its output directory {record.get(_KEY)}, which this training has used before"
    return f"{problem}: {fix}, and start the job again"


def _is_check_of_directory(record: RunRecord, error: BaseException) -> bool:
    """Return whether `error` comes from a statement whose condition inspects the output directory."""
    *_, (frame, line) = traceback.walk_tb(error.__traceback__)
    # After a fault, most survivors fail in a collective. Parsing that large file would delay the restart.
    if module_of(frame).startswith(("torch.", "perdure.")):
        return False
    tests = [test for test, statement in _guarded_errors(_source_of(frame)) if statement.lineno == line]
    for node in (part for test in tests for part in ast.walk(test)):
        if not isinstance(node, ast.Call) or ast.unparse(node.func).rpartition(".")[2] not in _INSPECTIONS:
            continue
        subject = node.args[0] if node.args else getattr(node.func, "value", None)
        if _is_own(record, _value_of(subject, frame)):
            return True
    return False


def _value_of(node: ast.AST | None, frame: FrameType) -> object:
    """Return the value of a constant, a variable, an attribute or `Path(...)` of those, and otherwise None."""
    match node:
        case ast.Constant():
            return node.value
        case ast.Name():
            return frame.f_locals.get(node.id, frame.f_globals.get(node.id))
        case ast.Attribute():
            return getattr(_value_of(node.value, frame), node.attr, None)
        case ast.Call(func=ast.Name(id="Path") | ast.Attribute(attr="Path"), args=[argument]):
            return _value_of(argument, frame)
        case _:
            return None


# ---- the script's source ------------------------------------------------------------------------------------------


def _source_of(frame: FrameType) -> ast.AST:
    return parsed(source_of_frame(frame)) or ast.parse("")


def _guarded_errors(tree: ast.AST) -> Iterator[tuple[ast.expr, ast.stmt]]:
    """Yield each `assert`, and each `raise` directly below an `if`, after the condition under which it fails."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Assert):
            yield ast.UnaryOp(ast.Not(), node.test), node
        elif isinstance(node, ast.If):
            yield from ((node.test, statement) for statement in node.body if isinstance(statement, ast.Raise))
