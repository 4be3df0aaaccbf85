"""The memory budget of a node's checkpoints, which covers staging buffers and files on tmpfs.

Both are charged to the job's cgroup, and the kernel cannot reclaim them. Memory is granted in this order:

1. Headroom for the trainer and its data loaders, and the copy of the state that a framework's own writer is to make.
2. One staging buffer per rank. Without it, the state is streamed while training waits.
3. A local tier on tmpfs, with other nodes' copies. Without room, it fails like a full disk.
4. Two checkpoints on the optional tier that `replication` implies. Without room for both, the round does without.
5. A second staging buffer per rank. Without it, saves cannot overlap.
6. A third checkpoint on the optional tier. Without it, the tier keeps no older checkpoint to fall back to.
7. What waits for a restore during the set-up: the shards that a spare fetches, and the written staging buffers of dead
   ranks. Without room, the restore reads from the other node or from the files.

The ranks keep no common account. Each measures the free memory again while it allocates, and so sees the others' use.
"""

import math
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from ..protocol.host.memory import AvailableMemory, room
from ..protocol.host.mounts import mount_of
from ..protocol.host.private_tier import SHARED_MEMORY
from ..protocol.host.text import size

MEMORY_KINDS = ("tmpfs", "ramfs")
STRIDE = 64 << 20
"""Bytes allocated between two measurements."""
LEAST_FREE = 128 << 20
"""Bytes that always stay free, because the kernel kills a process before the last byte is allocated."""
TIER_COPIES = 3
"""The local tier keeps two checkpoints while it receives a third."""
TIGHT_TIER_COPIES = 2
"""With little room, the optional tier keeps one checkpoint while it receives the next."""
PREFETCH_RESERVE = 2
PREFETCH_LEAST_RESERVE = 1
"""A prefetch grows while this multiple of its size stays free, and is dropped below the least multiple.

That leaves room for a copy on tmpfs and a staging buffer, and time to free the memory before the set-up runs out of it.
The least multiple also applies to the written staging buffers of a node's dead ranks.
"""
KEEP_S = 1800.0
"""Limits how long memory waits for a restore, in case the script never calls its checkpointer."""
LOADER_BYTES = 16 << 30
"""DataLoader workers pass batches through SHARED_MEMORY. Half of it is left to them, up to this many bytes."""


