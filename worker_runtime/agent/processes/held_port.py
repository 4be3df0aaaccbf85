"""A TCP port that the agent holds for a program which will serve its store there."""

import errno
import socket


class HeldPort:
    """A port of this host that nobody else gets, until `close`, and that a program may listen on meanwhile.

    The socket is bound and does not listen. Linux then lets another one listen on the port if both have SO_REUSEADDR,
    as those of torch's store have, and gives it to nobody who asks for any free port.
    """

    def __init__(self) -> None:
        self._socket = _bound()
        self.number: int = self._socket.getsockname()[1]

    def has_listener(self) -> bool:
        """Return whether a program listens on the port. Linux then refuses a further bind, so no connection is made."""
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
