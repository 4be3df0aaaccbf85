"""Ends pending collectives by calling `abort` on every backend of every process group.

This covers `ProcessGroupNCCL`, `ProcessGroupNCCL2` (which `nccl` means since torch 2.15) and third-party backends.
Backends are not selected by class, because ranks with an unknown class would wait for dead peers until they are killed.
Each abort runs in its own thread, because one may wait for another. All share one timeout.

With `device_id=`, torch connects a backend before it registers the group. Such a backend is found in the main thread's
stack, and is aborted repeatedly, because an abort has no effect on a communicator that is created after it.

`ProcessGroupNCCL2` holds a lock during NCCL's abort, and shares it with the groups that were split from it, which from
torch 2.15 on are all subgroups. NCCL's abort first ends the communicator's own kernels. Then it frees memory, which
waits for all kernels of the GPU. So one abort could wait for a kernel that only another can end, and hold the lock that
the other needs. Inside an NCCL group the freeing is deferred to the group's end, so that it happens outside the lock.

gloo's `abort` does nothing, so gloo is aborted through its sockets (see `gloo.py`).
"""

import ctypes
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from time import monotonic
from types import FrameType
from typing import Any, NamedTuple

from ...protocol.host.notes import described
from ..cpython.frames import callers, main_frame, module_of
from ..shared.environment_rules import NCCL2_BACKENDS
from .devices import select_device_with_context

C10D = "torch.distributed.distributed_c10d"

OTHERWISE_ABORTED = frozenset({"gloo", "fake"})
"""The names of backends to skip: gloo is aborted through its sockets, and `fake` does not communicate."""

NOT_ABORTED = frozenset({"mpi", "ucc"})
"""Backends that cannot be aborted: UCC's `abort` does nothing, and MPI's kills every process of the job."""

POSTPONED: dict[Any, str] = {}
"""The groups that the trainer has destroyed and that are not shut down yet, with their names; see `shutdowns.py`."""

Key = tuple[str, str]
"""A group name and a device type."""


class Backend(NamedTuple):
    key: Key
    backend: Any
    text: str
    """The backend's description for the log."""
    connecting: bool = False
    """Whether torch has not registered the backend's group yet."""


def backends() -> list[Backend]:
    """Return this process's torch.distributed backends that need an abort."""
    distributed: Any = sys.modules.get("torch.distributed")
    # A module that is still being imported is already in sys.modules, but lacks most of its contents.
    c10d: Any = sys.modules.get(C10D)
    if not hasattr(distributed, "is_available") or not distributed.is_available() or not hasattr(c10d, "_world"):
        return []
    found: dict[int, Backend] = {}
    # In this order, a group that the main thread is moving to POSTPONED is found in one of the two.
    registered = dict(c10d._world.pg_names) | POSTPONED
    for group, name in (_unregistered() | registered).items():
        for each in backends_of(group, name):
            found.setdefault(id(each.backend), each._replace(connecting=group not in registered))
    return list(found.values())


def backends_of(group: Any, name: str) -> list[Backend]:
    """Return the backends of one process group that need an abort."""
    found: list[Backend] = []
    for device, backend in _of_group(group):
        if _name(backend) not in OTHERWISE_ABORTED:
            text = f"{_name(backend)} ({type(backend).__name__}) of group {str(name)!r} for {device}"
            found.append(Backend((str(name), device), backend, text))
    return found


def c10d_frames() -> Iterator[FrameType]:
    """Yield the main thread's frames in `distributed_c10d`, innermost first."""
    return (frame for frame in callers(main_frame()) if module_of(frame) == C10D)


def _unregistered() -> dict[Any, str]:
    """Return the group that the main thread is creating, if its backends exist already, with its name."""
    for frame in c10d_frames():
        if frame.f_code.co_name == "_new_process_group_helper":
            variables = frame.f_locals
            return {variables["pg"]: variables["group_name"]} if "eager_backend" in variables else {}
    return {}


def _of_group(group: Any) -> Iterator[tuple[str, Any]]:
    """Yield each device type and its backend. A group that is implemented in Python may be its own backend."""
    try:
        devices = list(group._device_types)
        pairs = [(device.type, group._get_backend(device)) for device in devices]
    except (AttributeError, RuntimeError, TypeError):
        pairs = []
    yield from pairs or [("all devices", group)]


