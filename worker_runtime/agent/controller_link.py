"""The agent's connection to the controller: finds it, introduces the agent, delivers reports, takes directives.

The endpoint file in the run directory names the present controller. A new controller has another port, so the file is
read again, with growing pauses, while there is no connection. Each connection is a new session. It begins with a Hello
that carries all reports without an acknowledgement, and is repeated until it is answered.

In a large job most reports go through a relay (`relaying.py`). Urgent ones go directly, as does all that is repeated.

An agent belongs to one attempt of the job. It ignores the endpoint of an earlier attempt, which is a leftover; that of
a later attempt shows that its own is over.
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
"""The next report acknowledges a directive. After so long without one, the acknowledgement goes alone."""
LOOK_AGAIN_S = (0.02, 1.0)
"""First and longest pause between two looks at the endpoint file."""
PATIENCE_S = 10.0
"""After so long without a controller, or without a connection to it, the log says what to do."""
HELLO_SAVES_BYTES = 1 << 19
"""Of reports on checkpoints in a Hello, which is a message of 1 MiB. If there are more, the oldest follow after it."""
ANOTHER_ATTEMPT_S = 60.0
"""How long an agent that finds its job ended waits for a controller that begins it again."""
READ_TIMEOUT_S = 5.0
"""How long the run directory's file system may take to answer."""


@dataclass(frozen=True, slots=True)
class Handlers:
    """What the link calls, in the agent's trio thread; all return at once."""

    hello: Callable[[str, tuple[SlotState, ...], tuple[SaveReport, ...]], Hello]
    """Makes the Hello from this host's address, and from what nobody has acknowledged: states, reports on saves."""
    welcomed: Callable[[Welcome], None]
    directed: Callable[[int, Directive], None]
    """Gets the controller's incarnation and a directive."""
    harm: Callable[[Harm], None]
    """Gets a fault of the job's chaos plan."""
    ask: Callable[[TellParameters], None]
    """Gets a question to a rank."""
    refused: Callable[[str], None]
    """This agent can never join the job. Gets the reason, with what to do."""
    lost: Callable[[], None]
    """The connection to a controller that had accepted this agent is lost."""
    ended: Callable[[int, str], None]
    """The job has ended while there was no connection. Gets its exit code and the reason."""
    complain: Callable[[str], None]
    """Gets a line for the log."""


