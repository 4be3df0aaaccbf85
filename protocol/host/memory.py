"""Measures available memory on the machine and in this process's cgroups (v1 or v2).

Staging buffers are anonymous shared memory. Allocating too much raises no error; instead the OOM killer later kills a
process, possibly the trainer. Callers therefore check before they allocate.

On GH200 and GB200, the driver adds the GPUs' memory to Linux as NUMA nodes without CPUs. The training needs that
memory, and a standby checkpoint must outlive a GPU, so such nodes do not count.
"""

import re
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

_UNLIMITED = 1 << 60
"""cgroup v1 reports a number near 2^63 if there is no limit."""

_CGROUP_FILES = {1: ("memory.limit_in_bytes", "memory.usage_in_bytes"), 2: ("memory.max", "memory.current")}
"""For each cgroup version: the limit file and the usage file."""
_CACHE_KEYS = {
    1: ("total_inactive_file", "total_active_file", "total_dirty", "total_writeback"),
    2: ("inactive_file", "active_file", "file_dirty", "file_writeback"),
}
"""The keys of memory.stat that describe the page cache. They do not include tmpfs."""
_AVAILABLE_KEYS = ("MemFree", "Active(file)", "Inactive(file)", "SReclaimable")
"""The keys of a NUMA node's meminfo that the kernel counts towards MemAvailable."""


@dataclass(frozen=True, slots=True)
class MemoryGroup:
    """The cgroup that a process's memory is charged to."""

    version: int
    """The cgroup version, 1 or 2."""
    directory: Path
    top: Path
    """The directory of the outermost ancestor that is visible to this process."""


def memory_group(pid: int | str = "self", root: Path = Path("/")) -> MemoryGroup | None:
    """Return the memory cgroup of `pid`, or None if there is none. `root` contains proc/ and sys/."""
    try:
        groups = [line.split(":", 2) for line in (root / f"proc/{pid}/cgroup").read_text().splitlines()]
        mounts = [line.split() for line in (root / "proc/self/mountinfo").read_text().splitlines()]
    except OSError:
        return None
    paths = {controller: path for _, controllers, path in groups for controller in controllers.split(",")}
    version, path = (1, paths["memory"]) if "memory" in paths else (2, paths.get(""))
    if path is None:
        return None
    for fields in mounts:
        kind, _, options = fields[fields.index("-") + 1 :][:3]
        if kind != ("cgroup" if version == 1 else "cgroup2") or (version == 1 and "memory" not in options.split(",")):
            continue
        # In a container, either only the subtree at `mount_root` is mounted, or `path` exists only on the host.
        mount_root = fields[3]
        top = root / fields[4].lstrip("/")
        inside = path.removeprefix(mount_root) if mount_root != "/" and path.startswith(mount_root) else path
        directory = top / inside.lstrip("/")
        return MemoryGroup(version, directory if directory.is_dir() else top, top)
    return None


@dataclass(frozen=True, slots=True)
class AvailableMemory:
    """An amount of available memory."""

    nbytes: int
    where: str
    """The machine or cgroup that imposes the limit, as text for messages."""
    total: int = field(default=0, compare=False)
    """That limit in bytes, or 0 if it is unknown."""


def room(root: Path = Path("/")) -> AvailableMemory:
    """Return the smallest available memory among the machine and all enclosing cgroups. `root` contains proc/, sys/."""
    rooms = [_free_on_machine(root)]
    if group := memory_group(root=root):
        ancestors = [each for each in (group.directory, *group.directory.parents) if each.is_relative_to(group.top)]
        rooms += [found for each in ancestors if (found := _free_in_cgroup(each, group.version))]
    return min(rooms, key=lambda each: each.nbytes)


def _free_on_machine(root: Path) -> AvailableMemory:
    sizes = _read_meminfo(root / "proc/meminfo")
    if "MemAvailable" not in sizes:
        return AvailableMemory(_UNLIMITED, "the machine (MemAvailable not reported)")
    total = sizes.get("MemTotal", 0)
    host, devices = _numa_sizes(root)
    # A container's meminfo may show its own limit, which does not include the devices.
    if not devices["MemTotal"] or not 0 < host["MemTotal"] < total:
        return AvailableMemory(sizes["MemAvailable"], "the machine (MemAvailable)", total)
    available = sizes["MemAvailable"] - sum(devices[key] for key in _AVAILABLE_KEYS)
    return AvailableMemory(max(available, 0), "the machine (MemAvailable of NUMA nodes with CPUs)", host["MemTotal"])


def _numa_sizes(root: Path) -> tuple[Counter[str], Counter[str]]:
    """Return the summed meminfo of the NUMA nodes that have CPUs, and that of the others."""
    host = Counter[str]()
    devices = Counter[str]()
    with suppress(OSError):  # a sandbox may hide these files
        for node in (root / "sys/devices/system/node").glob("node[0-9]*"):
            sizes = _read_meminfo(node / "meminfo")
            if (node / "cpulist").read_text().strip():
                host.update(sizes)
            else:
                devices.update(sizes)
    return host, devices


def _read_meminfo(path: Path) -> dict[str, int]:
    """Return the sizes in a meminfo file, in bytes."""
    return {name: int(kib) << 10 for name, kib in re.findall(r"(\S+): +(\d+) kB", path.read_text())}


def _free_in_cgroup(directory: Path, version: int) -> AvailableMemory | None:
    limit_file, used_file = _CGROUP_FILES[version]
    try:
        limit = int((directory / limit_file).read_text())
        used = int((directory / used_file).read_text())
        stat = (directory / "memory.stat").read_text().split()
    except (OSError, ValueError):
        return None  # the root cgroup has no such file, and "max" means no limit
    if limit >= _UNLIMITED:
        return None
    # The kernel reclaims the page cache of both lists before it kills a process. Active pages count only if clean.
    sizes = dict(zip(stat[::2], stat[1::2], strict=False))
    inactive, active, dirty, writeback = (int(sizes.get(key, "0")) for key in _CACHE_KEYS[version])
    free = limit - used + inactive + max(active - dirty - writeback, 0)
    return AvailableMemory(max(free, 0), f"the control group {directory} (limit {limit:,} bytes)", limit)
