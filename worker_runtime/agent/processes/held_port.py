"""Reserves a TCP port for a script that will serve its store there."""

import errno
import socket


class HeldPort:
    """Reserves a port on this host until `close`, while still allowing the script to listen on it.

    The socket is bound but does not listen. Linux then never hands out the port as a free one, but lets another socket
    listen on it if both set SO_REUSEADDR, as torch's store does.
    """

    def __init__(self) -> None:
        self._socket = _bound()
        self.number: int = self._socket.getsockname()[1]

    def has_listener(self) -> bool:
        """Whether a process listens on the port. This tries another bind, so the listener sees no connection."""
        try:
            _bind(self._socket.family, self._socket.getsockname()[0], self.number).close()
        except OSError as error:
            return error.errno == errno.EADDRINUSE
        return False

    def close(self) -> None:
        self._socket.close()


def _bound() -> socket.socket:
    if socket.has_dualstack_ipv6():
        return _bind(socket.AF_INET6, "::")
    return _bind(socket.AF_INET, "0.0.0.0")


def _bind(family: socket.AddressFamily, address: str, number: int = 0) -> socket.socket:
    held = socket.socket(family, socket.SOCK_STREAM)
    try:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            held.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        held.bind((address, number))
    except OSError:
        held.close()
        raise
    return held
