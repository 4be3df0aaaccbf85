"""The processes of ranks: starting one, waiting for its end, ending it with all that it has started.

A rank leads a session of its own. It inherits its socket, its beat page and the standard streams, nothing else. It is
started from the agent's main thread, since a process inherits some things from a thread. A dead rank stays a zombie
until `finish`: so long no other process gets its pid or its session's number, by which its orphans are found.
"""

import errno
import os
import signal
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path

import trio

from ....protocol.host.children import exit_code, start
from ....protocol.host.process_id import ProcessId, identify
from ....protocol.host.signals import WARNINGS
from ....protocol.messages.agent_rank import Located
from ....protocol.names import Slot
from ....protocol.settings import Settings
from ...shared.beat_page import W_OUTLIVES, BeatPage
from ...shared.death_watch import LastBreath
from .fork_child import target_of
from .fork_server import ForkRefused, ForkServer
from .oom import OomWatch
from .output import Outlets, RankStream, StderrTail, open_channel
from .reaper import claim_child, orphans, release_child
from .tree import ProcessEntry, command_of, family, is_exiting, is_living, kill_all, open_process, rank_marks, send

DRAIN_S = 0.25
"""How long to wait for the last output of a dead rank. Its children may hold the pipe open for ever."""
KILL_WAIT_S = 10.0
"""How long a process may take to begin to die of SIGKILL. One that takes longer hangs in the kernel (dead file server,
driver).
"""
TEARDOWN_WAIT_S = 60.0
"""How long a dying process may take to give back its memory."""
DYING_WAIT_S = 1.0
"""How long the other threads of a process may take to begin to die after its main thread."""
CHILDREN_SHOWN = 3
"""Processes that one line of the log names."""
SOCKET_BUFFER = 1 << 20
"""Bytes of messages that may wait in each direction of a rank's socket."""

TERMINATED = "terminated"
KILLED = "killed"
UNKILLABLE = "unkillable"

NO_OUTLETS = Outlets()

STARTUP = Path(__file__).resolve().parent.parent.parent / "startup"
"""The folder with the `sitecustomize` that a rank's Python runs."""


class SpawnError(Exception):
    """A rank cannot be started. The text says why, and what to do."""


class Question:
    """Asked of a rank's runtime thread: in which operations is it?"""

    def __init__(self, number: int = 0) -> None:
        self.number = number
        self.answer: Located | None = None
        self.answered = trio.Event()

    def hear(self, answer: Located) -> None:
        if answer.question == self.number:  # a thread that did not run answers late
            self.answer = answer
            self.answered.set()


@dataclass
class RankProcess:
    """One process in one slot. The owner calls `wait_exit` in a task of its own, and `finish` afterwards."""

    slot: Slot
    generation: int
    identity: ProcessId
    sock: socket.socket
    """The agent's end of the socket, non-blocking."""
    beats: BeatPage
    stdout: RankStream | None
    """None if the rank has the agent's own."""
    stderr: StderrTail
    pidfd: int
    marks: tuple[bytes, ...]
    """`NAME=value` pairs in the environment of every process of its tree."""
    oom: OomWatch
    dying: trio.Event
    """Set when the process begins to die. If its memory is large, that is long before `wait_exit` returns."""
    breath: LastBreath
    """Watches for that."""
    forked: bool
    """It came from the fork server."""
    code: int | None = None
    """Its exit code, or minus its signal; None while it lives."""
    finished: bool = False
    """`finish` has closed everything above."""
    question: Question = field(default_factory=Question)
    """What its runtime thread was asked last."""

    @property
    def pid(self) -> int:
        return self.identity.pid

    @property
    def key(self) -> tuple[int, int]:
        return self.identity.pid, self.identity.start

    def printed_at(self) -> float:
        """When it has printed something last, or was started; never ago if it prints past this agent."""
        if self.stdout is None:
            return float("inf")
        return max(self.stdout.fed_at, self.stderr.fed_at)

    def is_exiting(self) -> bool:
        """Whether it will never run user code again. If its memory is large, that is true long before its exit."""
        return self.code is not None or is_exiting(self.pid)

    def kill_at_once(self) -> list[tuple[int, int]]:
        """Send SIGKILL to its whole tree, without waiting. Returns (pid, start time) of each process that got it."""
        return kill_all(self.family, 0 if self.finished else self.pid)

    def children(self) -> str:
        """The living processes that it has started, in words; empty if there are none."""
        pids = sorted(entry.pid for entry in self.family() if entry.pid != self.pid)
        named = [f"{pid} ({command_of(pid)})" for pid in pids[:CHILDREN_SHOWN]]
        if len(pids) > CHILDREN_SHOWN:
            named.append(f"{len(pids) - CHILDREN_SHOWN} more")
        return f"children: {', '.join(named)}" if named else ""

    def family(self) -> list[ProcessEntry]:
        """The living processes of its tree, with itself."""
        # What a dead process leaves comes to this one. A look at all processes of the host holds up the next round.
        if self.code is not None and not orphans():
            return []
        return family(self.key, self.marks)


