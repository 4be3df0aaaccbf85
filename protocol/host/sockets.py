"""Listens on TCP ports, and waits for sockets, pipes and other descriptors without an event loop."""

import select
import socket
from contextlib import suppress
from ipaddress import ip_address


def is_ready(descriptor: int | socket.socket, events: int, within_s: float = 0.0) -> bool:
    """Whether `descriptor` has one of the poll(2) `events` or an error, waiting up to `within_s` seconds."""
    waiter = select.poll()
    waiter.register(descriptor, events)
    return bool(waiter.poll(max(within_s, 0.0) * 1000))


def create_server(host: str, port: int, backlog: int) -> socket.socket:
    """Listen on `host`, or on all IPv4 and IPv6 addresses if it is empty. Raises OSError."""
    if host:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        return socket.create_server((host, port), family=family, backlog=backlog)
    with suppress(OSError, ValueError):  # IPv6 may be disabled
        return socket.create_server(("", port), family=socket.AF_INET6, backlog=backlog, dualstack_ipv6=True)
    return socket.create_server(("", port), backlog=backlog)


def is_loopback_alias(name: str, resolved: str) -> bool:
    """Whether `name`, which has the address `resolved` here, means loopback only on this host.

    Debian and Ubuntu map a host's own name to 127.0.1.1. Other hosts then need the name, and not that address.
    """
    with suppress(ValueError):
        ip_address(name)
        return False
    return name != "localhost" and ip_address(resolved).is_loopback
