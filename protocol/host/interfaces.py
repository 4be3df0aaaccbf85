"""Lists the addresses of this host's network interfaces."""

import fcntl
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv6Address, ip_address

SIOCGIFFLAGS, SIOCGIFADDR = 0x8913, 0x8915
"""Linux include/uapi/linux/sockios.h."""
IFF_RUNNING = 0x40
"""Linux include/uapi/linux/if.h. IFF_RUNNING means that the interface is up and has a carrier."""
GLOBAL_SCOPE = "00"


class NoSuchInterface(Exception):
    """The setting network_interface matches no usable interface of this host. The message lists the usable ones."""


def interface_addresses() -> Iterator[str]:
    """Yield the addresses at which other hosts may reach this one: IPv4 before IPv6, each in interface order."""
    return (address for _, address in _addresses() if not ip_address(address).is_loopback)


def address_of_interface(names: str) -> str:
    """Return the address of the first of the comma-separated interfaces that has one. Raises NoSuchInterface."""
    addresses = dict(reversed(list(_addresses())))
    for name in names.split(","):
        if name.strip() in addresses:
            return addresses[name.strip()]
    raise NoSuchInterface(
        f"network_interface={names}: host {socket.gethostname()} has no such interface that is up and has an address; "
        f"use one of {', '.join(sorted(addresses))}, or remove the setting"
    )


def interface_problem(names: str | None, advertised: str) -> str:
    """Return why this host, which advertises the address `advertised`, violates network_interface; empty if not."""
    try:
        if not names or address_of_interface(names) == advertised:
            return ""
    except NoSuchInterface as error:
        return str(error)
    fix = "give the agent the same setting, and no --local-addr"
    return f"the controller has network_interface={names}, but this agent advertises {advertised}; {fix}"


def _addresses() -> Iterator[tuple[str, str]]:
    """Yield the name and the address of each usable interface, including loopback."""
    # The list needs a netlink socket, which a sandbox may forbid.
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            request = struct.pack("40s", os.fsencode(name))
            with suppress(OSError):  # the interface has no IPv4 address
                (flags,) = struct.unpack_from("H", fcntl.ioctl(probe, SIOCGIFFLAGS, request), 16)
                if flags & IFF_RUNNING:
                    yield name, socket.inet_ntoa(fcntl.ioctl(probe, SIOCGIFADDR, request)[20:24])
    with suppress(OSError), open("/proc/net/if_inet6") as file:  # missing if IPv6 is disabled
        for address, _, _, scope, _, name in map(str.split, file):
            if scope == GLOBAL_SCOPE:
                yield name, str(IPv6Address(int(address, 16)))
