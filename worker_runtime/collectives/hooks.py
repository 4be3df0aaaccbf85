"""Monkey-patches torch while a resilient function runs: these functions, and those in `waits.py` and `graphs.py`.

- `_new_process_group_helper`: records the sockets that an abort must shut down (see `gloo.py`). It also applies
  `nccl_watchdog.py`. Before NCCL connects, the ranks wait for each other where an abort can end the wait.
- `ProcessGroup.split_group`: the same wait, for the groups that a `DeviceMesh` splits off without that helper.
- `_register_process_group`: records each finished group, however it was created.
- `_create_c10d_store`: torch's client tries to connect for 5 to 30 minutes in C++, where no signal handler runs. The
  patch makes a series of short attempts instead, so that an interrupt can be raised between them.
- `ProcessGroup.barrier`: torch guesses the GPU from the global rank, which is wrong once a hot spare has taken a rank.
- `DistributedDataParallel.__init__`: makes the model release its process group last, to avoid a deadlock.

Every rank calls that helper for every group of the job. In Megatron, that is about five calls per rank, or 44,000 with
8,192 ranks. So a call for a group of other ranks must do nothing whose cost grows with the world.

perdure's own code is excluded from `torch.compile`, which would otherwise trace it when a compiled function calls it.

Each patch is applied once the trainer has imported its module, and is removed afterwards. If another package has
patched the same function in the meantime, the wrapper stays and only forwards calls. The next patch then wraps that
package's function, so no patch relies on the signature of what it wraps. This module never imports torch.
"""

import codecs
import functools
import os
import re
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from datetime import timedelta
from types import ModuleType
from typing import Any, cast

from ...protocol.optional import switches
from ...protocol.patching.patches import Call, Decorator, Makers, Patches
from ..shared.start_times import timed_groups
from .compatibility import Compatibility
from .devices import devices_with_context
from .gloo import GlooConnections
from .method_hooks import after_method
from .nccl_watchdog import NcclWatchdog
from .store import await_ranks, waits_before_subgroup
from .teardown import note_group

PIPELINE = re.compile(r"pipeline|(^|_)pp($|_)", re.IGNORECASE)
"""Matches the descriptions of pipeline groups: Megatron's PIPELINE_MODEL_PARALLEL_GROUP, a DeviceMesh's mesh_pp."""
WIDER_THAN_PIPELINE = "TENSOR"
"""Megatron's EXPERT_TENSOR_MODEL_PIPELINE_PARALLEL_GROUP has several ranks of each stage."""

HELPER = ("torch.distributed.distributed_c10d", "_new_process_group_helper")
SPLIT = (HELPER[0], "ProcessGroup.split_group")
REGISTER = "_register_process_group"
STORE = ("torch.distributed.rendezvous", "_create_c10d_store")
DDP = ("torch.nn.parallel.distributed", "DistributedDataParallel.__init__")

_NOT_COMPILED = (
    "collectives",
    "cpython",
    "identity",
    "own_loop",
    "rank",
    "rehearsal",
    "results",
    "resume_check",
    "shared",
)
COMPILER_RULES = "torch._dynamo.trace_rules"
"""The module that lists the files which `torch.compile` skips."""

NOWHERE = ModuleType("nowhere")
"""A placeholder for a missing module or class."""

ATTEMPT_S = 1.0
"""The timeout of one attempt to connect to the store."""
FIRST_RETRY_S = 0.001
LAST_RETRY_S = 0.2
"""The initial and the longest interval between checks of whether the store is listening."""

# Python imports this codec on its first connection. All ranks would wait those 3 ms for a promoted hot spare.
codecs.lookup("idna")