async def spawn(
    command: Sequence[str],
    slot: Slot,
    generation: int,
    env: Mapping[str, str],
    *,
    outlets: Outlets = NO_OUTLETS,
    fork_server: ForkServer | None = None,
    settings: Settings | None = None,
    world_size: int = 0,
) -> RankProcess:
    """Start a rank.

    command: is run from the fork server if that can do it, else by exec
    generation: the how manyth process of the slot it is, from 1
    env: the whole environment, with PERDURE_TOKEN; PERDURE_SLOT and PERDURE_GENERATION are added
    outlets: where the rank's output goes
    settings, world_size: of the job's present round, for a program that has no runtime to be told by

    Raises SpawnError, and OSError if its socket, page or pipes cannot be made.
    """
    await trio.lowlevel.checkpoint()
    if "PERDURE_TOKEN" not in env:
        raise ValueError(f"the environment of rank {slot} has no PERDURE_TOKEN, so its process tree could not be found")
    full = {**env, "PERDURE_SLOT": slot, "PERDURE_GENERATION": str(generation)}
    with ExitStack() as always, ExitStack() as unless_done:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        unless_done.callback(ours.close)
        always.callback(theirs.close)
        for end in (ours, theirs):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_BUFFER)
        ours.setblocking(False)
        beats = BeatPage.create()
        unless_done.callback(beats.close)
        if settings is not None:
            beats.set_terms(settings, world_size)
        streams = Streams.open(f"{slot.replace('/', '-')}.{generation}", outlets)
        always.callback(streams.close_theirs)
        unless_done.callback(streams.close_ours)
        pid, forked = await _start(command, slot, full, (theirs.fileno(), beats.fd, *streams.theirs), fork_server)
        unless_done.callback(_abandon, pid)
        dying = trio.Event()
        process = RankProcess(
            slot=slot,
            generation=generation,
            identity=identify(pid),
            sock=ours,
            beats=beats,
            stdout=streams.stdout,
            stderr=streams.stderr,
            pidfd=os.pidfd_open(pid),
            marks=rank_marks(env["PERDURE_TOKEN"], slot, generation),
            oom=OomWatch(pid),
            dying=dying,
            breath=LastBreath(beats.fd, _teller(pid, dying)),
            forked=forked,
        )
        unless_done.pop_all()
    return process


@dataclass(frozen=True, slots=True)
class Streams:
    """A rank's output streams."""

    stdout: RankStream | None
    stderr: StderrTail
    theirs: tuple[int, ...]
    """The rank's ends: that of stderr, and that of stdout unless it has the agent's own."""

    @classmethod
    def open(cls, name: str, outlets: Outlets) -> "Streams":
        read, write = os.pipe()
        stderr = StderrTail(read, f"{name}.stderr", outlets.stderr)
        if outlets.stdout is None:
            return cls(None, stderr, (write,))
        try:
            read, shown = open_channel(outlets.terminal)
        except OSError:
            os.close(write)
            stderr.close()
            raise
        return cls(RankStream(read, f"{name}.stdout", outlets.stdout), stderr, (write, shown))

    def close_theirs(self) -> None:
        for descriptor in self.theirs:
            os.close(descriptor)

    def close_ours(self) -> None:
        self.stderr.close()
        if self.stdout is not None:
            self.stdout.close()


