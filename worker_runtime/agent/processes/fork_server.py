"""Forks ranks from a process that has already imported torch, so that a restart takes milliseconds instead of seconds.

This is the agent's side. The server (`fork_child.py`) is a child of the agent, and they exchange JSON over a socket:

1. The agent sends each module to preload (see `preload.py`), and the server replies when it has imported it. If it
   rejects the module, the agent starts another server, which leaves that module out.
2. For each rank the agent sends the command, the environment and the rank's descriptors, including a start pipe.
3. The server forks twice. The new process is thus an orphan and is adopted by the agent, which is a subreaper. The
   agent can then wait for it like for any other child, and the rank survives the server's death.
4. The server replies with the pid. The agent registers the child and writes one byte to the start pipe. If the agent is
   cancelled or dies first, the fork reads end of file and exits, so no unsupervised rank is left running.

A forked rank must behave like one started by exec. The server therefore runs only `python script.py` and `python -m
module` with this interpreter, and only if the environment differs from the server's in no variable that a library may
read at import. If the server refuses, fails or does not reply, the rank is started by exec.

The server is replaced if a preloaded file has been edited (`preloaded_files.py`), or if it has answered a library's
queries about other GPUs than those of a rank (`gpu_queries.py`).
"""

import array
import json
import math
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import msgspec
import trio

from ....protocol.blocking import wait_for
from ....protocol.host.children import shared_stdin, start
from ....protocol.host.notes import Warn
from ....protocol.host.process_id import identify
from ....protocol.host.syscalls import pidfd_open
from ...shared.environment_rules import Environ
from ...shared.late_imports import is_late
from .fork_child import BOOT, LIMIT, MARK_NAME, MARK_ROOM, TITLE_ROOM, target_of
from .gpu_queries import INITIALISES_CUDA
from .preload import BASE, VISIBLE_GPUS, Preload, PreloadStep
from .reaper import reap, register_child
from .starter import start_child
from .successors import Successor
from .tree import read_entry, send

READY_S = 300.0
"""The timeout for preloading one module."""
BLOCKED_S = 2.0
"""A rank's start stops waiting for preloading if the server sleeps and has used no CPU time for this long."""
REPLY_S = 5.0
"""The timeout for one fork request."""
SUCCESSOR_S = 5.0
"""How long a held fork may take to answer, before the server gets the request instead."""
SAME_RESTART_S = 1.0
"""For how long a check for edited files also serves the other slots."""
RESTARTS = 3
"""How many times a failed server is replaced."""
REJECTIONS = 4
"""How many modules may be rejected before the remaining ones are left out. Each repeats the earlier imports."""


class ForkRefused(Exception):
    """The fork server did not start the rank. The message gives the reason."""


class _PreloadFailed(Exception):
    """The fork server failed while it was importing modules other than torch, numpy or perdure."""


class _TorchRejected(Exception):
    """Importing torch itself leaves forks without a GPU, so the fork server is of no use."""


