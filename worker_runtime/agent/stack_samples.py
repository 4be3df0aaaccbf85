"""The agent's part in `perdure stacks`: takes a sample of its processes' stacks, and groups the equal ones.

The ranks may be healthy, so unlike `processes/locating.py` this never sends a signal: a signal would end the user's
system calls with EINTR, and its handler could read a frame that is being freed. perdure's thread in the process replies
instead. If there is none, or it cannot run, py-spy reads the process's memory without pausing it. Nothing here is
shared with the diagnosis of a hang, which may run at the same time.
"""

import hashlib
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

import msgspec
import trio
from msgspec.structs import replace

from ...protocol.blocking import run_abandonable
from ...protocol.host.process_id import identify, state_of
from ...protocol.messages.codec import encode_rank
from ...protocol.messages.controller_agent import SlotPhase
from ...protocol.names import Slot
from ...protocol.reports.position import STOPPED
from ...protocol.reports.stacks import (
    SAMPLE_TIMEOUT_S,
    AgentStacks,
    Call,
    DumpStacks,
    Frame,
    RequestStacks,
    SlotGroup,
    Stack,
    Thread,
    bounded,
)
from ...protocol.user_code import is_editable, megatron_checkout_in
from ..shared.beat_page import W_OBSERVED_PID, W_OBSERVED_ROUND
from .context import AgentContext
from .processes.locating import ANSWER_S, find_spy, spy_threads
from .processes.rank_process import Processes, RankProcess

SAMPLES_KEPT = 8
SPY_ATTEMPTS = 3
"""py-spy does not pause the process, so it may fail if the stack changes meanwhile."""
LOOKUP_S = 1.0
"""How long the search for py-spy may take."""

ENDED = "has exited"
NO_GIL = "did not reply (native code holds the GIL, or the node is overloaded)"
IN_KERNEL = "did not reply (it is blocked in the kernel)"
NO_THREAD = "cannot reply (it is starting, outside the training code, or not observed)"
NO_SPY = "its stack needs `pip install py-spy`"
SPY_FAILED = "py-spy could not read its stack"

_LISTENING = (SlotPhase.AT_BARRIER, SlotPhase.RUNNING, SlotPhase.RETURNED)
"""The phases in which a resilient function's runtime thread reads the socket."""
_FORK_SERVER = f"{Path(__file__).parent}/"
_PERDURE = tuple(f"{Path(__file__).parents[2] / name}/" for name in ("worker_runtime", "checkpoint_io"))

Dump = tuple[Stack | None, str]
"""A process's stack if it is known, and the reason if the process did not reply."""


class StackSamples:
    """Answers the controller's requests for the stacks of `processes`, which the `RankSupervisor` keeps up to date."""

    def __init__(self, context: AgentContext, processes: Processes) -> None:
        self._context = context
        self._processes = processes
        self._samples: dict[str, AgentStacks | None] = {}
        """The latest samples by name, with all their stacks. None while a sample is being taken."""

    def answer(self, request: RequestStacks) -> None:
        if request.name not in self._samples:
            self._samples[request.name] = None
            self._context.nursery.start_soon(self._take, request)
        elif (sample := self._samples[request.name]) is not None:
            self._context.link.send_unreliable(reply_to(request, sample))

    async def _take(self, request: RequestStacks) -> None:
        dumps: dict[Slot, Dump] = {}

        async def dump(process: RankProcess) -> None:
            try:
                dumps[process.slot] = await self._dump(process, all_threads=request.all_threads)
            except Exception as error:  # looking at a job must never end it
                dumps[process.slot] = None, f"could not be examined ({type(error).__name__} in its agent)"

        async with trio.open_nursery() as nursery:
            for process in self._processes.values():
                nursery.start_soon(dump, process)
        self._samples[request.name] = sample_of(request.name, dumps)
        self.answer(request)
        for name in [name for name, each in self._samples.items() if each is not None][:-SAMPLES_KEPT]:
            del self._samples[name]

    async def _dump(self, process: RankProcess, *, all_threads: bool) -> Dump:
        deadline = trio.current_time() + SAMPLE_TIMEOUT_S
        if process.is_exiting():
            return None, ENDED
        local = self._context.machine.slots[process.slot]
        state = local.state
        listens = bool(process.beats.words[W_OBSERVED_ROUND]) or (not state.plain and state.phase in _LISTENING)
        if listens and not _is_stopped(process.trainer_pid) and (threads := await _ask(process)):
            return stack_of(threads, all_threads=all_threads), ""
        if process.is_exiting():
            return None, ENDED
        pid = _python_of(process)
        trouble = STOPPED if _is_stopped(pid) else _why_silent(pid) if listens else ""
        with trio.move_on_at(deadline):
            for _ in range(SPY_ATTEMPTS):
                if threads := await _spy(pid):
                    return stack_of(threads, all_threads=all_threads), trouble
        if not trouble and local.after_function is not None and local.after_function.where:
            users_line = local.after_function.where.partition(", in ")[0]
            trouble = f"last seen at {users_line}"
        if process.is_exiting():
            return None, ENDED
        return None, f"{trouble or NO_THREAD}; {await _why_no_spy()}"


