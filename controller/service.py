"""The controller's main loop: feeds events and time to the core, and executes the core's commands.

Each iteration drains the inbox, lets the core decide, and then **syncs the journal, sends, and logs, in that order**.
Other tasks fill the inbox:

    run ─┬─ AuthenticatedRouter.run   encryption, admission, connections
         ├─ _receive                  frames and closed connections -> inbox
         ├─ receive_signals           termination and preemption signals -> inbox
         ├─ _watch_owner              the death of the agent that started this controller -> inbox, or exit
         ├─ enforce_time_limits       the time at which the job must save and exit -> inbox
         ├─ ask_slurm                 why Slurm has sent a signal -> inbox
         ├─ watch_drained_nodes       the nodes that Slurm has drained -> inbox
         ├─ watch_silent_nodes        the silent nodes that Slurm has set DOWN -> inbox
         ├─ check_spares, note_begun  follow the start of a job under Slurm
         ├─ run_check                 warns if Slurm would refuse a requeue
         ├─ _read_cases               the rejected results of earlier jobs -> inbox
         ├─ _maintain                 checks the leadership and repairs the run directory, once per second
         ├─ JobMonitor.run            publishes the live status, once per second
         ├─ watch_lingering           warns of ranks that stay at one line after the training
         ├─ ExporterKeeper.run        the process that serves metrics and sends notifications
         ├─ StackRequests.run         collects the stacks for `perdure stacks`
         └─ _main_loop

`receiver.py` turns frames into events, and `sender.py` delivers messages. All decisions about the job are in `core/`.
Files and child processes are left to threads, so that a stalled file system never blocks the loop.
"""

import os
import signal
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import trio

from ..protocol.blocking import run_abandonable, wait_for
from ..protocol.config.section_limits import LearnedLimits
from ..protocol.config.timeout_advice import with_advice
from ..protocol.control.signal_task import receive_signals
from ..protocol.exit_codes import code_of_signal
from ..protocol.host.private_tier import host_user
from ..protocol.host.process_id import this_process
from ..protocol.host.signals import WARNINGS, GraceEnd, ending_signals
from ..protocol.host.slurm import is_batch_job
from ..protocol.host.syscalls import pidfd_open
from ..protocol.log_events.job import (
    AllocationEvent,
    EndedEvent,
    InspectEvent,
    LimitsEvent,
    NoticeEvent,
    StopWaitsEvent,
    TimeLimitEvent,
)
from ..protocol.log_events.processes import ConnectionsEvent, FrozenEvent, JournalEvent, ListeningEvent
from ..protocol.messages.controller_agent import InjectFault, InjectionFailed
from ..protocol.run_files import changed_settings
from ..protocol.run_files.endpoint import Endpoint
from ..protocol.run_files.keys import JobKeys
from ..protocol.run_files.verdict import JobEnd
from ..protocol.run_files.versions import encode_readable
from ..protocol.settings import Settings
from ..protocol.transport.monitored_socket import BATCH
from ..protocol.transport.router import AuthenticatedRouter
from ..protocol.transport.wire import Disconnected, Received
from .allocation_watch import check_spares, note_begun, run_check
from .clock import Clock
from .core.phases.failover import AGE_TICK_S
from .core.policies.requests.script_requests import merged
from .core.policies.results import stored_cases
from .core.saves.tracking import lead_time
from .core.state import wording
from .core.state.commands import (
    Accept,
    Answer,
    AskSlurm,
    Command,
    EndSession,
    Finished,
    KeepLimits,
    KeepSettings,
    Log,
    Refuse,
    SendDirective,
    SendFault,
    need_sync,
)
from .core.state.events import (
    AllocationEnds,
    CasesRead,
    CasesSought,
    Event,
    NodesDown,
    NodesDrained,
    Opened,
    Orphaned,
    ScriptConfigured,
    SlurmAnswered,
    StopAsked,
    Tick,
)
from .core.state.phase import JobPhase
from .drained_nodes import watch_drained_nodes, watch_silent_nodes
from .exporter.keeper import ExporterKeeper
from .garbage import collect_garbage
from .journal.cases_file import CasesFile
from .journal.leadership import BEAT_S, Superseded
from .journal.limits_file import LimitsFile
from .journal.replay import SYNC_TIMEOUT_S, ReplayedJob
from .journal.run_directory import RunDirectory
from .log.logbook import READABLE_NAME, Logbook
from .log.megatron_lines import megatron_lines
from .monitor import JobMonitor
from .options import ControllerOptions
from .peers import Peers
from .receiver import MessageReceiver
from .refusals import Refusals
from .sender import MessageSender
from .slurm_inquiry import ask_slurm
from .time_limits import StopTiming, enforce_time_limits
from .views.words import describe_goodput

