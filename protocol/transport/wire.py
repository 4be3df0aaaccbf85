"""Events, options, addresses and errors of the controller's and the agents' sockets.

* Either side learns of a dead peer process from its closed connection, within milliseconds. Of a dead or unreachable
  machine the side that connects learns from ZMTP heartbeats (`ping_peer`), the side that listens from its kernel
  (`probe_peers`). Neither proves that the peer makes progress.
* Closing a socket never waits for a peer.
* A frame longer than MESSAGE_LIMIT (and what CURVE adds to it) is refused at its header, and its connection is closed.
"""

import ipaddress
import socket
import struct
from functools import partial
from math import ceil
from typing import Any, NamedTuple

import trio
import zmq

from ..host.interfaces import interface_addresses
from ..messages.codec import MESSAGE_LIMIT

QUEUE_LIMIT = 1000
"""Frames per peer and direction in libzmq's queues."""

KEEPALIVE_LIMIT_S = 32_767
"""Linux takes no longer TCP_KEEPIDLE."""

RESOLVE_TIMEOUT_S = 4.0
"""How long a name server may take."""
TERM_TIMEOUT_S = 2.0
"""How long libzmq's threads may take to end."""


class WireError(Exception):
    """A socket cannot be set up; the text names the value, the rule and the fix."""


class Received(NamedTuple):
    """A frame came."""

    peer: bytes
    """The sender's routing id, random for each agent process; empty in an agent, whose only peer is the controller."""
    frame: bytes


class Connected(NamedTuple):
    """The peer is connected and has accepted our key."""


class Disconnected(NamedTuple):
    """The connection to `peer` is gone: the peer closed it, died, or was silent. All its frames came before this."""

    peer: bytes


class HandshakeFailed(NamedTuple):
    """The peer was reached and did not accept us, or is no controller. The socket goes on trying."""

    reason: str
    key_refused: bool = False
    """The peer is the controller whose public key we have, and it does not know our key."""


class MonitorEvent(NamedTuple):
    kind: int
    value: int


def parse_monitor_event(message: list[bytes]) -> MonitorEvent:
    return MonitorEvent(*struct.unpack("=Hi", message[0]))


def new_context() -> "zmq.Context[zmq.Socket[bytes]]":
    context = zmq.Context()
    context.set(zmq.MAX_SOCKETS, 16_384)  # the default, 1,023, is too few for hundreds of agents in one process
    return context


async def end_context(context: "zmq.Context[Any]") -> None:
    """End libzmq's threads. All sockets must be closed: libzmq waits for them, here for at most TERM_TIMEOUT_S."""
    with trio.move_on_after(TERM_TIMEOUT_S, shield=True):
        await trio.to_thread.run_sync(context.term, abandon_on_cancel=True)


def set_common_options(raw: "zmq.Socket[bytes]") -> None:
    raw.setsockopt(zmq.LINGER, 0)
    raw.setsockopt(zmq.MAXMSGSIZE, MESSAGE_LIMIT + 256)  # CURVE counts its own bytes
    raw.setsockopt(zmq.SNDHWM, QUEUE_LIMIT)
    raw.setsockopt(zmq.RCVHWM, QUEUE_LIMIT)
    raw.setsockopt(zmq.IPV6, 1)
    raw.setsockopt(zmq.HANDSHAKE_IVL, 30_000)  # a mass join of 10,000 agents takes seconds


def ping_peer(raw: "zmq.Socket[bytes]", timeout_s: float) -> None:
    """End the connection `timeout_s` and one interval after the last sign of libzmq's thread in the peer."""
    interval_s = min(timeout_s / 4, 5.0)
    raw.setsockopt(zmq.HEARTBEAT_IVL, max(1, round(interval_s * 1000)))
    raw.setsockopt(zmq.HEARTBEAT_TIMEOUT, max(1, round(timeout_s * 1000)))


