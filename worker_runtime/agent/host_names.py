"""Replaces the name of the first node where this node cannot resolve it.

Nodes advertise numeric addresses, with one exception: if the first node's `--master-addr` resolves to loopback there,
it advertises that name. Under torchrun no other node sees the name, so the user may have given the others an IP
address. A node that cannot resolve the name therefore uses the host from its own command line, for the controller, for
`MASTER_ADDR` and for shards.
"""

from collections.abc import Callable

from msgspec.structs import replace

from ...protocol.checkpoints import DaemonOrders, Replicate, Resume, ShardHolder
from ...protocol.messages.controller_agent import Directive
from ...protocol.transport.wire import WireError, is_numeric, resolve, split_address, tcp_address

_MapHost = Callable[[str], str]


class HostNames:
    """The hosts that one agent uses in place of the names that it receives."""

    def __init__(self, master_host: str) -> None:
        """master_host: the host on this node's command line; empty if there is none"""
        self._master_host = master_host
        self._chosen: dict[str, str] = {}

    async def resolve_address(self, address: str) -> str:
        """Return the controller's `tcp://host:port` with a numeric host, from a new lookup. Raises WireError."""
        name, port = split_address(address)
        try:
            numeric = await resolve(name)
            self._chosen[name] = name
        except WireError:
            if self._master_host in ("", name):
                raise
            numeric = await resolve(self._master_host)
            self._chosen[name] = self._master_host
        return tcp_address(numeric, port)

    def chosen_address(self, address: str) -> str:
        """Return `address` with the host that the latest lookup has chosen."""
        return _map_address(address, self._chosen_host)

    async def adapt(self, directive: Directive) -> Directive:
        """Return `directive` with hosts that this node resolves. This waits only for the first lookup of each name."""
        if not self._master_host:
            return directive
        for name in _hosts_in(directive) - {"", self._master_host}:
            if name not in self._chosen and not is_numeric(name):
                self._chosen[name] = await self._choose(name)
        return _map_hosts(directive, self._chosen_host)

    async def _choose(self, name: str) -> str:
        try:
            await resolve(name)
        except WireError:
            return self._master_host
        return name

    def _chosen_host(self, name: str) -> str:
        return self._chosen.get(name, name)


def _hosts_in(directive: Directive) -> set[str]:
    hosts: set[str] = set()

    def collect(host: str) -> str:
        hosts.add(host)
        return host

    _map_hosts(directive, collect)
    return hosts


def _map_hosts(directive: Directive, map_host: _MapHost) -> Directive:
    resume = directive.resume
    if resume is not None:
        resume = _map_resume(resume, map_host)
    orders = _map_orders(directive.daemon_orders, map_host)
    return replace(directive, master_addr=map_host(directive.master_addr), resume=resume, daemon_orders=orders)


def _map_resume(resume: Resume, map_host: _MapHost) -> Resume:
    locators = tuple(
        replace(locator, addresses=tuple(_map_address(address, map_host) for address in locator.addresses))
        for locator in resume.locators
    )
    holders = _map_holders(resume.holders, map_host)
    stagers = _map_holders(resume.stagers, map_host)
    return replace(resume, holders=holders, stagers=stagers, locators=locators)


def _map_orders(orders: DaemonOrders, map_host: _MapHost) -> DaemonOrders:
    replicate = tuple(
        Replicate(order.save, replace(order.place, address=_map_address(order.place.address, map_host)))
        for order in orders.replicate
    )
    table = orders.table
    if table is not None:
        table = replace(table, holders=_map_holders(table.holders, map_host))
    return replace(orders, replicate=replicate, table=table)


def _map_holders(holders: tuple[ShardHolder, ...], map_host: _MapHost) -> tuple[ShardHolder, ...]:
    return tuple(replace(holder, address=_map_address(holder.address, map_host)) for holder in holders)


def _map_address(address: str, map_host: _MapHost) -> str:
    if not address:  # a daemon that could not open its port
        return address
    host, port = split_address(address)
    return tcp_address(map_host(host), port)
