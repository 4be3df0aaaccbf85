"""Starts a rank's process, waits for it to exit, and kills it together with its descendants.

A rank leads its own session and inherits only its socket, its heartbeat page and the standard streams. A dead rank
stays a zombie until `finish`, so that its pid and session id, which identify its orphans, are not reused.

The command may be a *wrapper* such as `uv run` or a shell, which stays the parent of the *trainer*, the process with
perdure's runtime. The agent waits for the wrapper's exit, but signals and examines the trainer.
"""

import errno
import os
import signal
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial

import trio

from ....protocol.blocking import wait_for
from ....protocol.checkpoints import RANK_IS_DYING
from ....protocol.frameworks import MAY_ATTACH
from ....protocol.host.children import exit_code, shared_stdin, start, zombie_exit_code
from ....protocol.host.process_id import ProcessId, identify
from ....protocol.host.procfs import read_table
from ....protocol.host.signals import WARNINGS
from ....protocol.host.syscalls import pidfd_open
from ....protocol.host.text import and_more
from ....protocol.messages.agent_rank import Located
from ....protocol.names import Slot
from ....protocol.optional.switches import FORK_SERVER
from ....protocol.patching.startup import WRAPPED_STARTUP, needs_unset_pythonpath, with_sitecustomize
from ....protocol.reports.observation import OBSERVED
from ....protocol.reports.stacks import DumpedStacks, Thread
from ....protocol.settings import Settings
from ...shared.beat_page import W_AUTO, W_HANDLES_SIGTERM, W_TRAINER_PID, BeatPage
from ...shared.death_watch import DeathWatch
from ...shared.environment_rules import Environ
from ...startup.kept_files import KEPT_CODE
from .fork_child import target_of
from .fork_server import ForkRefused, ForkServer
from .oom import OomWatch
from .output import Outlets, RankStream, StderrTail, open_channel
from .preload import named_modules
from .rank_logs import RankLog
from .reaper import orphans, release_child
from .staged_shards import StagedShards
from .starter import look_up, start_child
from .tree import (
    ProcessEntry,
    ProcessKey,
    command_of,
    family,
    has_marks,
    is_exiting,
    is_living,
    kill_all,
    open_process,
    rank_marks,
    read_entry,
    send,
)

TRACER_S, TRACER_POLL_S = 10.0, 0.05
"""How long a tracer may hold back an exit status, and how often to look for it."""
DRAIN_S = 0.25
"""How long to wait for a dead rank's remaining output. Its children may keep the pipe open indefinitely."""
KILL_WAIT_S = 10.0
"""A process that has not started to exit this long after SIGKILL is stuck in the kernel (a file server or driver)."""
TEARDOWN_WAIT_S = 60.0
"""How long an exiting process may take to free its memory."""
DYING_WAIT_S = 1.0
"""How long after the main thread's death the other threads may take to start exiting."""
CHILDREN_SHOWN = 3
"""The maximum number of child processes that a log message names."""
SOCKET_BUFFER = 1 << 20
"""The buffer size in bytes for each direction of a rank's socket."""

FATAL_SIGNALS = (signal.SIGKILL, signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS, signal.SIGILL, signal.SIGFPE)
"""A wrapper exits with 128 plus one of these numbers only if its command has died of that signal."""

TERMINATED = "terminated"
KILLED = "killed"
UNKILLABLE = "unkillable"

NO_OUTLETS = Outlets()


class SpawnError(Exception):
    """A rank cannot be started. The message gives the reason and the fix."""


class OperationsRequest:
    """A request for a rank's runtime thread to report its pending operations."""

    def __init__(self, number: int = 0) -> None:
        self.number = number
        self.answer: Located | None = None
        self.answered = trio.Event()

    def set_answer(self, answer: Located) -> None:
        if answer.question == self.number:  # ignore late replies to earlier requests
            self.answer = answer
            self.answered.set()


@dataclass
class StacksRequest:
    """A request for a rank's stacks. Everyone who wants them before the rank replies shares one request."""

    is_sent: bool = False
    threads: tuple[Thread, ...] = ()
    answered: trio.Event = field(default_factory=trio.Event)