def probe_peers(raw: "zmq.Socket[bytes]", timeout_s: float) -> None:
    """End each connection whose peer's kernel does not answer for twice `timeout_s`: silence is judged elsewhere.

    Pings would not do for thousands: at each answer libzmq searches the timers of all connections, which took half a
    core with 12,800.
    """
    idle_s = min(ceil(timeout_s), KEEPALIVE_LIMIT_S)
    raw.setsockopt(zmq.TCP_KEEPALIVE, 1)
    raw.setsockopt(zmq.TCP_KEEPALIVE_IDLE, idle_s)
    raw.setsockopt(zmq.TCP_KEEPALIVE_INTVL, ceil(idle_s / 4))
    raw.setsockopt(zmq.TCP_MAXRT, 2 * idle_s * 1000)  # TCP_USER_TIMEOUT: it bounds probes and retransmissions alike


# ---- addresses ------------------------------------------------------------------------------------------------


def tcp_address(host: str, port: int) -> str:
    return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"


def split_address(address: str) -> tuple[str, int]:
    """Host and port of `tcp://host:port`. Raises WireError if it is not that."""
    scheme, _, rest = address.partition("://")
    host, _, port = rest.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if scheme != "tcp" or not host or not port.isascii() or not port.isdigit() or not 0 < int(port) < 65_536:
        raise WireError(f"address {address!r}: it must look like tcp://host:port, with a port from 1 to 65535")
    return host, int(port)


async def resolve(host: str) -> str:
    """The numeric address of `host`. Raises WireError if there is none, or no answer within RESOLVE_TIMEOUT_S."""
    if is_numeric(host):
        return host
    look_up = partial(socket.getaddrinfo, host, None, type=socket.SOCK_STREAM)
    with trio.move_on_after(RESOLVE_TIMEOUT_S):
        try:
            found = await trio.to_thread.run_sync(look_up, abandon_on_cancel=True)
            return str(found[0][4][0])
        except (OSError, UnicodeError) as error:
            raise WireError(
                f"host {host!r} cannot be resolved: {error}; give a name that this host knows, or a numeric address"
            ) from error
    raise WireError(f"host {host!r}: no answer from the name server in {RESOLVE_TIMEOUT_S:g} s; give a numeric address")


async def resolve_address(address: str) -> str:
    """`tcp://host:port` with a numeric host. Raises WireError."""
    host, port = split_address(address)
    return tcp_address(await resolve(host), port)


def is_numeric(host: str) -> bool:
    try:
        ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return False
    return True


def is_loopback(host: str) -> bool:
    """Whether `host` is a numeric address that every host has for itself."""
    return is_numeric(host) and ipaddress.ip_address(host.partition("%")[0]).is_loopback


def local_address(address: str, resolved: str) -> str:
    """The address of this host for all who reach `address` (`tcp://host:port`). Sends nothing. Raises WireError.

    resolved: `address` with the numeric host that it has here
    """
    host, port = split_address(resolved)
    source = _source_towards(host, port, address)
    # Many a host has its own name as 127.0.1.1 in /etc/hosts. Elsewhere that name is another address.
    is_only_here = is_loopback(source) and split_address(address)[0] not in (host, "localhost")
    return host_address() if is_only_here else source


def host_address() -> str:
    """The address of this host that others most likely reach: the source of its default route, else that of its first
    interface; loopback if there is nothing else."""
    for beyond in ("192.0.2.1", "2001:db8::1"):  # documentation addresses: routed as any other, used by nobody
        try:
            return _source_towards(beyond, 9, beyond)
        except WireError:
            continue
    return next(interface_addresses(), "127.0.0.1")


def _source_towards(host: str, port: int, shown: str) -> str:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((host, port))
            return str(probe.getsockname()[0])
    except OSError as error:
        raise WireError(
            f"{shown} cannot be reached from this host: {error.strerror}; check the network and the address"
        ) from error
