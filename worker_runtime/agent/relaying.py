"""An agent's part in its group, if the job is so large that there are groups: it is the relay, or sends through one.

The controller gives out the parts, for one session. `protocol/transport/relay.py` says what a relay does.
"""

import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf

import trio
import zmq

from ...protocol.messages.codec import BadMessage
from ...protocol.messages.controller_agent import BeRelay, Forward, Relayed, RelayOpen, UseRelay
from ...protocol.messages.log_line import LogLine
from ...protocol.run_files.endpoint import Endpoint
from ...protocol.run_files.keys import JobKeys
from ...protocol.transport.dealer import AgentEvent, AgentSocket
from ...protocol.transport.relay import Relay
from ...protocol.transport.router import AuthenticatedRouter
from ...protocol.transport.trio_socket import UnknownPeer
from ...protocol.transport.wire import Connected, Disconnected, Received, WireError

SILENCE_S = 4.0
"""After so long without a sign of its relay's machine a member sends directly, until it is connected again."""
PATIENCE_S = 30.0
"""After so long the log says that a relay was never reached."""


class Relaying:
    """For one connection to a controller. Its sockets belong to tasks of `nursery`."""

    def __init__(
        self,
        nursery: trio.Nursery,
        endpoint: Endpoint,
        keys: JobKeys | None,
        *,
        tell: Callable[[Relayed | RelayOpen | LogLine], None],
        received: Callable[[bytes], None],
        rerouted: Callable[[], None],
    ) -> None:
        """
        tell: sends a message directly to the controller
        received: gets a frame of the controller that has come through the relay
        rerouted: from now on `send` works, or does not any more
        """
        self._nursery, self._endpoint, self._keys = nursery, endpoint, keys
        self._tell, self._received, self._rerouted = tell, received, rerouted
        self._scope = trio.CancelScope()
        self._serving: tuple[Relay, AuthenticatedRouter] | None = None
        self._to_relay: AgentSocket | None = None
        """While it is connected."""

    def obey(self, order: BeRelay | UseRelay | Forward, host: str) -> None:
        """host: this one's address, as the others reach it"""
        if isinstance(order, Forward):
            self._deal_out(order)
            return
        self.leave()
        self._rerouted()
        if isinstance(order, BeRelay):
            self._nursery.start_soon(self._play, self._scope, partial(self._serve, order, host))
        elif order.address:
            self._nursery.start_soon(self._play, self._scope, partial(self._use, order.address))

    def leave(self) -> None:
        """Have no part in a group any more."""
        self._scope.cancel()
        self._scope, self._serving, self._to_relay = trio.CancelScope(), None, None

    async def _play(self, scope: trio.CancelScope, part: Callable[[], Awaitable[None]]) -> None:
        with scope:
            try:
                await part()
            except (WireError, zmq.ZMQError, OSError) as error:
                self._warn(f"a relay is unavailable, so its agents send to the controller directly: {error}")

    def _warn(self, text: str) -> None:
        """Once in a job, since thousands may have the same to say."""
        self._tell(LogLine("relays", text, "warning", once=True))

    # ---- as the relay -----------------------------------------------------------------------------------------

    async def _serve(self, order: BeRelay, host: str) -> None:
        relay = Relay(self._endpoint.job, self._endpoint.incarnation, order.heartbeat_interval)
        timeout_s = self._endpoint.heartbeat_timeout
        wire = AuthenticatedRouter(self._keys, host=host, heartbeat_timeout_s=timeout_s, expected_agents=order.members)
        async with wire.listening():
            await trio.lowlevel.checkpoint_if_cancelled()  # it may have another part by now
            self._serving = relay, wire
            self._tell(RelayOpen(wire.address))
            await self._gather(relay, wire)

    async def _gather(self, relay: Relay, wire: AuthenticatedRouter) -> None:
        def tell_due() -> None:
            if (now := time.monotonic()) >= relay.deadline:
                self._tell(relay.take(now))

        while True:
            frames: list[Received] = []
            with trio.move_on_after(max(relay.deadline - time.monotonic(), 0.0)):
                frames = [event for event in await wire.events() if isinstance(event, Received)]
            for routing_id, frame in frames:
                try:
                    relay.gather(routing_id, frame, time.monotonic())
                except BadMessage as error:
                    self._warn(f"a relay ignored an invalid message: {error}")
                tell_due()
            tell_due()

    def _deal_out(self, forward: Forward) -> None:
        if self._serving is not None:
            relay, wire = self._serving
            for routing_id, frame in relay.deal_out(forward):
                with suppress(UnknownPeer, trio.ClosedResourceError):  # the controller repeats it directly
                    wire.send(routing_id, frame)

    # ---- as a member ------------------------------------------------------------------------------------------

    @property
    def has_relay(self) -> bool:
        return self._to_relay is not None

    def send(self, frame: bytes) -> bool:
        """Send a frame through the relay; False if there is none just now."""
        return self._to_relay is not None and self._to_relay.send(frame)

    async def _use(self, address: str) -> None:
        async with AgentSocket(self._keys, heartbeat_timeout_s=SILENCE_S).running() as wire:
            await wire.connect(address)
            patient_until = trio.current_time() + PATIENCE_S
            while True:
                batch: list[AgentEvent] = []
                with trio.move_on_at(patient_until):
                    batch = await wire.events()
                await trio.lowlevel.checkpoint_if_cancelled()  # it may have another part by now
                if not batch:
                    fix = "let agents reach each other's TCP ports, or set relay_min_agents=off"
                    self._warn(f"cannot reach a relay, which makes restarts slower: {fix}")
                for event in batch:
                    self._hear(wire, event)
                if not batch or self.has_relay:
                    patient_until = inf

    def _hear(self, wire: AgentSocket, event: AgentEvent) -> None:
        if isinstance(event, Received):
            self._received(event.frame)
        elif isinstance(event, Connected | Disconnected):
            self._to_relay = wire if isinstance(event, Connected) else None
            self._rerouted()
