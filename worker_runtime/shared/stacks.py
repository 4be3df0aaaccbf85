"""Dumps a rank's thread stacks to an in-memory file, so that they do not clutter stderr.

Normally the runtime thread writes the dump. It holds the GIL, so no stack changes meanwhile. If a C call holds the GIL
and does not return, `faulthandler`'s signal handler writes the dump instead. That handler reads frames without the GIL,
which is safe only in this situation: while Python code runs, it could read a frame that is being freed.

The rank records the signal and the file's descriptor in its heartbeat page, and the agent reads the file through /proc.
"""

import faulthandler
import fcntl
import os
import re
import signal
from itertools import pairwise
from typing import NamedTuple

from ...protocol.host.syscalls import memfd_create
from ...protocol.user_code import OURS, is_editable, is_editable_frame, is_framework, megatron_checkout_in

_FILE_NAME = "perdure-stacks"

_THREAD = re.compile(r"^(?:Current t|T)hread 0x", re.MULTILINE)
_FRAME = re.compile(r'^  File "([^"]*)", line (\d+) in (\S+)', re.MULTILINE)


class StacksChannel(NamedTuple):
    """The signal that dumps a rank's stacks (0 if no real-time signal was free), and the dump file's descriptor."""

    signal: int
    file: int


def register() -> StacksChannel:
    """Create an in-memory file for stack dumps, and make a free real-time signal dump all threads' stacks to it."""
    file = memfd_create(_FILE_NAME)
    # With O_APPEND the next dump starts at offset 0 after the agent has truncated the file.
    fcntl.fcntl(file, fcntl.F_SETFL, fcntl.fcntl(file, fcntl.F_GETFL) | os.O_APPEND)
    for number in range(signal.SIGRTMIN + 1, signal.SIGRTMAX):
        if signal.getsignal(number) is signal.SIG_DFL:
            faulthandler.register(number, file=file, all_threads=True)
            return StacksChannel(number, file)
    return StacksChannel(0, file)


def is_for_stacks(path: str) -> bool:
    """Whether `/proc/PID/fd/N` is still the stack dump file. A script may close descriptors that it did not open."""
    try:
        return os.readlink(path).startswith(f"/memfd:{_FILE_NAME}")
    except OSError:
        return False


def print_now(file: int) -> None:
    if is_for_stacks(f"/proc/self/fd/{file}"):
        faulthandler.dump_traceback(file, all_threads=True)


def format_stacks(printed: str) -> str:
    """Reorder a stack dump with the main thread first, and omit the thread that wrote it."""
    begins = [match.start() for match in _THREAD.finditer(printed)]
    threads = [printed[begin:end].strip() for begin, end in pairwise([*begins, len(printed)])]
    return "\n\n".join(thread for thread in reversed(threads) if f" in {print_now.__name__}" not in thread)


class MainFrame(NamedTuple):
    """The main thread's `file:line` and function name. Both are empty if unknown."""

    place: str = ""
    function: str = ""


def _main_frames(printed: str) -> list[tuple[str, str, str]]:
    """Return the file, line and function of the main thread's frames in a dump, the innermost first."""
    _, *threads = _THREAD.split(printed)
    # The interpreter lists its threads from the newest to the oldest.
    return _FRAME.findall(threads[-1]) if threads else []


def _depth_of_user(frames: list[tuple[str, str, str]]) -> int:
    """Return the index of the innermost frame in the user's code, or else 0."""
    megatron = megatron_checkout_in(file for file, _, _ in frames)
    for depth, (file, _, function) in enumerate(frames):
        if is_editable_frame(file, function) and file not in megatron:
            return depth
    return 0


def main_thread_of(printed: str) -> MainFrame:
    """Return the main thread's innermost frame in the user's code, or else its innermost frame, from a dump."""
    frames = _main_frames(printed)
    if not frames:
        return MainFrame()
    file, line, function = frames[_depth_of_user(frames)]
    return MainFrame(f"{file}:{line}", function)


def framework_call_of(printed: str) -> MainFrame:
    """Return the innermost frame in a framework, such as Megatron, that the frame of `main_thread_of` has called."""
    frames = _main_frames(printed)
    megatron = megatron_checkout_in(file for file, _, _ in frames)
    for file, line, function in frames[: _depth_of_user(frames)]:
        if is_framework(file) or file in megatron:
            return MainFrame(f"{file}:{line}", function)
    return MainFrame()


def is_between_megatrons_steps(printed: str) -> bool:
    """Return whether the main thread is in Megatron's `pretrain` but not in its `train_step`, as in an evaluation."""
    functions = {function for file, _, function in _main_frames(printed) if "/megatron/" in file}
    return not functions.isdisjoint({"pretrain", "_pretrain"}) and "train_step" not in functions


def library_call_of(stacks: str) -> MainFrame | None:
    """Return the main thread's innermost frame outside perdure, if that is in a library. stacks: see `format_stacks`.

    A script may consist of one call of its framework, whose line says nothing about where the rank is.
    """
    main_thread = stacks.partition("\n\n")[0]
    frames: list[tuple[str, str, str]] = _FRAME.findall(main_thread)
    megatron = megatron_checkout_in(file for file, _, _ in frames)
    for file, line, function in frames:
        if file.startswith(OURS):
            continue
        if is_editable(file) and file not in megatron:
            return None
        return MainFrame(f"{file}:{line}", function)
    return None
