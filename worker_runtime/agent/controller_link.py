"""The agent's connection to the controller: discovery, handshake, and reliable delivery in both directions.

The endpoint file in the run directory names the current controller. A new controller has a different port, so the file
is polled with backoff while there is no connection. Each connection is a new session. A session starts with a Hello,
which carries all unacknowledged reports and is resent until the controller answers.

In a large job most reports go through a relay (`relaying.py`). Urgent reports and all retransmissions go directly.

An agent belongs to one attempt of the job. It ignores the stale endpoint of an earlier attempt. The endpoint of a later
attempt means that the agent's own attempt is over.
"""

import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import trio

from ...protocol.checkpoints import SaveReport, SaveReports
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
    Harm,
    Heartbeat,
    Hello,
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
from ...protocol.reports.model_hash import HashedParameters, ModelHash, TellParameters
from ...protocol.run_files.endpoint import Endpoint, EndpointError
from ...protocol.run_files.keys import ENVIRONMENT, JobKeys, KeysError, keys_from_environment, load_keys
from ...protocol.run_files.verdict import JobEnd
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
from .job_end import JobEndWatch
from .relaying import Relaying

RESEND_AFTER_S = 1.0
HELLO_AGAIN_S = 1.0
ACKNOWLEDGE_WITHIN_S = 0.1
"""An acknowledgement normally rides on the next report. It is sent alone if there is no report within this time."""
LOOK_AGAIN_S = (0.02, 1.0)
"""The first and the longest interval between polls of the endpoint file."""
PATIENCE_S = 10.0
"""Advice is logged after this long without a controller or without a connection to it."""
HELLO_SAVES_BYTES = 1 << 19
"""The space for checkpoint reports in a Hello, which is limited to 1 MiB. The oldest excess reports are sent later."""
ANOTHER_ATTEMPT_S = 60.0
"""How long an agent whose job has already ended waits for a controller to start another attempt."""
READ_TIMEOUT_S = 5.0
"""The timeout for reading the run directory."""


@dataclass(frozen=True, slots=True)
class Handlers:
    """The link's callbacks. They run in the agent's trio thread and must not block."""

    hello: Callable[[str, tuple[SlotState, ...], tuple[SaveReport, ...]], Hello]
    """Builds the Hello from this host's address and the unacknowledged slot states and checkpoint reports."""
    welcomed: Callable[[Welcome], None]
    directed: Callable[[int, Directive], None]
    """Called with the controller's incarnation and the desired state."""
    harm: Callable[[Harm], None]
    """Called with a fault to inject."""
    ask: Callable[[TellParameters], None]
    """Called with a request to forward to a rank."""
    refused: Callable[[str], None]
    """Called with the reason and the fix if this agent can never join the job."""
    lost: Callable[[], None]
    """Called when the connection to a controller that had accepted this agent is lost."""
    ended: Callable[[int, str], None]
    """Called with the exit code and the reason if the job ended while there was no connection."""
    complain: Callable[[str], None]
    """Called with a warning to log."""


