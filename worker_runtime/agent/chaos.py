"""Injects the faults of a chaos plan into the processes and files of one host.

Fault injection needs no root privileges and affects only the job. Faults that happen inside the trainer are forwarded
to the rank (`worker_runtime/rank/commands/chaos.py`).
"""

import os
import resource
import signal
from contextlib import suppress
from pathlib import Path

import trio

from ...checkpoint_io.storage.location import location_of, storage
from ...protocol.blocking import run_abandonable
from ...protocol.control.chaos import TRAINER_FAULTS, ChaosKind, PlannedFault
from ...protocol.log_events.faults import ChaosEvent
from ...protocol.messages.agent_rank import InjectInRank
from ...protocol.messages.codec import encode_rank
from ...protocol.messages.controller_agent import InjectFault, InjectionFailed
from ...protocol.messages.log_line import LogLine
from ...protocol.settings import Settings
from .context import AgentContext
from .processes.rank_process import Processes, RankProcess
from .processes.tree import ProcessKey, kill_all, marked, send

WRITER = "perdure.checkpoint_io.writer"
"""Identifies a rank's checkpoint writer process by its command line."""

SLOW_S = (0.08, 0.02)
"""A slow rank is alternately stopped and continued for these durations."""


class InjectionError(Exception):
    """The fault could not be injected. The message gives the reason."""


async def inject(order: InjectFault, context: AgentContext, processes: Processes, token: str) -> None:
    """Inject a fault, or report to the controller why that fails. token: marks this agent's descendants"""
    fault = order.fault
    process = processes.get(order.slot)
    try:
        if fault.kind is ChaosKind.NODE_LOSS:
            lose_node(token)
        elif fault.kind is ChaosKind.NETWORK_CUT:
            context.link.cut(fault.lasts_s)
        elif fault.kind is ChaosKind.BIT_FLIP:
            where = (context.machine.job.settings, context.options.node, fault.draw)
            what = await run_abandonable(flip_bit, *where)
            context.log(LogLine.of(ChaosEvent(f"fault injection: flipped {what}", level="warning")))
        elif process is None or process.generation != order.generation or process.code is not None:
            raise InjectionError(f"the target process in {order.slot} has exited or been replaced")
        else:
            await inject_into_rank(fault, process)
    except (InjectionError, OSError) as error:
        context.link.deliver(InjectionFailed(fault.number, str(error)))


def lose_node(token: str) -> None:
    """Kill this agent and all of its descendants. Does not return."""
    kill_all(lambda: marked((f"PERDURE_TOKEN={token}".encode(),)))
    os.kill(os.getpid(), signal.SIGKILL)


async def inject_into_rank(fault: PlannedFault, process: RankProcess) -> None:
    """Inject a fault into one rank or its checkpoint writer. Raises `InjectionError`."""
    if fault.kind in TRAINER_FAULTS:
        try:
            process.sock.send(encode_rank(InjectInRank(fault)))
        except OSError as error:
            raise InjectionError(f"cannot send the fault to {process.slot}: {error.strerror}") from None
        return
    match fault.kind:
        case ChaosKind.SIGKILL:
            send(process.trainer_key, signal.SIGKILL)
        case ChaosKind.SIGSTOP:
            send(process.trainer_key, signal.SIGSTOP)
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
            await _freeze(process.trainer_key, still_s)
            await trio.sleep(runs_s)


def _writer_of(process: RankProcess) -> ProcessKey:
    """Return the pid and start time of a rank's checkpoint writer process."""
    for entry in process.family():
        with suppress(OSError):
            if WRITER in Path(f"/proc/{entry.pid}/cmdline").read_text(errors="replace"):
                return entry.key
    raise InjectionError(f"{process.slot} has no writer process yet because it has not saved a checkpoint")


async def _refuse_writes(pid: int, lasts_s: float) -> None:
    """Simulate a full disk: for `lasts_s`, the process's file writes fail with EFBIG."""
    try:
        soft, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, hard))
    except OSError as error:
        raise InjectionError(f"cannot change the file size limit of pid {pid}: {error.strerror}") from None
    try:
        await trio.sleep(lasts_s)
    finally:
        with suppress(OSError):
            resource.prlimit(pid, resource.RLIMIT_FSIZE, (soft, hard))


async def _freeze(key: ProcessKey, lasts_s: float) -> None:
    send(key, signal.SIGSTOP)
    try:
        await trio.sleep(lasts_s)
    finally:
        send(key, signal.SIGCONT)


# ---- on the disk ----------------------------------------------------------------------------------------------------


def flip_bit(settings: Settings, node: str, draw: int) -> str:
    """Flip one bit of tensor data in the newest checkpoint that this node can find, and describe which one.

    Call this in a thread, because the file system may hang. Raises `InjectionError`.
    """
    local = settings.non_persistent_local_ckpt_dir
    save = None
    if settings.save:
        save = storage(location_of(settings.save)).mounted_path()
    if save is None and local is None and settings.save is not None:
        raise InjectionError("bits are flipped only in directories, not in an object store")
    directories = [Path(directory) for directory in (save, f"{local}/{node}" if local else None) if directory]
    checkpoints = [save for directory in directories for save in directory.glob("iter_*")]
    for save in sorted(checkpoints, key=lambda save: save.name, reverse=True):
        files = sorted(file for file in save.glob("__*_0.distcp") if file.stat().st_size)
        if files:
            return _flip(files[draw % len(files)], draw)
    raise InjectionError("there is no complete checkpoint yet")


def _flip(file: Path, draw: int) -> str:
    # Use the second half of the file, because the first bytes may be a header that is never read.
    size = file.stat().st_size
    at = size // 2 + draw % (size - size // 2)
    with open(file, "r+b", buffering=0) as opened:
        byte = os.pread(opened.fileno(), 1, at)[0]
        os.pwrite(opened.fileno(), bytes([byte ^ 1 << draw % 8]), at)
        os.fsync(opened.fileno())
    return f"bit {draw % 8} of byte {at} of {file}"