@dataclass
class RankProcess:
    """The process in one slot. Its owner runs `wait_exit` in a separate task and then calls `finish`."""

    slot: Slot
    generation: int
    identity: ProcessId
    sock: socket.socket
    """The agent's end of the socket, non-blocking."""
    beats: BeatPage
    stdout: RankStream | None
    """None if the rank inherits the agent's stdout."""
    stderr: StderrTail
    pidfd: int
    marks: tuple[bytes, ...]
    """`NAME=value` pairs in the environment of every process of its tree."""
    oom: OomWatch
    dying: trio.Event
    """Set when the process starts to exit. With a lot of memory, that is long before `wait_exit` returns."""
    death_watch: DeathWatch
    """The watcher that sets `dying`."""
    forked: bool
    """Whether the fork server started the process."""
    log: RankLog = field(init=False, repr=False)
    """The process's log files and error file. Set by `RankSupervisor`."""
    code: int | None = None
    """The exit code or negated signal number, or None while the process runs."""
    finished: bool = False
    """Whether `finish` has closed the process's descriptors and heartbeat page."""
    question: OperationsRequest = field(default_factory=OperationsRequest)
    """The most recent request to the runtime thread."""
    stacks_request: StacksRequest = field(default_factory=StacksRequest)
    """The next request for `perdure stacks`, or the unanswered one."""
    staged: StagedShards = field(default_factory=StagedShards)
    started_at: float = 0.0
    """The Unix time at which the process was started."""

    @property
    def pid(self) -> int:
        return self.identity.pid

    @property
    def key(self) -> ProcessKey:
        return self.identity.pid, self.identity.start

    @property
    def is_wrapper(self) -> bool:
        """Whether perdure's runtime has started in a descendant of the process."""
        return not self.finished and self.beats.words[W_TRAINER_PID] not in (0, self.pid)

    @property
    def trainer_key(self) -> ProcessKey:
        """The trainer below a wrapper, and otherwise the process itself."""
        if not self.is_wrapper:
            return self.key
        entry = read_entry(self.beats.words[W_TRAINER_PID])
        # The pid may have been reused, or may be that of a container's namespace.
        if entry is not None and (entry.session == self.pid or has_marks(entry.pid, self.marks)):
            return entry.key
        return self.key

    @property
    def trainer_pid(self) -> int:
        return self.trainer_key[0]

    def kill_orphaned_trainer(self) -> None:
        """Kill a trainer whose wrapper has exited. It would take its closed socket for the loss of the agent."""
        if self.is_wrapper and self.beats.words[W_AUTO]:
            send(self.trainer_key, signal.SIGKILL)

    def set_stacks(self, reply: DumpedStacks) -> None:
        request = self.stacks_request
        self.stacks_request = StacksRequest()
        request.threads = reply.threads
        request.answered.set()

    def printed_at(self) -> float:
        """Return when the rank last printed or was started, or infinity if the agent does not see its stdout."""
        if self.stdout is None:
            return float("inf")
        return max(self.stdout.fed_at, self.stderr.fed_at)

    def is_exiting(self) -> bool:
        """Whether the process will never run user code again. This may be true long before it has exited."""
        return self.code is not None or is_exiting(self.pid)

    def notify_writer(self) -> None:
        """Let the checkpoint writer of a dying rank confirm and write its shards, which the next round waits for."""
        if not self.staged.writer:
            return
        entry = read_entry(self.staged.writer)
        if entry is not None and entry.parent == self.trainer_pid:
            send(entry.key, RANK_IS_DYING)

    def kill_at_once(self) -> list[ProcessKey]:
        """Send SIGKILL to the whole process tree without waiting, and return the keys of the signalled processes."""
        return kill_all(self.to_kill, 0 if self.finished else self.pid)

    def to_kill(self) -> list[ProcessEntry]:
        """Return the live processes of the rank's tree, except a checkpoint writer that has unwritten shards."""
        return [entry for entry in self.family() if entry.pid != self.staged.writer]

    def children(self) -> str:
        """Describe the rank's live descendants for a log message. Return an empty string if there are none."""
        pids = sorted(entry.pid for entry in self.family() if entry.pid != self.pid)
        named = [f"{pid} ({command_of(pid)})" for pid in pids[:CHILDREN_SHOWN]]
        return f"children: {and_more(named, len(pids) - CHILDREN_SHOWN)}" if named else ""

    def family(self) -> list[ProcessEntry]:
        """Return the live processes of the rank's tree, including the rank."""
        # The agent adopts a dead rank's children. If there are none, skip the scan of /proc, which delays a restart.
        if self.code is not None and not orphans():
            return []
        return family(self.key, self.marks)


