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
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import trio

from ..protocol.checkpoints import JobIdentity
from ..protocol.config.section_limits import LearnedLimits
from ..protocol.control.chaos import ChaosPlan
from ..protocol.control.operator_request import OperatorRequest
from ..protocol.control.signal_task import hear_signals
from ..protocol.exit_codes import code_of_signal
from ..protocol.host.process_id import this_process
from ..protocol.host.signals import WARNINGS, ending_signals
from ..protocol.host.text import counted
from ..protocol.messages.codec import (
    BadMessage,
    Envelope,
    OtherVersion,
    decode_beats,
    decode_from_agent,
    encode_body,
    pack,
    unpack,
)
from ..protocol.messages.controller_agent import (
    Acknowledge,
    BeRelay,
    Directive,
    FromAgent,
    Harm,
    Heartbeat,
    Hello,
    Refused,
    Relayed,
    RelayOpen,
    Report,
    Unknown,
    UseRelay,
    Welcome,
)
from ..protocol.messages.log_line import LogLine
from ..protocol.names import AgentName, Slot
from ..protocol.reports.model_hash import HashedParameters, ModelHash
from ..protocol.run_files.endpoint import Endpoint, EndpointError
from ..protocol.run_files.keys import JobKeys
from ..protocol.settings import Settings
from ..protocol.transport.monitored_socket import BATCH
from ..protocol.transport.router import AuthenticatedRouter
from ..protocol.transport.trio_socket import UnknownPeer
from ..protocol.transport.wire import Disconnected, Received
from .clock import Clock
from .core.replicas.comparison import ReplicaComparison
from .core.state import wording
from .core.state.commands import Accept, Answer, Command, Direct, Finished, KeepLimits, Log, Refuse, Strike, need_sync
from .core.state.events import (
    REVISION,
    Attached,
    Event,
    LinkLost,
    Missed,
    Opened,
    OperatorAsked,
    Orphaned,
    Planned,
    Reported,
    Silent,
    StopAsked,
    Tick,
    event_of,
)
from .core.state.phase import ENDING, JobPhase
from .core.state.retries import Past
from .core.stragglers.search import StragglerSearch
from .journal.limits_file import LimitsFile
from .journal.replay import ReplayedJob
from .journal.run_directory import RunDirectory, RunDirectoryError
from .log.logbook import Logbook
from .peers import Peer, Peers
from .refusals import REASONS_LIMIT, Refusals
from .relays import Relays
from .time_limits import leave_in_time

FAREWELL_S = 2.0
"""How long the agents may take to acknowledge the end of the job."""

ACKNOWLEDGE = encode_body(Acknowledge())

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