class ForkServer:
    """A handle for a fork server. Run `serve` as a task, and call `fork` if `can_fork` is true."""

    def __init__(
        self,
        env: Environ,
        log: Warn,
        preload: Preload,
        cwd: str | None = None,
        argv: Sequence[str] = (),
        *,
        debug: Warn | None = None,
        on_unused: Callable[[str, str], None] = lambda module, why: None,
    ) -> None:
        self._argv = list(argv)
        self._env = dict(env)
        self._log = log
        self._debug = debug or log
        """Logs what needs no action from the user."""
        self._on_unused = on_unused
        """Gets each requested module that a rank has to import by itself after all, and the cause."""
        self._queried: set[str] = set()
        """The modules whose queries about the GPUs the running server has answered."""
        self._is_editable = False
        """Whether the server has imported a file that is not installed."""
        self._checked_until = -math.inf
        self._checked_slots: set[str | None] = set()
        """The slots that have used the latest check for edited files."""
        self._is_outdated = False
        """Whether the running server is about to be replaced."""
        self.preload = preload
        """The requested imports, including those that turn out to be impossible."""
        self._rejected: list[str] = []
        """The modules that are left out with their submodules."""
        self._limit: int | None = None
        """The number of steps after which only the base modules are imported. None means no limit."""
        self._cwd = cwd or os.getcwd()
        self._sock: trio.socket.SocketType | None = None
        self._lock = trio.Lock()
        self._request = 0
        self.ready = trio.Event()
        """Set while the server has imported all modules, and accepts requests."""
        self._serving = True
        self._wake = trio.CancelScope()
        """Cancelled when there are further modules to import."""
        self.pid = 0
        self._start = 0
        self._successors: dict[str, Successor] = {}
        """The held forks, by slot."""

    def extend(self, more: Preload) -> None:
        """Import also the modules of `more`."""
        extended = self.preload.extended(more)
        if len(extended.steps) > len(self.preload.steps):
            self._not_ready()  # at once, or a fork could come before these imports
        self.preload = extended
        self._check_answers()
        self._wake.cancel()

    def _check_answers(self) -> None:
        if any(self.preload.has_own_gpus(module) for module in self._queried):
            self._replace("the ranks select their own GPUs")

    def _replace(self, why: str) -> None:
        if not self._is_outdated:
            self._debug(f"fork server: {why}; importing the libraries again")
        self._is_outdated = True
        self._not_ready()
        self._wake.cancel()

    def can_fork(self, command: Sequence[str], env: Environ) -> bool:
        """Whether this fork server can run `command` with the environment `env`, once preloading has finished.

        This blocks, because it looks up the script and the interpreter.
        """
        names = {name for name in {*env, *self._env} if not is_late(name)}
        return target_of(command, self._cwd) is not None and all(env.get(n) == self._env.get(n) for n in names)

    async def wait_ready(self) -> bool:
        """Wait while the fork server is importing, and return whether it is ready. READY_S limits each attempt.

        A process that is started by exec would repeat the same imports from the beginning, and would compete with the
        server for the CPU. So waiting is faster however long the imports take, unless the server is blocked.
        """
        usage = None
        while self._serving and not self.ready.is_set():
            entry = read_entry(self.pid)
            # a new server counts from zero
            before = usage
            usage = (self.pid, entry and entry.ticks)
            if usage == before and not (entry and entry.runnable):
                self._log(f"fork server: blocked in an import for {BLOCKED_S:g} s; starting this rank without it")
                break
            await wait_for(self.ready, BLOCKED_S)
        return self.ready.is_set()

    def _not_ready(self) -> None:
        if self.ready.is_set():
            self.ready = trio.Event()
        for slot in list(self._successors):  # they would differ from the server's next forks
            self._discard_successor(slot)

    async def serve(self) -> None:
        """Keep a fork server running, replacing it up to RESTARTS times. Raises ForkRefused after that."""
        try:
            for _ in range(RESTARTS + 1):
                try:
                    await self._serve_once()
                except _TorchRejected as error:
                    self._log(f"fork server: {error}; ranks start without the fork server")
                    return
                except _PreloadFailed as error:
                    self._limit = 0
                    self._log(f"fork server: {error}; only torch and numpy are preloaded")
                except (OSError, ForkRefused) as error:
                    self._debug(f"fork server: {error}; ranks start without the fork server until it is restarted")
            raise ForkRefused(f"the server has failed {RESTARTS + 1} times")
        finally:
            self._serving = False
            self.ready.set()  # wakes the waiting tasks, which then see the new event
            self._not_ready()

    async def _serve_once(self) -> None:
        """Run one server until it fails. After a rejected import, another one starts at once."""
        while True:
            with self._connection() as theirs:
                with theirs:
                    pid = await start_child(partial(self._launch, theirs.fileno()))
                await self._watch(pid)

    @contextmanager
    def _connection(self) -> Generator[socket.socket]:
        """Open the socket to a server, and yield the server's end."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs, trio.socket.from_stdlib_socket(ours) as self._sock:
            for end in (ours, theirs):
                end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, LIMIT)
            yield theirs

    async def _watch(self, pid: int) -> None:
        """Let the child `pid` preload and serve. Return if it rejects a module or is outdated."""
        self.pid = pid
        self._start = identify(pid).start
        pidfd = pidfd_open(pid)
        done = 0
        self._queried.clear()
        self._is_outdated = False
        try:
            while not self._is_outdated:
                if done < len(self.preload.steps):
                    if not await self._import(done):
                        return
                    done += 1
                    continue
                self.ready.set()
                with trio.CancelScope() as self._wake:
                    await trio.lowlevel.wait_readable(pidfd)
                    raise ForkRefused(f"process {pid} died")
        finally:
            self._not_ready()
            with suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)  # including processes that a library started
            await reap(pid, pidfd)

    async def _import(self, index: int) -> bool:
        """Have the server import one step, unless that is left out. Return False if the server rejects it."""
        step = self.preload.steps[index]
        if self._is_left_out(step, index):
            return True
        request = msgspec.to_builtins(step) | {"paths": self.preload.paths, "argv": self._argv}
        request["has_own_gpus"] = self.preload.has_own_gpus(step.module)
        async with self._lock:
            self._not_ready()
            try:
                reply = await self._ask(request, (), READY_S)
            except ForkRefused as error:
                if step.base:
                    raise
                raise _PreloadFailed(f"{error} while it imported {step.module}") from None
        if reply["rejection"]:
            self._leave_out(step, index, reply["rejection"], has_raised=bool(reply["error"]))
            return False
        self._is_editable = reply["is_editable"]
        if reply["has_queried_gpus"]:
            self._queried.add(step.module)
            self._check_answers()
        if error := reply["error"]:
            self._log(f"fork server: {step.module} could not be imported ({error}); ranks import it themselves")
        return True

    def _is_left_out(self, step: PreloadStep, index: int) -> bool:
        if step.base:
            return step.module in self._rejected
        if self._limit is not None and index >= self._limit:
            self._on_unused(step.module, "the server has given up after earlier libraries, which the log file names")
            return True
        return any(f"{step.module}.".startswith(f"{module}.") for module in self._rejected)

    def _leave_out(self, step: PreloadStep, index: int, why: str, *, has_raised: bool) -> None:
        """Leave out the module that the server has rejected.

        An import that succeeds in the script but raises in the server depends on something that the script did before,
        such as a patch. The package's other modules may depend on that too without raising, so they are all left out.
        So are those of a package that initialises CUDA, because each would cost another server.
        """
        if step.module == "torch":
            raise _TorchRejected(f"torch {why}")
        dropped = step.module
        package = step.module.partition(".")[0]
        if not step.base and package not in BASE and (has_raised or why == INITIALISES_CUDA):
            dropped = package
        self._rejected.append(dropped)
        self._debug(f"fork server: {step.module} {why}; {dropped} is not preloaded")
        self._on_unused(step.module, f"{step.module} {why}")
        if len(self._rejected) == REJECTIONS:
            self._limit = index
            self._debug(f"fork server: {REJECTIONS} modules were rejected; later libraries are not preloaded")

    def _launch(self, descriptor: int) -> int:
        return start(
            [sys.executable, "-c", BOOT, str(descriptor), " " * TITLE_ROOM],
            env={**self._env, MARK_NAME: "_" * MARK_ROOM},
            cwd=self._cwd,
            stdin=shared_stdin(),
            stderr=subprocess.DEVNULL,
            pass_fds=(descriptor,),
            own_session=True,
        )

    async def _ask(self, request: dict[str, Any], descriptors: Sequence[int], limit_s: float) -> Any:
        """Send a request and return the reply. Raises ForkRefused, and kills a server that does not reply in time."""
        assert self._sock is not None
        self._request += 1
        data = json.dumps(request | {"id": self._request}).encode()
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))]
        with trio.move_on_after(limit_s):
            await self._sock.sendmsg([data], rights)
            while data := await self._sock.recv(LIMIT):
                reply = json.loads(data)
                if reply["id"] == self._request:  # skip replies to cancelled requests
                    return reply
            raise ForkRefused("the server died")
        self._not_ready()
        send((self.pid, self._start), signal.SIGKILL)
        raise ForkRefused(f"no answer in {limit_s:.0f} s")

    async def fork(
        self, command: Sequence[str], env: Environ, descriptors: tuple[int, ...], cpus: Sequence[int] = ()
    ) -> int:
        """Wait for the imports, fork a process that runs `command`, register it with the reaper, and return its pid.

        Args:
            env: The process's complete environment.
            descriptors: Its socket, heartbeat page, stderr and, unless it inherits the server's, stdout.
            cpus: The CPUs to which it is bound before it runs, if any.

        Raises:
            ForkRefused: No process was started. A server that did not reply within REPLY_S is also replaced.
        """
        request = {"command": list(command), "env": dict(env), "cwd": self._cwd}
        if env.get(VISIBLE_GPUS) != self._env.get(VISIBLE_GPUS):
            self.extend(Preload(hides_gpus=True))
        await self._notice_edits(env.get("PERDURE_SLOT"))
        while await self.wait_ready():
            async with self._lock:
                if self.ready.is_set():  # another import may have begun meanwhile
                    return await self._fork(request, descriptors, cpus)
        raise ForkRefused("the server is not ready")

    async def _notice_edits(self, slot: str | None) -> None:
        """Wait for the imports, and replace the server if a preloaded file has changed. Raises ForkRefused."""
        while await self.wait_ready():
            async with self._lock:
                if not self.ready.is_set():
                    continue
                if self._is_editable and (edited := await self._edited_file(slot)):
                    self._replace(f"{edited} has changed")
                return
        raise ForkRefused("the server is not ready")

    async def _edited_file(self, slot: str | None) -> str | None:
        """Return a preloaded file that has changed. This checks once per restart, to spare a shared file system."""
        if slot not in self._checked_slots and trio.current_time() < self._checked_until:
            self._checked_slots.add(slot)
            return None
        try:
            reply = await self._ask({"find_edit": True}, (), READY_S)  # a fresh process would wait for these files too
        except (OSError, ForkRefused, trio.ClosedResourceError) as error:
            self._debug(f"fork server: {error}; starting this rank without the fork server")
            raise ForkRefused(str(error)) from None
        self._checked_slots = {slot}
        self._checked_until = trio.current_time() + SAME_RESTART_S
        return reply["edited"]

    async def _fork(self, request: dict[str, Any], descriptors: tuple[int, ...], cpus: Sequence[int]) -> int:
        go_read, go_write = os.pipe()
        try:
            reply = await self._ask_for_process(request, (*descriptors, go_read))
            pid = _forked_pid(reply)
            if cpus:
                os.sched_setaffinity(pid, cpus)
            register_child(pid)
            # There is no await between the registration and this write, so a cancellation cannot separate them.
            os.write(go_write, b"g")
            return pid
        except (OSError, ForkRefused, trio.ClosedResourceError) as error:
            self._debug(f"fork server: {error}; starting this rank without the fork server")
            if self.ready.is_set():  # a server that has failed is replaced, but this one would refuse again
                for step in self.preload.steps:
                    self._on_unused(step.module, str(error))
            raise ForkRefused(str(error)) from None
        finally:
            os.close(go_read)
            os.close(go_write)

    async def _ask_for_process(self, request: dict[str, Any], descriptors: Sequence[int]) -> Any:
        """Send a fork request to the slot's successor, or to the server if there is none or it fails."""
        successor = self._successors.pop(request["env"].get("PERDURE_SLOT"), None)
        if successor is not None:
            if reply := await successor.ask(request, descriptors, SUCCESSOR_S):
                return reply
            if not self.ready.is_set():
                raise ForkRefused("the server is not ready")
        return await self._ask(request, descriptors, REPLY_S)

    async def hold_successor(self, slot: str, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Fork the process for the slot's next `fork` now, if the server is ready. Hold it until this is cancelled."""
        try:
            async with self._lock:
                if self.ready.is_set():
                    with suppress(OSError, ForkRefused, trio.ClosedResourceError):  # `fork` logs a lasting problem
                        await self._fork_successor(slot)
            task_status.started()
            await trio.sleep_forever()
        finally:
            self._discard_successor(slot)

    async def _fork_successor(self, slot: str) -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with ours, theirs:
            ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, LIMIT)
            reply = await self._ask({"successor": slot}, (theirs.fileno(),), REPLY_S)
            if self.ready.is_set():  # further imports may have been requested meanwhile
                self._successors[slot] = Successor(_forked_pid(reply), ours.dup())

    def _discard_successor(self, slot: str) -> None:
        if slot in self._successors:
            self._successors.pop(slot).discard()


def _forked_pid(reply: Any) -> int:
    """Return the pid in the reply to a fork request. Raises ForkRefused unless that is a child of the agent."""
    if reply["error"]:
        raise ForkRefused(reply["error"])
    pid: int = reply["pid"]
    entry = read_entry(pid)
    if entry is None or entry.parent != os.getpid():
        raise ForkRefused(f"process {pid} did not become a child of the agent, which must be a subreaper")
    return pid
