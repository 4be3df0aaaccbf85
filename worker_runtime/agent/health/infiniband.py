"""Checks the InfiniBand ports that are nearest to a GPU, through sysfs.

A port is compared with its state at the start, because healthy machines have ports without a cable.
"""

import os
from collections.abc import Iterator
from pathlib import Path

from ....protocol.reports.node_health import Problem

LINK_DOWNS = "counters/link_downed"
STATE = "state"
ACTIVE = 4
"""The file STATE of a working port has `4: ACTIVE`."""


class NearestPorts:
    """The ports of the NICs that share the longest part of their PCI path with the GPU at `bus_id`."""

    def __init__(self, sysfs: Path, bus_id: str | None) -> None:
        ports = [] if bus_id is None else _find_ports(sysfs, bus_id)
        self._link_downs = {port: _read_number(port / LINK_DOWNS) for port in ports}
        self._active = [port for port in ports if _read_number(port / STATE) == ACTIVE]

    def check(self) -> Iterator[tuple[Problem, str]]:
        """Yield the links that went down since the last check, and those that are down now."""
        for port, before in self._link_downs.items():
            count = _read_number(port / LINK_DOWNS)
            if count is None:
                continue
            if before is not None and count > before:
                yield Problem.LINK_FLAP, f"{_describe(port)} went down"
            self._link_downs[port] = count
        for port in self._active:
            if _read_number(port / STATE) not in (ACTIVE, None):
                yield Problem.MINOR, f"{_describe(port)} is down"


def _describe(port: Path) -> str:
    return f"the link of {port.parents[1].name} port {port.name}"


def _find_ports(sysfs: Path, bus_id: str) -> list[Path]:
    nics = sorted(sysfs.glob("class/infiniband/*"))
    if not nics:
        return []
    # NVML pads the PCI domain to eight digits, sysfs to four.
    domain, _, rest = bus_id.lower().partition(":")
    gpu = (sysfs / "bus/pci/devices" / f"{int(domain, 16):04x}:{rest}").resolve()
    shared = {nic: os.path.commonpath([gpu, (nic / "device").resolve()]) for nic in nics}
    nearest = max(shared.values(), key=len)
    if not any(part.startswith("pci") and ":" in part for part in Path(nearest).parts):
        return []  # no NIC is under the GPU's root complex, as in virtual machines that hide the topology
    return [port for nic in nics if shared[nic] == nearest for port in nic.glob("ports/*")]


def _read_number(path: Path) -> int | None:
    try:
        return int(path.read_text().partition(":")[0])
    except (OSError, ValueError):
        return None
