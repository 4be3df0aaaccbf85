"""Starts, watches and kills an agent's rank processes, and passes their exits to the machine."""

import math
import os
import signal
import socket
import time

import msgspec
import trio
from msgspec.structs import replace

from ...protocol.control.script_requests import MEGATRON_SAVE
from ...protocol.frameworks import DETECTED, OBSERVE, UNMODIFIED_ROUNDS
from ...protocol.log_events.checkpoints import CheckpointsEvent
from ...protocol.log_events.faults import KillEvent, LingersEvent, StandsEvent, UnkillableEvent
from ...protocol.messages.agent_rank import (
    Enter,
    ToRank,
)
from ...protocol.messages.codec import encode_rank
from ...protocol.messages.controller_agent import Directive, ExitRecord, Phase, SlotPhase
from ...protocol.messages.log_line import LogLine
from ...protocol.names import LISTEN_ADDRESS, NO_ROUND, RESERVE, STORE_SECRET, Slot
from ...protocol.reports.observation import OBSERVED
from ...protocol.reports.position import Position
from ...protocol.run_files.editions import EDITION
from ...protocol.run_files.keys import store_secret
from ...protocol.settings import OFF, Settings
from ...protocol.transport.wire import listen_address
from ..shared.beat_page import W_AUTO, W_EXPECTS_FUNCTION
from ..shared.environment_rules import Environ
from ..shared.slurm_variables import with_slurm
from ..shared.stacks import library_call_of
from .context import AgentContext
from .first_store import FirstStore
from .kept_code.editions import KeptCode
from .machine.actions import HoldPort, KillProcess, LocateRank, LogLingering, SendToRank, SlotAction, Spawn
from .machine.exit_policy import SPAWN_CANCELLED, spawn_failed
from .machine.fatal_error import fatal_error_of
from .machine.stderr_exception import exception_of
from .numa import find_cpus
from .processes.forks import Forks
from .processes.held_port import HeldPort
from .processes.locating import locate
from .processes.output import KEEP_BYTES
from .processes.rank_logs import RankLog
from .processes.rank_process import (
    TEARDOWN_WAIT_S,
    UNKILLABLE,
    RankProcess,
    SpawnError,
    finish,
    kill,
    kill_leftovers,
    kill_tree_now,
    spawn,
    wait_exit,
    wait_for_leftovers,
)
from .processes.staged_shards import KeptWriters
from .processes.tree import open_process
from .rank_environment import RankEnvironment
from .rank_receiver import RankReceiver
from .script_watch import training_span

GIVE_WAY_S = 0.5
"""The delay before a new hot spare is started while a round is running."""
PROLOGUE_SHARE = 0.8
"""After this share of the start's timeouts, a script that has not called the expected function runs unmodified."""
WRITER_POLL_S = 0.1
"""How often the free memory is measured while a dead rank's writer keeps a written staging buffer."""
CRASH_CODES = (1, -signal.SIGSEGV, -signal.SIGABRT, -signal.SIGBUS)
"""The exit codes of an uncaught exception and of a crash in native code."""


