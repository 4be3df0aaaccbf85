"""Converts exceptions and frames to a `Fault`, which holds only text and so keeps no frame or tensor alive."""

import os
import re
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from types import CodeType, FrameType

from msgspec.structs import replace

from ...protocol.error_texts import signs_in, without_hints
from ...protocol.errors import PerdureError, can_read_other_checkpoint, is_permanent
from ...protocol.faults import (
    DETAIL_LIMIT,
    NO_RESTORE,
    WAIT_TIMEOUT_TEXT,
    DeviceError,
    Fault,
    FaultKind,
    device_error_of,
)
from ...protocol.host.credentials import secret_variables
from ...protocol.host.notes import described
from ...protocol.host.text import USER_TEXT_LIMIT, clean, clip
from ...protocol.messages.agent_rank import ScriptSecrets
from ...protocol.messages.masking import masked
from ...protocol.names import Slot
from ...protocol.optional.parts import PARTS, OptionalPart
from ...protocol.user_code import OURS, is_editable_frame, is_generated, is_library
from ..collectives.occupied_gpu import finds_gpu_occupied
from ..collectives.sticky_errors import DeviceAnswer, ask_devices
from ..collectives.teardown import ProcessUnusable
from ..cpython.frames import callers
from ..shared.peer_errors import blames_a_peer, names_peer_gpu, with_nccl_reason
from .error_origin import origin_of, worker_error_in

CHAIN_LIMIT = 32
SEARCH_LIMIT = 4 * DETAIL_LIMIT
"""How many characters of an exception's text are searched. A search of many megabytes would be taken for a hang.

A report quotes much less of the start and the end, so it does not show half of a secret that this cut has split.
"""

_COLLECTIVE = "/torch/distributed/"
_WRAPPERS = re.compile("/protocol/patching/|/worker_runtime/collectives/")
"""These call the functions of torch in place of the user's code, so an error in C++ has its last frame there."""


def name_of_frame(frame: FrameType) -> str:
    """Return the `file:line` of `frame`."""
    return clean(f"{frame.f_code.co_filename}:{frame.f_lineno}")


def is_user_code(code: CodeType) -> bool:
    """Whether `code` belongs to neither perdure, the standard library, an installed package nor Megatron."""
    return not is_library(code.co_filename)


def _relevance(frame: FrameType) -> tuple[bool, bool, bool]:
    """Order frames by what they tell the user: the user's code, a finalizer, another library, and last perdure."""
    code = frame.f_code
    if is_generated(code.co_filename, code.co_name):
        return False, False, False
    return is_user_code(code), code.co_name == "__del__", not code.co_filename.startswith(OURS)


def user_place(frame: FrameType | None) -> str:
    """Return the `file:line` of the innermost of the most relevant frames among `frame` and its callers."""
    if frame is None:
        return ""
    return name_of_frame(max(callers(frame), key=_relevance))


def frame_in_collective(frame: FrameType | None) -> bool:
    """Whether `frame` or one of its callers is in `torch.distributed`."""
    return any(_COLLECTIVE in caller.f_code.co_filename for caller in callers(frame))


def chain(error: BaseException) -> Iterator[BaseException]:
    """Yield `error` and its causes and contexts, newest first."""
    seen: set[int] = set()
    current: BaseException | None = error
    while current is not None and id(current) not in seen and len(seen) < CHAIN_LIMIT:
        seen.add(id(current))
        yield current
        current = current.__cause__ or current.__context__


def _underlying_error(error: BaseException) -> BaseException:
    """Return the restore error or CUDA error that caused `error`, or else `error` itself. Libraries wrap both.

    Only `__cause__` counts. With `__context__`, the trainer may have handled the failed restore and continued.
    """
    error = _error_before_cleanup(error)
    cause: BaseException | None = error
    for _ in range(CHAIN_LIMIT):
        if cause is None:
            break
        if type(cause).__name__ in NO_RESTORE or _message(cause).startswith("CUDA error"):
            return cause
        cause = cause.__cause__
    return error


def _error_before_cleanup(error: BaseException) -> BaseException:
    """Return the error under way if `destroy_process_group` has raised `error`, as it does before there is a group."""
    functions = (frame.f_code.co_name for frame, _ in traceback.walk_tb(error.__traceback__))
    if isinstance(error.__context__, Exception) and "destroy_process_group" in functions:
        return error.__context__
    return error


