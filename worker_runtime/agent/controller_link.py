"""The agent's connection to the controller: the handshake and reliable delivery in both directions.

The endpoint file in the run directory names the current controller. A new controller has a different port, so the file
is polled with backoff while there is no connection. With a given address, its name is resolved again meanwhile, because
a replaced node has another IP address. Each connection is a new session. A session starts with a Hello, which
carries all unacknowledged reports and is resent until the controller answers.

In a large job most reports go through a relay (`relaying.py`). Urgent reports and all retransmissions go directly.
"""

import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import trio

from ...protocol.checkpoints import SaveEvent, SaveReport, SaveReports
from ...protocol.messages.codec import (
    BadMessage,
    Envelope,
    OtherVersion,
    decode_from_agent,
    decode_from_controller,
    encode_body,
    pack,
    unpack,
)
from ...protocol.messages.controller_agent import (
    Acknowledge,
    BeRelay,
    Delivered,
    Directive,
    Forward,
    FromController,
    Heartbeat,
    Hello,
    InjectFault,
    Refused,
    Relayed,
    RelayOpen,
    Report,
    SlotState,
    Unknown,
    UseRelay,
    Welcome,
)
from ...protocol.messages.log_line import LogLine
from ...protocol.reports.model_hash import HashedParameters, ModelHash, RequestParameterHashes
from ...protocol.reports.round_progress import RanksStopped, RoundProgress
from ...protocol.reports.stacks import AgentStacks, RequestStacks
from ...protocol.run_files.endpoint import Endpoint
from ...protocol.run_files.keys import JobKeys
from ...protocol.transport.dealer import AgentEvent, AgentSocket
from ...protocol.transport.delivery import LIMIT, LinkFull, ReceiveWindow, ReliableQueue
from ...protocol.transport.relay import BODY_LIMIT, BeatRoute, is_urgent
from ...protocol.transport.wire import (
    Connected,
    Disconnected,
    HandshakeFailed,
    WireError,
    local_address,
    resolve_address,
)
from .discovery import ANOTHER_ATTEMPT_S, ControllerFinder
from .given_address import GivenAddress
from .relaying import Relaying

RESEND_AFTER_S = 1.0
HELLO_AGAIN_S = 1.0
ACKNOWLEDGE_WITHIN_S = 0.1
"""An acknowledgement normally rides on the next report. It is sent alone if there is no report within this time."""
POLL_INTERVAL_S = (0.02, 1.0)
"""The first and the longest interval between polls of the endpoint file."""
PATIENCE_S = 10.0
"""Advice is logged after this long without a controller or without a connection to it."""
HELLO_SAVES_BYTES = 1 << 19
"""The space for checkpoint reports in a Hello, which is limited to 1 MiB. The oldest excess reports are sent later."""


@dataclass(frozen=True, slots=True)
class Handlers:
    """The callbacks of an agent's controller connection. They run in the agent's trio thread and must not block."""

    hello: Callable[[str, tuple[SlotState, ...], tuple[SaveReport, ...]], Hello]
    """Builds the Hello from this host's address and the unacknowledged slot states and checkpoint reports."""
    welcomed: Callable[[Welcome], None]
    directed: Callable[[int, Directive], None]
    """Called with the controller's incarnation and the desired state."""
    harm: Callable[[InjectFault], None]
    """Called with a fault to inject."""
    ask: Callable[[RequestParameterHashes], None]
    """Called with a request to forward to a rank."""
    refused: Callable[[str], None]
    """Called with the reason and the fix if this agent can never join the job."""
    lost: Callable[[], None]
    """Called when the connection to a controller that had accepted this agent is lost."""
    ended: Callable[[int, str], None]
    """Called with the exit code and the reason if the job ended while there was no connection."""
    warn: Callable[[str], None]
    """Called with a warning to log."""
    superseded: Callable[[str], None] = lambda reason: None
    """Called with the reason if the controller runs a new attempt, which this agent can join only as a new agent."""
    stacks: Callable[[RequestStacks], None] = lambda request: None
    """Called with a request for the stacks of the agent's processes."""


