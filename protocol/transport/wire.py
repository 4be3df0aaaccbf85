"""Events, options, addresses and errors shared by the controller and agent sockets.

* Both sides detect a dead peer process within milliseconds, because its connection closes. A dead or unreachable
  machine is detected by ZMTP heartbeats on the connecting side (`ping_peer`) and by TCP keepalive on the listening side
  (`probe_peers`). Neither shows that the peer is making progress.
* Closing a socket never waits for a peer.
* A frame larger than MESSAGE_LIMIT plus CURVE overhead is rejected from its header, and its connection is closed.
"""

import ipaddress
import socket
import struct
from contextlib import suppress
from functools import partial
from math import ceil
from typing import Any, NamedTuple

import trio
import zmq

from ..blocking import run_abandonable
from ..host.directory_trial import within
from ..host.interfaces import NoSuchInterface, address_of_interface, interface_addresses
from ..host.sockets import is_loopback_alias
from ..messages.codec import MESSAGE_LIMIT
from ..run_files.keys import JobKeys
from .addresses import WireError, split_address, tcp_address

QUEUE_LIMIT = 1000
"""Capacity of libzmq's queues, in frames per peer and direction."""

KEEPALIVE_LIMIT_S = 32_767
"""The largest TCP_KEEPIDLE that Linux accepts."""

RESOLVE_TIMEOUT_S = 4.0
"""Timeout for a DNS lookup."""
TERM_TIMEOUT_S = 2.0
"""Timeout for libzmq's threads to exit."""


class Received(NamedTuple):
    """A socket event: a frame was received from a peer."""

    peer: bytes
    """The sender's routing id, which is random per agent process. Empty for frames from the controller."""
    frame: bytes


class Connected(NamedTuple):
    """The peer is connected and has accepted our key."""


class Disconnected(NamedTuple):
    """The connection to `peer` closed or timed out. All of its frames precede this event."""

    peer: bytes


class HandshakeFailed(NamedTuple):
    """The peer is reachable but rejected the handshake, or is not a controller. The socket keeps retrying."""

    reason: str
    key_refused: bool = False
    """Whether the peer has the expected server key but rejected the client key."""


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
    """Terminate a ZeroMQ context. It blocks until all its sockets are closed; wait at most TERM_TIMEOUT_S for that."""
    with trio.move_on_after(TERM_TIMEOUT_S, shield=True):
        await run_abandonable(context.term)


def set_common_options(raw: "zmq.Socket[bytes]") -> None:
    raw.setsockopt(zmq.LINGER, 0)
    raw.setsockopt(zmq.MAXMSGSIZE, MESSAGE_LIMIT + 256)  # allow for CURVE overhead
    raw.setsockopt(zmq.SNDHWM, QUEUE_LIMIT)
    raw.setsockopt(zmq.RCVHWM, QUEUE_LIMIT)
    raw.setsockopt(zmq.IPV6, 1)
    raw.setsockopt(zmq.HANDSHAKE_IVL, 30_000)  # 10,000 simultaneous handshakes take seconds


def ping_peer(raw: "zmq.Socket[bytes]", timeout_s: float) -> None:
    """Enable ZMTP heartbeats: close the connection if the peer's libzmq does not answer a ping within `timeout_s`."""
    interval_s = min(timeout_s / 4, 5.0)
    raw.setsockopt(zmq.HEARTBEAT_IVL, max(1, round(interval_s * 1000)))
    raw.setsockopt(zmq.HEARTBEAT_TIMEOUT, max(1, round(timeout_s * 1000)))


def probe_peers(raw: "zmq.Socket[bytes]", timeout_s: float) -> None:
    """Enable TCP keepalive: close a connection if the peer's kernel does not respond for twice `timeout_s`.

    This only cleans up connections; the controller enforces heartbeat timeouts itself. ZMTP pings do not scale: on each
    reply libzmq searches the timers of all connections, which used half a core with 12,800 connections.
    """
    idle_s = min(ceil(timeout_s), KEEPALIVE_LIMIT_S)
    raw.setsockopt(zmq.TCP_KEEPALIVE, 1)
    raw.setsockopt(zmq.TCP_KEEPALIVE_IDLE, idle_s)
    raw.setsockopt(zmq.TCP_KEEPALIVE_INTVL, ceil(idle_s / 4))
    raw.setsockopt(zmq.TCP_MAXRT, 2 * idle_s * 1000)  # TCP_USER_TIMEOUT: bounds both probes and retransmissions


# ---- addresses ------------------------------------------------------------------------------------------------