class TorchHooks:
    """The patches of torch, which are active between `install` and `remove`."""

    def __init__(
        self,
        watchers: Mapping[str, Callable[[ModuleType], object]] | None = None,
        note_nccl: Callable[[float], None] = lambda timeout_s: None,
        makers: Makers | None = None,
        note_stage: Callable[[int], None] = lambda stage: None,
        compatibility: Compatibility | None = None,
    ) -> None:
        """Prepare the patches of torch without applying them.

        Args:
            watchers: Callbacks by module name. Each is called with its module once that is imported.
            note_nccl: Receives the timeout of each NCCL group, in seconds.
            makers: Further patches, by module and attribute path, such as `Work.wait`.
            note_stage: Receives this rank's pipeline stage when its pipeline group is created.
            compatibility: Checks torch's private names, and reports the functions that cannot be patched.
        """
        self.connections: GlooConnections | None = None
        """The connections of the current round, or None between rounds."""
        self._note_nccl = note_nccl
        self._note_stage = note_stage
        self.watchdog = NcclWatchdog()
        self._compatibility = compatibility
        self.store_port = 0
        """The port of the round's store."""
        self.hosts_store = False
        """Whether perdure hosts the store in this process, which keeps it alive for the whole round."""
        self.nccl_backend = ""
        """The name under which the current round has created an NCCL backend, or an empty string."""
        self.before_new_group: Callable[[], None] = lambda: None
        """Called before the training function creates a process group."""
        self.on_distributed_import: Callable[[], None] | None = None
        """Called if `torch.distributed` is imported during the current round."""
        self._makers = {
            HELPER: self._around_helper,
            SPLIT: self._around_split,
            STORE: self._around_store,
            DDP: after_method(_release_group_last),
            **(makers or {}),
        }
        self._has_connected = False
        """Whether `init_process_group` has connected to the round's store, and has not created its group yet."""
        self._guards_splits = False
        """Whether the default group may use NCCL, and has the round's store, in which an abort ends a wait."""
        self._subgroups = 0
        """How many NCCL groups this rank has begun to create since the default group, as a member or not."""
        self._patches = Patches()
        self._watchers = {
            COMPILER_RULES: exclude_from_compile,
            "torch.distributed": self._distributed_imported,
            **(watchers or {}),
        }

    def _distributed_imported(self, module: ModuleType) -> None:
        callback = self.on_distributed_import
        self.on_distributed_import = None
        if callback is not None and self.connections is not None:
            with suppress(OSError):  # the training function itself listens on MASTER_PORT
                callback()

    def install(self) -> None:
        if self._compatibility is not None:
            self._compatibility.watch(self._patches)
        for (module, path), maker in self._makers.items():
            self._patches.when_imported(module, functools.partial(self._patch, path, maker))
        # These are not among the makers, because `waits.py` and `recorder.py` wrap the same functions.
        for path, maker in (("ProcessGroup.barrier", _around_barrier), (REGISTER, self._around_register)):
            self._patches.when_imported(HELPER[0], functools.partial(self._patch, path, maker))
        for module, watcher in self._watchers.items():
            self._patches.when_imported(module, watcher)

    def remove(self) -> None:
        self._patches.close()
        self.connections = None
        self.store_port = 0

    def _patch(self, path: str, maker: Decorator, module: ModuleType) -> None:
        owner, last = _owner(module, path)
        if owner.__dict__.get(last) is not None:
            self._patches.decorate(owner, last, maker)
        elif self._compatibility is not None:
            self._compatibility.patch_missing(module.__name__, path)

    def _around_helper(self, original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def helper(*args: Any, **kwargs: Any) -> Any:
            connections = self.connections
            if connections is None:
                return original(*args, **kwargs)
            self.before_new_group()
            call = Call(original, list(args), kwargs)
            is_member = _is_member(call)
            if is_member and may_create_nccl(call):
                self.watchdog.correct_variables()
            with timed_groups():
                self._await_ranks(call)
                with connections.opening(call.get(0, "group_size")) if may_create_gloo(call) else nullcontext():
                    made = original(*args, **kwargs)
            if is_member and (timeout_s := self.watchdog.correct_timeout(_group_in(made))):
                self._note_nccl(timeout_s)
                self.nccl_backend = _cuda_backend_of(_group_in(made))
            return made

        return helper

    def _await_ranks(self, helper: Call) -> None:
        """Wait for the other ranks if `_new_process_group_helper` may connect NCCL, and needs all ranks for that."""
        distributed: Any = sys.modules["torch.distributed"]
        may_use_nccl = may_create_nccl(helper)
        subgroup: Sequence[int] = helper.get(2, "global_ranks_in_group")
        if not subgroup:
            self._subgroups = 0
            self._guards_splits = self._has_connected and may_use_nccl
            self._has_connected = False
            if self._guards_splits:
                await_ranks(helper.get(4, "store"), helper.get(0, "group_size"))
        elif may_use_nccl and not getattr(helper.get(6, "backend_options"), "lazy_init", False):
            self._subgroups += 1
            if waits_before_subgroup(self._subgroups, distributed.get_world_size()):
                self._await_split(distributed.group.WORLD)

    def _around_split(self, original: Callable[..., Any]) -> Callable[..., Any]:
        # For a subclass in Python, pybind11 calls the Python method again unless the calling frame has its name.
        @functools.wraps(original)
        def split_group(parent: Any, /, *args: Any, **kwargs: Any) -> Any:
            with timed_groups():
                self._await_split(parent)
                return original(parent, *args, **kwargs)

        return split_group

    def _await_split(self, parent: Any) -> None:
        """Wait for the ranks of `parent` if it is bound to a GPU, as every NCCL group is from torch 2.15 on.

        torch creates the subgroups of such a group by splitting its communicator, which needs even the ranks that are
        not members.
        """
        if self.connections is not None and self._guards_splits and parent.bound_device_id is not None:
            await_ranks(parent.get_group_store(), parent.size())

    def _around_register(self, original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def register(*args: Any, **kwargs: Any) -> Any:
            self._note_group(Call(original, list(args), kwargs).get(1, "group"))
            return original(*args, **kwargs)

        return register

    def _note_group(self, group: Any) -> None:
        if self.connections is not None:
            note_group(group)
            self.watchdog.correct_timeout(group)  # a group that is split off bypasses the helper
        with suppress(AttributeError, RuntimeError):  # a group that is implemented in Python may have no description
            if PIPELINE.search(group.group_desc) and WIDER_THAN_PIPELINE not in group.group_desc:
                self._note_stage(group.rank())

    def _around_store(self, original: Callable[..., Any]) -> Callable[..., Any]:
        def create(
            hostname: str, port: int, rank: int, world_size: int, timeout: timedelta, *args: Any, **kwargs: Any
        ) -> Any:
            if port != self.store_port:
                return original(hostname, port, rank, world_size, timeout, *args, **kwargs)
            self._has_connected = True
            if rank == 0:
                # As under torchrun, rank 0 does not wait for the other ranks here, which torch does by polling every 10
                # ms. It must wait if only the trainer holds the store, which might be freed before the last rank
                # connects.
                return original(hostname, port, rank, 1 if self.hosts_store else world_size, timeout, *args, **kwargs)
            deadline = time.monotonic() + timeout.total_seconds()
            while True:
                _wait_until_served(hostname, port, deadline)
                left = max(deadline - time.monotonic(), 0.001)
                attempt = timedelta(seconds=min(ATTEMPT_S, left))
                try:
                    store = original(hostname, port, rank, world_size, attempt, *args, **kwargs)
                except RuntimeError:
                    if time.monotonic() >= deadline:
                        raise
                    continue
                store.set_timeout(timeout)
                return store

        @functools.wraps(original)
        def timed_create(*args: Any, **kwargs: Any) -> Any:
            with timed_groups():
                return create(*args, **kwargs)

        return timed_create


def _group_in(made: Any) -> Any:
    """Return the group in the result of `_new_process_group_helper`, which is usually (group, store)."""
    return cast(Any, made)[0] if isinstance(made, tuple) else made


def _cuda_backend_of(group: Any) -> str:
    """Return the name under which the group's CUDA backend is registered. The backend's own name may differ."""
    config: str = sys.modules[HELPER[0]]._world.pg_backend_config.get(group, "")
    return next((pair.removeprefix("cuda:") for pair in config.split(",") if pair.startswith("cuda:")), "nccl")


def _around_barrier(original: Callable[..., Any]) -> Callable[..., Any]:
    # For a subclass in Python, pybind11 calls the Python method again unless the calling frame has its name.
    def barrier(group: Any, /, *args: Any, **kwargs: Any) -> Any:
        options = kwargs.get("opts")
        if options is not None and _leaves_gpu_open(options) and (gpu := _misguessed_gpu()) is not None:
            options.device_ids = [gpu]
        return original(group, *args, **kwargs)

    barrier._torchdynamo_disable = True  # pyright: ignore[reportFunctionMemberAccess]
    return barrier


def _leaves_gpu_open(options: Any) -> bool:
    return options.device.type == "cuda" and options.device.index is None and not options.device_ids


def _misguessed_gpu() -> int | None:
    """Return the GPU `LOCAL_RANK` if the trainer uses it, and torch's guess from the global rank would be another."""
    torch: Any = sys.modules["torch"]
    contexts = devices_with_context()
    gpu = int(os.environ.get("LOCAL_RANK", -1))
    if gpu not in contexts or torch.cuda.current_device() != gpu:
        return None
    return None if torch.distributed.get_rank() % torch.cuda.device_count() == gpu else gpu


def _release_group_last(model: object) -> None:
    # After `destroy_process_group` the model holds the last references to its group, and Python drops attributes in
    # insertion order. If the reducer's reference goes last, it joins gloo's threads with the GIL held, while they
    # need the GIL to free the last collective's tensors. The group's Python object releases the GIL for that join,
    # so move it to the end.
    attributes = vars(model)
    if "process_group" in attributes:
        attributes["process_group"] = attributes.pop("process_group")


@functools.cache
def exclude_from_compile(rules: Any) -> None:
    """Make `torch.compile` skip perdure's code. rules: the module COMPILER_RULES."""
    if not hasattr(rules, "add"):
        return
    # The hooks in `training/` may run inside a compiled model, where a skipped function would break the graph.
    names = _NOT_COMPILED
    if isinstance(getattr(rules, "SKIP_DIRS", None), list):
        # Each call of `add` takes milliseconds to compile that list into a pattern, so call it only for the last name.
        runtime = os.path.dirname(os.path.dirname(__file__))
        rules.SKIP_DIRS.extend(f"{runtime}/{name}/" for name in names[:-1])
        rules.SKIP_DIRS.append(switches.__file__)
        names = names[-1:]
    for name in names:
        rules.add(f"perdure.worker_runtime.{name}")


def _owner(module: ModuleType, path: str) -> tuple[Any, str]:
    """Return the object that holds the last attribute of the dotted `path`, and that attribute's name."""
    *classes, last = path.split(".")
    return functools.reduce(lambda owner, name: getattr(owner, name, NOWHERE), classes, module), last


def may_create_nccl(helper: Call) -> bool:
    """Whether this call of `_new_process_group_helper` may create an NCCL backend."""
    backend = str(helper.get(3, "backend"))
    return sys.modules["torch.distributed"].is_nccl_available() and ("nccl" in backend or backend == "undefined")


def may_create_gloo(helper: Call) -> bool:
    """Whether this call of `_new_process_group_helper` may open gloo's sockets in this process.

    The search for them reads all descriptors, and rank 0 has one for each rank, because it serves the store.
    """
    if not _is_member(helper):
        return False
    distributed = sys.modules["torch.distributed"]
    is_debugged = distributed.get_debug_level() == distributed.DebugLevel.DETAIL  # torch then checks NCCL through gloo
    return is_debugged or helper.get(3, "backend") != "nccl"


def _is_member(helper: Call) -> bool:
    """Whether this rank belongs to the group that a call of `_new_process_group_helper` creates."""
    return helper.get(1, "group_rank") is not None


def _wait_until_served(host: str, port: int, deadline: float) -> None:
    """Wait until `host:port` accepts a connection. At the deadline, return and let torch's client raise the error."""
    pause = FIRST_RETRY_S
    while time.monotonic() < deadline:
        with suppress(OSError):
            socket.create_connection((host, port), timeout=max(deadline - time.monotonic(), 0.001)).close()
            return
        time.sleep(pause)  # outside any `except` block, where an interrupt would be deferred
        pause = min(pause * 2, LAST_RETRY_S)
