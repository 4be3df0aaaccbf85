"""Finds out where a rank is that hangs, or that may wait for one that does.

Its runtime thread is asked, which prints the stacks of all threads and tells in which operations of torch.distributed
the rank is. If that thread does not get the interpreter's lock, a signal's handler prints the stacks (see `stacks`). A
stopped process does neither, nor does one that the kernel holds: of these `py-spy` reads the stacks from the outside,
if it is installed.
"""

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import msgspec
import trio

from ....protocol.host.text import clean, clip
from ....protocol.messages.agent_rank import Locate, Located
from ....protocol.reports.position import NAME_LIMIT, PLACE_LIMIT, STACKS_LIMIT, Position
from ...shared.beat_page import W_LISTENS, W_STACKS, W_STACKS_FILE
from ...shared.stacks import for_people, is_for_stacks, main_thread_of
from .rank_process import Question, RankProcess
from .tree import send

PRINT_S = 0.5
"""How long a rank may take to print its stacks."""
FIRST_LOOK_S, LAST_LOOK_S = 0.001, 0.02
"""First and longest pause between two looks whether it has."""
READ_BYTES = 1 << 20
"""Of what it prints."""
SPY_S = 2.0
"""How long py-spy may take."""
ANSWER_S = 2.0
"""How long the runtime thread may take to tell."""
SILENT_S = 0.5
"""A runtime thread that has not run for so long does not get the interpreter's lock, most likely;"""
LAST_CHANCE_S = 0.1
"""then it may take so long."""


async def locate(process: RankProcess, say: Callable[[Locate], None]) -> tuple[Position, str]:
    """Where `process` is, and its stacks. say: sends the rank a message.

    Raises OSError if the process is gone.
    """
    told, trouble = await _ask(process, say), ""
    stacks = _read_stacks(process)
    if not main_thread_of(stacks).place:
        trouble = await _signal(process)
        stacks = _read_stacks(process)
    if trouble:
        stacks = await _spy(process.pid)
    place, function = main_thread_of(stacks)
    position = Position(
        place=clean(place)[-PLACE_LIMIT:],
        function=clean(function)[:NAME_LIMIT],
        trouble=trouble,
        begun=told.begun if told else (),
        entered=told.entered if told else (),
    )
    return position, clip(for_people(clean(stacks)), STACKS_LIMIT)


async def _ask(process: RankProcess, say: Callable[[Locate], None]) -> Located | None:
    """Have the runtime thread tell; None if it does not run, or not in time."""
    if path := _stacks_file(process):
        os.truncate(path, 0)
    if process.finished:
        return None
    silent_s = time.monotonic() - process.beats.words[W_LISTENS] / 1e9
    question = process.question = Question(process.question.number + 1)
    say(Locate(question.number))
    with trio.move_on_after(ANSWER_S if silent_s < SILENT_S else LAST_CHANCE_S):
        await question.answered.wait()
    return question.answer


def _stacks_file(process: RankProcess) -> str:
    """The file to which `process` prints its stacks; empty if it has none."""
    path = "" if process.finished else f"/proc/{process.pid}/fd/{process.beats.words[W_STACKS_FILE]}"
    return path if path and is_for_stacks(path) else ""


def _read_stacks(process: RankProcess) -> str:
    path = _stacks_file(process)
    if not path:
        return ""
    with open(path, "rb") as printed:
        return printed.read(READ_BYTES).decode("utf-8", "backslashreplace")


async def _signal(process: RankProcess) -> str:
    """Have a signal's handler print the stacks. Returns why it did not; empty if it did."""
    number = 0 if process.finished else process.beats.words[W_STACKS]
    if not signal.SIGRTMIN < number < signal.SIGRTMAX or not _stacks_file(process):
        return "cannot print its stacks"  # a program without a resilient function, or one that has closed the file
    send(process.key, number)
    return await _wait_for_print(process, number)


async def _wait_for_print(process: RankProcess, number: int) -> str:
    """Wait until the handler of a signal has printed. Returns why it has not; empty if it has."""
    pause_s = FIRST_LOOK_S
    until = time.monotonic() + PRINT_S
    while time.monotonic() < until:
        await trio.sleep(pause_s)
        pause_s = min(pause_s * 2, LAST_LOOK_S)
        state = _status(process.pid)
        if state["State"][:1] in ("T", "t"):
            return "is stopped (SIGSTOP, or a debugger)"
        # Pending until the handler begins, but for a moment, and blocked until it ends.
        at_work = any(int(state[mask], 16) >> (number - 1) & 1 for mask in ("SigPnd", "ShdPnd", "SigBlk"))
        if not at_work and _read_stacks(process):
            return ""
    return "does not run signal handlers (blocked in the kernel, or the machine is overloaded)"


def _status(pid: int) -> dict[str, str]:
    """`/proc/PID/status`, of the main thread."""
    lines = Path(f"/proc/{pid}/status").read_text(errors="replace").splitlines()
    return {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}


def find_spy() -> str | None:
    """The command `py-spy`, beside this Python or on PATH; None if it is not installed."""
    return shutil.which("py-spy", path=os.pathsep.join((str(Path(sys.executable).parent), os.environ.get("PATH", ""))))


async def _spy(pid: int) -> str:
    """The stacks that py-spy finds, as faulthandler prints them; empty without py-spy, or if it fails."""
    found = find_spy()
    if found is None:
        return ""
    command = [found, "dump", "--nonblocking", "--json", "--full-filenames", "--pid", str(pid)]
    with trio.move_on_after(SPY_S):
        done = await trio.run_process(command, capture_stdout=True, stderr=subprocess.DEVNULL, check=False)
        if done.returncode == 0:
            return as_printed(done.stdout, pid)
    return ""


class SpyFrame(msgspec.Struct):
    """A frame, as py-spy tells it."""

    name: str
    filename: str
    line: int


class SpyThread(msgspec.Struct):
    """A thread, as py-spy tells it, with its innermost frame first."""

    thread_id: int
    frames: list[SpyFrame]
    os_thread_id: int | None = None


def as_printed(told: bytes, pid: int) -> str:
    """The stacks of the process `pid` as faulthandler prints them.

    told: by py-spy; of what another version may say instead nothing is taken, and the result is empty
    """
    try:
        threads = msgspec.json.decode(told, type=list[SpyThread])
    except msgspec.MsgspecError:
        return ""
    lines: list[str] = []
    for thread in sorted(threads, key=lambda each: each.os_thread_id == pid):  # the main thread comes last
        lines.append(f"Thread 0x{thread.thread_id:016x} (most recent call first):")
        lines += [f'  File "{frame.filename}", line {frame.line} in {frame.name}' for frame in thread.frames]
        lines.append("")
    return "\n".join(lines)