def _abandon(pid: int) -> None:
    """Kill a child whose `RankProcess` cannot be made (no descriptor is free, say), and leave it to the reaper."""
    os.kill(pid, signal.SIGKILL)
    release_child(pid)


async def _start(
    command: Sequence[str],
    slot: Slot,
    env: dict[str, str],
    descriptors: tuple[int, ...],
    fork_server: ForkServer | None,
) -> tuple[int, bool]:
    """Start the process from the fork server or by exec. Returns its pid, claimed, and whether it was forked."""
    if fork_server is not None and fork_server.can_fork(command, env) and await fork_server.wait_ready():
        with suppress(ForkRefused):  # the reason is in the log
            return await fork_server.fork(command, env, descriptors), True
    return _execute(command, slot, env, descriptors), False


def _execute(command: Sequence[str], slot: Slot, env: dict[str, str], descriptors: tuple[int, ...]) -> int:
    rank_socket, beat_page, error_write, *output = descriptors
    given = {**env, "PERDURE_RANK_FD": str(rank_socket), "PERDURE_BEAT_FD": str(beat_page)}
    is_python = target_of(command, os.getcwd()) is not None
    if is_python:
        given = watched(given)
    try:
        return claim_child(
            start(
                command,
                env=given,
                stdout=output[0] if output else None,
                stderr=error_write,
                pass_fds=(rank_socket, beat_page),
                own_session=True,
                ignoring=() if is_python else WARNINGS,  # Python does it by our `sitecustomize`
            )
        )
    except OSError as error:
        raise SpawnError(_explain(error, command, slot)) from None


def _explain(error: OSError, command: Sequence[str], slot: Slot) -> str:
    program = command[0]
    match error.errno:
        case errno.ENOENT:
            missing = "script" if program.endswith(".py") else "program"
            fix = f"there is no such {missing}" if "/" in program or missing == "script" else "it is not on PATH"
        case errno.EACCES:
            fix = f"it is not executable; run `chmod +x {program}`, or name its interpreter first"
        case errno.ENOEXEC:
            fix = "it was built for another machine, or is a script without a `#!` line; name its interpreter first"
        case errno.E2BIG:
            fix = "the command and the environment together are too long"
        case errno.EAGAIN | errno.ENOMEM:
            fix = "the host is out of processes or memory (`ulimit -u`, the cgroup's pids.max)"
        case _:
            fix = "check the command"
    return f"cannot start rank {slot}: {program!r}: {error.strerror or error}: {fix}"


def _teller(pid: int, dying: trio.Event) -> Callable[[], None]:
    """What `LastBreath` calls, in another thread: it sets `dying` if `pid` dies, and not if it calls exec."""
    token = trio.lowlevel.current_trio_token()

    def told() -> None:
        # The main thread may be the first to die; the others follow as soon as the scheduler lets them.
        until = time.monotonic() + DYING_WAIT_S
        while not (gone := is_exiting(pid)) and time.monotonic() < until:
            time.sleep(0.001)
        if gone:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(dying.set)

    return told


async def wait_exit(process: RankProcess) -> int:
    """Wait for the end of `process`, and pass on its output meanwhile. Returns its exit code, or minus its signal.

    For one task at a time. The process stays a zombie, and the rest of its tree may live: `finish` ends both.
    """
    if process.code is not None:
        return process.code
    async with trio.open_nursery() as nursery:
        drained = trio.Event()
        nursery.start_soon(_pump, process, drained)
        await trio.lowlevel.wait_readable(process.pidfd)
        code = process.code = exit_code(process.pidfd, os.WNOWAIT)
        assert code is not None, "a process whose pidfd is readable is dead"
        with trio.move_on_after(DRAIN_S):
            await drained.wait()
        nursery.cancel_scope.cancel()
    return code


