"""The controller's loop: passes messages and time to the core, and carries out the commands of the core.

Each turn takes what came, lets the core decide, **brings the journal to the disk, then sends, then logs**. Only
the abort after a rank's failure does not wait for the disk (`need_sync`). The other tasks fill the loop's inbox:

    run ─┬─ AuthenticatedRouter.run   encryption, admission, connections
         ├─ _receive               frames and lost connections -> inbox
         ├─ hear_signals           those that end a job, and those that warn of its end -> inbox
         ├─ _watch_owner           the death of the agent that started this controller -> inbox, or its own end
         ├─ leave_in_time        the time at which the job must save and leave -> inbox
         └─ _lead                  the loop

Nothing is decided in this file.
"""

import functools
import os
import shlex
import signal
import sys
import time
from contextlib import suppress
from dataclasses import dataclass, field

import trio

from ..protocol.config.section_limits import LearnedLimits
from ..protocol.control.signal_task import hear_signals
from ..protocol.exit_codes import code_of_signal
from ..protocol.host.process_id import this_process
from ..protocol.host.signals import WARNINGS, ending_signals
from ..protocol.messages.controller_agent import (
    Harm,
)
from ..protocol.run_files.endpoint import Endpoint, EndpointError
from ..protocol.run_files.keys import JobKeys
from ..protocol.transport.monitored_socket import BATCH
from ..protocol.transport.router import AuthenticatedRouter
from ..protocol.transport.wire import Disconnected, Received
from .clock import Clock
from .core.state import wording
from .core.state.commands import Accept, Answer, Command, Direct, Finished, KeepLimits, Log, Refuse, Strike, need_sync
from .core.state.events import (
    REVISION,
    Event,
    Missed,
    Opened,
    Orphaned,
    StopAsked,
    Tick,
)
from .core.state.phase import ENDING, JobPhase
from .journal.replay import ReplayedJob
from .journal.run_directory import RunDirectory, RunDirectoryError
from .log.logbook import Logbook
from .options import ControllerOptions
from .peers import Peers
from .receiver import MessageReceiver
from .refusals import Refusals
from .relays import Relays
from .sender import MessageSender
from .time_limits import leave_in_time

FAREWELL_S = 2.0
"""How long the agents may take to acknowledge the end of the job."""

IDLE_S = 60.0
"""The loop's longest sleep."""

PACE_PER_AGENT_S = 8e-6
PACE_S = (0.001, 0.005)
"""The socket is read once in so long for each agent, since to wake up costs ten times as much as to read a message.
Shorter pauses than the first are not made, so a small job has none; none is longer than the second."""
CROWD = 5
"""So many messages must be likely within a pause, since its end is a wake-up, too."""
HANDSHAKE_S = 1e-4
GATHER_S = 0.05
"""Before the first round the pause is so long for each missing agent, which cannot connect in less time, and at most
the second: each turn with a Hello syncs the journal."""


Item = Received | Disconnected | StopAsked | Orphaned | Missed
"""What the other tasks put into the loop's inbox."""


@dataclass(slots=True)
class _Inbox:
    """The loop's inbox. `bell` rings when something is in it."""

    items: list[Item] = field(default_factory=list[Item])
    bell: trio.Event = field(default_factory=trio.Event)

    def put(self, *items: Item) -> None:
        self.items.extend(items)
        self.bell.set()

    def take(self) -> list[Item]:
        items, self.items = self.items, []
        self.bell = trio.Event()
        return items


