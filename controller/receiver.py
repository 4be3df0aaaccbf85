"""Turns incoming frames, closed connections and silent agents into events for the core."""

from functools import partial
from math import inf

from ..protocol.checkpoints import ControllerTerm, UnusableDirectory
from ..protocol.control.chaos import ChaosPlan
from ..protocol.control.operator_request import Action, OperatorRequest
from ..protocol.log_events.processes import RankEvent
from ..protocol.messages.codec import (
    BadMessage,
    Envelope,
    OtherVersion,
    decode_from_agent,
    unpack,
)
from ..protocol.messages.controller_agent import (
    Acknowledge,
    Done,
    FromAgent,
    Heartbeat,
    Hello,
    InProgress,
    Refused,
    Report,
    Unknown,
    Unwritable,
)
from ..protocol.messages.log_line import LogLine
from ..protocol.names import AgentName, Slot
from ..protocol.optional.parts import OptionalPart, PartFailure
from ..protocol.optional.switches import STRAGGLER_TIMING, Handler, reset_switches
from ..protocol.reports.model_hash import HashedParameters, ModelHash
from ..protocol.reports.restart_times import RanksStarted
from ..protocol.reports.round_progress import LongPass, RanksStopped, RoundProgress
from ..protocol.reports.stacks import AgentStacks
from ..protocol.transport.wire import Disconnected, Received
from .clock import Clock
from .core.policies.nodes import early_loss
from .core.replicas.comparison import ReplicaComparison
from .core.state.commands import Answer, Log
from .core.state.events import (
    Attached,
    Event,
    LinkLost,
    OperatorAsked,
    Planned,
    Reported,
    Silent,
    event_of,
)
from .journal.leadership import Superseded
from .journal.replay import ReplayedJob
from .log.logbook import Logbook
from .monitor import JobMonitor
from .options import ControllerOptions
from .peers import BEAT_SLACK, Peers
from .refusals import Refusals
from .sender import MessageSender
from .stack_requests import StackRequests

ABORT_CHECK_S = 1.0
"""The interval at which a failed round looks for agents that ignore its abort."""
ROLL_CALL_S = 5.0
"""This long before an agent reaches `heartbeat_timeout`, all agents are asked to answer. Heartbeats are too rare to
show by then whether other nodes have gone silent with it."""
ONCE_LINES_KEPT = 10_000
"""How many once-only lines are remembered. An older one is logged again if it recurs."""


