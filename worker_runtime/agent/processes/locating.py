"""Finds out where a rank is blocked, when it hangs or may be waiting for a rank that hangs.

Three methods are tried in order:

1. The rank's runtime thread dumps the stacks of all threads and reports the pending torch.distributed operations.
2. If that thread cannot get the GIL, a signal handler dumps the stacks (see `shared/stacks.py`).
3. If the process is stopped or blocked in the kernel, `py-spy` reads the stacks from outside, if it is installed.
"""

import os
import shutil
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

import msgspec
import trio
from msgspec.structs import replace

from ....protocol.blocking import run_abandonable, wait_for
from ....protocol.commands import run_process
from ....protocol.host.process_id import is_stopped
from ....protocol.host.procfs import read_table
from ....protocol.host.text import clean, clip
from ....protocol.messages.agent_rank import Locate, Located
from ....protocol.messages.codec import encode_rank
from ....protocol.reports.position import NAME_LIMIT, PLACE_LIMIT, STACKS_LIMIT, STOPPED, Position
from ...shared.beat_page import (
    SILENT_S,
    W_OBSERVED_PID,
    W_OBSERVED_ROUND,
    W_RUNTIME_RAN,
    W_SHORTEST_LIMIT,
    W_STACKS,
    W_STACKS_FILE,
)
from ...shared.stacks import format_stacks, framework_call_of, is_between_megatrons_steps, is_for_stacks, main_thread_of
from .rank_process import OperationsRequest, RankProcess
from .tree import send

PRINT_S = 0.5
"""How long the signal handler may take to dump the stacks."""
FIRST_POLL_S, MAX_POLL_S = 0.001, 0.02
"""The first and the maximum polling interval while waiting for the dump."""
READ_BYTES = 1 << 20
"""The maximum number of bytes read from a dump."""
SPY_S = 2.0
"""The timeout for py-spy."""
ANSWER_S = 2.0
"""The timeout for the runtime thread's reply."""
SHORT_ANSWER_S = 0.1
"""The reply timeout for a runtime thread that has not run for SILENT_S."""


async def locate(process: RankProcess, send_request: Callable[[Locate], None]) -> tuple[Position, str]:
    """Return the position and the stacks of `process`. `send_request` sends a message to the rank.

    Raises OSError if the process is gone.
    """
    reply = await _query_runtime(process, send_request)
    trouble = ""
    stacks = (reply and reply.stacks) or _read_stacks(process)
    if not main_thread_of(stacks).place:
        trouble = await _signal(process)
        stacks = _read_stacks(process)
    return await _position(process, reply, stacks, trouble)


async def locate_gently(process: RankProcess) -> tuple[Position, str]:
    """Like `locate` for an unmodified script that may be healthy, which a signal handler's dump could crash."""

    def send_request(request: Locate) -> None:
        process.sock.send(encode_rank(request))

    reply = await _query_runtime(process, send_request)
    if reply is not None:
        return await _position(process, reply, reply.stacks, "")
    return await _position(process, None, "", STOPPED if _is_any_stopped(process) else "runs native code")


def _is_any_stopped(process: RankProcess) -> bool:
    return not process.finished and any(is_stopped(entry.pid) for entry in process.family())


async def _position(process: RankProcess, reply: Located | None, stacks: str, trouble: str) -> tuple[Position, str]:
    if trouble:
        stacks = as_printed(await spy_threads(process.trainer_pid))
    place, function = main_thread_of(stacks)
    framework = framework_call_of(stacks)
    position = Position(
        place=clean(place)[-PLACE_LIMIT:],
        function=clean(function)[:NAME_LIMIT],
        trouble=trouble,
        batches=reply.batches if reply else None,
        begun=reply.begun if reply else (),
        entered=reply.entered if reply else (),
        part=reply.part if reply else None,
        is_in_background=reply is not None and reply.is_in_background,
        framework_place=clean(framework.place)[-PLACE_LIMIT:],
        framework_function=clean(framework.function)[:NAME_LIMIT],
        is_between_steps=is_between_megatrons_steps(stacks),
    )
    if not process.finished:
        beat = process.beats.read()
        now_ns = time.monotonic_ns()
        runs_python = now_ns - beat.auto_ns < process.beats.words[W_SHORTEST_LIMIT] / 2  # as in `machine/hang.py`
        position = replace(
            position,
            step=beat.step,
            in_collective=reply is not None and bool(beat.in_collective_ns),
            may_wait_for_gpu=reply is None and beat.uses_nccl and trouble != STOPPED,
            may_be_working=runs_python or beat.pause_until_ns > now_ns,
        )
    return position, clip(format_stacks(clean(stacks)), STACKS_LIMIT)