def headroom(found: AvailableMemory, nbytes: int) -> int:
    """Return what an allocation of `nbytes` must leave free: a tenth of the limit, or less for a small one."""
    return min(found.total // 10, 8 * nbytes)


def tier_bytes(node_bytes: int, replication: int, copies: int = TIER_COPIES) -> int:
    """Return the space that a node's local tier needs, if each node writes `node_bytes` per checkpoint."""
    return copies * (1 + replication) * node_bytes


@dataclass(frozen=True, slots=True)
class NodeDemand:
    """What else competes with a rank's second staging buffer: the node's `ranks`, and its `local` tier's directory."""

    ranks: int = 1
    local: str | None = None
    replication: int = 0

    def beside(self, nbytes: int, growth: int) -> int:
        """Return the bytes to leave for these if each rank's buffer grows by `growth` to `nbytes`."""
        tier = 0
        with suppress(OSError):
            mount = mount_of(Path(self.local).resolve()) if self.local is not None else None
            if mount is not None and mount.kind in MEMORY_KINDS:
                space = os.statvfs(mount.at)
                used = (space.f_blocks - space.f_bfree) * space.f_frsize
                needed = tier_bytes(self.ranks * nbytes, self.replication)
                tier = min(max(needed - used, 0), space.f_bavail * space.f_frsize)
        return (self.ranks - 1) * growth + tier


class TierShortage(NamedTuple):
    """Why a node has no room for the optional tier, as a clause that follows the node's name, and what helps."""

    why: str
    fix: str


@dataclass(frozen=True, slots=True)
class TierNeed:
    """What a node needs for the optional tier in SHARED_MEMORY, and what it has already, in bytes.

    tier, buffers: the sizes of the full tier and of all ranks' staging buffers.
    used, allocated: their sizes now. Buffers that exceed `buffers` are going to be freed.
    reserved: what the framework's own writer has yet to allocate.
    """

    tier: int
    buffers: int
    used: int = 0
    allocated: int = 0
    reserved: int = 0

    def shortage(self) -> TierShortage | None:
        """Measure the node, and return why it cannot meet this need, or None if it can."""
        try:
            space = os.statvfs(SHARED_MEMORY)
        except OSError as error:
            return TierShortage(f"has no {SHARED_MEMORY} ({error.strerror})", "mount a tmpfs there")
        found = room()
        memory = self._memory(found)
        available = found.nbytes + self.used + self.allocated
        capacity = space.f_blocks * space.f_frsize
        others = max(capacity - space.f_bavail * space.f_frsize - self.used, 0)
        shared = self.tier + others + min(self.tier + others, LOADER_BYTES)  # the inverse of `_kept_for_loaders`
        fixes: list[str] = []
        if available < memory:
            fixes.append("give the job more host memory (in Slurm, --mem=0)")
        if space.f_blocks and capacity < shared:  # a tmpfs without a limit has no blocks
            command = f"mount -o remount,size={math.ceil(shared / (1 << 30))}G {SHARED_MEMORY}"
            fixes.append(f"enlarge {SHARED_MEMORY} (`{command}` as root, Docker's --shm-size, Kubernetes' sizeLimit)")
        if not fixes or self.used >= self.tier:
            return None
        why = (
            f"needs {size(memory)} of host memory beside the training's own, and a {SHARED_MEMORY} of {size(shared)}; "
            f"{found.where} leaves {size(available)}, and {SHARED_MEMORY} has {size(capacity)}, of which other files "
            f"take {size(others)}"
        )
        return TierShortage(why, " and ".join(fixes))

    def lacks_memory(self) -> bool:
        """Whether the host's memory is too small, whatever the size of SHARED_MEMORY."""
        found = room()
        return found.nbytes + self.used + self.allocated < self._memory(found)

    def _memory(self, found: AvailableMemory) -> int:
        return self.tier + self.buffers + self.reserved + max(LEAST_FREE, headroom(found, self.tier))


def _kept_for_loaders(space: os.statvfs_result) -> int:
    return min(space.f_blocks * space.f_frsize // 2, LOADER_BYTES)


def tmpfs_shortage(file: int, nbytes: int, missing: int, *, is_optional: bool) -> str | None:
    """Return why a file of `nbytes` bytes on tmpfs may not allocate its `missing` bytes, or None.

    is_optional: the job also has a durable tier. Otherwise the file may use the headroom, or no work would be stored.
    """
    found = room()
    kept = max(LEAST_FREE, headroom(found, nbytes) if is_optional else 0)
    if found.nbytes < missing + kept:
        return (
            f"tmpfs uses memory, of which {found.nbytes:,} bytes are left according to {found.where}, and {kept:,} are "
            "kept for training; use a directory on a disk, or give the job more memory"
        )
    if is_optional and os.path.isdir(SHARED_MEMORY) and os.stat(SHARED_MEMORY).st_dev == os.fstat(file).st_dev:
        space = os.fstatvfs(file)
        kept = _kept_for_loaders(space)
        if space.f_blocks and space.f_bavail * space.f_frsize < missing + kept:
            return f"{kept:,} bytes of {SHARED_MEMORY} are kept for data loaders; enlarge it, or use another directory"
    return None


def prefetch_shortage(nbytes: int, reserve: int) -> str | None:
    """Return why `nbytes` that wait for a restore do not leave the headroom and `reserve` times that free, or None."""
    found = room()
    kept = max(LEAST_FREE, headroom(found, nbytes)) + reserve * nbytes
    if found.nbytes >= kept:
        return None
    return f"{found.nbytes:,} bytes of memory are left according to {found.where}, and {kept:,} are kept for training"