class RankSupervisor:
    """Owns the rank processes, their fork server and their reserved ports."""

    def __init__(self, context: AgentContext, token: str) -> None:
        self._context = context
        self._machine = context.machine
        self._job = context.machine.job
        self.environment = RankEnvironment(context.options, token)
        self.forks = Forks(
            self.environment.base, context.options.command, context.warn, context.debug, context.warn_once
        )
        self.processes: dict[Slot, RankProcess] = {}
        self.unfinished_count = 0
        """The number of processes, including replaced ones, that are alive or may have a living checkpoint writer."""
        self.stop_signal: int = signal.SIGTERM
        """The signal with which unmodified scripts are asked to stop: the last one that this agent received."""
        self._spawning: dict[Slot, trio.CancelScope] = {}
        """Cancels the start of a process, for each slot in which one is being started."""
        self._ports: dict[Slot, HeldPort] = {}
        """The ports that are reserved for slots without a process."""
        self._cpus: dict[int, list[int]] = {}
        """The CPUs to which each local rank is bound, if any."""
        self.kept_code = KeptCode(context)
        self._may_start = trio.Event()
        self._first_store = FirstStore()
        self._writers = KeptWriters(lambda text: context.log(LogLine.of(CheckpointsEvent(text))))
        self._receiver = RankReceiver(context, self.forks)

    async def prepare(self) -> None:
        """Do what must precede the first process."""
        context = self._context
        options = context.options
        await context.node_checked.wait()
        if mode := options.numa_binding:
            limit_s = self._job.settings.startup_timeout / 2  # the ranks need the rest
            self._cpus = await find_cpus(mode, options.local_ranks, self.environment.base, limit_s, context.warn)
        self._may_start.set()

    def open_ports(self) -> None:
        """Reserve the ports for the store of the first round."""
        self._machine.table.early.ports = self._first_store.open()

    def close_ports(self) -> None:
        for port in self._ports.values():
            port.close()
        self._first_store.close()

    def configure(self, settings: Settings) -> None:
        """Apply the job's settings to the ranks' environment. Call this only before the first process starts."""
        for line in self.environment.settle(settings):
            self._context.log(line)
        self.forks.environ = dict(self.environment.base)

    def follow_edition(self, directive: Directive) -> None:
        """Start further processes with the code and the arguments that `directive` names."""
        if not self.kept_code.follow(directive):
            return
        self.environment.add(self.kept_code.variables)
        self.forks.start_over(self.environment.base, self.kept_code.arguments)
        # The controller replaces all processes that it knows of, but it may not have heard of the newest ones.
        for slot, process in self.processes.items():
            local = self._machine.slots[slot]
            if local.phase is SlotPhase.STARTING and local.generation == process.generation and not local.killing:
                process.kill_at_once()

    # ---- actions ----------------------------------------------------------------------------------------------

    def do(self, action: SendToRank | Spawn | HoldPort | KillProcess | LocateRank | LogLingering) -> None:
        """Execute an action of the agent's state machine. An action that may block gets a task of its own."""
        match action:
            case SendToRank():
                self._send(action)
            case LogLingering():
                self._log_lingering(action)
            case Spawn():
                self._context.nursery.start_soon(self._spawn, action)
            case HoldPort():
                self._context.nursery.start_soon(self._hold_port, action)
            case KillProcess():
                self._context.nursery.start_soon(self._kill, action)
            case LocateRank():
                self._context.nursery.start_soon(self._locate, action)

    async def _hold_port(self, action: HoldPort) -> None:
        context = self._context
        await self._may_start.wait()
        now = time.monotonic()
        if action.slot in self._ports:
            self._ports.pop(action.slot).close()
        try:
            port = HeldPort()
        except OSError as error:
            text = f"cannot reserve a port for {action.slot}: {error.strerror}; check this agent's ulimit -n"
            context.warn(text)
            context.do(self._machine.exited(action.slot, action.generation, spawn_failed(text), -1, now))
        else:
            self._ports[action.slot] = port
            context.do(self._machine.port_held(action.slot, action.generation, port.number, now))

    async def _spawn(self, action: Spawn) -> None:
        """Start a process and supervise it. Report an exit instead if the start fails or is cancelled."""
        log = RankLog(self._context.rank_logs, self._machine.slots[action.slot].state.index)
        process = None
        record = SPAWN_CANCELLED
        self._spawning[action.slot] = trio.CancelScope()
        try:
            with self._spawning[action.slot]:
                process = await self._start_process(action, log)
        except (SpawnError, OSError) as error:
            text = str(error)
            if isinstance(error, OSError):  # the socket, the heartbeat page or the pipes could not be created
                text = f"cannot start rank {action.slot}: {error.strerror}; check this agent's limits (ulimit -n, -u)"
            self._context.warn(text)
            record = spawn_failed(text)
        finally:
            del self._spawning[action.slot]
        if process is None:
            self._context.do(self._machine.exited(action.slot, action.generation, record, -1, time.monotonic()))
            return
        process.log = log
        self._supervise(process)
        await self._watch_first_store(process)

    async def _start_process(self, action: Spawn, log: RankLog) -> RankProcess:
        """Wait until the slot is ready, and start its process. Raises SpawnError or OSError."""
        context = self._context
        job = self._job
        index = self._machine.slots[action.slot].state.index
        await self._may_start.wait()
        if action.environ and self._machine.slots[action.slot].is_unmodified:
            while action.slot in self.processes:
                await context.changed.wait()  # children of the previous process may still hold a device or a port
        elif action.spare:
            await self._await_free_gpu(action.slot)
            if not action.environ:
                await self._give_way()

        variables = self._round_variables(action)
        round = int(variables.get("PERDURE_ROUND", max(job.directive.round, 0)))
        rank = int(variables.get("RANK", index))
        log.assign(round, rank)
        await log.create_directory()
        of_edition = await self.kept_code.prepare_process()
        environ = {
            **self.environment.base,
            **of_edition,
            **with_slurm(variables, self.environment.base),
            **self._detection_variables(action),
            **self._store_variables(),
            **self.environment.of_rank(index, log.error_file),
        }
        fork_server = None
        if action.spare:
            fork_server = self.forks.server_for(action.slot)
        appended = self.kept_code.arguments
        process = await spawn(
            [*context.options.command_of(index), *appended],
            action.slot,
            action.generation,
            environ,
            outlets=log.outlets(context.output.outlets, watches=job.settings.output_timeout != OFF),
            fork_server=fork_server,
            cpus=self._cpus.get(index, ()),
            settings=job.settings,
            world_size=job.directive.world_size,
        )
        has_other_code = environ.get(EDITION) != self.environment.base.get(EDITION)
        if has_other_code or appended != self.kept_code.arguments:  # a reload has overtaken the start
            process.kill_at_once()
        return process

    def _round_variables(self, action: Spawn) -> Environ:
        """Return torchrun's variables for a new process: those of its round, or else the controller's preview."""
        job = self._job
        local = self._machine.slots[action.slot]
        # Called in either case, because it records which variables the slot's process was to get.
        preview = self._machine.table.early.for_process(local, job.terms, self._context.options.slots)
        if not action.environ:
            return preview
        if not job.settings.observe_script or not local.is_unmodified:
            return action.environ
        return {**action.environ, OBSERVED: msgspec.json.encode(job.directive.spans).decode()}

    def _detection_variables(self, action: Spawn) -> Environ:
        """Return the variables of a process that is expected to call `pretrain()`, without an option that says so."""
        if not self._context.options.is_framework_detected and not self._job.directive.is_attached_late:
            return {}
        variables = {DETECTED: OBSERVE if self._job.settings.observe_script else "1"}
        if self._job.directive.round == NO_ROUND:  # restarts before `pretrain()` are no rounds
            variables["TORCHELASTIC_RESTART_COUNT"] = str(action.generation - 1)
        return variables

    async def _watch_first_store(self, process: RankProcess) -> None:
        """Report to the state machine if a new process opens the first round's store without a resilient function."""
        early = self._machine.table.early
        local = self._machine.slots[process.slot]
        settings = self._job.settings
        until = time.monotonic() + PROLOGUE_SHARE * min(settings.startup_timeout, settings.forming_timeout)
        if self._context.options.is_framework_detected:
            until = math.inf

        def expects_function() -> bool:
            return bool(process.beats.words[W_EXPECTS_FUNCTION]) and time.monotonic() < until

        if await self._first_store.is_opened_while(lambda: early.may_open_store(local), unless=expects_function):
            self._context.do(early.opened_store(local))

    def common_environment(self) -> Environ:
        """Return the variables that all ranks get, for a process that uses the network as they do."""
        return self.environment.base | self._store_variables()

    def _store_variables(self) -> dict[str, str]:
        """Return the variables that protect the rendezvous store. They follow the current controller connection."""
        link = self._context.link
        interface = self._job.settings.network_interface
        return {LISTEN_ADDRESS: listen_address(link.address, interface), STORE_SECRET: store_secret(link.keys)}

    async def _await_free_gpu(self, slot: Slot) -> None:
        """Wait for the children of the slot's last process, whose GPU memory stays allocated while a fork lives."""
        previous = self.processes.get(slot)
        if previous is None or not self._context.options.stack.cuda:
            return
        settings = self._job.settings
        # They get SIGKILL after the grace time, and only then begin to free their memory.
        limit_s = settings.termination_grace_time + TEARDOWN_WAIT_S
        # The new process needs the rest of the time for which the controller waits.
        limit_s = min(limit_s, settings.startup_timeout / 2, settings.barrier_timeout / 2)
        if pids := await wait_for_leftovers(previous, limit_s):
            children = ", ".join(map(str, pids))
            self._context.warn(
                f"children of the last process in {slot} have not exited within {limit_s:g} s (pid {children}), "
                "so its new process may lack GPU memory"
            )

    async def _give_way(self) -> None:
        """Briefly leave the CPUs to a round that has started without the new process, while its ranks set up."""
        with trio.move_on_after(GIVE_WAY_S):
            while self._job.directive.phase is Phase.RUN:
                await self._context.changed.wait()

    def _send(self, action: SendToRank) -> None:
        process = self._find(action)
        if process is None or process.finished:
            return
        message = action.message
        if isinstance(message, Enter):
            self._begin_log(process, message)
            message = self._with_variables(process, message)
        try:
            process.sock.send(encode_rank(message))
        except BlockingIOError:
            self._context.warn(f"dropped a message to {action.slot}: the rank is not reading and its socket is full")
        except OSError:
            pass  # the process is dead, which `_reap` reports

    def _begin_log(self, process: RankProcess, enter: Enter) -> None:
        """Move the process's log on to the round of `enter`."""
        process.stderr.begin_round(enter.round)
        if enter.rank != RESERVE:
            process.log.assign(enter.round, enter.rank)
            self._context.nursery.start_soon(process.log.create_directory)

    def _with_variables(self, process: RankProcess, enter: Enter) -> Enter:
        """Return `enter` with the environment variables that the process has to set."""
        # NCCL reads a variable once in a process, so the first function decides, also for a process that joins later.
        is_reusable = not self._machine.slots[process.slot].began_single_use
        missing, lines = self.environment.for_round(enter.settings, is_reusable=is_reusable)
        for line in lines:
            self._context.log(line)
        overrides = self.environment.of_rank(enter.local_rank, process.log.error_file)
        if save := self._job.directive.megatron_save:
            overrides = {**overrides, MEGATRON_SAVE: save}
        if count := self._job.directive.unmodified_rounds:
            overrides = {**overrides, UNMODIFIED_ROUNDS: str(count)}
        secret = store_secret(self._context.link.keys)
        return replace(enter, environ=missing, overrides=overrides, store_secret=secret)

    async def _kill(self, action: KillProcess) -> None:
        """Kill a process and its descendants, and report any of them that survives."""
        if action.slot in self._spawning:
            self._spawning[action.slot].cancel()  # the spawn may be waiting for the fork server's imports
            return
        context = self._context
        process = self._find(action)
        if process is None:
            return
        if action.logs:
            text = f"killing pid {process.pid}: {action.why}"
            # The processes of a job that has failed are often slower to exit than their grace time.
            level = "info" if self._job.is_over else "warning"
            context.log(LogLine.of(KillEvent(text, level=level, slot=action.slot, timeout=action.timeout)))
        if action.hangs:
            await self._log_position(process)

        outcome = await self._signal_tree(process, action)
        # A process can be stuck although its main thread is dead: in another thread, or while its files are closed.
        with trio.move_on_after(0.0 if outcome == UNKILLABLE else TEARDOWN_WAIT_S):
            while process.code is None:
                await context.changed.wait()
        if process.code is None:
            context.do(self._machine.outlived(process.slot, process.generation, time.monotonic()))
        elif outcome == UNKILLABLE:
            text = f"a child process of pid {process.pid} survived SIGKILL; this node may be faulty"
            context.log(LogLine.of(UnkillableEvent(text, level="error", slot=action.slot)))

    async def _signal_tree(self, process: RankProcess, action: KillProcess) -> str:
        """Send the signals that `action` asks for. Return the result of `kill`."""
        if action.at_once:
            return await kill_tree_now(process)
        if action.grace_s is None:
            return await kill(process, self._job.settings.termination_grace_time, signal.SIGTERM)
        # Only an unmodified script that is asked to stop has a grace period of its own.
        return await kill(process, action.grace_s, self.stop_signal)

    async def _log_position(self, process: RankProcess) -> None:
        position, stacks = await self._position_of(process)
        if not position.place:
            return
        where = f"{position.place} in {position.function}"
        inner = library_call_of(stacks)
        if inner is not None and inner.place != position.place:
            where = f"{inner.place} in {inner.function}, called from {where}"
        event = StandsEvent(f"main thread was blocked at {where}", level="warning", slot=process.slot)
        self._context.log(LogLine.of(event))

    async def _locate(self, action: LocateRank) -> None:
        process = self._find(action)
        if process is not None:
            position, stacks = await self._position_of(process)
            self._context.do(self._machine.located(action.slot, action.generation, action.round, position, stacks))

    async def _position_of(self, process: RankProcess) -> tuple[Position, str]:
        """Return where a process is blocked, and its stack traces. Both are empty if the process is dead."""

        def send(message: ToRank) -> None:
            self._send(SendToRank(process.slot, process.generation, message))

        try:
            return await locate(process, send)
        except OSError:
            return Position(), ""

    def _log_lingering(self, action: LogLingering) -> None:
        text = action.text
        process = self._find(action)
        if process is not None and (children := process.children()):
            text += f"; {children}"
        self._context.log(LogLine.of(LingersEvent(text, level=action.level, slot=action.slot)))

    def _find(self, action: SlotAction) -> RankProcess | None:
        process = self.processes.get(action.slot)
        if process is None or process.generation != action.generation:
            return None
        return process

    # ---- the tasks of each process ----------------------------------------------------------------------------

    def _supervise(self, process: RankProcess) -> None:
        context = self._context
        self.processes[process.slot] = process
        self.unfinished_count += 1
        context.do(self._machine.spawned(process.slot, process.generation, process.pid, time.monotonic()))
        context.nursery.start_soon(self._receiver.listen, process)
        context.nursery.start_soon(self._reap, process)
        local = self._machine.table.find(process.slot, process.generation)
        if local is not None and local.killing:
            self.do(KillProcess(process.slot, process.generation, local.killing, timeout=local.kill_timeout))

    async def _reap(self, process: RankProcess) -> None:
        """Wait for a process to exit and report that. Then kill its descendants."""
        async with trio.open_nursery() as watching:
            watching.start_soon(self._watch_dying, process)
            code = await wait_exit(process)
            watching.cancel_scope.cancel()
        process.kill_orphaned_trainer()
        await self._report_exit(process, code)
        try:
            await process.log.remove_error_file()
            if process.staged.writer:
                await self._keep_writer(process)
        finally:
            self._receiver.report_saves(process.staged.give_up())
            trio.lowlevel.notify_closing(process.sock)
            process.sock.shutdown(socket.SHUT_RDWR)  # the writer then removes its unfinished files and exits
            await finish(process, self._job.settings.termination_grace_time)
        if self.processes.get(process.slot) is process:
            del self.processes[process.slot]
        self.unfinished_count -= 1
        self._context.changed.set()

    async def _report_exit(self, process: RankProcess, code: int) -> None:
        """Pass on the last messages of a process that has exited with `code`, and then the exit itself."""
        receiver = self._receiver
        receiver.drain(process)
        receiver.report_saves(process.staged.orphan())
        # Without the runtime, the whole script counts as the function.
        has_runtime = bool(process.beats.words[W_AUTO])
        receiver.report_section_times(process, returned=code == 0 and not has_runtime)
        record = await _exit_record(process, code)
        step = receiver.read_progress(process)
        if process.forked and code in CRASH_CODES:
            self.forks.on_fork_failed(process.slot, process.generation)
        local = self._machine.table.find(process.slot, process.generation)
        if local is not None and local.is_unmodified and self._job.settings.observe_script:
            self._context.link.deliver(training_span(process, local.state.round))
        self._context.do(self._machine.exited(process.slot, process.generation, record, step, time.monotonic()))
        if local is not None and local.unwinding is not None and local.state.fault is local.unwinding:
            process.log.record(local.unwinding)

    async def _keep_writer(self, process: RankProcess) -> None:
        """Wait until a dead rank's checkpoint writer exits, or its shards are neither written nor read any more."""
        pidfd = _open_writer(process)
        if pidfd is None:
            self._receiver.drain(process)
            return

        async def cancel_at_exit(scope: trio.CancelScope) -> None:
            await trio.lowlevel.wait_readable(pidfd)
            scope.cancel()

        try:
            async with trio.open_nursery() as killing, trio.open_nursery() as waiting:
                killing.start_soon(kill_leftovers, process, self._job.settings.termination_grace_time)
                waiting.start_soon(cancel_at_exit, waiting.cancel_scope)
                await self._await_release(process)
                waiting.cancel_scope.cancel()
        finally:
            os.close(pidfd)
        self._receiver.drain(process)

    async def _await_release(self, process: RankProcess) -> None:
        with self._writers.following(process.staged, time.monotonic()):
            while self._writers.keeps(process.staged, self._job.directive, time.monotonic()):
                with trio.move_on_after(WRITER_POLL_S):
                    await self._context.changed.wait()

    async def _watch_dying(self, process: RankProcess) -> None:
        """Report early that a process is dying, because its exit is visible only after the kernel frees its memory."""
        await process.dying.wait()
        self.report_if_dying(process)
        await trio.sleep(TEARDOWN_WAIT_S)  # cancelled when the process exits
        self._context.do(self._machine.outlived(process.slot, process.generation, time.monotonic()))

    def report_if_dying(self, process: RankProcess) -> None:
        """Pass on the last messages of a process that has begun to die, and then its death."""
        if not process.finished and process.code is None and process.is_exiting():
            self._receiver.drain(process)
            self._receiver.report_saves(process.staged.orphan())
            process.notify_writer()
            step = self._receiver.read_progress(process)
            self._context.do(self._machine.dying(process.slot, process.generation, step))


async def _exit_record(process: RankProcess, code: int) -> ExitRecord:
    """Return what is known about why a process has exited with `code`."""
    stderr = process.stderr.text()
    traceback = await process.log.recorded_traceback(code)
    if traceback and exception_of(stderr) is None:
        stderr = f"{stderr}\n{traceback[-KEEP_BYTES:]}".strip()  # the script has sent its stderr elsewhere
    is_oom_kill = code == -signal.SIGKILL and process.oom.take_kill()
    record = ExitRecord(code, oom=is_oom_kill, stderr=stderr)
    fatal = fatal_error_of(code, process.stderr.last_output(time.monotonic()))
    if fatal is None:
        return record
    return replace(record, error=fatal.message, peer_error=fatal.peer_error)


def _open_writer(process: RankProcess) -> int | None:
    """Return a pidfd for the checkpoint writer of `process`, or None if the writer is gone."""
    for entry in process.family():
        if entry.pid == process.staged.writer:
            return open_process(entry.key)
    return None
