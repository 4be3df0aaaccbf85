"""The agent's tasks: they pass messages, exits and time to the machine, and carry out its actions.

    run ─┬─ keep_guard          starts the guard, which kills what is left if this agent is killed
         ├─ reaper              collects dead orphans (this agent is a subreaper)
         ├─ ControllerLink.run  the connection to the controller
         ├─ keep_controller     where this agent starts the controller itself, or has to take over
         ├─ ForkServer.serve    once the first round runs
         ├─ DepotLink.serve     once a controller is there, if the job keeps checkpoints
         ├─ _clock              deadlines of machine and link
         ├─ _beats              heartbeats, once a controller has given their interval
         ├─ hear_signals        signals: the first asks for the end of the job, a second one forces it
         └─ for each process: _listen (its socket), _foresee and _reap (its end)

These tasks call the machine without awaiting anything, so its steps never interleave.
"""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import suppress

import msgspec
import trio

from ...protocol.checkpoints import SaveReport, SaveReports
from ...protocol.config.rules import ConfigurationError
from ...protocol.control.chaos import ChaosKind, StepStruck
from ...protocol.control.signal_task import hear_signals
from ...protocol.exit_codes import ExitCode, code_of_signal
from ...protocol.host.process_id import is_stopped, this_process
from ...protocol.host.signals import ENDING, WARNINGS, ending_signals
from ...protocol.messages.agent_rank import (
    RANK_MESSAGE_LIMIT,
    Enter,
    FromRank,
    Imported,
    Importing,
    Located,
    Ready,
    Returned,
    Signalled,
)
from ...protocol.messages.codec import BadMessage, decode_from_rank, encode_rank
from ...protocol.messages.controller_agent import (
    PROTOCOL_VERSION,
    Directive,
    ExitRecord,
    Harm,
    Heartbeat,
    Hello,
    Phase,
    RankBeat,
    SlotState,
    Stage,
    Unharmed,
    Welcome,
    abridged,
)
from ...protocol.messages.log_line import LogLine
from ...protocol.names import NO_ROUND, Slot
from ...protocol.reports.model_hash import HashedParameters, ModelHash, TellParameters
from ...protocol.reports.position import Position
from ...protocol.reports.step_times import StepTimes
from ...protocol.settings import OFF, Settings
from ...protocol.transport.beat_times import until_next_beat_s
from ..shared.beat_page import W_AUTO, W_GROUP_TIMEOUT
from ..shared.environment_rules import judge
from ..shared.section_times import seen_times
from ..shared.step_times import step_times
from .allocation import Allocation
from .chaos import CannotStrike, flip_bit, lose_node, strike_rank
from .controller_keeper import keep_controller
from .controller_link import ControllerLink, Handlers
from .depot_link import DepotLink, begin_of
from .first_store import FirstStore
from .machine.actions import (
    Action,
    HoldPort,
    KillProcess,
    Leave,
    LocateRank,
    OrderDepot,
    Report,
    Say,
    Spawn,
    StopRequest,
    TakeOver,
    TellLingering,
)
from .machine.converging import JobTerms
from .machine.hang import RankProgress, progress_of
from .machine.machine import LAG_LIMIT_S, AgentMachine
from .machine.slowest import SlowestTimes
from .machine.taking_over import TURN_S
from .options import AgentOptions
from .processes.forks import Forks
from .processes.guarding import keep_guard
from .processes.held_port import HeldPort
from .processes.locating import locate
from .processes.output import AgentOutput
from .processes.rank_process import (
    TEARDOWN_WAIT_S,
    UNKILLABLE,
    RankProcess,
    SpawnError,
    finish,
    kill,
    kill_tree_now,
    spawn,
    wait_exit,
)
from .processes.reaper import become_subreaper, reaper
from .rank_environment import RankEnvironment

WATCH_S = 0.01
"""The pause between two looks for a step at which a fault of a chaos plan is due."""

GIVE_WAY_S = 0.05
"""How much later a new reserve is started."""

DELIVERY_S = 2.0
"""How long the last reports may take to be delivered at the end."""