class ControllerLink:
    """One agent's connection to the successive controllers of its job."""

    def __init__(
        self,
        job: str,
        run_dir: Path,
        environ: dict[str, str],
        handlers: Handlers,
        *,
        expects_attempt: bool = False,
        given: GivenAddress | None = None,
    ) -> None:
        """
        expects_attempt: a job that had ended before this agent started is no reason to give up early
        given: the controller's address, if the agent joins by address
        """
        self._job, self._run_dir, self._given = job, run_dir, given
        self._expects_attempt = expects_attempt
        self._finder = ControllerFinder(
            job,
            run_dir,
            environ,
            expects_attempt=expects_attempt,
            given=given,
            is_connected=lambda: self.up,
            refused=handlers.refused,
            ended=handlers.ended,
            warn=handlers.warn,
            superseded=handlers.superseded,
        )
        self._key_error = ""
        """Why the controller will never accept this agent's keys; empty if it may."""
        self.address = ""
        """This host's address, as the other hosts of the job reach it."""
        self.given_local_address = ""
        """The value for `address` that the user has chosen, if any."""
        self.keys: JobKeys | None = None
        """The keys of the current connection; None if it is not encrypted."""
        self._endpoint: Endpoint | None = None
        self._on = handlers
        self._queue = ReliableQueue(RESEND_AFTER_S)
        self._orders = ReceiveWindow(ordered=False)
        self._wire: AgentSocket | None = None
        self._relaying: Relaying | None = None
        self._beat_route = BeatRoute(0.0, 0.0)
        self._connection = trio.CancelScope()
        self._cut_until = 0.0
        self._session = 0
        self._incarnation = 0
        self.up = False
        """Whether a controller has accepted this session."""
        self._pending: tuple[SlotState, ...] = ()
        """Slot states that were unacknowledged when the last session ended. They are sent in the Hello."""
        self._saves: list[tuple[SaveReports, int]] = []
        """Unacknowledged checkpoint reports with their encoded sizes. They are sent in the Hello."""
        self._other: list[bytes] = []
        """All other unacknowledged messages. They are sent after the Welcome."""
        self._hello_at: float | None = None
        """When to resend the Hello; None if no Hello is awaiting an answer."""
        self._acknowledge_at: float | None = None
        self.wakeup = trio.Event()
        """Set when `deadline` may have become earlier."""

    # ---- agent interface --------------------------------------------------------------------------------------

    @property
    def awaits_welcome(self) -> bool:
        """Whether the agent has sent its `Hello` handshake and the controller has not answered yet."""
        return self._hello_at is not None

    @property
    def shares_run_dir(self) -> bool:
        """Whether the agent's run directory is the controller's, so that the agent can start a failover controller."""
        return self._given is None or self._given.is_shared

    @property
    def idle(self) -> bool:
        """Whether all of the agent's messages have been delivered to the controller."""
        return len(self._queue) == 0 and not self._pending and not self._saves and not self._other

    def deliver(self, message: Delivered) -> None:
        """Deliver `message` once, in order, to this controller or the next one."""
        is_progress = isinstance(message, SaveReports) and {(each.event, each.staged) for each in message.reports} == {
            (SaveEvent.PROGRESS, None)
        }
        if is_progress and (not self.up or len(self._queue) > LIMIT // 10):
            return  # it would be stale on arrival, and a long outage would fill the queue with such reports
        body = encode_body(message)
        by_relay = len(body) <= BODY_LIMIT and not is_urgent(message)
        if not by_relay and self._relaying is not None and self._relaying.has_relay:
            for seq, earlier in self._queue.unacknowledged():  # else `message` overtakes them and is dropped
                self._send(seq, earlier)
        self._push(body, by_relay=by_relay)

    def cut(self, seconds: float) -> None:
        """Inject a network fault: close the connection and stay disconnected for `seconds`."""
        self._cut_until = trio.current_time() + seconds
        self._connection.cancel()

    def log(self, line: LogLine) -> bool:
        """Send a log line to the controller. Return False if there is no connection."""
        return self.up and self._send(0, encode_body(line))

    def send_unreliable(
        self,
        message: Heartbeat
        | ModelHash
        | HashedParameters
        | AgentStacks
        | Relayed
        | RelayOpen
        | LogLine
        | RoundProgress
        | RanksStopped,
    ) -> None:
        """Send `message` without retransmission; it may be lost."""
        if self.up:
            self._send(0, encode_body(message))

    def beat(self, message: Heartbeat) -> None:
        """Send the agent's periodic heartbeat to the controller."""
        self.acknowledge(by_relay=True)  # separately, because a relay delays heartbeats
        if self.up:
            self._send(0, encode_body(message), by_relay=self._beat_route.may_be_relayed(message, time.monotonic()))

    def deadline(self) -> float | None:
        """Return when `send_due` has to be called."""
        if self._hello_at is not None:
            return self._hello_at
        wanted = [at for at in (self._queue.deadline(), self._acknowledge_at) if at is not None]
        return min(wanted, default=None) if self.up else None

    def acknowledge(self, *, by_relay: bool = False) -> None:
        """Acknowledge the messages received from the controller, if an acknowledgement is pending."""
        if self._acknowledge_at is not None and self.up:
            self._send(0, encode_body(Acknowledge()), by_relay=by_relay)

    def send_due(self, *, by_relay: bool = False) -> None:
        """Send the controller all due messages. by_relay: use the relay, unless there are retransmissions"""
        now = time.monotonic()
        if self._acknowledge_at is not None and now >= self._acknowledge_at:
            self.acknowledge(by_relay=True)
        if self._hello_at is not None and now >= self._hello_at:
            self._send_hello()
        if self.up:
            by_relay = by_relay and not self._queue.is_overdue(now)
            for seq, body in self._queue.due(now):
                self._send(seq, body, by_relay=by_relay)

    # ---- finding a controller ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """Connect and reconnect to the controller until cancelled."""
        while True:
            self._endpoint, self.keys = endpoint, keys = await self._find()
            try:
                address = await resolve_address(endpoint.address)
                self.address = self.given_local_address or local_address(
                    endpoint.address, address, endpoint.network_interface
                )
            except WireError as error:
                self._finder.warn(str(error))
                await trio.sleep(POLL_INTERVAL_S[1])
                continue
            async with trio.open_nursery() as nursery:
                self._connection = nursery.cancel_scope
                self._relaying = Relaying(
                    nursery,
                    endpoint,
                    keys,
                    send_unreliable=self.send_unreliable,
                    received=self._received,
                    rerouted=self._rerouted,
                )
                nursery.start_soon(self._leave_if_replaced, endpoint)
                await self._stay_connected(endpoint, keys, address)
                self._connection.cancel()
            self._disconnected()
            await trio.sleep_until(max(self._cut_until, trio.current_time()))

    async def _leave_if_replaced(self, endpoint: Endpoint) -> None:
        await self._finder.await_successor(endpoint, lambda: self._incarnation)
        self._connection.cancel()

    async def _find(self) -> tuple[Endpoint, JobKeys | None]:
        """Wait for this job's controller, and return its endpoint and keys."""
        pause, longest = POLL_INTERVAL_S
        patient_until = time.monotonic() + PATIENCE_S
        while True:
            found = await self._finder.read()
            if found is not None:
                return found
            if time.monotonic() >= patient_until:
                patient_until = float("inf")
                self._finder.warn_of_missing_controller()
            await trio.sleep(pause)
            pause = min(pause * 2, longest)

    async def _stay_connected(self, endpoint: Endpoint, keys: JobKeys | None, address: str) -> None:
        """Stay connected to `endpoint`. Return if the endpoint changes while no controller has accepted this agent."""
        wire = AgentSocket(keys, heartbeat_timeout_s=endpoint.heartbeat_timeout)
        async with wire.running():
            self._wire = wire
            await wire.connect(address)
            pause = POLL_INTERVAL_S[0]
            check_at = trio.current_time() + pause
            patient_until = trio.current_time() + PATIENCE_S
            while True:
                batch: list[AgentEvent] = []
                with trio.move_on_at(float("inf") if self.up else check_at):
                    batch = await wire.events()
                for event in batch:
                    self._handle_event(event)
                if not self.shares_run_dir and batch and isinstance(batch[-1], HandshakeFailed):
                    self._cut_until = trio.current_time() + POLL_INTERVAL_S[1]
                    return  # for a new socket, because libzmq stops reconnecting after some handshake errors
                if batch:
                    patient_until = trio.current_time() + PATIENCE_S
                if self.up:
                    pause, check_at = POLL_INTERVAL_S[0], trio.current_time()
                elif trio.current_time() >= check_at:
                    present = await self._finder.read(is_answering=self.awaits_welcome)
                    if (present is not None and present[0] != endpoint) or await self._has_moved(endpoint, address):
                        return
                    if present == (endpoint, keys) and self._key_error:
                        self._finder.refuse(self._key_error)
                    if trio.current_time() >= patient_until and not self.awaits_welcome:
                        patient_until = float("inf")
                        self._finder.warn(self._describe_unreachable(endpoint.address, address))
                    pause, check_at = min(pause * 2, POLL_INTERVAL_S[1]), trio.current_time() + pause

    async def _has_moved(self, endpoint: Endpoint, address: str) -> bool:
        """Whether the name in `endpoint` no longer resolves to `address`, for an agent that joins by address."""
        if self._given is None or self.awaits_welcome:
            return False
        try:
            return await resolve_address(endpoint.address) != address
        except WireError:
            return False  # the name of a node that is being replaced

    def _describe_unreachable(self, address: str, resolved: str) -> str:
        if self._finder.had_ended:
            limit = "controller_timeout" if self._expects_attempt else f"{ANOTHER_ATTEMPT_S:g} s"
            return f"the job has ended already; waiting {limit} for another attempt of it"
        if self._given is not None and not self._given.is_shared:
            return self._given.describe_unreachable()
        here = f" (resolved to {resolved})" if resolved != address else ""
        return (
            f"cannot reach the controller at {address}{here} after {PATIENCE_S:g} s. If the controller is running, "
            "restart `perdure controller` with an address that all machines can reach (--advertise)"
        )

    # ---- a session --------------------------------------------------------------------------------------------

    def _handle_event(self, event: AgentEvent) -> None:
        match event:
            case Connected():
                self._begin_session()
            case Disconnected():
                self._disconnected()
            case HandshakeFailed():
                self._finder.warn(f"no connection to the controller: {event.reason}")
                self._key_error = self._key_error or self._finder.compare_keys(
                    self._endpoint, self.keys, event.key_refused
                )
                if self._given is not None and (hopeless := self._given.handshake_failed(event.reason)):
                    self._finder.refuse(hopeless)
            case _:
                self._received(event.frame)

    def _begin_session(self) -> None:
        self._session = secrets.randbits(63)
        self._orders.reset()
        states: list[SlotState] = list(self._pending)
        for body in self._queue.reset():
            message = decode_from_agent(body)
            if isinstance(message, Report):
                states.extend(message.slots)
            elif isinstance(message, SaveReports):
                self._saves.append((message, len(body)))
            elif len(self._other) < LIMIT:
                self._other.append(body)
            else:
                self._finder.warn(f"dropping reports because {LIMIT} are already waiting for a controller")
        self._pending = tuple(states)
        while sum(size for _, size in self._saves) > HELLO_SAVES_BYTES and len(self._other) < LIMIT:
            self._other.append(encode_body(self._saves.pop(0)[0]))
        self.up = False
        self._send_hello()

    def _send_hello(self) -> None:
        saves = tuple(report for message, _ in self._saves for report in message.reports)
        self._send(0, encode_body(self._on.hello(self.address, self._pending, saves)))
        self._hello_at = time.monotonic() + HELLO_AGAIN_S
        self.wakeup.set()

    def _disconnected(self) -> None:
        self._hello_at = None
        if self._relaying is not None:
            self._relaying.leave()
        if self.up:
            self.up = False
            self._on.lost()

    def _received(self, frame: bytes) -> None:
        try:
            envelope = unpack(frame)
            message = decode_from_controller(envelope.body)
        except OtherVersion as error:
            self._hello_at = None
            self._finder.refuse(f"incompatible controller: {error}")
            return
        except BadMessage as error:
            self._finder.warn(f"ignored an invalid message from the controller: {error}")
            return
        if envelope.job != self._job or envelope.session != self._session:
            return  # from an earlier session
        if isinstance(message, Refused):
            self._hello_at = None
            if message.is_new_attempt:
                self._on.superseded(message.reason)
            else:
                self._finder.refuse(f"refused by the controller: {message.reason}")
            return
        if isinstance(message, Unknown):
            self._disconnected()
            self._begin_session()
            return
        if isinstance(message, Welcome):
            self._welcome(message)
        elif not self.up:
            return
        self._queue.acknowledge(envelope.ack)
        self._dispatch(envelope, message)
        self.send_due()
        self.wakeup.set()

    def _dispatch(self, envelope: Envelope, message: FromController) -> None:
        if isinstance(message, InjectFault):
            self._on.harm(message)
        elif isinstance(message, RequestParameterHashes):
            self._on.ask(message)
        elif isinstance(message, RequestStacks):
            self._on.stacks(message)
        elif isinstance(message, BeRelay | UseRelay | Forward) and self._relaying is not None:
            self._relaying.handle(message, self.address)
        if envelope.seq:
            self._acknowledge_at = self._acknowledge_at or time.monotonic() + ACKNOWLEDGE_WITHIN_S
            if not self._orders.accept(envelope.seq):
                self.acknowledge()  # a duplicate: a relay may have lost the first acknowledgement
            elif isinstance(message, Directive):
                self._on.directed(envelope.incarnation, message)

    def _welcome(self, message: Welcome) -> None:
        self._hello_at = None
        if self.up:
            return
        self.up = True
        self._finder.mark_joined(self._endpoint.attempt if self._endpoint else 0)
        if self._given is not None:
            self._given.welcomed(message)
        self._incarnation = message.incarnation
        self._beat_route = BeatRoute(message.settings.heartbeat_interval, message.settings.heartbeat_timeout)
        self._pending = ()
        self._saves.clear()
        # Messages queued since the session began have not been sent yet, and go after the older ones.
        others, self._other = [*self._other, *self._queue.reset()], []
        self._on.welcomed(message)  # first, so that a stop request precedes the reports of the ranks that it stopped
        for body in others:
            self._push(body)

    # ---- sending ----------------------------------------------------------------------------------------------

    def _push(self, body: bytes, *, by_relay: bool = False) -> None:
        try:
            self._queue.push(body, time.monotonic())
        except LinkFull as error:
            self._finder.warn(f"dropped a report to the controller: {error}")
        self.send_due(by_relay=by_relay)
        self.wakeup.set()

    def _rerouted(self) -> None:
        """Resend unacknowledged messages after a relay change. This also shows the controller the new route."""
        for seq, body in self._queue.unacknowledged() or [(0, encode_body(Acknowledge()))]:
            self._send(seq, body, by_relay=True)

    def _send(self, seq: int, body: bytes, *, by_relay: bool = False) -> bool:
        """Send one frame to the controller. by_relay: use the relay if one is connected"""
        if self._wire is None or not self._session:
            return False
        self._acknowledge_at = None
        frame = pack(self._job, self._incarnation, self._session, seq, self._orders.acked, body)
        relaying = self._relaying if by_relay and len(body) <= BODY_LIMIT else None
        try:
            return (relaying is not None and relaying.send(frame)) or self._wire.send(frame)
        except trio.ClosedResourceError:
            return False  # the connection is closing; the next session's Hello carries the full state