class MessageReceiver:
    """The incoming half of the controller's transport. It reads the job's state but never changes it."""

    def __init__(
        self,
        options: ControllerOptions,
        memory: ReplayedJob,
        sender: MessageSender,
        peers: Peers,
        clock: Clock,
        logbook: Logbook,
        refusals: Refusals,
        monitor: JobMonitor,
        *,
        authenticated: bool,
    ) -> None:
        self._options = options
        self._memory = memory
        self._sender = sender
        self._peers = peers
        self._clock = clock
        self._log = logbook
        self._refusals = refusals
        self._authenticated = authenticated
        self._monitor = monitor
        self._stragglers = monitor.stragglers
        self._part_failures: list[PartFailure] = []
        """The errors of this process's optional parts, which become events with the next heartbeat."""
        reset_switches(Handler("the controller", self._part_failures.append))
        self._replicas = ReplicaComparison()
        self.stacks = StackRequests(memory, sender, clock, monitor.log, self.answer_request)
        self._logged_once: dict[str, tuple[str, int]] = {}
        """The slot and the round for which each text was last shown."""
        """The texts of the once-only lines, oldest first."""
        self._requesters: dict[str, tuple[bytes, int]] = {}
        """The routing id and session that await the answer to each request, by the request's name."""
        self._timeout_s = options.settings.heartbeat_timeout
        self.next_silence_check = clock.now() + options.settings.heartbeat_interval
        self._roll_called_at = -inf
        self._abort_checked_at = clock.now()

    def receive(self, item: Received | Disconnected) -> list[Event]:
        """Return the events that a received message or a closed connection stands for."""
        if isinstance(item, Disconnected):
            dead = self._peers.is_dead(item.peer)
            agent = self._peers.drop(item.peer)
            if agent is None:
                return []
            return [LinkLost(agent, dead, self._monitor.step)]
        try:
            envelope = unpack(item.frame)
            if envelope.job != self._options.job and not _is_unnamed_request(envelope):
                raise BadMessage(f"the message is for job {envelope.job[:80]!r}, not for job {self._options.job!r}")
            message = decode_from_agent(envelope.body)
        except OtherVersion as error:
            self._refusals.message(str(error))
            self._sender.answer(item.peer, 0, Refused(str(error)))
            return []
        except BadMessage as error:
            self._refusals.message(str(error))
            return []
        return self._dispatch(item.peer, envelope, message)

    def _dispatch(self, routing_id: bytes, envelope: Envelope, message: FromAgent) -> list[Event]:
        """Return the events for a message, unless its sender has no accepted session and needs one."""
        now = self._clock.now()
        if type(message) is Hello:
            return self._on_hello(routing_id, envelope.session, message)
        if type(message) is ChaosPlan or type(message) is OperatorRequest:
            return self._on_request(routing_id, envelope.session, message)
        peer = self._peers.of(routing_id, envelope.session)
        if peer is None:
            # An agent that was declared lost may still send on its old connection, unaware of that.
            self._refusals.message("the sender is an unknown agent or was declared lost; it may join again")
            self._sender.answer(routing_id, envelope.session, Unknown())
            return []
        if not self._peers.is_accepted(peer):
            return []  # its Hello was refused, or is not answered yet
        peer.note_message(now)
        peer.orders.acknowledge(envelope.ack)
        if envelope.seq:
            self._peers.owe(peer, now)
            if not peer.reports.accept(envelope.seq):
                return []  # a duplicate, or an earlier report is missing
        return self._events_of(peer.agent, message, now)

    def _events_of(self, agent: AgentName, message: FromAgent, now: float) -> list[Event]:
        """Return the events for `message`.

        Every event is journaled. Heartbeats and model hashes arrive by the thousand, so they are analysed here, and
        usually only the results become events.
        """
        if type(message) is Report:  # fast path: nearly all messages of a restart are reports
            return [Reported(agent, message.slots)]
        event: Event | None = None
        match message:
            case Heartbeat():
                return self._on_heartbeat(agent, message, now)
            case ModelHash() | HashedParameters():
                event = self._on_hash(agent, message)
            case AgentStacks():
                self.stacks.receive(agent, message)
                self._monitor.note_stacks(agent, message)
            case RoundProgress() | RanksStopped() | RanksStarted() | LongPass():
                self._monitor.progressed(agent, message)
            case LogLine():
                self._log_line(agent, message)
            case Unwritable(directories=(UnusableDirectory(fenced=ControllerTerm() as term, why=why),)):
                if term == self._sender.term:  # otherwise the report was meant for an earlier controller
                    raise Superseded(f"agent {agent} reports that {why}")
            case _:
                event = event_of(agent, message)
        if event is None:
            return []
        return [event]

    def _on_heartbeat(self, agent: AgentName, heartbeat: Heartbeat, now: float) -> list[Event]:
        job = self._memory.job
        events: list[Event | None] = []
        # A rank that no longer measures its waits would look slow.
        if OptionalPart.STRAGGLER_TIMING not in job.state.parts.off:
            with STRAGGLER_TIMING:
                events.append(self._stragglers.receive(job.state, agent, heartbeat.times, now))
        events += self._part_failures
        self._part_failures.clear()
        if job.wants_beats:
            events.append(event_of(agent, heartbeat))
        return [event for event in events if event is not None]

    def _on_hash(self, agent: AgentName, message: ModelHash | HashedParameters) -> Event | None:
        """Compare the parameters of replicas, and ask for the details that the comparison needs."""
        event = self._replicas.receive(self._memory.job.state, agent, message)
        for asked, question in self._replicas.questions:
            self._sender.send_once(asked, question)
        self._replicas.questions.clear()
        return event

    def _on_hello(self, routing_id: bytes, session: int, hello: Hello) -> list[Event]:
        """Begin an agent's session, unless it belongs to another attempt or another agent still has its name."""
        now = self._clock.now()
        state = self._memory.job.state
        known = state.roster.agents.get(hello.agent)
        if hello.incarnation > self._memory.incarnation and known is not None and known.process == hello.process:
            raise Superseded(f"agent {hello.agent} follows controller incarnation {hello.incarnation}")
        if hello.origin not in (0.0, state.origin):
            why = "the controller was replaced by one without its journal, which has started a new attempt"
            self._sender.answer(routing_id, session, Refused(why, is_new_attempt=True))
            return []
        if known is not None and known.evicted and known.attached and known.process != hello.process:
            self._refusals.once(f"a second agent named {hello.agent} must wait until the evicted one has exited")
            return []
        events: list[Event] = []
        former = self._peers.is_replaced(hello.agent, hello.process)
        if former is not None:  # the agent was restarted before its old connection was seen to close
            self._peers.drop(former)
            events.append(LinkLost(hello.agent, dead=True))
        if self._peers.must_wait(hello.agent, hello.process, now):
            text = f"a second agent named {hello.agent}, on {hello.host}, must wait while the first may still be alive"
            self._refusals.once(text)
            return events
        peer = self._peers.greeted(routing_id, session, hello.agent, now)
        peer.watch_process(hello.process)
        events.append(Attached(hello))
        return events

    def _on_request(self, routing_id: bytes, session: int, message: ChaosPlan | OperatorRequest) -> list[Event]:
        if not self._authenticated:
            text = "this job runs without authentication (--plain-text), so it refuses all operator requests"
            self._sender.answer(routing_id, session, Refused(text))
            return []
        self._requesters[message.name] = (routing_id, session)
        if isinstance(message, ChaosPlan):
            return [Planned(message)]
        if message.action is Action.STACKS:
            self.stacks.expect(message)
        return [OperatorAsked(message)]

    def answer_request(self, answer: Answer) -> None:
        """Reply to an operator request or a fault injection plan."""
        answer = self.stacks.instead_of(answer)
        if answer.name not in self._requesters:
            return
        reply = partial(self._sender.answer, *self._requesters[answer.name])
        if not answer.is_final:
            reply(InProgress())
            return
        del self._requesters[answer.name]
        if answer.refusal:
            reply(Refused(answer.refusal))
        elif answer.text:
            reply(Done(answer.text))
        else:
            reply(Acknowledge())

    def _log_line(self, agent: AgentName, line: LogLine) -> None:
        """Log a line that an agent has sent, with the round, rank and host that it belongs to."""
        state = self._memory.job.state
        shown_slot, shown_round = self._logged_once.get(line.text, (None, None))
        if line.once and shown_slot is not None:
            return
        brief = None
        if shown_round == state.round.index and shown_slot != line.slot:
            brief = ""  # the console shows this note for another rank
        elif line.once or line.event == RankEvent.event_name():
            self._logged_once[line.text] = line.slot, state.round.index
            if len(self._logged_once) > ONCE_LINES_KEPT:
                del self._logged_once[next(iter(self._logged_once))]
        round = state.round.index if state.round.assignments else None
        rank = None
        host = None
        known = state.roster.agents.get(agent)
        if known is not None:
            host = known.host
            record = known.slots.get(Slot(line.slot))
            if record is not None:
                rank = record.rank
        slot = line.slot or None
        log = Log(line.event, line.text, line.level, round, rank, slot, host, brief=brief, timeout=line.timeout)
        self._log.write(log)

    def detect_silence(self, now: float) -> list[Event]:
        """Return events for the agents that have sent nothing for `heartbeat_timeout`."""
        settings = self._memory.job.state.settings
        if settings.heartbeat_timeout < self._timeout_s:  # the agents have yet to receive the script's shorter timeout
            self._timeout_s = settings.heartbeat_timeout
            self.next_silence_check = now + settings.heartbeat_timeout
        if now < self.next_silence_check:
            return []
        silent = self._peers.drop_timed_out(now, settings.heartbeat_interval, settings.heartbeat_timeout)
        lead_s = min(ROLL_CALL_S, (settings.heartbeat_timeout - settings.heartbeat_interval) / 2)
        answered_by = now - settings.heartbeat_interval * BEAT_SLACK
        if now - self._roll_called_at >= lead_s / 2:
            answered_by = max(answered_by, self._roll_called_at)
        self._plan_silence_check(now, lead_s)
        if not silent:
            return []
        step = self._monitor.step
        if not len(self._peers):
            # All agents are silent, so this controller may be the one that is cut off. The core must learn that all
            # connections are lost before it handles a silent agent.
            *others, last = silent
            event = Silent(last.agent, now - last.last_received_at, step, tuple(peer.agent for peer in others))
            return [*(LinkLost(peer.agent) for peer in silent), event]
        first, *others = silent
        overdue = [peer.agent for peer in others]
        overdue += self._peers.unheard_since(answered_by)
        event = Silent(first.agent, now - first.last_received_at, step, tuple(overdue))
        return [event, *(Silent(peer.agent, now - peer.last_received_at, step) for peer in others)]

    def _plan_silence_check(self, now: float, lead_s: float) -> None:
        """Call the roll if an agent times out within `lead_s`, and set the time of the next check."""
        timeout_s = self._memory.job.state.settings.heartbeat_timeout
        oldest = min((peer.last_received_at for peer in self._peers.all()), default=now)
        due = oldest + timeout_s
        if now < due - lead_s:
            due -= lead_s
        elif now - self._roll_called_at > 2 * lead_s:
            self._roll_called_at = now
            self._sender.call_roll()
        self.next_silence_check = max(due, now + timeout_s / 100)

    @property
    def next_abort_check(self) -> float | None:
        """When `detect_ignored_abort` is due, or None if the core has no use for its event."""
        if early_loss.limit_s(self._memory.job.state) is None:
            return None
        return self._abort_checked_at + ABORT_CHECK_S

    def detect_ignored_abort(self, now: float) -> list[Event]:
        """Return the event for the agents that ignore the abort of a failed round, if there are any."""
        limit_s = early_loss.limit_s(self._memory.job.state)
        if limit_s is None or now < self._abort_checked_at + ABORT_CHECK_S:
            return []
        self._abort_checked_at = now
        event = self._peers.ignored_abort(now, limit_s, self._monitor.step)
        # A Hello of this batch replaces its agent's session only after the core has accepted it.
        if event is None or any(map(self._peers.is_greeting, event.agents)):
            return []
        return [event]


def _is_unnamed_request(envelope: Envelope) -> bool:
    """Whether this is a request from an operator who has given only the job's address and keys. Raises BadMessage."""
    return not envelope.job and isinstance(decode_from_agent(envelope.body), ChaosPlan | OperatorRequest)
