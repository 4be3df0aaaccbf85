"""Between two rounds: destroys the process groups, runs the finalize hooks and the health checks.

After a failure here (`Unfit`) the process exits: in the next round it would fail again, and all ranks with it.
"""

import gc
import os
import sys
import threading
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib import import_module
from time import monotonic
from typing import Any

from ..shared.stderr import say
from .abort import Hook, bounded, name_of
from .gloo_waits import LostWaits

GROUP_TABLES = (
    "pg_map",
    "pg_names",
    "pg_group_ranks",
    "pg_backend_config",
    "pg_to_tag",
    "tags_to_pg",
    "pg_coalesce_state",
    "pg_flight_recorder_hooks",
    "comms",
)
"""Where torch.distributed keeps its groups; destroy_process_group empties the same ones."""

DESTROY_LIMIT_S = 30.0
"""How long the destruction of all process groups may take,"""
CHECK_LIMIT_S = 60.0
"""and one health check,"""
RELEASE_LIMIT_S = 5.0
"""and gloo's destructors at the end of a resilient function."""
RELEASE_LOOK_S = 0.1
STALE_LIMIT = 3
"""Rounds whose process groups may wait for the garbage collector, which walks through all objects of the process."""


class Unfit(Exception):
    """This process must not take part in another round."""


def destroy_groups() -> None:
    """Destroy every process group. They were aborted before, so no other rank is waited for. Raises Unfit."""
    distributed: Any = sys.modules.get("torch.distributed")
    c10d: Any = sys.modules.get("torch.distributed.distributed_c10d")
    if distributed is None or c10d is None:
        return
    _restore_excepthook()
    _collect_stale()
    if not distributed.is_initialized():
        # An init_process_group that has failed half-way has used up a group's name. In the next round this rank would
        # use another name than the others, and they would wait for each other under different keys of the store.
        c10d._world.group_count = 0
        # If it was interrupted before the new group became the default one, the group is still registered.
        release([*c10d._world.pg_map.items()])
        for table in GROUP_TABLES:
            getattr(c10d._world, table, {}).clear()
        # Functional collectives find groups by name in C++.
        getattr(c10d, "_unregister_all_process_groups", lambda: None)()
        return
    # A destructor of gloo waits for gloo's threads, which takes 10 ms. So the last references are dropped in another
    # thread, and the next round need not wait.
    last = [*c10d._world.pg_map.items()]

    def destroy() -> None:
        _note_releasing(threading.current_thread())
        distributed.destroy_process_group()

    try:
        # It waits for gloo's threads, and one of them may be in a wait that gloo has forgotten.
        bounded(destroy, DESTROY_LIMIT_S, "destroy_process_group", LostWaits().end, afterwards=last.clear)
    except Exception as error:
        raise Unfit(f"process groups cannot be destroyed: {type(error).__name__}: {error}") from error


_stale: list[weakref.WeakSet[object]] = [weakref.WeakSet()]
"""The groups of each round of which something has kept any, and lastly those of the present one."""


def note_group(group: object) -> None:
    """torch has made it. For a rank that is no member that is a number."""
    with suppress(TypeError):
        _stale[-1].add(group)


def _collect_stale() -> None:
    """FSDP's modules hold their groups, with threads and sockets, in circles. Beside torch's million objects Python
    hardly ever looks at old ones by itself."""
    _stale[:] = filter(None, _stale)
    if len(_stale) > STALE_LIMIT:
        del _stale[:-1]  # what the trainer keeps on purpose must not cost a collection in every round
        bounded(gc.collect, DESTROY_LIMIT_S, "garbage collection", LostWaits().end)
    _stale.append(weakref.WeakSet())


_releasing: list[threading.Thread] = []


def release(last: list[object]) -> None:
    """Drop what may be the last references to process groups, in another thread."""
    thread = threading.Thread(target=last.clear, name="perdure-release", daemon=True)
    thread.start()
    _note_releasing(thread)


def _note_releasing(thread: threading.Thread) -> None:
    _releasing[:] = [*filter(threading.Thread.is_alive, _releasing), thread]