async def _why_no_spy() -> str:
    with trio.move_on_after(LOOKUP_S):
        if await run_abandonable(find_spy) is None:
            return NO_SPY
    return SPY_FAILED


async def _ask(process: RankProcess) -> tuple[Thread, ...]:
    """Return the threads that perdure's thread in `process` reports, or none if it does not reply in time."""
    request = process.stacks_request
    with suppress(OSError), trio.move_on_after(ANSWER_S):
        # Repeated requests to a rank that does not read would fill its socket, and an interrupt would be dropped.
        if not request.is_sent:
            process.sock.send(encode_rank(DumpStacks()))
            request.is_sent = True
        await request.answered.wait()
    return request.threads


async def _spy(pid: int) -> tuple[Thread, ...]:
    threads = reversed(await spy_threads(pid))
    calls = [[Call(each.filename, each.line, each.name) for each in thread.frames] for thread in threads]
    return bounded(calls) if calls and calls[0] else ()


def _is_stopped(pid: int) -> bool:
    return state_of(identify(pid)) in ("T", "t")


def _why_silent(pid: int) -> str:
    return IN_KERNEL if state_of(identify(pid)) == "D" else NO_GIL


def _python_of(process: RankProcess) -> int:
    """Return the pid of the interpreter that runs the script of `process`, which may be a shell or another wrapper."""
    if process.trainer_pid != process.pid:
        return process.trainer_pid
    observed = process.beats.words[W_OBSERVED_PID]
    if observed in (0, process.pid) and _is_python(process.pid):
        return process.pid
    pids = [entry.pid for entry in sorted(process.family(), key=lambda entry: (entry.start, entry.pid))]
    return observed if observed in pids else next(filter(_is_python, pids), process.pid)


def _is_python(pid: int) -> bool:
    try:
        return os.path.basename(os.readlink(f"/proc/{pid}/exe")).startswith("python")
    except OSError:
        return False


def stack_of(threads: Sequence[Thread], *, all_threads: bool) -> Stack:
    """Return a process's stack without what differs between ranks that do the same.

    That is the order of the other threads, perdure's own threads, and the frames that start the script: a respawned
    process has those of the fork server.
    """
    main = tuple(takewhile(lambda frame: not frame.file.startswith(_FORK_SERVER), threads[0])) or threads[0]
    main = main or (Frame("", 0, "no Python frame"),)
    others = sorted(thread for thread in threads[1:] if thread and not _is_own(thread)) if all_threads else ()
    megatron = megatron_checkout_in(frame.file for frame in main)
    editable = (frame for frame in main if frame.file and not frame.file.startswith("<") and is_editable(frame.file))
    users = (frame for frame in editable if frame.file not in megatron)
    return Stack(next(users, main[0]), (main, *others))


def _is_own(thread: Thread) -> bool:
    """Whether perdure has started `thread`. The user's threads may also have perdure's frames, but further inside."""
    files = (frame.file for frame in reversed(thread) if not frame.file.endswith("/threading.py"))
    return next(files, "").startswith(_PERDURE)


def sample_of(name: str, dumps: Mapping[Slot, Dump]) -> AgentStacks:
    """Group an agent's processes by stack and trouble."""
    slots: dict[tuple[bytes, str], list[Slot]] = {}
    stacks: dict[bytes, Stack] = {}
    for slot, (stack, trouble) in dumps.items():
        digest = b""
        if stack is not None:
            digest = hashlib.sha256(msgspec.msgpack.encode(stack)).digest()[:16]
            stacks[digest] = stack
        slots.setdefault((digest, trouble), []).append(slot)
    return AgentStacks(name, tuple(SlotGroup(*key, tuple(each)) for key, each in slots.items()), stacks)


def reply_to(request: RequestStacks, sample: AgentStacks) -> AgentStacks:
    """Return `sample` with only the stacks that `request` wants."""
    stacks = {digest: stack for digest, stack in sample.stacks.items() if digest in request.wanted}
    return replace(sample, stacks=stacks)
