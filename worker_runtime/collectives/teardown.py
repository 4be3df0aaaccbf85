"""Between two rounds: destroys the process groups, runs the finalize hooks and releases cached GPU memory.

After a failure here (`Unfit`) the process exits: in the next round it would fail again, and all ranks with it.
"""

import gc
import sys
import threading
import weakref
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from time import monotonic
from typing import Any

from ...protocol.faults import RECOVERY_FAILED
from .abort import Hook, bounded, name_of
from .deadlines import StepDeadlines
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
"""How long a garbage collection may take, or the destruction of the groups that an earlier function has left."""
RELEASE_LIMIT_S = 5.0
"""How long gloo's destructors may take at the end of a resilient function."""
RELEASE_LOOK_S = 0.1
STALE_LIMIT = 3
"""Rounds whose process groups may wait for the garbage collector, which walks through all objects of the process."""


class Unfit(Exception):
    """This process must not take part in another round."""

    error = ""
    """The `error` of the fault that is reported."""


class TeardownFailed(Unfit):
    """The process groups could not be destroyed."""

    error = RECOVERY_FAILED


def destroy_groups(limit_s: float = DESTROY_LIMIT_S) -> None:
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
        bounded(destroy, limit_s, "destroy_process_group", LostWaits().end, afterwards=last.clear)
    except Exception as error:
        raise TeardownFailed(f"process groups cannot be destroyed: {type(error).__name__}: {error}") from error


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


def run_finalize(hooks: Sequence[Hook]) -> None:
    """Run the user's hooks in the main thread. `recovery_timeout` does not limit them. Raises Unfit."""
    for hook in hooks:
        try:
            hook()
        except Exception as error:
            raise Unfit(f"finalize hook {name_of(hook)} failed: {type(error).__name__}: {error}") from error


def release_gpu_memory(devices: Sequence[int], deadlines: StepDeadlines) -> None:
    """Collect garbage and empty CUDA's caching allocator. `devices` is the result of `used_devices()`."""
    if not devices:
        return
    cuda: Any = sys.modules["torch.cuda"]
    with deadlines.step("the release of its GPU memory"):
        gc.collect()
        # This empties the caches of all devices, but should not touch a current device that is another rank's.
        with nullcontext() if cuda.current_device() == devices[0] else cuda.device(devices[0]):
            cuda.empty_cache()