def await_released() -> None:
    """Wait for gloo's destructors: an interpreter that exits while one runs ends by SIGABRT."""
    deadline = monotonic() + RELEASE_LIMIT_S
    waits = LostWaits()
    for thread in _releasing:
        while thread.is_alive() and monotonic() < deadline:
            thread.join(RELEASE_LOOK_S)
            waits.end()
    _releasing.clear()


def _restore_excepthook() -> None:
    # Each init_process_group puts a hook of its own around sys.excepthook, and torch never removes it.
    hook = sys.excepthook
    while getattr(hook, "__name__", "") == "_distributed_excepthook":
        cells = dict(zip(hook.__code__.co_freevars, hook.__closure__ or (), strict=True))
        if "old_hook" not in cells:
            break
        hook = cells["old_hook"].cell_contents
    sys.excepthook = hook


def run_finalize(hooks: Sequence[Hook], *, empty_cache: bool) -> None:
    """Run the user's hooks in the main thread, then give back cached device memory if `empty_cache`. Raises Unfit.

    There is no limit here: the controller gives up a rank that is not back at the gate after `barrier_timeout`.
    """
    for hook in hooks:
        try:
            hook()
        except Exception as error:
            raise Unfit(f"finalize hook {name_of(hook)} failed: {type(error).__name__}: {error}") from error
    torch = sys.modules.get("torch")
    if torch is not None and empty_cache and torch.cuda.is_initialized():
        gc.collect()
        torch.cuda.empty_cache()


class HealthChecks:
    """The user's checks, and on a GPU those of CUDA and nvidia-resiliency-ext. One that raises or returns False has
    failed."""

    def __init__(self, users: Sequence[Callable[[], object]]) -> None:
        self._users = users
        self._built_in: list[tuple[str, Callable[[], object]]] | None = None

    def run(self) -> None:
        for hook in self._users:
            _check(name_of(hook), hook)
        torch = sys.modules.get("torch")
        if torch is None or not torch.cuda.is_initialized():
            return
        if self._built_in is None:
            self._built_in = _device_checks(torch)
        for name, check in self._built_in:
            _check(name, check)


def _check(name: str, check: Callable[[], object]) -> None:
    try:
        healthy = bounded(check, CHECK_LIMIT_S, f"health check {name}")
    except Exception as error:
        raise Unfit(f"health check {name} failed: {type(error).__name__}: {error}") from error
    if healthy is False:
        raise Unfit(f"health check {name} failed")


def _device_checks(torch: Any) -> list[tuple[str, Callable[[], object]]]:
    """The checks for GPUs. stderr gets a line about those of nvidia-resiliency-ext that cannot be used."""
    device = torch.cuda.current_device()
    checks: list[tuple[str, Callable[[], object]]] = [("cuda", lambda: torch.cuda.synchronize(device))]
    try:
        theirs: Any = import_module("nvidia_resiliency_ext.shared_utils.health_check")
    except Exception as error:
        say(f"GPU, NVLink and NIC are not checked between rounds: {_no_extension(error)}")
        return checks
    # The check of a NIC compares its link counter with the first reading, which is taken here.
    for name, make in (("GPUHealthCheck", _plain), ("NVLHealthCheck", _plain), ("NicHealthCheck", _nic)):
        try:
            checks.append((name, make(getattr(theirs, name))))
        except Exception as error:  # another version: the classes and their arguments differ between them
            say(f"{name} of nvidia-resiliency-ext is left out between rounds: {type(error).__name__}: {error}")
    return checks


def _no_extension(error: Exception) -> str:
    if isinstance(error, ModuleNotFoundError) and (error.name or "").startswith("nvidia_resiliency_ext"):
        return "nvidia-resiliency-ext is not there, or has moved them (pip install perdure[nvidia])"
    return f"nvidia-resiliency-ext cannot be used: {type(error).__name__}: {error}"


def _plain(kind: Any) -> Callable[[], object]:
    return kind()


def _nic(kind: Any) -> Callable[[], object]:
    check = kind()
    check.set_nic_device(int(os.environ["LOCAL_RANK"]))
    check()
    return check