Processes = Mapping[Slot, RankProcess]
"""The current process of each of an agent's slots."""


async def spawn(
    command: Sequence[str],
    slot: Slot,
    generation: int,
    env: Environ,
    *,
    outlets: Outlets = NO_OUTLETS,
    fork_server: ForkServer | None = None,
    cpus: Sequence[int] = (),
    settings: Settings | None = None,
    world_size: int = 0,
) -> RankProcess:
    """Start a rank, from the fork server if possible and otherwise by exec.

    Args:
        generation: The number of this process among the slot's processes, starting at 1.
        env: The complete environment, including PERDURE_TOKEN. PERDURE_SLOT and PERDURE_GENERATION are added.
        outlets: The destinations for the rank's output.
        cpus: The CPUs to which the rank is bound. Without any, it has the agent's.
        settings: The current settings, written to the heartbeat page for a script without perdure's runtime.
        world_size: The current world size, written to the page with `settings`.

    Raises:
        SpawnError: The command cannot be executed.
        OSError: The socket, heartbeat page or pipes cannot be created.
    """
    await trio.lowlevel.checkpoint()
    if "PERDURE_TOKEN" not in env:
        raise ValueError(f"the environment of rank {slot} has no PERDURE_TOKEN, so its process tree could not be found")
    full = {**env, "PERDURE_SLOT": slot, "PERDURE_GENERATION": str(generation)}
    started_at = time.time()
    with ExitStack() as always, ExitStack() as on_error:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        on_error.callback(ours.close)
        always.callback(theirs.close)
        for end in (ours, theirs):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_BUFFER)
        ours.settimeout(0.0)  # non-blocking
        beats = BeatPage.create()
        on_error.callback(beats.close)
        if settings is not None:
            beats.write_timeouts(settings, world_size)
        name = f"{slot.replace('/', '-')}.{generation}"
        read, write = open_channel(outlets.stderr_terminal)
        always.callback(os.close, write)
        stderr = StderrTail(read, f"{name}.stderr", outlets.stderr)
        on_error.callback(stderr.close)
        descriptors = (theirs.fileno(), beats.fd, write)
        stdout = None  # the rank inherits the agent's
        if outlets.stdout is not None:
            read, write = open_channel(outlets.terminal)
            always.callback(os.close, write)
            stdout = RankStream(read, f"{name}.stdout", outlets.stdout)
            on_error.callback(stdout.close)
            descriptors += (write,)
        named = named_modules(settings.preload) if settings is not None else ()
        pid, forked = await _start(command, slot, full, descriptors, fork_server, cpus, named)
        on_error.callback(_abandon, pid)
        dying = trio.Event()
        process = RankProcess(
            slot=slot,
            generation=generation,
            identity=identify(pid),
            sock=ours,
            beats=beats,
            stdout=stdout,
            stderr=stderr,
            pidfd=pidfd_open(pid),
            marks=rank_marks(env["PERDURE_TOKEN"], slot, generation),
            oom=OomWatch(pid),
            dying=dying,
            death_watch=DeathWatch(beats.fd, _death_callback(pid, dying)),
            forked=forked,
            started_at=started_at,
        )
        on_error.pop_all()
    return process


def _abandon(pid: int) -> None:
    """Kill a child whose `RankProcess` could not be created, and leave it to the reaper."""
    os.kill(pid, signal.SIGKILL)
    release_child(pid)


