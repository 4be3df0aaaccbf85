"""Lists the addresses of this host's network interfaces."""

import socket
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv6Address, ip_address

import psutil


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
    """Yield the name and the address of each interface that is up, including loopback."""
    try:
        interfaces = psutil.net_if_addrs()
    except OSError:  # the list needs a netlink socket, which a sandbox may forbid
        return
    # psutil also asks for each link's speed, which some drivers and sandboxes refuse. Then all interfaces count as up.
    with suppress(OSError):
        up = {name for name, stats in psutil.net_if_stats().items() if stats.isup}
        interfaces = {name: addresses for name, addresses in interfaces.items() if name in up}
    for name, addresses in interfaces.items():
        # Further IPv4 addresses often belong to services, and move between hosts.
        if primary := next((each.address for each in addresses if each.family == socket.AF_INET), None):
            yield name, primary
    for name, addresses in interfaces.items():
        for each in addresses:
            if each.family == socket.AF_INET6 and _has_global_scope(IPv6Address(each.address)):
                yield name, each.address


def _has_global_scope(address: IPv6Address) -> bool:
    """Unlike `is_global`, this includes a cluster's private addresses."""
    return not (address.is_loopback or address.is_link_local or address.is_site_local)