class ControllerLink:
    """One agent's connection to the controllers of its job, one after the other."""

    def __init__(
        self, job: str, run_dir: Path, environ: dict[str, str], handlers: Handlers, *, starts_controller: bool = False
    ) -> None:
        """starts_controller: this agent does, so it need not guess whether one comes"""
        self._job = job
        self._guesses_until = float("inf") if starts_controller else time.monotonic() + ANOTHER_ATTEMPT_S
        self._run_dir = run_dir
        self._environ = environ
        # A job that Slurm has queued again is not in its first attempt.
        restarts = environ.get("SLURM_RESTART_COUNT", "")
        self._attempt = int(restarts) + 1 if restarts.isdigit() else 1
        """This agent's attempt; before a controller has accepted it, the earliest that is possible."""
        self._joined = False
        """A controller has accepted this agent at some time."""
        self._over = False
        """`refused` or `ended` was called."""
        self._foreign: Endpoint | None = None
        """The endpoint of another job that was there at the last look."""
        self._unwanted = ""
        """Why the controller will never accept our keys."""
        self.address = ""
        """This host's address, as the other hosts of the job reach it."""
        self.keys: JobKeys | None = None
        """The keys of the present connection; None if it is in plain text."""
        self._endpoint: Endpoint | None = None
        self._ending = JobEndWatch(run_dir)
        self._looks = trio.CapacityLimiter(1)
        """A look at a file system that hangs keeps its thread; it must not take all of them."""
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
        """A controller has accepted this session."""
        self._pending: tuple[SlotState, ...] = ()
        """States of reports that were not acknowledged when the last session ended: they go into the Hello."""
        self._saves: list[tuple[SaveReports, int]] = []
        """The reports on checkpoints among them, and their sizes: into the Hello, too."""
        self._other: list[bytes] = []
        """The other messages that were not acknowledged then."""
        self._hello_at: float | None = None
        """When the Hello is repeated; None if there is none to be answered."""
        self._acknowledge_at: float | None = None
        self._said = ""
        self.bell = trio.Event()
        """Rings when a deadline may have come nearer."""

    # ---- what the agent calls ---------------------------------------------------------------------------------

    @property
    def greeting(self) -> bool:
        """A controller has our Hello and has not answered it yet."""
        return self._hello_at is not None

    @property
    def idle(self) -> bool:
        """All messages are delivered."""
        return len(self._queue) == 0 and not self._pending and not self._saves and not self._other

    def deliver(self, message: Delivered) -> None:
        """Deliver `message` once, in order, to this controller or the next one."""
        body = encode_body(message)
        by_relay = len(body) <= BODY_LIMIT and not is_urgent(message)
        if not by_relay and self._relaying is not None and self._relaying.has_relay:
            for seq, earlier in self._queue.unacknowledged():  # it would overtake them, and be dropped for that
                self._send(seq, earlier)
        self._push(body, by_relay=by_relay)

    def cut(self, seconds: float) -> None:
        """Close the connection, and have none for so long: on purpose."""
        self._cut_until = trio.current_time() + seconds
        self._connection.cancel()

    def log(self, line: LogLine) -> bool:
        """Send a line for the log; False if there is no connection."""
        return self.up and self._send(0, encode_body(line))

    def tell(self, message: Heartbeat | ModelHash | HashedParameters | Relayed | RelayOpen | LogLine) -> None:
        """Send what may be lost."""
        if self.up:
            self._send(0, encode_body(message))

    def beat(self, message: Heartbeat) -> None:
        """Send the heartbeat of one interval."""
        self.acknowledge(by_relay=True)  # not with the heartbeat, which a relay holds back
        if self.up:
            self._send(0, encode_body(message), by_relay=self._beat_route.may_be_relayed(message, time.monotonic()))

    def deadline(self) -> float | None:
        """When `poke` is to be called."""
        if self._hello_at is not None:
            return self._hello_at
        wanted = [at for at in (self._queue.deadline(), self._acknowledge_at) if at is not None]
        return min(wanted, default=None) if self.up else None

    def acknowledge(self, *, by_relay: bool = False) -> None:
        """Send the acknowledgement for which the controller waits, if it does."""
        if self._acknowledge_at is not None and self.up:
            self._send(0, encode_body(Acknowledge()), by_relay=by_relay)

    def poke(self, *, by_relay: bool = False) -> None:
        """Send what is due. by_relay: reports that are sent for the first time"""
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
        """Keep a connection, until cancelled."""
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
        """Wait for a controller of ours: its endpoint, and the keys."""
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
        """Endpoint and keys of our attempt's controller; None if there are none, or the file system does not answer."""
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
        """The job had ended when this agent was started: it came too late, or another attempt is about to begin."""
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
        """For a thread: endpoint and keys, the verdict on our attempt, and whether another job's journal has no end."""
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
        # Read after the endpoint: a controller makes the keys before it publishes its endpoint.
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
        """The run directory belongs to another job.

        If that job has ended, our controller puts its files away when it starts, and the agent waits for that. If not,
        our controller cannot start there either, and the agent gives up; at the second look, since a controller may
        be about to put the files away.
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
        """Stay connected to `endpoint`. Return if another one is published before a controller has accepted us."""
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
        """Why the controller, which has refused our keys, will never accept them; empty if that is not certain.

        client_refused: it has the server key that we expect, and does not know this agent's own key.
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
            return  # of an earlier connection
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
                self.acknowledge()  # it is repeated: a relay may have lost the first acknowledgement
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
        # The queue holds what was pushed since the session began. Nothing of that has been sent, and it comes last.
        others, self._other = [*self._other, *self._queue.reset()], []
        self._on.welcomed(message)  # first: a request to stop comes before the reports of the ranks that it has ended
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
        """A relay has come or gone. What is under way may be lost or overtaken, and the controller learns the way."""
        for seq, body in self._queue.unacknowledged() or [(0, encode_body(Acknowledge()))]:
            self._send(seq, body, by_relay=True)

    def _send(self, seq: int, body: bytes, *, by_relay: bool = False) -> bool:
        """by_relay: if there is one"""
        if self._wire is None or not self._session:
            return False
        self._acknowledge_at = None
        frame = pack(self._job, self._incarnation, self._session, seq, self._orders.acked, body)
        relaying = self._relaying if by_relay and len(body) <= BODY_LIMIT else None
        try:
            return (relaying is not None and relaying.send(frame)) or self._wire.send(frame)
        except trio.ClosedResourceError:
            return False  # this connection is being closed; the next one begins with a Hello that says it all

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
