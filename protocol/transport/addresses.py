"""Formats and parses `tcp://host:port`. A restoring rank imports this module, so it needs neither trio nor zmq."""


class WireError(Exception):
    """A socket cannot be set up. The message names the value, the rule and the fix."""


def tcp_address(host: str, port: int) -> str:
    return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"


def split_address(address: str) -> tuple[str, int]:
    """Return the host and port of `tcp://host:port`. Raises WireError if the address is malformed."""
    scheme, _, rest = address.partition("://")
    host, _, port = rest.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if scheme != "tcp" or not host or not port.isascii() or not port.isdigit() or not 0 < int(port) < 65_536:
        raise WireError(f"address {address!r}: it must look like tcp://host:port, with a port from 1 to 65535")
    return host, int(port)