class Agent:
    """One agent, from its start to its exit code."""

    def __init__(self, options: AgentOptions) -> None:
        self._options = options
        self._token = os.urandom(16).hex()
        """In the environment of all that this agent starts, and of their children: so the guard finds them."""
        self._environment = RankEnvironment(options, self._token)
        # The keys are not there in plain text; the endpoint beside them says so.
        terms = JobTerms(options.job, options.settings, options.node, str(options.run_dir / "keys.json"))
        order = options.order if options.deputy else None
        self._machine = AgentMachine(
            options.agent, terms, options.slots, options.first_index, plain=options.plain, order=order
        )
        self._first_store = FirstStore()
        in_slurm = "SLURM_STEP_ID" in options.environ
        self._allocation = Allocation(options.environ, options.node, self._complain) if in_slurm else None
        self._deputy_runs = False
        """A controller runs that this agent has started because the job had lost its own."""
        self._ends_allocation = False
        self._link = ControllerLink(
            options.job,
            options.run_dir,
            options.environ,
            Handlers(
                self._hello,
                self._welcomed,
                self._directed,
                self._harmed,
                self._ask,
                self._refused,
                self._lost,
                self._ended,
                self._complain,
            ),
            starts_controller=bool(options.controller),
        )
        self._depot = DepotLink(
            self._environment.base, self._link.deliver, lambda level, text: self._write(LogLine("depot", text, level))
        )
        self._processes: dict[Slot, RankProcess] = {}
        self._spawning: dict[Slot, trio.CancelScope] = {}
        self._ports: dict[Slot, HeldPort] = {}
        """Held for slots without a process."""
        self._output = AgentOutput(options.run_dir, options.agent, self._tell_from_thread)
        self._token_of_loop: trio.lowlevel.TrioToken | None = None
        self._times = SlowestTimes()
        self._forks = Forks(self._environment.base, options.command, self._complain)
        self._interval_changed = trio.Event()
        self._watched = (NO_ROUND, -1)
        """The round and the step of it for which a chaos plan waits."""
        self._nursery: trio.Nursery | None = None
        self._leave: Leave | None = None
        self._ended_well = False
        """All that this agent has started is gone."""
        self._told_to_end = False
        """The controller has ended the job."""
        self._left = trio.Event()
        self._bell = trio.Event()
        """Rings after each step of the machine, and when the link has news."""

    async def run(self) -> int:
        """Supervise the ranks until the job is over. Returns the exit code."""
        become_subreaper()
        self._machine.early.ports = self._first_store.open()
        self._token_of_loop = trio.lowlevel.current_trio_token()
        async with trio.open_nursery() as guarding:
            await guarding.start(keep_guard, self._token, self._complain, lambda: self._ended_well)
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                await nursery.start(reaper)
                wanted = (*ending_signals(), *WARNINGS)
                await nursery.start(hear_signals, self._signalled, wanted, self._options.signalled)
                if self._options.controller and self._leave is None:
                    ask = (lambda: self._told_to_end, self._farewell_signal)
                    command = self._options.controller
                    nursery.start_soon(keep_controller, command, self._complain, self._controller_left, *ask)
                nursery.start_soon(self._link.run)
                nursery.start_soon(self._clock)
                nursery.start_soon(self._beats)
                nursery.start_soon(self._sample_pages)
                if self._leave is None:
                    self._do(self._machine.start(time.monotonic()))
                await self._left.wait()
                with trio.move_on_after(DELIVERY_S):
                    while self._processes:  # the ranks' children end after them: writers delete their unfinished files
                        await self._bell.wait()
                await self._depot.finish()
                await self._show_rest()
                await self._deliver()
                nursery.cancel_scope.cancel()
            for slot in list(self._ports):
                self._let_port_go(slot)
            self._first_store.close()
            self._ended_well = True
            guarding.cancel_scope.cancel()
        assert self._leave is not None
        if self._allocation is not None and self._ends_allocation:
            await self._allocation.end(self._leave.code)
        elif self._allocation is not None and self._leave.code == ExitCode.CONTROLLER_LOST:
            await self._allocation.end(self._leave.code, self._options.order * TURN_S)  # all agents leave at once
        return self._leave.code

    async def _show_rest(self) -> None:
        """Show the end of the ranks' output, as long as somebody reads it, and log what could not be shown."""
        for said in self._output.held_up():  # before the wait, since the controller may be gone after it
            self._write(LogLine("output", said, "warning"))
        for said in await trio.to_thread.run_sync(self._output.close, abandon_on_cancel=True):
            self._write(LogLine("output", said, "warning"))

    def _tell_from_thread(self, level: str, text: str) -> None:
        if self._token_of_loop is not None:
            with suppress(trio.RunFinishedError):
                self._token_of_loop.run_sync_soon(self._write, LogLine("output", text, level))

    async def _deliver(self) -> None:
        """Deliver the last reports to the controller or, if it has just died, to its successor.

        A controller that is about to accept this agent has to learn why the agent leaves, or it starts the job without
        it.
        """
        self._link.acknowledge()
        awaited = (self._told_to_end or self._link.greeting) and not self._link.up
        with trio.move_on_after(DELIVERY_S):
            while not self._link.idle and (self._link.up or awaited):
                await self._bell.wait()

    # ---- actions ----------------------------------------------------------------------------------------------

    def _do(self, actions: list[Action]) -> None:
        nursery = self._nursery
        assert nursery is not None
        for action in actions:
            match action:
                case Spawn() | HoldPort() | KillProcess() | LocateRank():
                    nursery.start_soon(self._carry_out, action)
                case Say():
                    self._say(action)
                case Report() | SaveReports() | StopRequest():
                    self._link.deliver(action)
                case OrderDepot():
                    self._depot.order(action.orders)
                case LogLine():
                    self._write(action)
                case TellLingering():
                    self._tell_lingering(action)
                case TakeOver():
                    nursery.start_soon(self._take_over)
                case Leave():
                    self._leave = action
                    self._left.set()
        self._bell.set()

    async def _carry_out(self, action: Spawn | HoldPort | KillProcess | LocateRank) -> None:
        """What takes its time."""
        if isinstance(action, Spawn):
            await self._spawn(action)
        elif isinstance(action, HoldPort):
            await self._hold_port(action)
        elif isinstance(action, KillProcess):
            await self._kill(action)
        else:
            await self._locate(action)

    async def _hold_port(self, action: HoldPort) -> None:
        await trio.lowlevel.checkpoint()
        self._let_port_go(action.slot)
        now = time.monotonic()
        try:
            port = self._ports[action.slot] = HeldPort()
        except OSError as error:
            text = f"cannot reserve a port for {action.slot}: {error.strerror}; check this agent's ulimit -n"
            self._complain(text)
            self._do(self._machine.exited(action.slot, action.generation, ExitRecord(127, stderr=text), -1, now))
        else:
            self._do(self._machine.port_held(action.slot, action.generation, port.number, now))

    def _let_port_go(self, slot: Slot) -> None:
        if slot in self._ports:
            self._ports.pop(slot).close()

    async def _spawn(self, action: Spawn) -> None:
        command, outlets = self._options.command, self._output.outlets
        server = self._forks.server_for(action.slot) if action.spare else None
        process, record = None, ExitRecord(-signal.SIGTERM)
        self._spawning[action.slot] = trio.CancelScope()
        try:
            with self._spawning[action.slot]:
                while action.environ and action.slot in self._processes:
                    await self._bell.wait()  # what the process before had started may hold a device, or a port
                if action.spare and not action.environ:
                    await self._give_way()
                machine = self._machine
                variables = machine.early.for_process(machine.slots[action.slot], machine.terms, self._options.slots)
                environ = {**self._environment.base, **(action.environ or variables)}
                process = await spawn(
                    command,
                    action.slot,
                    action.generation,
                    environ,
                    outlets=outlets,
                    fork_server=server,
                    settings=self._machine.settings,
                    world_size=self._machine.directive.world_size,
                )
        except (SpawnError, OSError) as error:
            text = str(error)
            if isinstance(error, OSError):  # its socket, beat page or pipes could not be made
                text = f"cannot start rank {action.slot}: {error.strerror}; check this agent's limits (ulimit -n, -u)"
            self._complain(text)
            record = ExitRecord(127, stderr=text)
        finally:
            del self._spawning[action.slot]
        if process is None:
            self._do(self._machine.exited(action.slot, action.generation, record, -1, time.monotonic()))
        else:
            self._adopt(process)
            local, early = self._machine.slots[action.slot], self._machine.early
            if await self._first_store.is_opened_while(lambda: early.may_open_store(local)):
                self._do(early.opened_store(local))

    async def _give_way(self) -> None:
        """A round that has begun without the new process gets the cores first: its ranks are connecting just now."""
        with trio.move_on_after(GIVE_WAY_S):
            while self._machine.directive.phase is Phase.RUN:
                await self._bell.wait()

    def _adopt(self, process: RankProcess) -> None:
        nursery = self._nursery
        assert nursery is not None
        self._processes[process.slot] = process
        self._do(self._machine.spawned(process.slot, process.generation, process.pid, time.monotonic()))
        nursery.start_soon(self._listen, process)
        nursery.start_soon(self._reap, process)
        if killing := self._machine.killing(process.slot, process.generation):
            nursery.start_soon(self._kill, KillProcess(process.slot, process.generation, killing))

    def _say(self, action: Say) -> None:
        process = self._processes.get(action.slot)
        if process is None or process.generation != action.generation or process.finished:
            return
        message = action.message
        if isinstance(message, Enter) and (missing := self._environment.missing(message.settings)):
            message = msgspec.structs.replace(message, environ=missing)
            for line in self._environment.announce(message.settings):
                self._write(line)
        try:
            process.sock.send(encode_rank(message))
        except BlockingIOError:
            self._complain(f"dropped a message to {action.slot}: the rank is not reading and its socket is full")
        except OSError:
            pass  # the process is dead, which `_reap` reports

    async def _kill(self, action: KillProcess) -> None:
        if action.slot in self._spawning:
            self._spawning[action.slot].cancel()  # the start may wait for the fork server's imports
            return
        process = self._processes.get(action.slot)
        if process is None or process.generation != action.generation:
            return
        if action.tells:
            self._write(LogLine("kill", f"killing pid {process.pid}: {action.why}", "warning", action.slot))
        if action.hangs and (position := (await self._position_of(process))[0]).place:
            text = f"main thread was blocked at {position.place} in {position.function}"
            self._write(LogLine("stands", text, "warning", action.slot))
        grace_s = self._machine.settings.termination_grace_time if action.grace_s is None else action.grace_s
        outcome = await (kill_tree_now(process) if action.at_once else kill(process, grace_s))
        # A process may be held although its main thread is dead: by another thread, or while its files are closed.
        with trio.move_on_after(0.0 if outcome == UNKILLABLE else TEARDOWN_WAIT_S):
            while process.code is None:
                await self._bell.wait()
        if process.code is None:
            self._do(self._machine.outlived(process.slot, process.generation, time.monotonic()))
        elif outcome == UNKILLABLE:
            text = f"a child process of pid {process.pid} survived SIGKILL; this node may be faulty"
            self._write(LogLine("unkillable", text, "error", action.slot))

    async def _locate(self, action: LocateRank) -> None:
        process = self._processes.get(action.slot)
        if process is None or process.generation != action.generation:
            return
        position, stacks = await self._position_of(process)
        self._do(self._machine.located(action.slot, action.generation, action.round, position, stacks))

    async def _position_of(self, process: RankProcess) -> tuple[Position, str]:
        """Where a process is, and its stacks; both empty if it is dead."""
        try:
            return await locate(process, lambda message: self._say(Say(process.slot, process.generation, message)))
        except OSError:
            return Position(), ""

    def _tell_lingering(self, action: TellLingering) -> None:
        process = self._processes.get(action.slot)
        children = process.children() if process is not None and process.generation == action.generation else ""
        text = f"{action.text}; {children}" if children else action.text
        self._write(LogLine("lingers", text, action.level, action.slot))

    def _write(self, line: LogLine) -> None:
        """A line for the job's log; on this agent's stderr while there is no controller."""
        if not self._link.log(line):
            who = line.slot or self._options.agent
            self._output.say(f"perdure agent {who}: {line.text}")

    def _complain(self, text: str) -> None:
        self._write(LogLine("agent", text, "warning"))

    # ---- processes --------------------------------------------------------------------------------------------

    async def _listen(self, process: RankProcess) -> None:
        """Take a rank's messages until its end of the socket is closed."""
        while not process.finished:
            try:
                await trio.lowlevel.wait_readable(process.sock)
            except (trio.ClosedResourceError, ValueError, OSError):
                return
            if not self._drain(process):
                return

    def _drain(self, process: RankProcess) -> bool:
        """Take the messages that are there; False if no more will come."""
        while not process.finished:
            try:
                packet = process.sock.recv(RANK_MESSAGE_LIMIT)
            except BlockingIOError:
                return True
            except OSError:
                return False
            if not packet:
                return False
            try:
                message = decode_from_rank(packet)
            except BadMessage as error:
                self._complain(f"ignored an invalid message from {process.slot}: {error}")
                continue
            self._hear(process, message)
        return False

    def _hear(self, process: RankProcess, message: FromRank) -> None:
        match message:
            case Located():
                process.question.hear(message)
                return
            case Imported():
                self._forks.told(process.slot, message)
                return
            case ModelHash() | HashedParameters():
                self._link.tell(msgspec.structs.replace(message, slot=process.slot))
                return
            case Importing():
                self._forks.importing(process.slot, process.generation, message)
                return
            case Signalled():
                if not self._machine.killing(process.slot, process.generation):
                    self._signalled(message.number, process.slot)
                return
            case StepStruck():
                self._link.deliver(message)
                return
            case Ready():
                self._tell_times(process, returned=False)
            case Returned():
                self._tell_times(process, returned=True)
            case _:
                pass
        step = process.beats.read().step
        self._do(self._machine.rank_said(process.slot, process.generation, message, step, time.monotonic()))

    def _tell_times(self, process: RankProcess, *, returned: bool) -> None:
        """Tell the controller how long sections took with a rank that has left its function. returned: in order"""
        if self._machine.settings.calc_ft_timeouts:
            world_size, seen = seen_times(process.beats, time.monotonic_ns() if returned else 0)
            news = self._times.add(world_size, seen, process.beats.words[W_GROUP_TIMEOUT] / 1e9)
            if news is not None:
                self._link.deliver(news)

    async def _reap(self, process: RankProcess) -> None:
        """Wait for the end of a process and report it; then end everything that it had started."""
        async with trio.open_nursery() as watching:
            watching.start_soon(self._foresee, process)
            code = await wait_exit(process)
            watching.cancel_scope.cancel()
        self._drain(process)
        # Without the runtime the program is the function.
        self._tell_times(process, returned=code == 0 and not process.beats.words[W_AUTO])
        record = ExitRecord(code, oom=code == -signal.SIGKILL and process.oom.claim(), stderr=process.stderr.text())
        step = process.beats.read().step
        self._do(self._machine.exited(process.slot, process.generation, record, step, time.monotonic()))
        trio.lowlevel.notify_closing(process.sock)
        await finish(process, self._machine.settings.termination_grace_time)
        if self._processes.get(process.slot) is process:
            del self._processes[process.slot]
            self._bell.set()

    async def _foresee(self, process: RankProcess) -> None:
        """Report that a process begins to die. Its exit is known only when the kernel has freed its memory."""
        await process.dying.wait()
        self._look_for_death(process)
        await trio.sleep(TEARDOWN_WAIT_S)  # its exit cancels this
        self._do(self._machine.outlived(process.slot, process.generation, time.monotonic()))

    def _look_for_death(self, process: RankProcess) -> None:
        if not process.finished and process.code is None and process.is_exiting():
            self._do(self._machine.dying(process.slot, process.generation, process.beats.read().step))

    # ---- the controller ---------------------------------------------------------------------------------------

    def _hello(self, address: str, pending: tuple[SlotState, ...], saves: tuple[SaveReport, ...]) -> Hello:
        options = self._options
        return Hello(
            version=PROTOCOL_VERSION,
            agent=options.agent,
            node=options.node,
            host=options.host,
            address=address,
            order=options.order,
            expected=options.expected,
            process=this_process(),
            incarnation=self._machine.incarnation,
            slots=self._machine.states(),
            pending=pending,
            saves=saves,
            group=options.group,
            given=options.given,
            program=options.program,
            port=0 if options.plain else self._machine.early.port,
        )

    def _welcomed(self, welcome: Welcome) -> None:
        former, settings = self._machine.settings, welcome.settings
        if not self._machine.begun:
            for line in self._environment.settle(settings):
                self._write(line)
            self._forks = Forks(self._environment.base, self._options.command, self._complain)
        self._do(self._machine.welcomed(welcome.incarnation, settings, self._objection(settings)))
        self._output.copy_to(settings.monitor_process_logdir)
        if settings.heartbeat_interval != former.heartbeat_interval or not self._machine.begun:
            self._interval_changed.set()
        self._depot.begin_session()
        begin = begin_of(self._options, settings, self._link.address, self._link.keys, welcome.job)
        if begin is not None and self._depot.begun:
            self._depot.change(begin)
        elif begin is not None:
            assert self._nursery is not None
            self._nursery.start_soon(self._depot.serve, begin)

    def _objection(self, settings: Settings) -> str:
        """Why this node cannot run the job with the controller's settings; empty if it can."""
        if self._machine.begun:
            return ""
        wrong = judge(self._options.environ, self._options.stack, settings, plain=self._options.plain)
        return f"agent {self._options.agent}: {ConfigurationError(wrong)}" if wrong else ""

    def _directed(self, incarnation: int, directive: Directive) -> None:
        self._told_to_end = self._told_to_end or directive.phase is Phase.END
        self._do(self._machine.directed(incarnation, directive, time.monotonic()))
        for process in list(self._processes.values()) if directive.phase is Phase.ABORT else ():
            self._look_for_death(process)
        settings = self._machine.settings
        assert self._nursery is not None
        if directive.phase is Phase.RUN and settings.respawn:
            self._forks.start(self._nursery, settings.preload)
        if directive.watched_step >= 0 and self._watched != (directive.round, directive.watched_step):
            self._watched = directive.round, directive.watched_step
            self._nursery.start_soon(self._watch_steps, *self._watched)

    # ---- faults on purpose ------------------------------------------------------------------------------------

    async def _watch_steps(self, round: int, step: int) -> None:
        """Send a heartbeat when a rank has reached `step`. Nobody is told of a store to a beat page: look again and
        again, which only a chaos plan asks for."""
        while self._watched == (round, step) and self._machine.directive.round == round:
            if self._link.up and any(beat.round == round and beat.step >= step for beat in self._rank_beats()):
                self._link.tell(Heartbeat(abridged(self._rank_beats())))
                return
            await trio.sleep(WATCH_S)

    def _harmed(self, order: Harm) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(self._strike, order)

    def _ask(self, question: TellParameters) -> None:
        if (process := self._processes.get(Slot(question.slot))) is not None:
            self._say(Say(process.slot, process.generation, question))

    async def _strike(self, order: Harm) -> None:
        fault, process = order.fault, self._processes.get(order.slot)
        try:
            if fault.kind is ChaosKind.NODE_LOSS:
                lose_node(self._token)
            elif fault.kind is ChaosKind.NETWORK_CUT:
                self._link.cut(fault.lasts_s)
            elif fault.kind is ChaosKind.BIT_FLIP:
                where = (self._machine.settings, self._options.node, fault.draw)
                what = await trio.to_thread.run_sync(flip_bit, *where, abandon_on_cancel=True)
                self._write(LogLine("chaos", f"fault injection: flipped {what}", "warning"))
            elif process is None or process.generation != order.generation or process.code is not None:
                raise CannotStrike(f"the target process in {order.slot} has exited or been replaced")
            else:
                await strike_rank(fault, process)
        except (CannotStrike, OSError) as error:
            self._link.deliver(Unharmed(fault.number, str(error)))

    def _refused(self, reason: str) -> None:
        self._do(self._machine.refused(reason, time.monotonic()))

    def _lost(self) -> None:
        self._do(self._machine.link_lost(time.monotonic()))

    def _controller_left(self, code: int) -> None:
        """The controller that this agent keeps has ended: with the job, or because it could not lead it."""
        if code == ExitCode.USAGE and self._options.expected > 1:
            return  # another machine's leads the job; if it cannot be led at all, there is a verdict
        failed = code == ExitCode.INTERNAL  # the link may not have noticed yet
        if (failed or not self._link.up) and self._leave is None:
            reason = "keeps failing" if failed else "exited without ending the job"
            reason = "could not start the job; see its error above" if code == ExitCode.USAGE else reason
            self._ended(code or int(ExitCode.INTERNAL), f"the controller {reason}")

    async def _take_over(self) -> None:
        """Start a controller, since the job has lost its own. It ends with this agent, and another agent follows."""
        if self._deputy_runs:
            return
        self._deputy_runs = True
        try:
            over = await self._allocation.is_over() if self._allocation is not None else ""
            if over:
                self._ended(int(ExitCode.CONTROLLER_LOST), over)
            elif over is not None:
                ask = (lambda: self._told_to_end, self._farewell_signal)
                # Under the address that this host had for the others: it may have several.
                command = (*self._options.deputy, "--advertise", self._link.address)
                await keep_controller(command, self._complain, lambda _: None, *ask)
        finally:
            # A deputy that found another controller has ended by now.
            self._ends_allocation = self._told_to_end
            self._deputy_runs = False

    def _ended(self, code: int, reason: str) -> None:
        self._do(self._machine.abandoned(code, reason, time.monotonic()))

    def _farewell_signal(self) -> int | None:
        """The signal with which the controller that this agent keeps is to end; None if it has ended the job itself."""
        if self._told_to_end or self._leave is None:
            return None
        signalled = self._leave.code - 128
        if signalled in ENDING and not self._machine.directive.drained:
            return signalled
        return signal.SIGKILL if self._deputy_runs else signal.SIGTERM  # another agent takes over from a deputy

    # ---- time and signals -------------------------------------------------------------------------------------

    async def _clock(self) -> None:
        """Call machine and link at their deadlines."""
        while True:
            self._bell = trio.Event()
            self._link.bell = self._bell
            wanted = [at for at in (self._machine.deadline(), self._link.deadline()) if at is not None]
            wait = max(min(wanted) - time.monotonic(), 0.0) if wanted else float("inf")
            with trio.move_on_after(wait):
                await self._bell.wait()
                continue
            now = time.monotonic()
            pages = {slot: self._progress(slot) for slot in self._machine.to_judge(now)}
            self._do(self._machine.tick({slot: page for slot, page in pages.items() if page is not None}, now))
            self._link.poke()

    def _progress(self, slot: Slot) -> RankProgress | None:
        process = self._processes.get(slot)
        if process is None or process.finished:
            return None
        beat = process.beats.read()
        return progress_of(beat, stopped=not beat.ping_ns and is_stopped(process.pid))

    async def _sample_pages(self) -> None:
        while True:
            await trio.sleep(self._machine.sample_interval_s)
            pages = {slot: page for slot in self._processes if (page := self._progress(slot)) is not None}
            if actions := self._machine.sampled(pages, time.monotonic()):
                self._do(actions)

    async def _beats(self) -> None:
        """Send heartbeats, at the interval that the controller has set."""
        interval, awake_since = None, 0.0
        while True:
            pause_s = float("inf") if interval is None else until_next_beat_s(interval, time.time())
            with trio.move_on_after(pause_s) as pause:
                # A new interval begins at once: the old one may be longer than the new timeout.
                await self._interval_changed.wait()
                self._interval_changed = trio.Event()
                interval = self._machine.settings.heartbeat_interval
                continue
            for process in self._processes.values():
                process.oom.look()
            if trio.current_time() > pause.deadline + LAG_LIMIT_S:  # what ranks have printed meanwhile is still unread
                awake_since = time.monotonic()
            quiet_s = min(self._quiet_s(), time.monotonic() - awake_since)
            self._link.beat(Heartbeat(abridged(self._rank_beats()), quiet_s, tuple(self._step_times())))

    def _quiet_s(self) -> float:
        """For how long no rank has printed anything; 0 if that is not known, or does not matter."""
        if self._machine.settings.output_timeout == OFF:
            return 0.0
        printed = [process.printed_at() for process in self._processes.values()]
        return max(time.monotonic() - max(printed), 0.0) if printed else 0.0

    def _rank_beats(self) -> Iterator[RankBeat]:
        for slot, local in self._machine.slots.items():
            process = self._processes.get(slot)
            if local.stage is Stage.RUNNING and process is not None and not process.finished:
                page = process.beats.read()
                yield RankBeat(local.state.index, page.round, page.step, page.saves)

    def _step_times(self) -> Iterator[StepTimes]:
        for slot, local in self._machine.slots.items() if self._machine.settings.straggler_detection else ():
            process = self._processes.get(slot)
            if local.stage is Stage.RUNNING and process is not None and not process.finished:
                times = step_times(process.beats.words, local.state.index)
                if times is not None:
                    yield times

    def _signalled(self, number: int, slot: Slot | None = None) -> None:
        """slot: the rank that got the signal; None: this agent."""
        whom = f"agent {self._options.agent}" if slot is None else f"rank {slot}"
        reason = f"{signal.Signals(number).name} to {whom}"
        self._do(
            self._machine.stop(
                code_of_signal(number), reason, time.monotonic(), warns=number in WARNINGS, forces=slot is None
            )
        )