SHUTDOWN_TIMEOUT_S = 2.0
"""Seconds to wait for agents to acknowledge the end of the job, and for file operations that may hang."""

IDLE_S = 60.0
"""The longest sleep of the main loop, in seconds."""

PACE_PER_AGENT_S = 8e-6
PACE_S = (0.001, 0.005)
"""Under load, socket reads are PACE_PER_AGENT_S per agent apart, because a wake-up costs ten times as much as reading a
message. These are the shortest and longest pause in seconds. Shorter ones are skipped, so small jobs never pause."""
MIN_MESSAGES_PER_PAUSE = 5
"""Pause only if this many messages are likely to arrive meanwhile, because ending a pause is also a wake-up."""
HANDSHAKE_S = 1e-4
GATHER_S = 0.05
"""Before the first round, the pause is HANDSHAKE_S per missing agent (the least time that connecting takes), up to this
many seconds. Batching matters then, because each iteration with a Hello syncs the journal."""


Item = (
    Received
    | Disconnected
    | StopAsked
    | SlurmAnswered
    | NodesDrained
    | NodesDown
    | AllocationEnds
    | Orphaned
    | InjectionFailed
    | CasesRead
    | Tick
)
"""An entry in the main loop's inbox."""


@dataclass(slots=True)
class _Inbox:
    """The main loop's queue. `nonempty` is set while it has items."""

    items: list[Item] = field(default_factory=list[Item])
    nonempty: trio.Event = field(default_factory=trio.Event)

    def put(self, *items: Item) -> None:
        self.items.extend(items)
        self.nonempty.set()

    def take(self) -> list[Item]:
        items = self.items
        self.items = []
        self.nonempty = trio.Event()
        return items


def _kills_controller(commands: list[Command]) -> bool:
    """Whether a fault is to be injected into the controller itself."""
    return any(type(command) is SendFault and not command.agent for command in commands)