def place_of_error(error: BaseException) -> str:
    """Like `user_place`, for the frames in the traceback. A checkout of Megatron counts, because it may be edited."""
    lines = dict(traceback.walk_tb(error.__traceback__))
    if not lines:
        return ""
    editable = (frame for frame in reversed(lines) if is_editable_frame(frame.f_code.co_filename, frame.f_code.co_name))
    frame = next(editable, None) or max(reversed(lines), key=_relevance)
    return clean(f"{frame.f_code.co_filename}:{lines[frame]}")


def has_only_own_frames(error: BaseException) -> bool:
    """Whether `error` has so far passed through no code of the user or of another library."""
    return all(frame.f_code.co_filename.startswith(OURS) for frame, _ in traceback.walk_tb(error.__traceback__))


def explains_itself(error: BaseException) -> bool:
    """Whether the controller's line about `error` suffices: it is a refusal, or another one-line error of perdure."""
    error = _underlying_error(error)
    return type(error).__name__ in NO_RESTORE or (isinstance(error, PerdureError) and "\n" not in str(error))


def is_device_failure(error: BaseException) -> bool:
    """Whether `error` shows that the rank's GPU has failed."""
    name = type(error).__name__
    text = _message(error)
    if device_error_of(name, text) is None:
        return False  # the training may go on, and the query would end its capture of a CUDA graph
    return _device_error(name, text, ask_devices()) is DeviceError.FAILED


def _device_error(name: str, text: str, answer: DeviceAnswer | None) -> DeviceError | None:
    """Return what an error shows about the GPU. The GPU's own answer outweighs the error's text."""
    by_text = device_error_of(name, text)
    if answer is None:
        return by_text
    if answer.sticky_error is not None:
        return DeviceError.FAILED
    # A working context does not show that its memory is intact.
    if by_text is DeviceError.FAILED and "uncorrectable" not in text:
        return DeviceError.POSSIBLE
    return by_text


def _with_sticky_error(message: str, answer: DeviceAnswer | None) -> str:
    """Add the GPU's sticky error to the first line of a message that does not quote it."""
    if answer is None or answer.sticky_error is None or answer.sticky_error.partition(": ")[2] in message:
        return message
    first_line, newline, rest = message.partition("\n")
    return f"{first_line} ({answer.sticky_error}){newline}{rest}"


def is_peer_error(error: BaseException) -> bool:
    """Whether `error` is typical of losing another rank."""
    return blames_a_peer([base.__name__ for base in type(error).__mro__], _message(error))


def points_to_machine(error: BaseException) -> bool:
    """Whether the type or the text of `error` names a file, a lack of memory, a GPU, a network or another rank."""
    if isinstance(error, OSError | MemoryError) or is_peer_error(error):
        return True
    text = _message(error)
    return bool(signs_in(text)) or device_error_of(type(error).__name__, text) is not None


def _message(error: BaseException) -> str:
    try:
        return clean(without_hints(clip(str(error), SEARCH_LIMIT)))
    except Exception as broken:
        return f"(cannot format the message: {type(broken).__name__})"


def user_traceback(error: BaseException) -> str:
    """Return the traceback for the console, which has perdure's frames only if `error` arose there."""
    *_, (innermost, _) = traceback.walk_tb(error.__traceback__)
    file = innermost.f_code.co_filename
    if file.startswith(OURS) and not _WRAPPERS.search(file):
        return clip(_format_traceback(error), DETAIL_LIMIT)
    return clip(_format_traceback(error, hidden=OURS), DETAIL_LIMIT)


def _format_traceback(error: BaseException, hidden: tuple[str, ...] = ()) -> str:
    """Return the traceback from the training function on. hidden: the path prefixes of further frames to leave out."""
    first = error.__traceback__
    while first is not None and first.tb_next is not None and first.tb_frame.f_code.co_filename.startswith(OURS):
        first = first.tb_next
    try:
        entries = traceback.format_exception(type(error), error, first)
        shown = [entry for entry in entries if not entry.removeprefix('  File "').startswith(hidden)]
        return clean("".join(shown))
    except Exception as broken:
        return f"(cannot format the traceback: {type(broken).__name__})"