async def _pump(process: RankProcess, drained: trio.Event) -> None:
    """Pass on the output of a process until no process of its tree can print any more."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(process.stderr.pump)
        if process.stdout is not None:
            nursery.start_soon(process.stdout.pump)
    drained.set()


async def kill(process: RankProcess, grace_s: float) -> str:
    """End the whole tree of `process`, which may be dead itself: SIGTERM, `grace_s` seconds, SIGKILL. A rank that takes
    SIGTERM for a wish to the whole job gets SIGKILL at once: by default the other one would end it as surely.

    Returns TERMINATED if SIGTERM was enough, KILLED if not, UNKILLABLE if a process outlives SIGKILL: then this node is
    not to be trusted. When cancelled it sends SIGKILL at once.
    """
    try:
        # The rank first: it should die of this signal, not because its children have died of theirs.
        members = sorted((entry.key for entry in process.family()), key=lambda key: key != process.key)
        if not members:
            return TERMINATED
        for key in members:
            # SIGTERM before SIGCONT: a stopped process then runs its handler first, and nothing else.
            send(key, signal.SIGKILL if key == process.key and process.beats.words[W_OUTLIVES] else signal.SIGTERM)
            send(key, signal.SIGCONT)
        await _wait_gone(members, grace_s)
        if not process.family():
            return TERMINATED
        return await kill_tree_now(process)
    except trio.Cancelled:
        process.kill_at_once()
        raise


async def kill_tree_now(process: RankProcess) -> str:
    """Send SIGKILL to the whole tree of `process` and wait until it is gone. Returns KILLED or UNKILLABLE."""
    killed = process.kill_at_once()
    left = await _wait_gone(killed, KILL_WAIT_S)
    if left and all(is_exiting(pid) for pid, _ in left):
        left = [key for key in await _wait_gone(left, TEARDOWN_WAIT_S) if not is_exiting(key[0])]
    return UNKILLABLE if left else KILLED


async def _wait_gone(keys: Sequence[tuple[int, int]], within_s: float) -> list[tuple[int, int]]:
    """Wait until the processes `keys` are dead, for at most `within_s`. Returns those that still live."""
    with trio.move_on_after(within_s):
        for key in keys:
            handle = open_process(key)
            if handle is None:
                continue
            try:
                await trio.lowlevel.wait_readable(handle)
            finally:
                os.close(handle)
    return [key for key in keys if is_living(key)]


async def finish(process: RankProcess, grace_s: float) -> str:
    """End what is left of the tree of `process`, collect it, and close all that is open for it.

    Returns what `kill` returns. Output is still passed on. When cancelled it kills at once. May be called twice.
    """
    if process.finished:
        return TERMINATED
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_pump, process, trio.Event())
            result = await kill(process, grace_s)
            nursery.cancel_scope.cancel()
        return result
    finally:
        _let_go(process)


def _let_go(process: RankProcess) -> None:
    process.finished = True
    process.breath.stop()
    with suppress(ChildProcessError):
        code = exit_code(process.pidfd)
        process.code = code if process.code is None else process.code
    # The reaper collects a child that is not dead yet (unkillable, or `finish` was cancelled).
    release_child(process.pid)
    trio.lowlevel.notify_closing(process.pidfd)
    os.close(process.pidfd)
    process.stderr.close()
    if process.stdout is not None:
        process.stdout.close()
    if process.sock.fileno() >= 0:
        trio.lowlevel.notify_closing(process.sock)  # a task that waits for a message gets ClosedResourceError
        process.sock.close()
    process.beats.close()


def watched(environ: dict[str, str]) -> dict[str, str]:
    """`environ`, changed so that Python runs our `sitecustomize`, which restores PYTHONPATH before the program runs."""
    before = environ.get("PYTHONPATH")
    path = str(STARTUP) if not before else f"{STARTUP}{os.pathsep}{before}"
    kept = {} if before is None else {"PERDURE_PYTHONPATH": before}
    return {**environ, "PYTHONPATH": path, **kept}
