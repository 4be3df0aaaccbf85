"""Observes whether a thread of the script works or is idle, so that a restart waits for a save but not for a monitor.

A thread that is blocked in a call of unknown purpose counts as working, because it may be uploading a file.
"""

import sys
import threading
import time
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from subprocess import Popen
from types import FrameType
from typing import NamedTuple

from ....protocol.user_code import is_library
from ...cpython.bytecode import opname_at
from ...cpython.calls import callee_of
from ...cpython.frames import callers, module_of
from ...cpython.loops import loops_around

THREAD_POOLS = "concurrent.futures.thread"
_WAITING = ("threading", "queue")
_SAVING = frozenset({"torch.serialization", "safetensors.torch"})


class State(Enum):
    """What a thread is doing at one moment."""

    WORKS = auto()
    SLEEPS = auto()
    WAITS = auto()
    """It waits for an event, a queue or another thread."""
    HAS_NO_TASK = auto()
    """It is an idle worker of a thread pool."""


class Activity(NamedTuple):
    """One observation of a thread.

    polls: it is idle directly in a `while` loop of the user's, which may never end.
    """

    state: State
    polls: bool = False


def observe_threads() -> dict[threading.Thread, Activity]:
    """Return the threads that an exit would wait for or that are inside a save, each with what it is doing."""
    innermost = sys._current_frames()  # pyright: ignore[reportPrivateUsage]
    found: dict[threading.Thread, Activity] = {}
    for thread in threading.enumerate():
        if thread is threading.main_thread() or thread.ident not in innermost:
            continue
        frames = list(callers(innermost[thread.ident]))
        if _SAVING.intersection(map(module_of, frames)):
            found[thread] = Activity(State.WORKS)
        elif not thread.daemon:
            state = _state_in(frames[0])
            found[thread] = Activity(state, polls=state is not State.WORKS and _is_in_while_loop(frames))
    return found


def _state_in(frame: FrameType) -> State:
    module = module_of(frame)
    if module == THREAD_POOLS and frame.f_back is not None and module_of(frame.f_back) != THREAD_POOLS:
        return State.HAS_NO_TASK  # a task that is a built-in function would have two frames of that module
    if module in _WAITING:
        return State.WAITS
    # A library sleeps between the retries of an upload, and any code may while its command copies a checkpoint.
    if callee_of(frame) is time.sleep and not is_library(frame.f_code.co_filename) and not _awaits_command(frame):
        return State.SLEEPS
    return State.WORKS


def _awaits_command(frame: FrameType) -> bool:
    return any(type(value) is Popen and value.returncode is None for value in list(frame.f_locals.values()))


def _is_in_while_loop(frames: list[FrameType]) -> bool:
    """Whether the function that has called `sleep`, `wait` or the like has done so in a `while` loop."""
    frame = next((frame for frame in frames if module_of(frame) not in _WAITING), None)
    if frame is None or is_library(frame.f_code.co_filename):  # fsspec, for one, waits like that for an upload
        return False
    code = frame.f_code
    loops = loops_around(code, max(frame.f_lasti, 0))
    return any("FOR_ITER" not in {opname_at(code, offset) for offset in loop.head} for loop in loops)


def written_bytes(thread: threading.Thread) -> int:
    """Return how many bytes a running thread has written, or 0 if the kernel does not count them."""
    with suppress(OSError, ValueError):
        words = Path(f"/proc/self/task/{thread.native_id}/io").read_text().split()
        return int(words[words.index("wchar:") + 1])
    return 0