async def _start(
    command: Sequence[str],
    slot: Slot,
    env: dict[str, str],
    descriptors: tuple[int, ...],
    fork_server: ForkServer | None,
    cpus: Sequence[int],
    named: Sequence[str],
) -> tuple[int, bool]:
    """Fork or exec the process and register it. Return its pid and whether it is a fork. named: see `named_modules`."""
    with FORK_SERVER, suppress(ForkRefused):  # the reason for a refusal was logged
        if fork_server is not None and await look_up(partial(fork_server.can_fork, command, env)):
            return await fork_server.fork(command, env, descriptors, cpus), True
    given, is_python = await look_up(partial(_with_startup_code, command, env, named))
    ignoring = () if is_python else WARNINGS  # our `sitecustomize` ignores them in Python
    return await start_child(partial(_execute, command, slot, given, descriptors, cpus, ignoring)), False


def _with_startup_code(
    command: Sequence[str], env: dict[str, str], named: Sequence[str]
) -> tuple[dict[str, str], bool]:
    """Return the environment that makes `command` run our `sitecustomize`, and whether it is Python itself. Blocks."""
    if target_of(command, os.getcwd()) is not None:
        given = with_sitecustomize(env)
        if named:
            given["PERDURE_NAMED_MODULES"] = ",".join(named)  # `sitecustomize` removes it again
        return given, True
    has_startup_code = OBSERVED in env or MAY_ATTACH in env or env.get(KEPT_CODE)
    if has_startup_code and not needs_unset_pythonpath(command, env):
        return with_sitecustomize(env, WRAPPED_STARTUP), False  # a shell or another wrapper may start Python
    return env, False