async def _query_runtime(process: RankProcess, send_request: Callable[[Locate], None]) -> Located | None:
    """Ask perdure's runtime thread in a rank where the rank is blocked. Return None if it does not reply in time."""
    if path := _stacks_file(process):
        os.truncate(path, 0)
    if process.finished:
        return None
    words = process.beats.words
    is_observed = words[W_OBSERVED_ROUND] and not is_stopped(words[W_OBSERVED_PID])
    silent_s = 0.0 if is_observed else time.monotonic() - words[W_RUNTIME_RAN] / 1e9
    question = process.question = OperationsRequest(process.question.number + 1)
    send_request(Locate(question.number))
    await wait_for(question.answered, ANSWER_S if silent_s < SILENT_S else SHORT_ANSWER_S)
    return question.answer


def _stacks_file(process: RankProcess) -> str:
    """Return the path of the file to which `process` dumps its stacks, or an empty string if it has none."""
    if process.finished:
        return ""
    path = f"/proc/{process.trainer_pid}/fd/{process.beats.words[W_STACKS_FILE]}"
    return path if is_for_stacks(path) else ""


def _read_stacks(process: RankProcess) -> str:
    path = _stacks_file(process)
    if not path:
        return ""
    with open(path, "rb") as printed:
        return printed.read(READ_BYTES).decode("utf-8", "backslashreplace")


async def _signal(process: RankProcess) -> str:
    """Signal the rank to dump its stacks. Return why it did not, or an empty string on success."""
    number = 0 if process.finished else process.beats.words[W_STACKS]
    if not signal.SIGRTMIN < number < signal.SIGRTMAX or not _stacks_file(process):
        # This is an unmodified script, perhaps below a shell, or a script that closed the file.
        return STOPPED if _is_any_stopped(process) else "cannot print its stacks"
    send(process.trainer_key, number)
    pause_s = FIRST_POLL_S
    until = time.monotonic() + PRINT_S
    while time.monotonic() < until:
        await trio.sleep(pause_s)
        pause_s = min(pause_s * 2, MAX_POLL_S)
        state = read_table(process.trainer_pid, "status")
        if state["State"][:1] in ("T", "t"):
            return STOPPED
        # The signal is pending until just before the handler starts, and blocked until the handler returns.
        handling = any(int(state[mask], 16) >> (number - 1) & 1 for mask in ("SigPnd", "ShdPnd", "SigBlk"))
        if not handling and _read_stacks(process):
            return ""
    return "does not run signal handlers (blocked in the kernel, or the machine is overloaded)"


def find_spy() -> str | None:
    """Return the path of `py-spy`, next to this interpreter or on PATH, or None if it is not installed. Blocks."""
    return shutil.which("py-spy", path=os.pathsep.join((str(Path(sys.executable).parent), os.environ.get("PATH", ""))))


class SpyFrame(msgspec.Struct):
    """A frame in py-spy's JSON output."""

    name: str
    filename: str
    line: int


class SpyThread(msgspec.Struct):
    """A thread in py-spy's JSON output, innermost frame first."""

    thread_id: int
    frames: list[SpyFrame]
    os_thread_id: int | None = None


async def spy_threads(pid: int) -> list[SpyThread]:
    """Read the threads of process `pid` without pausing it, main thread last. Empty if py-spy is missing or fails."""
    with trio.move_on_after(SPY_S):
        found = await run_abandonable(find_spy)
        if found is None:
            return []
        done = await run_process([found, "dump", "--nonblocking", "--json", "--full-filenames", "--pid", str(pid)])
        if done.returncode == 0:
            return parse_threads(done.stdout, pid)
    return []


def parse_threads(reply: bytes, pid: int) -> list[SpyThread]:
    """Parse py-spy's JSON for process `pid`. An unknown schema gives no thread."""
    try:
        threads = msgspec.json.decode(reply, type=list[SpyThread])
    except msgspec.MsgspecError:
        return []
    return sorted(threads, key=lambda each: each.os_thread_id == pid)  # the main thread comes last


def as_printed(threads: list[SpyThread]) -> str:
    """Format py-spy's threads as faulthandler does."""
    lines: list[str] = []
    for thread in threads:
        lines.append(f"Thread 0x{thread.thread_id:016x} (most recent call first):")
        lines += [f'  File "{frame.filename}", line {frame.line} in {frame.name}' for frame in thread.frames]
        lines.append("")
    return "\n".join(lines)