class Controller:
    """One controller incarnation, from its start to the end of the job."""

    _nursery: trio.Nursery
    """Owns the controller's tasks. Set by `_lead`."""

    def __init__(
        self,
        options: ControllerOptions,
        directory: RunDirectory,
        keys: JobKeys | None,
        memory: ReplayedJob,
        logbook: Logbook,
    ) -> None:
        self._options = options
        self._directory = directory
        self._keys = keys
        self._memory = memory
        self._log = logbook
        self._clock = Clock()
        self._woke_at = self._clock.now()
        self._inbox = _Inbox()
        self._grace_end = GraceEnd(in_batch_job=is_batch_job(os.environ))
        self._has_logged_grace_end = False
        self._peers = Peers()
        self._finished: Finished | None = None
        self._learned: tuple[LearnedLimits, ...] = ()
        """Learned timeouts for the next job."""
        self._limits_read: dict[str | None, tuple[LearnedLimits, ...]] = {}
        """The timeouts of earlier runs, for the `ft_state_dir` that was read last."""
        self._case_directories = set(memory.job.state.diagnoses.read_directories)
        """The checkpoint directories whose rejected results have been sought."""
        self._incarnation = memory.incarnation
        self._refusals = Refusals(logbook)
        self._monitor = JobMonitor(memory.job, directory.path, logbook)
        self._exporter = ExporterKeeper(options, directory.path, self._incarnation, logbook)
        self._wire = AuthenticatedRouter(
            keys,
            host=options.host,
            port=options.port,
            advertise=options.advertise,
            heartbeat_timeout_s=options.settings.heartbeat_timeout,
            expected_agents=max(options.expected, len(memory.job.state.roster.agents)),
            log=lambda level, text: logbook.line(ConnectionsEvent(text, level=level)),
        )
        self._sender = MessageSender(
            options=options,
            incarnation=self._incarnation,
            wire=self._wire,
            peers=self._peers,
            clock=self._clock,
            logbook=logbook,
            on_lost=self._inbox.put,
        )
        self._receiver = MessageReceiver(
            options=options,
            memory=memory,
            sender=self._sender,
            peers=self._peers,
            clock=self._clock,
            logbook=logbook,
            refusals=self._refusals,
            monitor=self._monitor,
            authenticated=keys is not None,
        )

    async def run(self) -> int:
        """Control the job until it ends, and return its exit code. Raises Superseded if a newer controller leads."""
        lost: list[Superseded] = []
        try:
            return await self._lead()
        except BaseExceptionGroup as group:
            lost = [error for error in group.exceptions if isinstance(error, Superseded)]
            if not lost:
                raise
        finally:
            self._monitor.close(is_replaced=bool(lost))
        raise lost[0]

    async def _lead(self) -> int:
        await self._wire.bind()
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            await nursery.start(self._wire.run)
            wanted = (*ending_signals(), *WARNINGS)
            await nursery.start(receive_signals, self._on_signal, wanted, self._options.signalled)
            nursery.start_soon(self._receive)
            nursery.start_soon(self._watch_owner)
            await self._write_endpoint()
            await self._main_loop(nursery)
            await self._await_final_acks()
            await self._store_learned_timeouts()
            self._refusals.log_totals()
            assert self._finished is not None
            await self._exporter.finish()
            await self._log_end(self._finished)
            nursery.cancel_scope.cancel()
        assert self._finished is not None
        return self._finished.code

    async def _write_endpoint(self) -> None:
        options = self._options
        endpoint = Endpoint(
            options.job,
            options.attempt,
            self._incarnation,
            self._wire.address,
            this_process(),
            self._keys.server_public if self._keys else "",
            options.settings.heartbeat_timeout,
            options.port,
            options.settings.network_interface,
        )
        await self._memory.publish(self._directory.endpoint, encode_readable(endpoint))
        # Agents that cannot find this controller must not be declared lost, so no timeout starts before they can.
        with trio.move_on_after(options.settings.controller_timeout):
            while not self._memory.journal.is_written(self._directory.endpoint.name) and not self._inbox.items:
                await trio.sleep(BEAT_S)
                await self._memory.maintain(options.renew_lease)
        who = f"controller incarnation {self._incarnation} of job {options.job}"
        brief = f"{options.job} keeps its full log in {self._directory.path / READABLE_NAME}"
        if self._incarnation == 1:
            who = f"job {brief}; its controller"
        text = f"{who} listens on {endpoint.address}"
        self._log.line(
            ListeningEvent(text, brief=brief, incarnation=self._incarnation, replayed_events=self._memory.recovered)
        )

    # ---- tasks that fill the inbox ----------------------------------------------------------------------------

    async def _receive(self) -> None:
        """Move frames and closed connections from the socket into the inbox, with pauses while it is busy."""
        shortest_s, longest_s = PACE_S
        while True:
            asked_at = trio.current_time()
            batch = await self._wire.events()
            self._inbox.put(*batch)
            agent_count = max(len(self._peers), self._options.expected)
            pause_s = min(agent_count * PACE_PER_AGENT_S, longest_s)
            is_busy = trio.current_time() - asked_at < pause_s / MIN_MESSAGES_PER_PAUSE
            if not is_busy or pause_s < shortest_s or len(batch) >= BATCH:
                continue
            state = self._memory.job.state
            if state.phase is JobPhase.FORMING:
                missing = state.expected - len(self._peers) - len(batch)
                pause_s = max(pause_s, min(missing * HANDSHAKE_S, GATHER_S))
            await trio.sleep(pause_s)

    async def _maintain(self) -> None:
        """Repair the run directory, and raise Superseded as soon as a newer controller has taken it over."""
        settings = self._options.settings
        began = trio.current_time()
        tick_at = began + AGE_TICK_S
        while True:
            # A controller that no agent can reach must not keep the agents from starting another one.
            is_needed = len(self._peers) > 0 or trio.current_time() < began + settings.heartbeat_timeout
            await self._memory.maintain(self._options.renew_lease if is_needed else None)
            if settings.exit_duration_in_mins is not None and trio.current_time() >= tick_at:
                tick_at = trio.current_time() + AGE_TICK_S
                self._inbox.put(Tick())
            await trio.sleep(BEAT_S)

    def _on_signal(self, number: int) -> None:
        name = signal.Signals(number).name
        if number in WARNINGS and not self._memory.job.state.settings.exit_signal_handler:
            text = f"{name}: the scheduler is about to end this job; ignoring the signal (exit_signal_handler=false)"
            self._log.line(NoticeEvent(text, level="warning"))
        elif self._grace_end.matches(number, time.monotonic()):
            text = "a second SIGTERM, as Slurm sends at the end of a grace time: only a third one gives up the save"
            if not self._has_logged_grace_end:  # Slurm sends the signal twice
                self._log.line(StopWaitsEvent(text))
            self._has_logged_grace_end = True
        else:
            reason = f"{name} to the controller"
            self._inbox.put(
                StopAsked(code_of_signal(number), reason, at=time.monotonic(), drains=number == signal.SIGTERM)
            )

    async def _watch_owner(self) -> None:
        """Wait for the death of the agent that started this controller, if any.

        An ordinary controller then ends the job, because no other agent will connect to it. A failover controller kills
        itself instead, and the next agent starts a new one, because only an agent can end the allocation.
        """
        owner = self._options.owner
        if not owner:
            return
        with suppress(ProcessLookupError):
            # If the owner is still the parent after the pidfd was opened, its pid cannot have been reused.
            pidfd = pidfd_open(owner)
            try:
                if os.getppid() == owner:
                    await trio.lowlevel.wait_readable(pidfd)
            finally:
                trio.lowlevel.notify_closing(pidfd)
                os.close(pidfd)
        if self._options.is_failover:
            os.kill(os.getpid(), signal.SIGKILL)
        self._inbox.put(Orphaned(owner))

    # ---- the loop ---------------------------------------------------------------------------------------------

    async def _main_loop(self, nursery: trio.Nursery) -> None:
        """Wait, decide and send, until the core has finished the job."""
        found = await self._monitor.find_setback()
        await self._decide([self._opened(), *found], self._clock.now())
        await self._decide(self._seek_cases(self._memory.job.state.settings, nursery), self._clock.now())
        self._start_tasks(nursery)
        self._woke_at = self._clock.now()
        while self._finished is None:
            was_suspended = await self._wait()
            if was_suspended:  # another controller may have taken over meanwhile
                await self._memory.make_safe()
            now = self._woke_at  # a later reading of the clock could include a suspension
            events = self._with_case_searches(self._drain_inbox(), nursery)
            events += self._receiver.detect_silence(now)
            events += self._receiver.detect_ignored_abort(now)
            await self._decide(events, now)
            self._sender.send_due()
            self._refusals.connections(self._wire.refusals)

    def _opened(self) -> Opened:
        """Return the event with which this controller begins."""
        options = self._options
        return Opened(
            job=options.job,
            attempt=options.attempt,
            incarnation=self._incarnation,
            expected=options.expected,
            settings=options.settings,
            wall=time.time(),
            sources=dict(options.sources),
            past=options.past,
            limits=options.limits,
            node=options.node,
            quoted_run_dir=self._directory.quoted,
            changed=dict(options.changed),
            ignores_edits=options.ignores_edits,
            is_in_slurm="SLURM_JOB_ID" in os.environ,
            is_requeued=os.environ.get("SLURM_RESTART_COUNT", "0") != "0",
            user=host_user(),
        )

    def _start_tasks(self, nursery: trio.Nursery) -> None:
        """Start the tasks that need the job's state."""
        state = self._memory.job.state
        began = time.time() - (self._clock.now() - state.began)
        nursery.start_soon(self._maintain)
        nursery.start_soon(collect_garbage, state)
        nursery.start_soon(self._monitor.run)
        nursery.start_soon(self._monitor.watch_lingering, self._sender.send_once)
        nursery.start_soon(self._exporter.run)
        nursery.start_soon(self._receiver.stacks.run)
        put = self._inbox.put
        timing = StopTiming(self._lead_before_limit_s, lambda: state.stop.request is not None, put)
        nursery.start_soon(enforce_time_limits, state.settings, began, put, self._warn_of_time_limit, timing)
        if state.is_in_slurm:
            nursery.start_soon(watch_drained_nodes, state, put, self._warn_of_allocation)
            nursery.start_soon(watch_silent_nodes, state, put)
            nursery.start_soon(note_begun, state, self._directory)
            if not state.round.assignments:
                nursery.start_soon(run_check, self._options.check_requeue, self._warn_of_allocation)
                nursery.start_soon(check_spares, state, self._options.check_allocation, self._warn_of_allocation)

    def _lead_before_limit_s(self, total_s: float, left_s: float) -> float:
        return lead_time.before_limit_s(self._memory.job.state, total_s, left_s, self._monitor.pace)

    def _warn_of_time_limit(self, text: str) -> None:
        self._log.line(TimeLimitEvent(text, level="warning"))

    def _warn_of_allocation(self, text: str) -> None:
        self._log.line(AllocationEvent(text, level="warning"))

    def _drain_inbox(self) -> list[Event]:
        """Empty the main loop's queue, and return the events that its items stand for."""
        events: list[Event] = []
        for item in self._inbox.take():
            if isinstance(item, (Received, Disconnected)):
                events += self._receiver.receive(item)
            else:
                events.append(item)
        return events

    async def _wait(self) -> bool:
        """Sleep until the inbox has an item or a deadline passes. Return whether this process was suspended."""
        # The process may also have been suspended while working, for example during a journal sync.
        suspended = self._detect_suspension(self._woke_at)
        now = self._clock.checked_at
        deadlines = (self._memory.job.deadline(), self._peers.deadline(), self._receiver.next_abort_check)
        until = min(now + IDLE_S, self._receiver.next_silence_check, *(at for at in deadlines if at is not None))
        await wait_for(self._inbox.nonempty, until - now)
        if self._detect_suspension(max(until, now)):
            suspended = True
        if suspended:
            # Messages queued in the socket were sent on time, so read them before checking any timeout.
            await wait_for(self._inbox.nonempty, 0.2)
        self._woke_at = self._clock.checked_at
        return suspended

    def _detect_suspension(self, expected: float) -> bool:
        """Return whether the process was suspended. expected: when its last wait or work should have ended."""
        gap = self._clock.exclude_suspension(expected)
        if gap:
            text = f"the controller was suspended for {gap:.1f} s; this time does not count toward any timeout"
            self._log.line(FrozenEvent(text, level="warning"))
        return gap > 0

    async def _decide(self, events: list[Event], now: float) -> None:
        """Journal the events, apply them to the job's state machine, sync the journal, and execute the commands."""
        if ScriptConfigured in map(type, events):
            events = [await self._with_learned_timeouts(event) for event in events]
        decided_at = self._monitor.now()
        commands = self._memory.take(events, now)
        deadline = self._memory.job.deadline()
        if deadline is not None and deadline <= now:
            commands += self._memory.take([Tick()], now)
        if need_sync(commands):
            await self._memory.make_safe()
            if not self._memory.is_safe:  # waiting for the disk counts toward no timeout, and is logged already
                self._clock.exclude_suspension(self._woke_at)

        kinds = set(map(type, commands))  # a large job has thousands of commands, so they are scanned only once
        if KeepSettings in kinds:
            commands = await self._store_settings(commands)
        is_last = Finished in kinds or (SendFault in kinds and _kills_controller(commands))
        if is_last:  # this process is about to end, so it writes the history first
            self._monitor.decided(events, commands, decided_at)
            await self._monitor.flush()
        if Finished in kinds:
            await self._write_verdict(next(command for command in commands if type(command) is Finished))
        if Log in kinds and kinds <= {Accept, SendDirective, Log}:  # send first, so that no rank waits for logging
            commands.sort(key=lambda command: type(command) is Log)
        for command in commands:
            self._execute(command)
        self._exporter.announce(self._memory.job.state.saves.notices)
        if not is_last:
            self._monitor.decided(events, commands, decided_at)

    async def _store_settings(self, commands: list[Command]) -> list[Command]:
        """Store the operators' settings. If that fails, add it to the answers among `commands`, and return those."""
        changed = [command.changed for command in commands if type(command) is KeepSettings][-1]
        path = self._directory.path / changed_settings.NAME
        await self._memory.publish(path, changed_settings.encode_changed(changed))
        if self._memory.journal.is_written(path.name):
            return commands
        self._clock.exclude_suspension(self._woke_at)
        risk = f"{path} cannot be written now; until a retry succeeds, a requeue would undo the change"
        amended: list[Command] = []
        for command in commands:
            if type(command) is Answer and command.text:
                amended.append(Answer(command.name, f"{command.text}; but {risk}"))
            else:
                amended.append(command)
        return amended

    async def _with_learned_timeouts(self, event: Event) -> Event:
        """Add the timeouts of earlier runs to the script's settings, which may enable learning or move its file."""
        if type(event) is not ScriptConfigured:
            return event
        state = self._memory.job.state
        settings = merged(state, event.values)
        if event.values == state.script.asked or not settings.calc_ft_timeouts:
            return event
        limits = await self._read_limits(settings.ft_state_dir)
        return ScriptConfigured(event.values, event.ignored, limits, event.function)

    def _with_case_searches(self, events: list[Event], nursery: trio.Nursery) -> list[Event]:
        """Seek the rejected results of earlier jobs in each directory that the script's settings name."""
        searches: list[Event] = []
        for event in events:
            if type(event) is ScriptConfigured:
                searches += self._seek_cases(merged(self._memory.job.state, event.values), nursery)
        return searches + events

    def _seek_cases(self, settings: Settings, nursery: trio.Nursery) -> list[Event]:
        """Start reading the rejected results in a new checkpoint directory, and return the event for that."""
        directory = stored_cases.directory_of(settings)
        if directory is None or directory in self._case_directories:
            return []
        self._case_directories.add(directory)
        nursery.start_soon(self._read_cases, directory)
        return [CasesSought(directory)]

    async def _read_cases(self, directory: str) -> None:
        self._inbox.put(CasesRead(directory, await self._cases_file(directory).read()))

    def _cases_file(self, directory: str) -> CasesFile:
        return CasesFile(directory, lambda text: self._log.line(JournalEvent(text, level="warning")))

    async def _read_limits(self, state_dir: str | None) -> tuple[LearnedLimits, ...]:
        if state_dir in self._limits_read:
            return self._limits_read[state_dir]
        file = self._limits_file(state_dir)
        limits = ()
        with trio.move_on_after(SYNC_TIMEOUT_S) as reading:
            limits = await run_abandonable(file.read)
        if reading.cancelled_caught:
            text = f"using the configured timeouts, because {file.path} has not responded for {SYNC_TIMEOUT_S:g} s"
            self._log.line(LimitsEvent(text, level="warning"))
            self._clock.exclude_suspension(self._woke_at)  # waiting for the disk is no suspension
        self._limits_read = {state_dir: limits}
        return limits

    def _limits_file(self, state_dir: str | None) -> LimitsFile:
        path = Path(state_dir or self._directory.path)
        return LimitsFile(path, lambda text: self._log.line(LimitsEvent(text, level="warning")))

    def _execute(self, command: Command) -> None:
        match command:
            case SendDirective():
                self._sender.direct(command.agent, command.directive)
            case Log():
                self._write_log(command)
            case KeepLimits():
                self._learned = command.limits
            case KeepSettings():
                pass  # done in `_store_settings`
            case Accept():
                state = self._memory.job.state
                self._sender.welcome(command.agent, state.settings, state.origin)
            case Refuse():
                self._sender.refuse(command.agent, command.reason)
            case EndSession():
                self._peers.end_session(command.agent)
            case Answer():
                self._receiver.answer_request(command)
            case SendFault():
                self._inject_fault(command)
            case AskSlurm():
                self._nursery.start_soon(ask_slurm, command.code, self._inbox.put)
            case Finished():
                self._finished = command

    def _write_log(self, log: Log) -> None:
        self._log.write(log)
        for line in megatron_lines(self._memory.job.state, log):
            self._log.write(line)

    async def _log_end(self, end: Finished) -> None:
        if end.level == "error":
            self._log.line(InspectEvent(f"for the job history, run: perdure inspect {self._directory.quoted}"))
        goodput = await self._monitor.goodput()
        outcome = with_advice(wording.ended(end), end.timeout)
        text = f"{outcome}; goodput {describe_goodput(goodput)}"
        ratio = None
        seconds: dict[str, float] = {}
        if goodput is not None:
            ratio = goodput.ratio
            seconds = {part.value: round(part_s, 3) for part, part_s in goodput.seconds.items()}
        brief = outcome if ratio is None else f"{outcome}; goodput {ratio * 100:.1f} %"
        self._log.line(EndedEvent(text, level=end.level, brief=brief, goodput=ratio, seconds=seconds))

    async def _write_verdict(self, end: Finished) -> None:
        self._memory.store_counts()
        await self._store_cases()
        first_line = end.reason.partition("\n")[0].removesuffix(":")  # a colon introduces the traceback
        verdict = JobEnd(
            end.code,
            first_line,
            end.reason,
            time.time(),
            end.safe_step,
            completes_training=end.completes_training,
            resumes=end.resumes,
            exactness=end.exactness,
            remarks=end.remarks,
            timeout=end.timeout,
        )
        await self._memory.publish(self._directory.verdict, encode_readable(verdict))

    async def _store_cases(self) -> None:
        """Store the rejected results for the next job, or remove those that this job has settled."""
        state = self._memory.job.state
        directory = stored_cases.directory_of(state.settings)
        cases = stored_cases.to_store(state)
        if directory is not None and cases is not None:
            await self._cases_file(directory).replace(cases)
            self._clock.exclude_suspension(self._woke_at)  # waiting for the disk is no suspension

    def _inject_fault(self, order: SendFault) -> None:
        if not self._memory.is_safe:  # the next controller would not know about this fault, and would inject it again
            self._inbox.put(InjectionFailed(order.fault.number, "the journal could not be synced to disk"))
            return
        if not order.agent:
            os.kill(os.getpid(), signal.SIGKILL)
        self._sender.send_once(order.agent, InjectFault(order.fault, order.slot, order.generation))

    # ---- shutdown ---------------------------------------------------------------------------------------------

    async def _store_learned_timeouts(self) -> None:
        """Store the learned timeouts for the next job."""
        if self._learned:
            file = self._limits_file(self._memory.job.state.settings.ft_state_dir)
            with trio.move_on_after(SHUTDOWN_TIMEOUT_S):
                await run_abandonable(file.keep, self._learned)

    async def _await_final_acks(self) -> None:
        """Wait up to SHUTDOWN_TIMEOUT_S until every agent has acknowledged the end of the job."""
        with trio.move_on_after(SHUTDOWN_TIMEOUT_S):
            while any(peer.orders.order is not None for peer in self._peers.all()):
                await self._wait()
                self._drain_inbox()
                self._sender.send_due()
