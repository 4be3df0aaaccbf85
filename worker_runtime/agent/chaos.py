"""Carries out what a chaos plan wants done to the processes of one host, with what the kernel offers their owner.

No root is needed, and nothing is touched that is not the job's. What a rank must do to itself is passed on to it
(`worker_runtime/rank/chaos.py`).
"""

import os
import re
import resource
import signal
from contextlib import suppress
from pathlib import Path

import trio

from ...protocol.control.chaos import IN_THE_TRAINER, ChaosKind, PlannedFault
from ...protocol.messages.agent_rank import BreakDown
from ...protocol.messages.codec import encode_rank
from ...protocol.settings import Settings
from .processes.rank_process import RankProcess
from .processes.tree import kill_all, marked, send

WRITER = "perdure.checkpoint_io.writer"
"""In the command of a rank's writer process."""

SLOW_S = (0.08, 0.02)
"""A slow rank stands still and runs for so long, in turns."""


UNUSED = re.compile(r"\.(saving|bad)-")
"""In the names of folders from which nobody resumes."""


class CannotStrike(Exception):
    """The fault did not strike. The text says why."""


def lose_node(token: str) -> None:
    """Kill this agent and all that it has started. Does not return."""
    kill_all(lambda: marked((f"PERDURE_TOKEN={token}".encode(),)))
    os.kill(os.getpid(), signal.SIGKILL)


async def strike_rank(fault: PlannedFault, process: RankProcess) -> None:
    """Carry out a fault that strikes one rank, its writer included. Raises CannotStrike."""
    if fault.kind in IN_THE_TRAINER:
        try:
            process.sock.send(encode_rank(BreakDown(fault)))
        except OSError as error:
            raise CannotStrike(f"cannot send the fault to {process.slot}: {error.strerror}") from None
        return
    match fault.kind:
        case ChaosKind.SIGKILL:
            send(process.key, signal.SIGKILL)
        case ChaosKind.SIGSTOP:
            send(process.key, signal.SIGSTOP)
        case ChaosKind.SLOW_RANK:
            await _slow_down(process, fault.lasts_s)
        case ChaosKind.DISK_FULL:
            await _refuse_writes(_writer_of(process)[0], fault.lasts_s)
        case _:
            await _freeze(_writer_of(process), fault.lasts_s)


async def _slow_down(process: RankProcess, lasts_s: float) -> None:
    still_s, runs_s = SLOW_S
    with trio.move_on_after(lasts_s):
        while process.code is None:
            send(process.key, signal.SIGSTOP)
            try:
                await trio.sleep(still_s)
            finally:
                send(process.key, signal.SIGCONT)
            await trio.sleep(runs_s)


def _writer_of(process: RankProcess) -> tuple[int, int]:
    """Pid and start time of the process that writes the checkpoints of a rank."""
    for entry in process.family():
        with suppress(OSError):
            if WRITER in Path(f"/proc/{entry.pid}/cmdline").read_text(errors="replace"):
                return entry.key
    raise CannotStrike(f"{process.slot} has no writer process yet because it has not saved a checkpoint")


async def _refuse_writes(pid: int, lasts_s: float) -> None:
    """No file of this process may grow, or be written beyond its first byte: the kernel refuses it with EFBIG."""
    try:
        soft, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, hard))
    except OSError as error:
        raise CannotStrike(f"cannot change the file size limit of pid {pid}: {error.strerror}") from None
    try:
        await trio.sleep(lasts_s)
    finally:
        with suppress(OSError):
            resource.prlimit(pid, resource.RLIMIT_FSIZE, (soft, hard))


async def _freeze(key: tuple[int, int], lasts_s: float) -> None:
    send(key, signal.SIGSTOP)
    try:
        await trio.sleep(lasts_s)
    finally:
        send(key, signal.SIGCONT)


# ---- on the disk ----------------------------------------------------------------------------------------------------


def flip_bit(settings: Settings, node: str, draw: int) -> str:
    """Flip one bit of the tensors in the newest checkpoint that this node can find; which, in words.

    For a thread, since the file system may hang. Raises CannotStrike.
    """
    local = settings.non_persistent_local_ckpt_dir
    folders = [Path(folder) for folder in (settings.save, f"{local}/{node}" if local else None) if folder]
    saves = [save for folder in folders for save in folder.glob("iter_*") if not UNUSED.search(save.name)]
    for save in sorted(saves, key=lambda save: save.name, reverse=True):
        files = sorted(file for file in save.glob("__*_0.distcp") if file.stat().st_size)
        if files:
            return _flip(files[draw % len(files)], draw)
    raise CannotStrike("there is no complete checkpoint yet")


def _flip(file: Path, draw: int) -> str:
    # In the second half, since the first bytes may be a head that nobody needs.
    size = file.stat().st_size
    at = size // 2 + draw % (size - size // 2)
    with open(file, "r+b", buffering=0) as opened:
        byte = os.pread(opened.fileno(), 1, at)[0]
        os.pwrite(opened.fileno(), bytes([byte ^ 1 << draw % 8]), at)
        os.fsync(opened.fileno())
    return f"bit {draw % 8} of byte {at} of {file}"
