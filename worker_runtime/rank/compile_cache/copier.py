"""Connects the compilations of a process with the `Transfer` of its present rank."""

import functools
import hashlib
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from time import monotonic

from ....protocol.host.notes import Note
from ....protocol.patching.patches import PERMANENT
from . import inductor
from .entries import CacheFile
from .sources import module_versions
from .store import Owner, Store
from .transfer import Transfer

FLUSH_SHARE = 0.1
FLUSH_LIMIT_S = 1.0
"""A compilation waits for its code to be stored, so that this work does not compete with later steps. It waits for at
most this share of its own duration, and this limit, which is below the UNWIND_GRACE_S of an interrupt."""

CPU_FIELDS = (b"flags", b"Features", b"CPU part", b"cpu", b"isa")
"""The fields of /proc/cpuinfo that determine the instruction set, on several architectures."""


class Copier:
    """Create only one in a process, because it patches torch. warn: see `Transfer`."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._pid = os.getpid()
        self._transfer: Transfer | None = None
        self._began = 0.0
        self._observer = inductor.CacheObserver(self._add)
        missing = inductor.INTERNALS.missing()
        self._is_supported = not missing
        if missing:
            warn(inductor.INTERNALS.describe(missing))
            return
        self._observer.install(PERMANENT)
        inductor.PostponedHeaders().install(PERMANENT)
        inductor.tag_workers(PERMANENT)

    def begin_compilation(self, run_dir: str, rank: int, world_size: int, *, note: Note) -> None:
        """Load the rank's code, if this is its first compilation in this process."""
        if self._transfer is None and self._is_supported and not inductor.are_caches_disabled():
            store = Store(Path(run_dir), Owner(rank, world_size, _software(), _machine()), module_versions)
            transfer = Transfer(store, inductor.cache_dir(), self._warn)
            has_loaded = transfer.load(with_graphs=inductor.are_graph_keys_complete())
            if has_loaded:
                note("debug", f"a rank has loaded its compiled code from {store.root} (copy_compiled_code)")
            self._transfer = transfer
            self._observer.repeat_libraries()
        self._began = monotonic()

    def end_compilation(self) -> None:
        if self._transfer is not None:
            self._transfer.flush(min(FLUSH_LIMIT_S, FLUSH_SHARE * (monotonic() - self._began)))

    def leave_rank(self) -> None:
        if self._transfer is not None:
            self._transfer.close()
            self._transfer = None

    def _add(self, file: CacheFile) -> None:
        transfer = self._transfer
        if transfer is not None and os.getpid() == self._pid:
            transfer.add(file)


def _software() -> str:
    torch = sys.modules["torch"]
    return f"torch {torch.__version__} {torch.version.git_version} {sys.implementation.cache_tag}{sys.abiflags}"


@functools.cache
def _machine() -> str:
    """Return a digest of what the code depends on, and torch's keys lack. They do include the kind of GPU.

    Libraries are built with `-march=native`, and are linked with those of the operating system.
    """
    digest = hashlib.sha256(os.uname().machine.encode())
    with open("/proc/cpuinfo", "rb") as lines:
        for line in takewhile(bytes.strip, lines):  # the first processor
            if line.partition(b":")[0].strip() in CPU_FIELDS:
                digest.update(line)
    with suppress(OSError):
        digest.update(Path("/etc/os-release").read_bytes())
    # Another version of a package may have other custom operators.
    packages = Path(str(sys.modules["torch"].__file__)).parents[1]
    for path in sorted(packages.glob("*.dist-info")):
        digest.update(os.fsencode(path.name))
    return digest.hexdigest()
