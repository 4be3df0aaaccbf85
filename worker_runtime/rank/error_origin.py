"""Recognises a loader's exception, a failed write and a lack of memory, for which torch has no reliable types."""

import re
import traceback
from collections.abc import Sequence
from typing import NamedTuple

from ...protocol.error_texts import SIGNS, Sign
from ...protocol.faults import ErrorOrigin
from ...protocol.user_code import is_editable_frame

_LOADER_FILE = re.compile("/torch/utils/data/|/torchdata/|/worker_runtime/training/data/")

_NOTED = "perdure_origin"
"""The attribute of an exception whose origin an adapter knows."""

_MEMORY_TYPES = frozenset({"MemoryError", "OutOfMemoryError"})

_WRITE_TEXT = re.compile(
    "No space left on device|quota exceeded|File too large|Read-only file system"
    # torch's zip writer often loses the error number, and so does NumPy.
    r"|PytorchStreamWriter failed|unexpected pos \d+ vs \d+|iostream error|\d requested and \d+ written"
    r"|Parent directory .* does not exist|File .* cannot be opened|open file failed with strerror"
    r"|Error while serializing: (I/O error|IoError)",
    re.IGNORECASE,
)
"""`torch.save` raises RuntimeError, and safetensors has one type for all its errors."""

_FORWARDED = re.compile(r"Caught (?P<name>\w+) in .*\nOriginal Traceback")
"""The start of the message with which `torch._utils.ExceptionWrapper` raises a worker's exception again."""
_TRACEBACK = "Traceback (most recent call last):\n"
_FRAME = re.compile(r'^  File "(.+)", line (\d+)(?:, in (\S+))?', re.MULTILINE)


class WorkerError(NamedTuple):
    """The original exception of a loader's worker.

    place: `file:line` of the worker's innermost frame in user code, if it has one.
    """

    name: str
    message: str
    place: str | None


def worker_error_in(message: str) -> WorkerError | None:
    """Return the worker's exception that `message` quotes, if any. torch passes it on only as text."""
    forwarded = _FORWARDED.match(message)
    if forwarded is None:
        return None
    name = forwarded["name"]
    last_traceback = message.rpartition(_TRACEBACK)[2]
    last_line = re.search(rf"^(\S+\.)?{name}(: |$)", last_traceback, re.MULTILINE)
    if last_line is None:
        return None
    place = None
    for file, line, function in _FRAME.findall(last_traceback[: last_line.start()]):
        if is_editable_frame(file, function):
            place = f"{file}:{line}"
    return WorkerError(name, last_traceback[last_line.end() :].rstrip(), place)


def note_end_of_data(error: BaseException, *, is_stream: bool = False) -> None:
    """Give `error` the origin `END_OF_DATA` or `END_OF_STREAM`."""
    vars(error)[_NOTED] = ErrorOrigin.END_OF_STREAM if is_stream else ErrorOrigin.END_OF_DATA


def note_data_setup_error(error: BaseException) -> None:
    """Give `error` the origin `DATA_SETUP`, unless it shows another one."""
    vars(error)[_NOTED] = ErrorOrigin.DATA_SETUP


def origin_of(errors: Sequence[BaseException], message: str) -> ErrorOrigin | None:
    """Return the origin of a failure, if it is known. errors: the exception and its causes."""
    noted = [vars(error).get(_NOTED) for error in errors]
    for end in (ErrorOrigin.END_OF_DATA, ErrorOrigin.END_OF_STREAM):
        if end in noted:
            return end
    if _WRITE_TEXT.search(message):
        return ErrorOrigin.WRITE
    for error in errors:
        files = (frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__))
        if any(map(_LOADER_FILE.search, files)):
            return ErrorOrigin.LOADER
        if any(base.__name__ in _MEMORY_TYPES for base in type(error).__mro__):
            return ErrorOrigin.MEMORY
    if SIGNS[Sign.MEMORY].search(message):
        return ErrorOrigin.MEMORY
    if ErrorOrigin.DATA_SETUP in noted:
        return ErrorOrigin.DATA_SETUP
    return None
