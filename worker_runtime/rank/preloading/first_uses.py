"""Reports what the ranks set up at its first use, so that hot spares can do that ahead (see `preparation.py`).

A hot spare may be on a node without ranks, so the report is a file in the run directory. In a job with
`active_world_size`, the last rank keeps it up to date while it trains. The report has only what gives the same result
before the training function:

- The imports of torch and the standard library. Other libraries may read the rank when they are imported.
- The CUDA context, if it is on the GPU `LOCAL_RANK`, has torch's allocator, and was created before the first fork.
- Neither of the two once the training function has changed the process's `surroundings`.
"""

import os
import sys
import threading
from contextlib import suppress
from math import inf
from pathlib import Path
from time import monotonic
from typing import Literal

import msgspec

from ....checkpoint_io.format.directory_key import SIGNING_KEY
from ....protocol.host.background import start_thread
from ....protocol.messages.agent_rank import Enter
from ...collectives.devices import devices_with_context, has_memory_statistics, uses_cuda
from ...shared.environment_rules import NVLS
from ...shared.late_imports import is_late

FIRST_STEPS = 2
"""How many steps of a round precede its first report."""
INTERVAL_S = 2.0
"""The interval between reports. A new hot spare waits for the next one."""

SET_BY_TORCH = frozenset({"CUDA_MODULE_LOADING", "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR"})
NEVER_IGNORED = frozenset({"CUDA_VISIBLE_DEVICES", SIGNING_KEY})
INHERITED_STATUS = (b"Umask:", b"Uid:", b"Gid:", b"Cpus_allowed:")

IMPORTED_AHEAD: dict[str, None] = {}
"""The modules of the reports that this process has followed as a hot spare. As the last rank, it reports them too."""


class FirstUses(msgspec.Struct, frozen=True):
    """What a rank has set up in its training function. A spare uses it only once it sees the file's time change."""

    format: Literal[1] = 1
    modules: tuple[str, ...] = ()
    """In the order in which their imports began."""
    has_writer: bool = False
    gpu: int | None = None
    """The rank's `LOCAL_RANK`, if a CUDA context may be created ahead on the GPU with that index."""


def report_path() -> Path | None:
    run_dir = os.environ.get("PERDURE_RUN_DIR")
    return None if run_dir is None else Path(run_dir, "first-uses.json")


def surroundings() -> object:
    """Return what an import or a child process inherits, without the variables that describe a rank assignment."""
    try:
        variables = {name: value for name, value in os.environ.items() if _is_compared(name)}
        status = Path("/proc/self/status").read_bytes().splitlines()
        return variables, os.getcwd(), [line for line in status if line.startswith(INHERITED_STATUS)]
    except (OSError, KeyError):  # another thread may delete a variable
        return object()  # equal to no other result


def _is_compared(variable: str) -> bool:
    if variable == NVLS:
        return False  # perdure sets it when the first round begins, and NCCL reads it only for the first communicator
    return variable in NEVER_IGNORED or not (is_late(variable) or variable in SET_BY_TORCH)


class _Forks:
    any_before_cuda = False
    """Whether the training function has forked a child that could still use CUDA."""


def _note_fork() -> None:
    if not uses_cuda():
        _Forks.any_before_cuda = True


os.register_at_fork(before=_note_fork)


class FirstUsesReporter:
    """Records this process's imports as a finder in `sys.meta_path`, and writes the reports if it is the last rank."""

    def __init__(self) -> None:
        _Forks.any_before_cuda = False
        self._surroundings = surroundings()
        self._is_recording = True
        self._modules: dict[str, None] = {}
        self._first_step = inf
        """The step from which this process reports in the current round."""
        self._due = 0.0
        self._writing: threading.Thread | None = None

    def _install(self) -> None:
        if self not in sys.meta_path:
            sys.meta_path.insert(0, self)

    def remove(self) -> None:
        with suppress(ValueError):
            sys.meta_path.remove(self)

    def find_spec(self, name: str, path: object, target: object = None) -> None:
        package = name.partition(".")[0]
        if not self._is_recording or (package != "torch" and package not in sys.stdlib_module_names):
            return
        self._is_recording = surroundings() == self._surroundings
        if self._is_recording:
            self._modules[name] = None

    def begin_round(self, enter: Enter, resumed_step: int) -> None:
        self._first_step = inf
        self._due = 0.0
        if enter.settings.active_world_size is None:
            return
        self._install()
        if enter.rank == enter.world_size - 1:
            self._first_step = resumed_step + FIRST_STEPS

    def poll(self, step: int, *, has_writer: bool) -> None:
        """Write a report if one is due. Call this in the runtime thread, which it never blocks."""
        is_writing = self._writing is not None and self._writing.is_alive()
        if step < self._first_step or monotonic() < self._due or is_writing:
            return
        self._due = monotonic() + INTERVAL_S
        with suppress(Exception):  # hot spares then prepare less
            modules = tuple(name for name in IMPORTED_AHEAD | self._modules if sys.modules.get(name) is not None)
            report = FirstUses(modules=modules, has_writer=has_writer, gpu=self._gpu())
            self._writing = start_thread("perdure-first-uses", _write, report)

    def _gpu(self) -> int | None:
        gpu = int(os.environ.get("LOCAL_RANK", -1))
        if devices_with_context() != [gpu] or _Forks.any_before_cuda or not has_memory_statistics():
            return None
        return gpu if surroundings() == self._surroundings else None


def _write(report: FirstUses) -> None:
    """Write `report`, or only update the file's time if it has that content."""
    path = report_path()
    if path is None:
        return
    data = msgspec.json.encode(report)
    with suppress(OSError):
        if path.exists() and path.stat().st_size == len(data) and path.read_bytes() == data:
            os.utime(path)
        else:
            # In place, because a killed rank would leave a temporary file. A spare skips a partial report.
            path.write_bytes(data)