class Controller:
    """One controller of one job, from its start to the verdict."""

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
        self._peers = Peers()
        self._relays = Relays(self._peers, options.settings.relay_min_agents)
        self._finished: Finished | None = None
        self._learned: tuple[LearnedLimits, ...] = ()
        """Limits for the next run."""
        self._incarnation = memory.job.state.incarnation + 1
        self._refusals = Refusals(logbook)
        self._wire = AuthenticatedRouter(
            keys,
            host=options.host,
            port=options.port,
            advertise=options.advertise,
            heartbeat_timeout_s=options.settings.heartbeat_timeout,
            expected_agents=max(options.expected, len(memory.job.state.roster.agents)),
            told=lambda level, text: logbook.line("connections", text, level=level),
        )
        shared = self._peers, self._relays, self._clock, logbook
        self._sender = MessageSender(options, self._incarnation, self._wire, *shared, self._inbox.put)
        self._receiver = MessageReceiver(
            options, memory, self._sender, *shared, self._refusals, authenticated=keys is not None
        )

    async def run(self) -> int:
        """Lead the job until it has ended. Returns its exit code."""
        await self._wire.bind()
        async with trio.open_nursery() as nursery:
            await nursery.start(self._wire.run)
            wanted = (*ending_signals(), *WARNINGS)
            await nursery.start(hear_signals, self._signalled, wanted, self._options.signalled)
            nursery.start_soon(self._receive)
            nursery.start_soon(self._watch_owner)
            self._publish()
            await self._lead(nursery)
            await self._say_goodbye()
            await self._keep_limits()
            self._refusals.tell_totals()
            nursery.cancel_scope.cancel()
        assert self._finished is not None
        return self._finished.code

    def _publish(self) -> None:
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
        )
        endpoint.publish(self._directory.endpoint)
        text = f"controller incarnation {self._incarnation} of job {options.job} listens on {endpoint.address}"
        self._log.line("listening", text, incarnation=self._incarnation, replayed_events=self._memory.recovered)

    # ---- tasks that fill the inbox ----------------------------------------------------------------------------

    async def _receive(self) -> None:
        shortest, longest = PACE_S
        while True:
            asked_at = trio.current_time()
            batch = await self._wire.events()
            self._inbox.put(*batch)
            pause = min(max(len(self._peers), self._options.expected) * PACE_PER_AGENT_S, longest)
            is_crowded = trio.current_time() - asked_at < pause / CROWD
            if is_crowded and pause >= shortest and len(batch) < BATCH:
                state = self._memory.job.state
                missing = state.expected - len(self._peers) - len(batch) if state.phase is JobPhase.FORMING else 0
                await trio.sleep(max(pause, min(missing * HANDSHAKE_S, GATHER_S)))

    def _signalled(self, number: int) -> None:
        name = signal.Signals(number).name
        if number in WARNINGS and not self._memory.job.state.settings.exit_signal_handler:
            text = f"{name}: the scheduler is about to end this job; ignoring the signal (exit_signal_handler=false)"
            self._log.line("notice", text, level="warning")
        else:
            self._inbox.put(StopAsked(code_of_signal(number), f"{name} to the controller", at=time.monotonic()))

    async def _watch_owner(self) -> None:
        """End the job when the agent that started this controller for itself dies: no other agent ever comes to it.

        A deputy dies with its agent, and the next agent starts the next one: only an agent can end the allocation.
        """
        owner = self._options.owner
        if not owner:
            return
        with suppress(ProcessLookupError):
            # If the owner is our parent when the descriptor is open, that is the owner's, not another process's.
            pidfd = os.pidfd_open(owner)
            try:
                if os.getppid() == owner:
                    await trio.lowlevel.wait_readable(pidfd)
            finally:
                trio.lowlevel.notify_closing(pidfd)
                os.close(pidfd)
        if self._options.deputy:
            os.kill(os.getpid(), signal.SIGKILL)
        self._inbox.put(Orphaned(owner))

    # ---- the loop ---------------------------------------------------------------------------------------------

    async def _lead(self, nursery: trio.Nursery) -> None:
        options = self._options
        opened = Opened(
            options.job,
            options.attempt,
            self._incarnation,
            options.expected,
            options.settings,
            time.time(),
            dict(options.sources),
            options.past,
            options.limits,
            options.node,
            REVISION,
        )
        await self._decide([opened])
        state = self._memory.job.state
        say = functools.partial(self._log.line, "time_limit", level="warning")
        nursery.start_soon(leave_in_time, state.settings, state.epoch, self._inbox.put, say)
        self._woke_at = self._clock.now()
        while self._finished is None:
            if await self._wait() or not len(self._peers):
                await self._step_back()
            await self._decide([*self._drain_inbox(), *self._receiver.detect_silence()])
            self._sender.send_due(ending=self._memory.job.state.phase in ENDING)
            self._refusals.connections(self._wire.refusals)

    def _drain_inbox(self) -> list[Event]:
        """Empty the inbox, and return the events that its items stand for."""
        events: list[Event] = []
        for item in self._inbox.take():
            events += self._receiver.receive(item) if isinstance(item, (Received, Disconnected)) else (item,)
        return events

    async def _step_back(self) -> None:
        """Begin anew if another controller leads by now: this one finds the lease taken then, and stands by.

        A file server gives up the locks of a machine that stood still or was cut off. What this controller would decide
        then is that all agents are lost.
        """
        present = None
        with trio.move_on_after(FAREWELL_S), suppress(EndpointError):
            present = await trio.to_thread.run_sync(Endpoint.read, self._directory.endpoint, abandon_on_cancel=True)
        ours = self._options.attempt, self._incarnation
        if present is not None and (present.attempt, present.incarnation) > ours:
            text = f"controller incarnation {present.incarnation} took over; incarnation {self._incarnation} stands by"
            self._log.line("replaced", text, level="warning")
            os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])

    async def _wait(self) -> bool:
        """Sleep until something comes or a deadline passes. Returns whether this process stood still."""
        # The process may also have stood still during the loop's work, while the journal was synced, say.
        frozen = self._leave_out_freeze(self._woke_at)
        now = self._clock.now()
        deadlines = (self._memory.job.deadline(), self._peers.deadline(), self._relays.deadline)
        until = min(now + IDLE_S, self._receiver.next_silence_check, *(at for at in deadlines if at is not None))
        with trio.move_on_after(max(until - now, 0.0)):
            await self._inbox.bell.wait()
        frozen = self._leave_out_freeze(until) or frozen
        if frozen:
            # Messages that wait in the socket were sent in time: take them before anybody is judged.
            with trio.move_on_after(0.2):
                await self._inbox.bell.wait()
        self._woke_at = self._clock.now()
        return frozen

    def _leave_out_freeze(self, expected: float) -> bool:
        """Whether this process stood still: a wait or a piece of work that was to end at `expected` ends now."""
        gap = self._clock.woke_late(expected)
        if gap:
            text = f"the controller was suspended for {gap:.1f} s; this time does not count toward any timeout"
            self._log.line("frozen", text, level="warning")
        return gap > 0

    async def _decide(self, events: list[Event]) -> None:
        """Write the events to the journal, let the core decide, sync the journal, carry out the commands."""
        now = self._clock.now()
        commands = self._memory.take(events, now)
        deadline = self._memory.job.deadline()
        if deadline is not None and deadline <= now:
            commands += self._memory.take([Tick()], now)
        if need_sync(commands):
            await self._memory.make_safe()
        kinds = {*map(type, commands)}
        if Log in kinds and kinds <= {Accept, Direct, Log}:  # no rank is to wait for a line of the log
            self._carry_out_all([command for command in commands if type(command) is not Log])
            commands = [command for command in commands if type(command) is Log]
        self._carry_out_all(commands)

    def _carry_out_all(self, commands: list[Command]) -> None:
        for command in commands:
            self._carry_out(command)
        self._sender.flush_relays()

    def _carry_out(self, command: Command) -> None:
        match command:
            case Direct():
                self._sender.direct(command.agent, command.directive)
            case Log(event, text, level, round, rank, slot, host, fields):
                self._log.line(event, text, level=level, round=round, rank=rank, slot=slot, host=host, **fields)
            case KeepLimits():
                self._learned = command.limits
            case Accept():
                self._sender.welcome(command.agent, self._memory.job.state.settings)
            case Refuse():
                self._sender.refuse(command.agent, command.reason)
            case Answer():
                self._receiver.answer_request(command.name, command.refusal)
            case Strike():
                self._strike(command)
            case Finished():
                self._finished = command
                self._write_verdict(command)
                self._tell_end(command)

    def _tell_end(self, end: Finished) -> None:
        self._log.line("ended", wording.ended(end), level=end.level)
        if end.level == "error":
            self._log.line("inspect", f"for the job history, run: perdure inspect {shlex.quote(self._directory.short)}")

    def _write_verdict(self, end: Finished) -> None:
        try:
            self._directory.write_verdict(end.code, end.reason.partition("\n")[0], end.reason, end.safe_step)
        except RunDirectoryError as error:  # a full disk, say: the agents must hear of the end all the same
            self._log.line("verdict", str(error), level="error")

    def _strike(self, order: Strike) -> None:
        if not self._memory.is_safe:  # the next controller would not know of it, and strike again
            self._inbox.put(Missed(order.fault.number, "the journal could not be synced to disk"))
            return
        if not order.agent:
            os.kill(os.getpid(), signal.SIGKILL)
        self._sender.send_once(order.agent, Harm(order.fault, order.slot, order.generation))

    # ---- shutdown ---------------------------------------------------------------------------------------------

    async def _keep_limits(self) -> None:
        """Write down what the job has learned for the next one."""
        if self._learned and self._options.limits_file is not None:
            with trio.move_on_after(FAREWELL_S):
                await trio.to_thread.run_sync(self._options.limits_file.keep, self._learned, abandon_on_cancel=True)

    async def _say_goodbye(self) -> None:
        """Wait until every agent knows that the job is over, for at most FAREWELL_S."""
        with trio.move_on_after(FAREWELL_S):
            while any(peer.orders.order is not None for peer in self._peers.all()):
                await self._wait()
                self._drain_inbox()
                self._sender.send_due(ending=self._memory.job.state.phase in ENDING)