class ControllerLink:
    """One agent's connection to the successive controllers of its job."""

    def __init__(
        self, job: str, run_dir: Path, environ: dict[str, str], handlers: Handlers, *, starts_controller: bool = False
    ) -> None:
        """starts_controller: this agent starts the controller, so it never gives up waiting for a new attempt"""
        self._job = job
        self._guesses_until = float("inf") if starts_controller else time.monotonic() + ANOTHER_ATTEMPT_S
        self._run_dir = run_dir
        self._environ = environ
        # Each Slurm requeue starts a new attempt.
        restarts = environ.get("SLURM_RESTART_COUNT", "")
        self._attempt = int(restarts) + 1 if restarts.isdigit() else 1
        """This agent's attempt number. Only a lower bound until a controller has accepted the agent."""
        self._joined = False
        """Whether any controller has ever accepted this agent."""
        self._over = False
        """Whether the `refused` or `ended` callback has been called."""
        self._foreign: Endpoint | None = None
        """The endpoint of another job, if the last poll found one."""
        self._unwanted = ""
        """Why the controller will never accept this agent's keys; empty if it may."""
        self.address = ""
        """This host's address, as the other hosts of the job reach it."""
        self.keys: JobKeys | None = None
        """The keys of the current connection; None if it is not encrypted."""
        self._endpoint: Endpoint | None = None
        self._ending = JobEndWatch(run_dir)
        self._looks = trio.CapacityLimiter(1)
        """A read from a hung file system blocks its thread, so such reads are limited to one thread."""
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
        self._said = ""
        self.bell = trio.Event()
        """Set when `deadline` may have become earlier."""

    # ---- agent interface --------------------------------------------------------------------------------------

    @property
    def greeting(self) -> bool:
        """Whether a Hello has been sent and not yet answered."""
        return self._hello_at is not None

    @property
    def idle(self) -> bool:
        """Whether all messages have been delivered."""
        return len(self._queue) == 0 and not self._pending and not self._saves and not self._other

    def deliver(self, message: Delivered) -> None:
        """Deliver `message` once, in order, to this controller or the next one."""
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

    def tell(self, message: Heartbeat | ModelHash | HashedParameters | Relayed | RelayOpen | LogLine) -> None:
        """Send `message` without retransmission; it may be lost."""
        if self.up:
            self._send(0, encode_body(message))

    def beat(self, message: Heartbeat) -> None:
        """Send the periodic heartbeat."""
        self.acknowledge(by_relay=True)  # separately, because a relay delays heartbeats
        if self.up:
            self._send(0, encode_body(message), by_relay=self._beat_route.may_be_relayed(message, time.monotonic()))

    def deadline(self) -> float | None:
        """Return when `poke` has to be called."""
        if self._hello_at is not None:
            return self._hello_at
        wanted = [at for at in (self._queue.deadline(), self._acknowledge_at) if at is not None]
        return min(wanted, default=None) if self.up else None

    def acknowledge(self, *, by_relay: bool = False) -> None:
        """Send the pending acknowledgement, if there is one."""
        if self._acknowledge_at is not None and self.up:
            self._send(0, encode_body(Acknowledge()), by_relay=by_relay)

    def poke(self, *, by_relay: bool = False) -> None:
        """Send all messages that are due. by_relay: use the relay, unless there are retransmissions"""
        now = time.monotonic()
        if self._acknowledge_at is not None and now >= self._acknowledge_at:
            self.acknowledge(by_relay=True)
        if self._hello_at is not None and now >= self._hello_at:
            self._say_hello()
        if self.up:
            by_relay = by_relay and not self._queue.is_overdue(now)
            for seq, body in self._queue.due(now):
                self._send(seq, body, by_relay=by_relay)

    # ---- finding a controller ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """Connect and reconnect until cancelled."""
        while True:
            self._endpoint, self.keys = endpoint, keys = await self._find()
            try:
                address = await resolve_address(endpoint.address)
                self.address = local_address(endpoint.address, address)
            except WireError as error:
                self._complain(str(error))
                await trio.sleep(LOOK_AGAIN_S[1])
                continue
            async with trio.open_nursery() as nursery:
                self._connection = nursery.cancel_scope
                self._relaying = Relaying(
                    nursery, endpoint, keys, tell=self.tell, received=self._received, rerouted=self._rerouted
                )
                await self._stay(endpoint, keys, address)
                self._connection.cancel()
            self._gone()
            await trio.sleep_until(max(self._cut_until, trio.current_time()))

    async def _find(self) -> tuple[Endpoint, JobKeys | None]:
        """Wait for this job's controller, and return its endpoint and keys."""
        pause, longest = LOOK_AGAIN_S
        patient_until = time.monotonic() + PATIENCE_S
        while True:
            found = await self._read()
            if found is not None:
                return found
            if time.monotonic() >= patient_until:
                patient_until = float("inf")
                self._complain(
                    f"waiting for a controller: {self._run_dir} has no endpoint.json for this attempt. Start "
                    "`perdure controller` with this run directory, which all machines must share. On a single "
                    "machine, pass --agents 1 to start the controller automatically"
                )
            await trio.sleep(pause)
            pause = min(pause * 2, longest)

    async def _read(self) -> tuple[Endpoint, JobKeys | None] | None:
        """Return the endpoint and keys of this attempt's controller; None if there is none or the read times out."""
        try:
            with trio.move_on_after(READ_TIMEOUT_S):
                found, verdict, unfinished = await trio.to_thread.run_sync(
                    self._read_files, abandon_on_cancel=True, limiter=self._looks
                )
                if found is not None and not self._is_ours(found[0], unfinished):
                    return None
                if verdict is not None and not self.up and not self._over:
                    self._over = True
                    self._on.ended(verdict.code, verdict.reason)
                self._look_at_former(found[0] if found is not None else None)
                return found
            self._complain(f"the run directory {self._run_dir} is not responding")
        except (EndpointError, KeysError, OSError) as error:
            self._complain(str(error))
        return None

    def _look_at_former(self, endpoint: Endpoint | None) -> None:
        """Give up if the job had ended before this agent started and no new attempt has begun in time."""
        end = self._ending.former
        if end is None or endpoint is None or self._joined or self._over or time.monotonic() < self._guesses_until:
            return
        self._over = True
        self._on.ended(
            end.code,
            f"the job had ended before this agent was started ({end.reason}), and no controller restarted it "
            f"within {ANOTHER_ATTEMPT_S:g} s",
        )

    def _read_files(self) -> tuple[tuple[Endpoint, JobKeys | None] | None, JobEnd | None, bool]:
        """Return the endpoint with its keys, this attempt's exit status, and whether another job is unfinished here.

        This method blocks, so call it in a thread.
        """
        verdict = self._ending.look()
        ended = self._ending.is_there()
        endpoint = Endpoint.read(self._run_dir / "endpoint.json")
        if endpoint is None:
            return None, verdict, False
        if endpoint.job != self._job:
            unfinished = not ended and not self._ending.is_there() and (self._run_dir / "journal").exists()
            return (endpoint, None), verdict, unfinished
        if not endpoint.server_public:
            return (endpoint, None), verdict, False
        # Read the keys after the endpoint, because a controller writes them in the opposite order.
        keys = keys_from_environment(self._environ) or load_keys(self._run_dir / "keys.json")
        return (endpoint, keys), verdict, False

    def _is_ours(self, endpoint: Endpoint, unfinished: bool) -> bool:
        if endpoint.job != self._job:
            self._look_at_foreign(endpoint, unfinished)
            return False
        newer = endpoint.attempt > self._attempt
        if newer and self._joined:
            self._refuse(
                f"attempt {endpoint.attempt} of the job has started, but this agent belongs to attempt {self._attempt}"
            )
        return endpoint.attempt == self._attempt or (newer and not self._joined)

    def _look_at_foreign(self, endpoint: Endpoint, unfinished: bool) -> None:
        """Handle a run directory that belongs to another job.

        If that job has ended, this job's controller archives its files at startup, and the agent waits for that.
        Otherwise the controller cannot start there either, and the agent gives up. It does so only at the second poll,
        because a controller may be about to archive the files.
        """
        whose = f"{self._run_dir} belongs to job {endpoint.job!r}, but this agent belongs to {self._job!r}"
        if not unfinished:
            self._complain(f"{whose}; the other job has ended, so waiting for a new controller to archive its files")
        elif self._foreign == endpoint:
            self._refuse(f"{whose}; give every job its own run directory (--run-dir)")
        self._foreign = endpoint if unfinished else None

    def _refuse(self, reason: str) -> None:
        if not self._over:
            self._over = True
            self._on.refused(reason)

    async def _stay(self, endpoint: Endpoint, keys: JobKeys | None, address: str) -> None:
        """Stay connected to `endpoint`. Return if the endpoint changes while no controller has accepted this agent."""
        wire = AgentSocket(keys, heartbeat_timeout_s=endpoint.heartbeat_timeout)
        async with wire.running():
            self._wire = wire
            await wire.connect(address)
            pause = LOOK_AGAIN_S[0]
            look_at = trio.current_time() + pause
            patient_until = trio.current_time() + PATIENCE_S
            while True:
                batch: list[AgentEvent] = []
                with trio.move_on_at(float("inf") if self.up else look_at):
                    batch = await wire.events()
                for event in batch:
                    self._hear(event)
                if batch:
                    patient_until = trio.current_time() + PATIENCE_S
                if self.up:
                    pause, look_at = LOOK_AGAIN_S[0], trio.current_time()
                elif trio.current_time() >= look_at:
                    present = await self._read()
                    if present is not None and present[0] != endpoint:
                        return
                    if present == (endpoint, keys) and self._unwanted:
                        self._refuse(self._unwanted)
                    if trio.current_time() >= patient_until and not self.greeting:
                        patient_until = float("inf")
                        said = f"the job has ended already; waiting {ANOTHER_ATTEMPT_S:g} s for another attempt of it"
                        self._complain(said if self._ending.former else _unreached(endpoint.address, address))
                    pause, look_at = min(pause * 2, LOOK_AGAIN_S[1]), trio.current_time() + pause

    # ---- a session --------------------------------------------------------------------------------------------

    def _hear(self, event: AgentEvent) -> None:
        match event:
            case Connected():
                self._begin_session()
            case Disconnected():
                self._gone()
            case HandshakeFailed():
                self._complain(f"no connection to the controller: {event.reason}")
                self._unwanted = self._unwanted or self._compare_keys(event.key_refused)
            case _:
                self._received(event.frame)

    def _compare_keys(self, client_refused: bool) -> str:
        """Return why the controller will never accept this agent's keys; empty if that is not certain.

        client_refused: the controller has the expected server key, but does not know this agent's client key
        """
        endpoint, keys = self._endpoint, self.keys
        if endpoint is None or keys is None or (not client_refused and endpoint.server_public == keys.server_public):
            return ""
        theirs = "a different client key" if client_refused else f"the key {endpoint.server_public}"
        ours = keys.client_public if client_refused else keys.server_public
        source = ENVIRONMENT if self._environ.get(ENVIRONMENT) else str(self._run_dir / "keys.json")
        fix = "copy the controller's keys.json"
        return f"the controller at {endpoint.address} uses {theirs}, but {source} has {ours}; {fix}"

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
                self._complain(f"dropping reports because {LIMIT} are already waiting for a controller")
        self._pending = tuple(states)
        while sum(size for _, size in self._saves) > HELLO_SAVES_BYTES and len(self._other) < LIMIT:
            self._other.append(encode_body(self._saves.pop(0)[0]))
        self.up = False
        self._say_hello()

    def _say_hello(self) -> None:
        saves = tuple(report for message, _ in self._saves for report in message.reports)
        self._send(0, encode_body(self._on.hello(self.address, self._pending, saves)))
        self._hello_at = time.monotonic() + HELLO_AGAIN_S
        self.bell.set()

    def _gone(self) -> None:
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
            self._refuse(f"incompatible controller: {error}")
            return
        except BadMessage as error:
            self._complain(f"ignored an invalid message from the controller: {error}")
            return
        if envelope.job != self._job or envelope.session != self._session:
            return  # from an earlier session
        if isinstance(message, Refused):
            self._hello_at = None
            self._refuse(f"refused by the controller: {message.reason}")
            return
        if isinstance(message, Unknown):
            self._gone()
            self._begin_session()
            return
        if isinstance(message, Welcome):
            self._welcome(message)
        elif not self.up:
            return
        self._queue.acknowledge(envelope.ack)
        self._obey(envelope, message)
        self.poke()
        self.bell.set()

    def _obey(self, envelope: Envelope, message: FromController) -> None:
        if isinstance(message, Harm):
            self._on.harm(message)
        elif isinstance(message, TellParameters):
            self._on.ask(message)
        elif isinstance(message, BeRelay | UseRelay | Forward) and self._relaying is not None:
            self._relaying.obey(message, self.address)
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
        self._joined = True
        self._attempt = max(self._attempt, self._endpoint.attempt if self._endpoint else 0)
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
            self._complain(f"dropped a report to the controller: {error}")
        self.poke(by_relay=by_relay)
        self.bell.set()

    def _rerouted(self) -> None:
        """Resend unacknowledged messages after a relay change. This also shows the controller the new route."""
        for seq, body in self._queue.unacknowledged() or [(0, encode_body(Acknowledge()))]:
            self._send(seq, body, by_relay=True)

    def _send(self, seq: int, body: bytes, *, by_relay: bool = False) -> bool:
        """Send one frame. by_relay: use the relay if one is connected"""
        if self._wire is None or not self._session:
            return False
        self._acknowledge_at = None
        frame = pack(self._job, self._incarnation, self._session, seq, self._orders.acked, body)
        relaying = self._relaying if by_relay and len(body) <= BODY_LIMIT else None
        try:
            return (relaying is not None and relaying.send(frame)) or self._wire.send(frame)
        except trio.ClosedResourceError:
            return False  # the connection is closing; the next session's Hello carries the full state

    def _complain(self, text: str) -> None:
        """Log `text`, unless it is the same as last time."""
        if text != self._said:
            self._said = text
            self._on.complain(text)


def _unreached(address: str, resolved: str) -> str:
    here = f" (resolved to {resolved})" if resolved != address else ""
    return (
        f"cannot reach the controller at {address}{here} after {PATIENCE_S:g} s. If the controller is running, "
        "restart `perdure controller` with an address that all machines can reach (--advertise)"
    )