def _execute(
    command: Sequence[str],
    slot: Slot,
    env: dict[str, str],
    descriptors: tuple[int, ...],
    cpus: Sequence[int],
    ignoring: Sequence[int],
) -> int:
    """Start a rank by exec, and return its pid. Blocks."""
    rank_socket, beat_page, error_write, *output = descriptors
    with ExitStack() as undo:
        if cpus:  # the process inherits them from this thread
            undo.callback(os.sched_setaffinity, 0, os.sched_getaffinity(0))
            os.sched_setaffinity(0, cpus)
        try:
            return start(
                command,
                env={**env, "PERDURE_RANK_FD": str(rank_socket), "PERDURE_BEAT_FD": str(beat_page)},
                stdin=shared_stdin(),  # for a debugger, as under torchrun
                stdout=output[0] if output else None,
                stderr=error_write,
                pass_fds=(rank_socket, beat_page),
                own_session=True,
                ignoring=ignoring,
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


def _death_callback(pid: int, dying: trio.Event) -> Callable[[], None]:
    """Return the `DeathWatch` callback, which runs in another thread and sets `dying` unless `pid` only called exec."""
    token = trio.lowlevel.current_trio_token()

    def on_owner_died() -> None:
        # The main thread may die first. The others follow as soon as they are scheduled.
        until = time.monotonic() + DYING_WAIT_S
        while not (gone := is_exiting(pid)) and time.monotonic() < until:
            time.sleep(0.001)
        if gone:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(dying.set)

    return on_owner_died


async def wait_exit(process: RankProcess) -> int:
    """Forward the output of `process` until it exits, and return its exit code or negated signal number.

    Only one task may call this at a time. The process stays a zombie and its descendants keep running until `finish`.
    """
    if process.code is not None:
        return process.code
    async with trio.open_nursery() as nursery:
        drained = trio.Event()
        nursery.start_soon(_pump, process, drained)
        await trio.lowlevel.wait_readable(process.pidfd)
        code = zombie_exit_code(process.pid, process.pidfd) or await _confirm_success(process.pidfd)
        if process.is_wrapper and code - 128 in FATAL_SIGNALS:
            code = 128 - code
        process.code = code
        await wait_for(drained, DRAIN_S)
        nursery.cancel_scope.cancel()
    return code


async def _confirm_success(pidfd: int) -> int:
    """Return the real status of a zombie that seems to have exited with 0, once a tracer has released it.

    /proc shows 0 for any process that has changed its user.
    """
    with trio.move_on_after(TRACER_S):
        while (code := exit_code(pidfd, os.WNOWAIT)) is None:  # noqa: ASYNC110  # the pidfd is readable already
            await trio.sleep(TRACER_POLL_S)
        return code
    return 0


async def _pump(process: RankProcess, drained: trio.Event) -> None:
    """Forward the output of `process` until its whole tree has closed the streams."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(process.stderr.pump)
        if process.stdout is not None:
            nursery.start_soon(process.stdout.pump)
    drained.set()


async def kill(process: RankProcess, grace_s: float, first: int = signal.SIGTERM) -> str:
    """Send SIGTERM to the tree of `process`, which may already be dead, and SIGKILL after `grace_s` seconds.

    A rank that treats SIGTERM as a request to stop the whole job gets SIGKILL instead. Cancellation sends SIGKILL to
    the whole tree immediately.

    Args:
        first: The signal that replaces SIGTERM for each process that has a handler for it.

    Returns:
        TERMINATED if SIGTERM was enough, KILLED if SIGKILL was needed, or UNKILLABLE if a process survived SIGKILL,
            which means that the node is unhealthy.
    """
    try:
        # Signal the rank first, so that it dies of this signal and not of its children's deaths.
        trainer = process.trainer_key
        members = [entry.key for entry in process.to_kill()]
        members.sort(key=lambda key: (key != trainer, key != process.key))
        if not members:
            return TERMINATED
        for key in members:
            # Send SIGTERM before SIGCONT, so that a stopped process runs its handler before any other code.
            number = _signal_for(key[0], first)
            send(key, signal.SIGKILL if key == trainer and process.beats.words[W_HANDLES_SIGTERM] else number)
            send(key, signal.SIGCONT)
        await _wait_gone(members, grace_s)
        if not process.to_kill():
            return TERMINATED
        return await kill_tree_now(process)
    except trio.Cancelled:
        process.kill_at_once()
        raise


def _signal_for(pid: int, wanted: int) -> int:
    """Return `wanted` if the process has a handler for it, and otherwise SIGTERM.

    Python always catches SIGINT, so that shows nothing. A handler for SIGTERM usually saves a checkpoint, which a
    KeyboardInterrupt would prevent, so it takes precedence over SIGINT.
    """
    if wanted == signal.SIGTERM:
        return wanted
    try:
        caught = int(read_table(pid, "status")["SigCgt"], 16) << 1
    except OSError:
        return signal.SIGTERM
    prefers_sigterm = wanted == signal.SIGINT and caught >> signal.SIGTERM & 1
    return wanted if caught >> wanted & 1 and not prefers_sigterm else signal.SIGTERM


async def kill_tree_now(process: RankProcess) -> str:
    """Send SIGKILL to the whole tree of `process` and wait until it is gone. Returns KILLED or UNKILLABLE."""
    killed = process.kill_at_once()
    left = await _wait_gone(killed, KILL_WAIT_S)
    if left and all(is_exiting(pid) for pid, _ in left):
        left = [key for key in await _wait_gone(left, TEARDOWN_WAIT_S) if not is_exiting(key[0])]
    return UNKILLABLE if left else KILLED


async def _wait_gone(keys: Sequence[ProcessKey], within_s: float) -> list[ProcessKey]:
    """Wait up to `within_s` seconds for the processes `keys` to exit, and return the survivors."""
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


async def wait_for_leftovers(process: RankProcess, within_s: float) -> list[int]:
    """Wait up to `within_s` seconds for the processes that `kill_leftovers` ends, and return the survivors' pids."""
    survivors = await _wait_gone([entry.key for entry in process.to_kill()], within_s)
    return [pid for pid, _ in survivors]


async def kill_leftovers(process: RankProcess, grace_s: float) -> str:
    """Like `kill` for a process that has exited, and forward the output of its tree meanwhile."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_pump, process, trio.Event())
        result = await kill(process, grace_s)
        nursery.cancel_scope.cancel()
    return result


async def finish(process: RankProcess, grace_s: float) -> str:
    """Kill the rest of the tree of `process` as `kill` does, reap the process, and close its descriptors.

    Output is forwarded meanwhile. Returns the result of `kill`. Idempotent.
    """
    if process.finished:
        return TERMINATED
    try:
        return await kill_leftovers(process, grace_s)
    finally:
        _release(process)


def _release(process: RankProcess) -> None:
    process.finished = True
    process.death_watch.stop()
    with suppress(ChildProcessError):
        code = exit_code(process.pidfd)
        process.code = code if process.code is None else process.code
    # The reaper handles a child that is still alive, because it is unkillable or `finish` was cancelled.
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
