"""The agent's connection to the controller: the handshake and reliable delivery in both directions.

The endpoint file in the run directory names the current controller. A new controller has a different port, so the file
is polled with backoff while there is no connection. With a given address, its name is resolved again meanwhile, because
a replaced node has another IP address. Each connection is a new session. A session starts with a Hello, which
carries the unacknowledged reports (`report_backlog.py`) and is resent until the controller answers.
"""

import secrets
import time
from collections import deque
from collections.abc import Iterable
from math import inf
from pathlib import Path

import trio

from ...protocol.checkpoints import SaveEvent, SaveReports
from ...protocol.host.credentials import secret_variables
from ...protocol.messages.codec import (
    BadMessage,
    Envelope,
    OtherVersion,
    decode_from_controller,
    encode_body,
    pack,
    unpack,
)
from ...protocol.messages.controller_agent import (
    Acknowledge,
    Delivered,
    Directive,
    FromAgent,
    FromController,
    Heartbeat,
    InjectFault,
    InventoryPart,
    Refused,
    Unknown,
    Welcome,
)
from ...protocol.messages.log_line import LogLine
from ...protocol.messages.masking import masked
from ...protocol.reports.model_hash import HashedParameters, ModelHash, RequestParameterHashes
from ...protocol.reports.restart_times import RanksStarted
from ...protocol.reports.round_progress import LongPass, RanksStopped, RoundProgress
from ...protocol.reports.stacks import AgentStacks, RequestStacks
from ...protocol.run_files.endpoint import Endpoint
from ...protocol.run_files.keys import JobKeys
from ...protocol.transport.dealer import AgentEvent, AgentSocket
from ...protocol.transport.delivery import LIMIT, LinkFull, ReceiveWindow, ReliableQueue
from ...protocol.transport.wire import (
    Connected,
    Disconnected,
    HandshakeFailed,
    WireError,
    local_address,
)
from .discovery import ANOTHER_ATTEMPT_S, ControllerFinder, FoundController
from .given_address import GivenAddress
from .host_names import HostNames
from .link_handlers import Handlers
from .report_backlog import ReportBacklog

SCRIPT_SECRETS = 256
"""How many secrets of its scripts the agent remembers. A script may get a new token at each start."""
RESEND_AFTER_S = 1.0
HELLO_AGAIN_S = 1.0
ACKNOWLEDGE_WITHIN_S = 0.1
"""An acknowledgement normally rides on the next report. It is sent alone if there is no report within this time."""
FIRST_POLL_S = 0.02
LONGEST_POLL_S = 1.0
"""The first and the longest interval between polls of the endpoint file."""
PATIENCE_S = 10.0
"""Advice is logged after this long without a controller or without a connection to it."""