class FaultFactory:
    """Builds this process's fault reports. In each method, `index` is the round and `step` the last pinged step."""

    def __init__(self, slot: Slot, generation: int) -> None:
        self._fault = partial(Fault, slot=slot, generation=generation)

    def exception(self, error: BaseException, index: int, step: int) -> Fault:
        """Return the fault for an exception from the training function."""
        original = _error_before_cleanup(error)
        frames = traceback.walk_tb(original.__traceback__)
        underlying = _underlying_error(error)
        name = type(underlying).__name__
        text = _message(underlying)
        place = place_of_error(original)
        if in_worker := worker_error_in(text):
            name = in_worker.name
            text = in_worker.message
            place = in_worker.place or place
        message = f"{name}: {with_nccl_reason(text)}".removesuffix(": ")
        answer = ask_devices()
        message = _with_sticky_error(message, answer)
        device_error = _device_error(name, text, answer)
        if name in NO_RESTORE:  # the console shows only the first line, so move the first few problems there
            message = re.sub(r":?\n\s*", "; ", message, count=3)
        fault = self._fault(
            round=index,
            kind=FaultKind.EXCEPTION,
            message=message,
            detail=clip(_format_traceback(error), SEARCH_LIMIT),
            error=name,
            place=place,
            origin=origin_of(list(chain(error)), text),
            step=step,
            peer_error=any(map(is_peer_error, chain(error))) or names_peer_gpu(message),
            device_error=device_error,
            is_gpu_occupied=device_error is DeviceError.OUT_OF_MEMORY and finds_gpu_occupied(text),
            is_permanent=is_permanent(underlying),
            can_read_other_checkpoint=can_read_other_checkpoint(underlying),
            is_wait_timeout=any(WAIT_TIMEOUT_TEXT.search(_message(chained)) for chained in chain(error)),
            in_collective=any(_COLLECTIVE in frame.f_code.co_filename for frame, _ in frames),
        )
        fault = masked(fault, secret_variables(os.environ).values())  # a cut could leave half of a secret
        return replace(fault, message=clip(fault.message, USER_TEXT_LIMIT), detail=clip(fault.detail, DETAIL_LIMIT))

    def exit(self, error: BaseException, code: int, index: int, step: int) -> Fault:
        """Return the fault for a training function that exits the process with `code`."""
        return self._fault(
            round=index,
            kind=FaultKind.EXIT,
            message=clip(f"{type(error).__name__}: the process exits with code {code}", USER_TEXT_LIMIT),
            code=code,
            error=type(error).__name__,
            place=place_of_error(error),
            step=step,
        )

    def optional_part(self, part: OptionalPart, index: int, step: int) -> Fault:
        """Return the fault for an optional part whose failure ends the round."""
        return self._fault(
            round=index,
            kind=FaultKind.OPTIONAL_PART,
            message=f"perdure has switched off {PARTS[part].name}",
            error=part.value,
            step=step,
            of_job=True,
        )

    def unhealthy(self, error: Exception, index: int, step: int) -> Fault:
        """Return the fault for a failed teardown or health check, after which the process must not be reused."""
        text = described(error)
        kind = ""
        if isinstance(error, ProcessUnusable):
            text = str(error)
            kind = error.error
        return self._fault(
            round=index,
            kind=FaultKind.HEALTH_CHECK,
            message=clip(clean(text), USER_TEXT_LIMIT),
            detail=clip(clean(str(error.__cause__ or "")), DETAIL_LIMIT),
            error=kind,
            peer_error=names_peer_gpu(text),
            step=step,
        )


def report_secrets(send: Callable[[ScriptSecrets], object]) -> None:
    """Let the agent mask the secrets that the script has put into its environment, as `load_dotenv` does."""
    if secrets := secret_variables(os.environ):
        send(ScriptSecrets(tuple(map(clean, secrets.values()))))


def forget(error: BaseException) -> None:
    """Clear the frames that `error` references, so that their tensors are freed without a garbage collection."""
    for chained in chain(error):
        traceback.clear_frames(chained.__traceback__)
        chained.__traceback__ = None


def exit_status(error: BaseException) -> int:
    """Return the process exit code that results from a `SystemExit` or `KeyboardInterrupt`."""
    if isinstance(error, KeyboardInterrupt):
        return 130
    code = getattr(error, "code", None)
    if code is None:
        return 0
    if isinstance(code, int):
        return code & 0xFF
    return 1