async def resolve(host: str) -> str:
    """Return the numeric address of `host`. Raises WireError if the lookup fails or exceeds RESOLVE_TIMEOUT_S."""
    if is_numeric(host):
        return host
    look_up = partial(socket.getaddrinfo, host, None, type=socket.SOCK_STREAM)
    with trio.move_on_after(RESOLVE_TIMEOUT_S):
        try:
            found = await run_abandonable(look_up)
            return str(found[0][4][0])
        except (OSError, UnicodeError) as error:
            raise WireError(
                f"host {host!r} cannot be resolved: {error}; use a name that resolves here, or a numeric address"
            ) from error
    raise WireError(f"host {host!r}: no answer from the name server in {RESOLVE_TIMEOUT_S:g} s; use a numeric address")


async def resolve_address(address: str) -> str:
    """Return `tcp://host:port` with the host resolved to a numeric address. Raises WireError."""
    host, port = split_address(address)
    return tcp_address(await resolve(host), port)


def is_numeric(host: str) -> bool:
    try:
        ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return False
    return True


def is_loopback(host: str) -> bool:
    """Whether `host` is a numeric loopback address."""
    return is_numeric(host) and ipaddress.ip_address(host.partition("%")[0]).is_loopback


def listen_address(advertised: str, interface: str | None) -> str:
    """Return the only address on which a node's sockets listen, or "" for all, given the one that it advertises."""
    return advertised if interface or is_loopback(advertised) or advertised == "localhost" else ""


def local_address(address: str, resolved: str, interface: str | None = None) -> str:
    """Return an address or name of this host for any host that can reach `address`. Sends no packets.

    `resolved` is `address` (`tcp://host:port`) with its host resolved locally. Raises WireError if there is no route.
    `interface` is the setting network_interface. It is ignored if this host lacks it, which the agent reports later.
    """
    if interface:
        with suppress(NoSuchInterface):
            return address_of_interface(interface)
    host, port = split_address(resolved)
    source = _source_address(host, port, address)
    name, _ = split_address(address)
    if is_loopback_alias(name, source):
        return name
    return source


def host_address() -> str:
    """Return the address at which other hosts most likely reach this one.

    Prefer the source address of the default route, then the address of the first interface, then loopback. A
    link-local address counts only without another, because it usually leads to the host's management controller.
    """
    addresses: list[str] = []
    for remote in ("192.0.2.1", "2001:db8::1"):  # reserved for documentation: routed normally, but never assigned
        with suppress(WireError):
            addresses.append(_source_address(remote, 9, remote))
    addresses += interface_addresses()
    return min(addresses, key=lambda address: ipaddress.ip_address(address).is_link_local, default="127.0.0.1")


def own_address(name: str, *, keeps_alias: bool = False) -> str:
    """Return the address of this host at which others reach `name`; empty if there is none. Blocks for a lookup.

    A name that resolves to loopback, as a host's own often does, does not show how other hosts resolve it. Neither
    does one that resolves to all of the host's addresses, as with nss-myhostname, so `host_address` wins among several.

    keeps_alias: other hosts are known to resolve `name`, so return the name itself if it resolves to loopback here.
    """

    def look_up() -> str:
        with suppress(OSError, UnicodeError):
            found = socket.getaddrinfo(name, 0, type=socket.SOCK_DGRAM)
            found.sort(key=lambda entry: entry[0])  # IPv4 first
            own = [str(entry[4][0]) for entry in found if _is_own(entry[0], str(entry[4][0]))]
            if keeps_alias and not own and is_loopback_alias(name, str(found[0][4][0])):
                return name
            usual = host_address()
            return min(own, key=lambda address: address != usual, default="")
        return ""

    if not name:
        return ""
    return within(RESOLVE_TIMEOUT_S, look_up, "")


def _is_own(family: socket.AddressFamily, address: str) -> bool:
    """Whether `address` is assigned to this host, and means the same on others."""
    parsed = ipaddress.ip_address(address)
    if parsed.is_loopback or parsed.is_unspecified:
        return False
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.bind((address, 0))
        probe.connect((address, 9))  # sends nothing; with ip_nonlocal_bind, only this fails for another host's address
        return True
    return False


def _source_address(host: str, port: int, shown: str) -> str:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((host, port))
            return str(probe.getsockname()[0])
    except OSError as error:
        raise WireError(
            f"{shown} cannot be reached from this host: {error.strerror}; check the network and the address"
        ) from error


def encrypt_client(dealer: "zmq.Socket[bytes]", keys: JobKeys) -> None:
    """Make `dealer` authenticate itself and its server with the job's keys."""
    dealer.setsockopt(zmq.CURVE_SERVERKEY, keys.server_public.encode())
    dealer.setsockopt(zmq.CURVE_PUBLICKEY, keys.client_public.encode())
    dealer.setsockopt(zmq.CURVE_SECRETKEY, keys.client_secret.encode())