@dataclass(frozen=True, slots=True)
class ControllerOptions:
    """What a controller is told by its command line."""

    job: str
    attempt: int
    settings: Settings
    expected: int = 0
    """Agents that the launcher starts; 0 if the agents themselves say how many they are."""
    host: str = "*"
    port: int = 0
    advertise: str = ""
    """host, port, advertise: see `AuthenticatedRouter`."""
    owner: int = 0
    """The pid of the agent that has started this controller; 0 if no agent has."""
    deputy: bool = False
    """Others may follow if the owner dies; without this it has started the controller for itself alone."""
    signalled: Sequence[int] = ()
    """Signals that came before the controller listened for them."""
    sources: Mapping[str, str] = field(default_factory=dict[str, str])
    """By knob, where its value is from; without the knobs that have their defaults."""
    past: Past = field(default_factory=Past)
    """Of the attempts before this one."""
    limits_file: LimitsFile | None = None
    """Where learned limits are; None if none are learned."""
    limits: tuple[LearnedLimits, ...] = ()
    """What was in it."""
    node: str = ""
    """This machine, as its agent calls it."""
    identity: JobIdentity | None = None
    """Under which identity the job owns its checkpoint directories; None if it has none."""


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
        self._stragglers = StragglerSearch()
        self._replicas = ReplicaComparison()
        self._refusals = Refusals(logbook)
        self._said_once: set[str] = set()
        self._askers: dict[str, tuple[bytes, int]] = {}
        """Which connections of the job's owner wait for an answer, by the name of what was asked."""
        self._encoded: tuple[Directive | None, bytes] = (None, b"")
        self._next_look = self._clock.now() + options.settings.heartbeat_timeout
        self._wire = AuthenticatedRouter(
            keys,
            host=options.host,
            port=options.port,
            advertise=options.advertise,
            heartbeat_timeout_s=options.settings.heartbeat_timeout,
            expected_agents=max(options.expected, len(memory.job.state.roster.agents)),
            told=lambda level, text: logbook.line("connections", text, level=level),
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
            events: list[Event] = []
            for item in self._inbox.take():
                events.extend(self._understand(item))
            await self._decide([*events, *self._judge_silence()])
            self._send_due()
            self._refusals.connections(self._wire.refusals)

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
        until = min(now + IDLE_S, self._next_look, *(at for at in deadlines if at is not None))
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
        self._forward()

    def _carry_out(self, command: Command) -> None:
        match command:
            case Direct():
                self._direct(command.agent, command.directive)
            case Log(event, text, level, round, rank, slot, host, fields):
                self._log.line(event, text, level=level, round=round, rank=rank, slot=slot, host=host, **fields)
            case KeepLimits():
                self._learned = command.limits
            case Accept():
                self._welcome(command.agent)
            case Refuse():
                self._refuse(command.agent, command.reason)
            case Answer():
                if asker := self._askers.pop(command.name, None):
                    self._answer(*asker, Refused(command.refusal) if command.refusal else Acknowledge())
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

    # ---- coming in --------------------------------------------------------------------------------------------

    def _understand(self, item: Item) -> list[Event]:
        """The events for the core that an item of the inbox stands for."""
        if isinstance(item, Disconnected):
            dead = self._peers.is_dead(item.peer)
            agent = self._peers.drop(item.peer)
            return [LinkLost(agent, dead)] if agent is not None else []
        if not isinstance(item, Received):
            return [item]
        try:
            envelope = unpack(item.frame)
            if envelope.job != self._options.job:
                raise BadMessage(f"the message is for job {envelope.job[:80]!r}, not for job {self._options.job!r}")
            message = decode_from_agent(envelope.body)
        except OtherVersion as error:
            self._refusals.message(str(error))
            self._answer(item.peer, 0, Refused(str(error)))
            return []
        except BadMessage as error:
            self._refusals.message(str(error))
            return []
        return self._hear(item.peer, envelope, message)

    def _hear(self, routing_id: bytes, envelope: Envelope, message: FromAgent) -> list[Event]:
        now = self._clock.now()
        if type(message) is Hello:
            return self._greeted(routing_id, envelope.session, message)
        if type(message) is ChaosPlan or type(message) is OperatorRequest:
            return self._owner_asked(routing_id, envelope.session, message)
        peer = self._peers.of(routing_id, envelope.session)
        if peer is None:
            # An agent that was given up is heard again on the same connection, and does not know that it was given up.
            self._refusals.message("the sender is an unknown agent or was declared lost; it may join again")
            self._answer(routing_id, envelope.session, Unknown())
            return []
        if not self._peers.is_accepted(peer):
            return []  # it has been refused, or has no answer yet
        if envelope.seq or isinstance(message, Acknowledge):
            peer.relay = None
        return self._take(peer, envelope.seq, envelope.ack, message, now)

    def _take(self, peer: Peer, seq: int, ack: int, message: FromAgent, now: float) -> list[Event]:
        peer.heard_at = now
        peer.orders.acknowledge(ack)
        if seq:
            self._peers.owe(peer, now)
            if not peer.reports.accept(seq):
                return []
        return self._events_of(peer, message, now)

    def _take_relayed(self, relay: Peer, relayed: Relayed, now: float) -> list[Event]:
        members, events = self._relays.members_of(relay), list[Event]()
        for each in relayed.members:
            member = members.get(each.session)
            if member is not None and self._peers.is_accepted(member):
                member.relay = relay
                events += self._take(member, each.seq, each.ack, each.message, now)
        return events + self._take_beats(members, relayed, now) if relayed.beating else events

    def _take_beats(self, members: Mapping[int, Peer], relayed: Relayed, now: float) -> list[Event]:
        beating = [*map(members.get, relayed.beating)]
        for member in filter(None, beating):
            member.heard_at = now
        job = self._memory.job
        if not (job.wants_beats or self._stragglers.wants_times(job.state, now)):
            return []
        try:
            beats = zip(beating, decode_beats(relayed.beats), strict=False)
        except BadMessage as error:
            self._refusals.message(str(error))
            return []
        heard = ((member, beat) for member, beat in beats if member is not None and self._peers.is_accepted(member))
        return [event for member, beat in heard for event in self._events_of(member, beat, now)]

    def _events_of(self, peer: Peer, message: FromAgent, now: float) -> list[Event]:
        """What the core is told of a message. Every event goes into the journal: so of heartbeats and hashes, which
        come by the thousand all the time, mostly nothing but what was found in them."""
        job, agent = self._memory.job, peer.agent
        if type(message) is Report:  # as nearly all are in a restart; each `case` that fails costs as much as this
            return [Reported(agent, message.slots)]
        match message:
            case Heartbeat():
                sought = self._stragglers.hear(job.state, agent, message.times, now)
                beaten = event_of(agent, message) if job.wants_beats else None
                return [event for event in (sought, beaten) if event is not None]
            case ModelHash() | HashedParameters():
                event = self._replicas.hear(job.state, agent, message)
                self._ask_ranks()
            case Relayed():
                return self._take_relayed(peer, message, now)
            case RelayOpen():
                for member in self._relays.members_of(peer).values():
                    self._send(member, 0, encode_body(UseRelay(message.address)))
                return []
            case LogLine():
                self._log_line(agent, message)
                return []
            case _:
                event = event_of(agent, message)
        return [] if event is None else [event]

    def _greeted(self, routing_id: bytes, session: int, hello: Hello) -> list[Event]:
        now = self._clock.now()
        events: list[Event] = []
        former = self._peers.is_replaced(hello.agent, hello.process)
        if former is not None:  # killed and started again, before its connection was seen to close
            self._peers.drop(former)
            events.append(LinkLost(hello.agent, dead=True))
        if self._peers.must_wait(hello.agent, hello.process, now):
            text = f"a second agent named {hello.agent}, on {hello.host}, must wait while the first may still be alive"
            self._refusals.once(text)
            return events
        self._peers.greeted(routing_id, session, hello.agent, now).look_for(hello.process)
        return [*events, Attached(hello)]

    def _owner_asked(self, routing_id: bytes, session: int, message: ChaosPlan | OperatorRequest) -> list[Event]:
        if self._keys is None:
            text = "this job runs without authentication (--plain-text), so it refuses all operator requests"
            self._answer(routing_id, session, Refused(text))
            return []
        self._askers[message.name] = routing_id, session
        return [Planned(message) if isinstance(message, ChaosPlan) else OperatorAsked(message)]

    def _log_line(self, agent: AgentName, said: LogLine) -> None:
        """Log a line that an agent has sent, with the round, rank and host that it belongs to."""
        if said.once:
            if said.text in self._said_once or len(self._said_once) >= REASONS_LIMIT:
                return
            self._said_once.add(said.text)
        job = self._memory.job
        known = job.state.roster.agents.get(agent)
        record = known.slots.get(Slot(said.slot)) if known is not None else None
        self._log.line(
            said.event,
            said.text,
            level=said.level,
            round=job.state.round.index if job.state.round.seats else None,
            rank=record.rank if record is not None else None,
            slot=said.slot or None,
            host=known.host if known is not None else None,
        )

    def _judge_silence(self) -> list[Event]:
        """Events about agents that are silent for `heartbeat_timeout`."""
        now = self._clock.now()
        if now < self._next_look:
            return []
        settings = self._options.settings
        silent = self._peers.take_silent(now, settings.heartbeat_interval, settings.heartbeat_timeout)
        oldest = min((peer.heard_at for peer in self._peers.all()), default=now)
        self._next_look = max(oldest + settings.heartbeat_timeout, now + settings.heartbeat_timeout / 100)
        if silent and not len(self._peers):
            # No agent is heard any more: perhaps this controller is cut off. The core has to know that all connections
            # are lost before it judges a silent agent.
            last = silent[-1]
            return [*(LinkLost(peer.agent) for peer in silent), Silent(last.agent, now - last.heard_at)]
        return [Silent(peer.agent, now - peer.heard_at) for peer in silent]

    # ---- going out --------------------------------------------------------------------------------------------

    def _direct(self, agent: AgentName, directive: Directive) -> None:
        peer = self._peers.agent(agent)
        if peer is None:
            return  # when it comes back it gets the newest directive
        seq = peer.orders.sent(directive, self._clock.now())
        self._peers.expect(peer)
        if peer.relay is None:
            self._send_order(peer)
        else:
            self._relays.add(peer.relay, peer, seq, directive)

    def _send_order(self, peer: Peer) -> None:
        """Send the directive that `peer` has not acknowledged, if there is one, on its own connection."""
        if (directive := peer.orders.order) is None:
            return
        known, body = self._encoded
        if known is not directive:
            body = encode_body(directive)
            self._encoded = (directive, body)
        self._send(peer, peer.orders.seq, body)

    def _forward(self) -> None:
        """Send what waits for relays."""
        for relay, forward in self._relays.take():
            try:
                self._send(relay, 0, encode_body(forward))
            except BadMessage:  # too long, since the members have little in common
                for member in self._relays.members_of(relay).values():
                    self._send_order(member)

    def _regroup(self, now: float) -> None:
        alone = self._relays.dissolve(now)
        if alone and self._memory.job.state.phase not in ENDING:
            self._log.line("relays", f"lost a relay; communicating directly with {counted(len(alone), 'agent')}")
        for member in alone:
            self._send(member, 0, encode_body(UseRelay()))
            self._send_order(member)
        if relays := self._relays.appoint(now):
            sizes = [len(self._relays.members_of(relay)) for relay in relays]
            for relay, size in zip(relays, sizes, strict=True):
                self._send(relay, 0, encode_body(BeRelay(size, self._options.settings.heartbeat_interval)))
            names = wording.listing(relay.agent for relay in relays)
            self._log.line("relays", f"relaying the messages of {counted(sum(sizes), 'agent')} through {names}")

    def _strike(self, order: Strike) -> None:
        if not self._memory.is_safe:  # the next controller would not know of it, and strike again
            self._inbox.put(Missed(order.fault.number, "the journal could not be synced to disk"))
            return
        if not order.agent:
            os.kill(os.getpid(), signal.SIGKILL)
        peer = self._peers.agent(order.agent)
        if peer is not None:
            self._send(peer, 0, encode_body(Harm(order.fault, order.slot, order.generation)))

    def _ask_ranks(self) -> None:
        """Send what the comparison of replicas wants to know. A question that is lost is asked no second time."""
        for agent, question in self._replicas.questions:
            if (peer := self._peers.agent(agent)) is not None:
                self._send(peer, 0, encode_body(question))
        self._replicas.questions.clear()

    def _welcome(self, agent: AgentName) -> None:
        peer = self._peers.newcomer(agent)
        if peer is not None:
            self._peers.accept(peer)
            welcome = Welcome(self._incarnation, self._memory.job.state.settings, self._options.identity)
            self._send(peer, 0, encode_body(welcome))

    def _refuse(self, agent: AgentName, reason: str) -> None:
        self._log.line("refused", reason, level="error")
        peer = self._peers.newcomer(agent)
        if peer is not None:
            self._send(peer, 0, encode_body(Refused(reason)))

    def _send(self, peer: Peer, seq: int, body: bytes) -> None:
        # The message may be lost: orders are repeated until they are acknowledged, and a Hello until it is answered.
        frame = pack(self._options.job, self._incarnation, peer.session, seq, peer.reports.acked, body)
        peer.owes_ack = False
        try:
            self._wire.send(peer.routing_id, frame)
        except UnknownPeer:
            self._inbox.put(Disconnected(peer.routing_id))

    def _answer(self, routing_id: bytes, session: int, message: Unknown | Refused | Acknowledge) -> None:
        """Send a message over a connection that belongs to no peer."""
        frame = pack(self._options.job, self._incarnation, session, 0, 0, encode_body(message))
        try:
            self._wire.send(routing_id, frame)
        except UnknownPeer:
            pass  # it begins a new session anyway when it connects again

    def _send_due(self) -> None:
        """Send acknowledgements that no order has carried meanwhile, and repeat orders that were not acknowledged."""
        now = self._clock.now()
        self._regroup(now)
        for peer in self._peers.owed(now):
            if peer.relay is None:
                self._send(peer, 0, ACKNOWLEDGE)
            else:
                self._relays.add(peer.relay, peer)
        for peer in self._peers.overdue(now):
            peer.orders.sent_again(now)
            self._peers.expect(peer)
            self._send_order(peer)
        self._forward()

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
                for item in self._inbox.take():
                    self._understand(item)
                self._send_due()
