"""Lists the addresses of this host's network interfaces, as a fallback for hosts without a default route."""

import fcntl
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv6Address

SIOCGIFFLAGS, SIOCGIFADDR = 0x8913, 0x8915
"""Linux include/uapi/linux/sockios.h."""
IFF_LOOPBACK, IFF_RUNNING = 0x8, 0x40
"""Linux include/uapi/linux/if.h. IFF_RUNNING means that the interface is up and has a carrier."""
GLOBAL_SCOPE = "00"


def interface_addresses() -> Iterator[str]:
    """Yield the addresses at which other hosts may reach this one: IPv4 before IPv6, each in interface order."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            request = struct.pack("40s", os.fsencode(name))
            with suppress(OSError):  # the interface has no IPv4 address
                (flags,) = struct.unpack_from("H", fcntl.ioctl(probe, SIOCGIFFLAGS, request), 16)
                if flags & IFF_RUNNING and not flags & IFF_LOOPBACK:
                    yield socket.inet_ntoa(fcntl.ioctl(probe, SIOCGIFADDR, request)[20:24])
    with suppress(OSError), open("/proc/net/if_inet6") as file:  # missing if IPv6 is disabled
        for address, _, _, scope, *_ in map(str.split, file):
            if scope == GLOBAL_SCOPE:
                yield str(IPv6Address(int(address, 16)))
