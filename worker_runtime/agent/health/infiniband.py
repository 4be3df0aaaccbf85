"""Checks the InfiniBand and RoCE ports that are nearest to a GPU, through sysfs.

A port counts as down only if it has been active, because healthy machines have ports without a cable. Ports that
`NCCL_IB_HCA` leaves out are ignored, because they often serve the storage. If no adapter shares a PCI root complex with
a GPU, as on GB200 and in many virtual machines, each GPU may use any port, so all are watched.

The state of a port is polled. A flap between two polls shows in its `link_downed` counter. That has eight bits and
stops at its maximum, which only the worst links reach, so such a counter is itself a doubt.
"""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from ....protocol.reports.node_health import ActivePort, Problem

LINK_DOWNS = "counters/link_downed"
MOST_LINK_DOWNS = 255
STATE = "state"
ACTIVE = 4
"""The file STATE of a working port has `4: ACTIVE`."""
RATE = "rate"
"""The file has a text such as `400 Gb/sec (4X NDR)`."""


class Port:
    """The port with the directory `path`. `poll` may run in one thread while `check` runs in another."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._adapter = path.parents[1].name
        self.name = f"{self._adapter}:{path.name}"
        self._link = f"the link of {self._adapter} port {path.name}"
        self._link_downs = _read_number(path / LINK_DOWNS)
        self._was_active = False
        self._is_active = False
        self._has_gone_down = False
        """Whether the state has left ACTIVE since the last check."""
        self._is_checked = False
        self._read_state()

    def poll(self) -> bool:
        """Read the port's state, and return whether it is active."""
        self._read_state()
        return self._is_active

    def check(self) -> Iterator[tuple[Problem, str]]:
        """Yield whether the link went down since the last check, and whether it is down now."""
        self._read_state()
        has_gone_down = self._has_gone_down
        self._has_gone_down = False
        before = self._link_downs
        count = _read_number(self._path / LINK_DOWNS)
        if count is not None:
            self._link_downs = count
        has_counted = before is not None and count is not None and count > before

        if has_gone_down or has_counted:
            yield Problem.LINK_FLAP, f"{self._link} went down"
        elif self._is_checked and self._is_active and count == MOST_LINK_DOWNS:
            yield Problem.DOUBT, f"{self._link} may have gone down, because link_downed has stopped at {count:g}"
        self._is_checked = True
        if self._was_active and not self._is_active:
            text = f"{self._link} is down"
            if not self._path.exists():
                text = f"the adapter {self._adapter} has vanished"
            yield Problem.LINK_DOWN, text

    def describe(self) -> ActivePort | None:
        """Return the port's name and rate if it is active."""
        if not self._is_active:
            return None
        return ActivePort(self.name, _read_number(self._path / RATE) or 0.0)

    def _read_state(self) -> None:
        state = _read_number(self._path / STATE)
        if state is None and self._path.exists():
            return  # an unreadable file shows nothing
        is_active = state == ACTIVE
        if self._is_active and not is_active:
            self._has_gone_down = True
        self._is_active = is_active
        self._was_active = self._was_active or is_active


def ports_of_gpus(sysfs: Path, bus_ids: Sequence[str | None], selection: str) -> dict[Port, list[int]]:
    """Return the ports to watch, each with the indices of its GPUs.

    bus_ids: The PCI address of each GPU, if it is known.
    selection: The value of `NCCL_IB_HCA`.
    """
    adapters = sysfs / "class/infiniband"
    allowed = [path for path in sorted(adapters.glob("*/ports/*")) if _is_selected(path, selection)]
    users: dict[Path, list[int]] = {}
    for index, bus_id in enumerate(bus_ids):
        for path in _nearest(sysfs, bus_id, allowed):
            users.setdefault(path, []).append(index)
    if not users:
        users = {path: list(range(len(bus_ids))) for path in allowed}
    return {Port(path): indices for path, indices in users.items()}


def _nearest(sysfs: Path, bus_id: str | None, ports: list[Path]) -> list[Path]:
    """Return those `ports` under the root complex of the GPU at `bus_id` that share the most of its PCI path."""
    if bus_id is None or not ports:
        return []
    # NVML pads the PCI domain to eight digits, sysfs to four.
    domain, _, rest = bus_id.lower().partition(":")
    gpu = (sysfs / "bus/pci/devices" / f"{int(domain, 16):04x}:{rest}").resolve()
    shared = {port: os.path.commonpath([gpu, (port.parents[1] / "device").resolve()]) for port in ports}
    nearest = max(shared.values(), key=len)
    if not any(part.startswith("pci") and ":" in part for part in Path(nearest).parts):
        return []
    return [port for port in ports if shared[port] == nearest]


def _is_selected(port: Path, selection: str) -> bool:
    """Whether NCCL may use `port`. `selection` lists `PREFIX[:PORT]`, after `^` to exclude and `=` for whole names."""
    is_exclusion = selection.startswith("^")
    selection = selection.removeprefix("^")
    is_exact = selection.startswith("=")
    entries = [entry.split(":") for entry in selection.removeprefix("=").split(",") if entry]
    if not entries:
        return True
    adapter = port.parents[1].name
    for name, *numbers in entries:
        has_name = adapter == name if is_exact else adapter.startswith(name)
        if has_name and numbers[:1] in ([], [""], [port.name]):
            return not is_exclusion
    return is_exclusion


def _read_number(path: Path) -> float | None:
    """Return the number with which the file begins."""
    try:
        return float(path.read_text().split()[0].removesuffix(":"))
    except (OSError, ValueError, IndexError):
        return None