def _name(backend: Any) -> str:
    try:
        return str(backend.name()).lower()
    except Exception:
        return type(backend).__name__


def can_abort(backend: Any) -> bool:
    """Return whether `backend` overrides the `abort` of torch's base class, which does nothing.

    An override in C++ is not visible from Python, so torch's own classes are assumed to have one.
    """
    if not hasattr(backend, "abort") or _name(backend) in NOT_ABORTED:
        return False
    torch: Any = sys.modules["torch"]
    bindings: Any = torch._C._distributed_c10d
    for kind in type(backend).__mro__:
        if "abort" in vars(kind):
            return kind not in (bindings.Backend, bindings.ProcessGroup) or kind is type(backend)
        if getattr(bindings, kind.__name__, None) is kind and kind is not bindings.Backend:
            return True
    return True


def _abort_nccl2(backend: Any) -> None:
    select_device_with_context()  # unlike ProcessGroupNCCL, it aborts on the thread's device
    nccl = _nccl_library()
    if nccl is None:
        backend.abort()
        return
    nccl.ncclGroupStart()
    try:
        backend.abort()
    finally:
        result = nccl.ncclGroupEnd()
    if result != 0:
        raise RuntimeError(f"NCCL's abort has returned the error code {result}")


def last_nccl_warning() -> str:
    """Return NCCL's latest warning in this process, which it keeps whatever NCCL_DEBUG is. Makes no CUDA call."""
    function = getattr(_nccl_library(), "ncclGetLastError", None)
    if function is None:
        return ""
    function.restype = ctypes.c_char_p
    warning: bytes = function(None) or b""  # NCCL ignores the communicator
    return " ".join(warning.decode(errors="replace").split())


def _nccl_library() -> ctypes.CDLL | None:
    """Return the NCCL that torch calls, or None if it is hidden in torch. `ProcessGroupNCCL2` cannot open a group."""
    for name in (None, "libtorch_cuda.so", "libtorch_hip.so"):  # a preloaded library comes first, as for torch
        with suppress(OSError):
            library = ctypes.CDLL(name, mode=os.RTLD_NOLOAD | os.RTLD_LAZY)
            if hasattr(library, "ncclGroupStart"):
                return library
    return None


class BackendAborts:
    """Aborts one round's process group backends. Failures are reported, because they can leave the rank blocked."""

    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report
        self._begun: dict[Key, str] = {}
        self._failed: dict[Key, str] = {}
        self._threads: dict[Key, threading.Thread] = {}
        self._reported = False

    def begin(self) -> None:
        """Start to abort the backends that are new since the last call or still connecting. Does not wait."""
        for each in backends():
            previous = self._threads.get(each.key)
            again = each.connecting and previous is not None and not previous.is_alive()
            if each.key in self._begun and (not again or each.key in self._failed):
                continue
            self._begun[each.key] = each.text
            if not can_abort(each.backend):
                self._fail(each.key, "has no abort")
                continue
            thread = threading.Thread(target=self._abort, args=(each,), name="perdure-abort-backend", daemon=True)
            self._threads[each.key] = thread
            thread.start()

    def _abort(self, each: Backend) -> None:
        try:
            if _name(each.backend) in NCCL2_BACKENDS:
                _abort_nccl2(each.backend)
            else:
                each.backend.abort()
        except BaseException as error:
            self._fail(each.key, described(error))

    def _fail(self, key: Key, why: str) -> None:
        if self._reported:
            self._report(f"a communicator that came late is not aborted: {self._begun[key]} {why}")
        self._failed[key] = why

    def wait(self, limit_s: float) -> None:
        """Wait at most `limit_s` seconds for the backends' aborts, and log the failures in one line."""
        deadline = monotonic() + limit_s
        for key, thread in list(self._threads.items()):
            thread.join(max(deadline - monotonic(), 0))
            if thread.is_alive():
                self._fail(key, f"did not finish within {limit_s:g} s")
        if self._failed:
            done = len(self._begun) - len(self._failed)
            wrong = "; ".join(f"{self._begun[key]} {why}" for key, why in self._failed.items())
            self._report(f"{done} of {len(self._begun)} communicators aborted: {wrong}")
        self._reported = True