Unreliable = (
    Heartbeat
    | ModelHash
    | HashedParameters
    | AgentStacks
    | LogLine
    | RoundProgress
    | RanksStopped
    | RanksStarted
    | LongPass
)
"""The messages that an agent sends without retransmission."""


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
        starts_controller: bool = False,
        given: GivenAddress | None = None,
        given_local_address: str = "",
        master_host: str = "",
    ) -> None:
        """
        Args:
            expects_attempt: A job that had ended before this agent started is no reason to give up early.
            starts_controller: This agent starts the job's first controller.
            given: The controller's address, if the agent joins by address.
            given_local_address: The value for `address` that the user has chosen, if any.
            master_host: The first node's host as this node's command line gives it, if it does.
        """
        self._job = job
        self._secrets = tuple(secret_variables(environ).values())
        self._script_secrets = deque[str](maxlen=SCRIPT_SECRETS)
        self._given = given
        self._given_local_address = given_local_address
        self._names = HostNames(master_host)
        self._expects_attempt = expects_attempt
        self._starts_controller = starts_controller
        self._finder = ControllerFinder(
            job, run_dir, environ, handlers, expects_attempt=expects_attempt, given=given, is_connected=lambda: self.up
        )
        self._key_error = ""
        """Why the controller will never accept this agent's keys; empty if it may."""
        self.address = ""
        """This host's address, as the other hosts of the job reach it."""
        self.keys: JobKeys | None = None
        """The keys of the current connection; None if it is not encrypted."""
        self._endpoint: Endpoint | None = None
        self._accepted_by: Endpoint | None = None
        """The endpoint of the last controller that has accepted this agent."""
        self._on = handlers
        self._queue = ReliableQueue(RESEND_AFTER_S)
        self._orders = ReceiveWindow(ordered=False)
        self._wire: AgentSocket | None = None
        self._connection = trio.CancelScope()
        self._reconnect_at = 0.0
        """The earliest time on trio's clock at which the next connection is opened."""
        self._session = 0
        self._incarnation = 0
        self.up = False
        """Whether a controller has accepted this session."""
        self._backlog = ReportBacklog()
        self._hello_at: float | None = None
        """When to resend the Hello; None if no Hello is awaiting an answer."""
        self._acknowledge_at: float | None = None
        """When to send an acknowledgement by itself; None if none is pending."""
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
        return len(self._queue) == 0 and self._backlog.is_empty

    def deliver(self, message: Delivered) -> None:
        """Deliver `message` once, in order, to this controller or the next one."""
        if _is_only_progress(message) and (not self.up or len(self._queue) > LIMIT // 10):
            return  # it would be stale on arrival, and a long outage would fill the queue with such reports
        self._push(encode_body(self._masked(message)))

    def add_secrets(self, values: Iterable[str]) -> None:
        """Mask these values too in all later messages."""
        self._script_secrets.extend(set(values) - {*self._secrets, *self._script_secrets})

    def _masked(self, message: FromAgent) -> FromAgent:
        if isinstance(message, InventoryPart):  # it is long, and has no text
            return message
        return masked(message, (*self._secrets, *self._script_secrets))

    def cut(self, seconds: float) -> None:
        """Inject a network fault: close the connection and stay disconnected for `seconds`."""
        self._reconnect_at = trio.current_time() + seconds
        self._connection.cancel()

    def log(self, line: LogLine) -> bool:
        """Send a log line to the controller. Return False if there is no connection."""
        return self.up and self._send(0, encode_body(self._masked(line)))

    def send_unreliable(self, message: Unreliable) -> None:
        """Send `message` without retransmission; it may be lost."""
        if self.up:
            self._send(0, encode_body(message))

    def deadline(self) -> float | None:
        """Return when `send_due` has to be called."""
        if self._hello_at is not None:
            return self._hello_at
        if not self.up:
            return None
        deadlines = [at for at in (self._queue.deadline(), self._acknowledge_at) if at is not None]
        return min(deadlines, default=None)

    def acknowledge(self) -> None:
        """Acknowledge the messages received from the controller, if an acknowledgement is pending."""
        if self._acknowledge_at is not None and self.up:
            self._send(0, encode_body(Acknowledge()))

    def send_due(self) -> None:
        """Send the controller all due messages."""
        now = time.monotonic()
        if self._acknowledge_at is not None and now >= self._acknowledge_at:
            self.acknowledge()
        if self._hello_at is not None and now >= self._hello_at:
            self._send_hello()
        if self.up:
            for seq, body in self._queue.due(now):
                self._send(seq, body)

    # ---- finding a controller ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """Connect and reconnect to the controller until cancelled."""
        while True:
            endpoint, self.keys = await self._find()
            self._endpoint = endpoint
            try:
                address = await self._names.resolve_address(endpoint.address)
                self.address = self._given_local_address or local_address(
                    self._names.chosen_address(endpoint.address), address, endpoint.network_interface
                )
            except WireError as error:
                self._finder.warn(str(error))
                await trio.sleep(LONGEST_POLL_S)
                continue
            await self._use_endpoint(endpoint, address)
            self._disconnected()
            await trio.sleep_until(self._reconnect_at)

    async def _use_endpoint(self, endpoint: Endpoint, address: str) -> None:
        """Communicate with the controller at `endpoint` until it is replaced or a new socket is needed."""
        async with trio.open_nursery() as nursery:
            self._connection = nursery.cancel_scope
            nursery.start_soon(self._leave_if_replaced, endpoint)
            wire = AgentSocket(self.keys, heartbeat_timeout_s=endpoint.heartbeat_timeout)
            async with wire.running():
                self._wire = wire
                await wire.connect(address)
                await self._handle_events(wire, endpoint, address)
            self._connection.cancel()

    async def _leave_if_replaced(self, endpoint: Endpoint) -> None:
        await self._finder.await_successor(endpoint, lambda: self._incarnation)
        self._connection.cancel()

    async def _find(self) -> FoundController:
        """Wait for this job's controller, and return its endpoint and keys."""
        pause_s = FIRST_POLL_S
        patient_until = time.monotonic() + PATIENCE_S
        while True:
            found = await self._finder.read()
            if found is not None:
                return found
            if time.monotonic() >= patient_until:
                patient_until = inf
                self._finder.warn_of_missing_controller(is_own=self._starts_controller)
            await trio.sleep(pause_s)
            pause_s = min(pause_s * 2, LONGEST_POLL_S)

    async def _handle_events(self, wire: AgentSocket, endpoint: Endpoint, address: str) -> None:
        """Handle the events of `wire`. Return if the endpoint changes while no controller has accepted this agent."""
        pause_s = FIRST_POLL_S
        poll_at = trio.current_time() + pause_s
        patient_until = trio.current_time() + PATIENCE_S
        while True:
            events: list[AgentEvent] = []
            with trio.move_on_at(inf if self.up else poll_at):
                events = await wire.events()
            for event in events:
                await self._handle_event(event)
            if events:
                if isinstance(events[-1], HandshakeFailed) and not self.shares_run_dir:
                    self._reconnect_at = trio.current_time() + LONGEST_POLL_S
                    return  # for a new socket, because libzmq stops reconnecting after some handshake errors
                patient_until = trio.current_time() + PATIENCE_S

            if self.up:
                pause_s = FIRST_POLL_S
                poll_at = trio.current_time()
                continue
            if trio.current_time() < poll_at:
                continue
            if await self._poll_endpoint(endpoint, address):
                return
            if trio.current_time() >= patient_until and not self.awaits_welcome:
                patient_until = inf
                self._finder.warn(self._describe_unreachable(endpoint, address))
            poll_at = trio.current_time() + pause_s
            pause_s = min(pause_s * 2, LONGEST_POLL_S)

    async def _poll_endpoint(self, endpoint: Endpoint, address: str) -> bool:
        """Return whether the controller is no longer at `endpoint`. Give up if it is, and has refused the keys."""
        present = await self._finder.read(is_answering=self.awaits_welcome)
        if present is not None:
            present_endpoint, _ = present
            if present_endpoint != endpoint:
                return True
        if await self._has_moved(endpoint, address):
            return True
        if present == (endpoint, self.keys) and self._key_error:
            self._finder.refuse(self._key_error)
        return False

    async def _has_moved(self, endpoint: Endpoint, address: str) -> bool:
        """Whether the name in `endpoint` no longer resolves to `address`, if that was given or is a substitute."""
        is_substitute = self._names.chosen_address(endpoint.address) != endpoint.address
        if self.awaits_welcome or (self._given is None and not is_substitute):
            return False
        try:
            return await self._names.resolve_address(endpoint.address) != address
        except WireError:
            return False  # the name of a node that is being replaced

    def _describe_unreachable(self, endpoint: Endpoint, resolved: str) -> str:
        address = endpoint.address
        if endpoint == self._accepted_by:  # so the agent's network and options are right
            return f"the controller at {address} no longer answers; waiting for it or for its successor"
        if self._finder.had_ended:
            limit = "controller_timeout" if self._expects_attempt else f"{ANOTHER_ATTEMPT_S:g} s"
            return f"the job has ended already; waiting {limit} for another attempt of it"
        if self._given is not None and not self._given.is_shared:
            return self._given.describe_unreachable()
        if resolved != address:
            address = f"{address} (resolved to {resolved})"
        return (
            f"cannot reach the controller at {address} after {PATIENCE_S:g} s. If the controller is running, "
            "name the network that all nodes share with --network-interface, for example ib0"
        )

    # ---- a session --------------------------------------------------------------------------------------------

    async def _handle_event(self, event: AgentEvent) -> None:
        match event:
            case Connected():
                self._begin_session()
            case Disconnected():
                self._disconnected()
            case HandshakeFailed():
                self._handshake_failed(event)
            case _:
                await self._received(event.frame)

    def _handshake_failed(self, event: HandshakeFailed) -> None:
        self._finder.warn(f"no connection to the controller: {event.reason}")
        if not self._key_error:
            self._key_error = self._finder.compare_keys(self._endpoint, self.keys, event.key_refused)
        if self._given is not None:
            refusal = self._given.handshake_failed(event.reason)
            if refusal:
                self._finder.refuse(refusal)

    def _begin_session(self) -> None:
        self._session = secrets.randbits(63)
        self._orders.reset()
        if self._backlog.add(self._queue.reset()):
            self._finder.warn(f"dropping reports because {LIMIT} are already waiting for a controller")
        self.up = False
        self._send_hello()

    def _send_hello(self) -> None:
        hello = self._on.hello(self.address, self._backlog.slot_states, self._backlog.save_reports)
        self._send(0, encode_body(hello))
        self._hello_at = time.monotonic() + HELLO_AGAIN_S
        self.wakeup.set()

    def _disconnected(self) -> None:
        self._hello_at = None
        if self.up:
            self.up = False
            self._on.lost()

    async def _received(self, frame: bytes) -> None:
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
        match message:
            case Refused():
                self._refused(message)
            case Unknown():  # the controller does not know this session
                self._disconnected()
                self._begin_session()
            case Welcome():
                self._welcome(message)
                self._accept(envelope, message)
            case Directive() if self.up:
                self._accept(envelope, await self._names.adapt(message))
            case _ if self.up:
                self._accept(envelope, message)
            case _:
                pass  # nothing but an answer to the Hello is valid yet

    def _refused(self, message: Refused) -> None:
        self._hello_at = None
        if message.is_new_attempt:
            self._on.superseded(message.reason)
        else:
            self._finder.refuse(f"refused by the controller: {message.reason}")

    def _accept(self, envelope: Envelope, message: FromController) -> None:
        """Handle a message of the current session, and the acknowledgement that it carries."""
        self._queue.acknowledge(envelope.ack)
        self._dispatch_request(message)
        if envelope.seq:
            self._receive_numbered(envelope, message)
        self.send_due()
        self.wakeup.set()

    def _dispatch_request(self, message: FromController) -> None:
        if isinstance(message, InjectFault):
            self._on.inject_fault(message)
        elif isinstance(message, RequestParameterHashes):
            self._on.forward_request(message)
        elif isinstance(message, RequestStacks):
            self._on.stacks(message)

    def _receive_numbered(self, envelope: Envelope, message: FromController) -> None:
        """Handle a message that the controller resends until it is acknowledged."""
        if self._acknowledge_at is None:
            self._acknowledge_at = time.monotonic() + ACKNOWLEDGE_WITHIN_S
        if not self._orders.accept(envelope.seq):
            self.acknowledge()  # a duplicate: the first acknowledgement may have been lost
        elif isinstance(message, Directive):
            self._on.directed(envelope.incarnation, message)

    def _welcome(self, message: Welcome) -> None:
        self._hello_at = None
        if self.up:
            return
        self.up = True
        self._accepted_by = self._endpoint
        self._finder.mark_joined(self._endpoint.attempt if self._endpoint else 0)
        if self._given is not None:
            self._given.welcomed(message)
        self._incarnation = message.incarnation
        # Messages queued since the session began have not been sent yet, and go after the older ones.
        undelivered = [*self._backlog.take_rest(), *self._queue.reset()]
        self._on.welcomed(message)  # first, so that a stop request precedes the reports of the ranks that it stopped
        for body in undelivered:
            self._push(body)

    # ---- sending ----------------------------------------------------------------------------------------------

    def _push(self, body: bytes) -> None:
        try:
            self._queue.push(body, time.monotonic())
        except LinkFull as error:
            self._finder.warn(f"dropped a report to the controller: {error}")
        self.send_due()
        self.wakeup.set()

    def _send(self, seq: int, body: bytes) -> bool:
        """Send one frame to the controller."""
        if self._wire is None or not self._session:
            return False
        self._acknowledge_at = None
        frame = pack(self._job, self._incarnation, self._session, seq, self._orders.acked, body)
        try:
            return self._wire.send(frame)
        except trio.ClosedResourceError:
            return False  # the connection is closing; the next session's Hello carries the full state


def _is_only_progress(message: Delivered) -> bool:
    """Whether `message` reports nothing but the progress of checkpoint writes."""
    if not isinstance(message, SaveReports) or not message.reports:
        return False
    return all(report.event is SaveEvent.PROGRESS and report.staged is None for report in message.reports)
