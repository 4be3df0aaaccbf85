"""Resets the global caches in which torch and other packages keep ranks, groups and meshes between rounds.

In the next round a process may have another rank and other peers, and its new process groups reuse the old names. A
cache that is keyed by a group name or a mesh is then silently wrong. For example, DTensor operations would use the
previous rank's coordinate.

- `CACHES` lists these caches and how to reset each. They are reset after every round, because the groups are gone
  even if the rank stays the same. Packages that are not imported are skipped.
- Meshes of earlier rounds are *expired*: they no longer compare equal to new meshes. So a lookup with a new mesh cannot
  hit an old entry in the caches that are out of reach: the user's, and those of other threads such as autograd's.
- Using an expired mesh raises an error if the rank or world size has changed, because its coordinate is wrong.
  Otherwise it logs a warning.
- Compiled code may contain the rank, the world size and meshes as constants. `compiled_code.py` has the rule for it.

State that cannot be reset is listed in `lasting_state.py`.
"""

import copyreg
import functools
import gc
import os
import sys
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from operator import attrgetter
from types import FunctionType, ModuleType
from typing import Any, ClassVar, cast

from ....checkpoint_io.deepspeed_engines import ENGINE_MODULE
from ....protocol.host.background import start_thread
from ....protocol.host.notes import Note, Warn, described
from ....protocol.host.versions import numbers
from ....protocol.patching.patches import Patches, fields_of
from ...collectives.method_hooks import before_method
from ...collectives.teardown import collect_garbage, release
from .compiled_code import DYNAMO, CompiledCode
from .deepspeed_state import destroy_engines, reset_module_numbers, reset_parameter_numbers
from .flushing import flushed_classes
from .frozen_heap import FROZEN_HEAP
from .temporary_files import FILE_CLOSER

OPTIONAL_INTERNALS = ("_forkserver", "_forkserver_alive_fd", "_forkserver_pid", "_lock")

MESH_MODULE = "torch.distributed.device_mesh"
KILL_LIMIT_S = 5.0
"""How long to wait for torch's asynchronous checkpoint process to die."""

ROUND_METHODS = (
    "get_all_groups",
    "get_coordinate",
    "get_group",
    "get_local_rank",
    "_is_current_rank_part_of_mesh",
    "_sym_get_coordinate",
)
"""The DeviceMesh methods whose results are valid for one round only. Some versions of torch lack some of them."""


@dataclass(frozen=True, slots=True)
class GlobalCache:
    """A global cache of torch or another package that outlives a round, and how to reset it."""

    what: str
    """The cache's name in the log."""
    module: str
    """The module that holds the cache."""
    forget: Callable[[Any], object]
    """Resets the cache, given its module."""
    since: tuple[int, ...] = ()
    """The first version of torch that has the cache, unless all supported versions have it."""

    def applies(self, torch: tuple[int, ...]) -> bool:
        return self.module.partition(".")[0] != "torch" or torch >= self.since


def _set(value: object, *names: str) -> Callable[[Any], None]:
    """Return a reset that sets the module's globals `names` to `value`."""

    def forget(module: Any) -> None:
        for name in names:
            getattr(module, name)  # raises an error if this version of the package has no such name
            setattr(module, name, value)

    return forget


def _cleared(*names: str) -> Callable[[Any], None]:
    """Return a reset that empties the module's containers `names`."""

    def forget(module: Any) -> None:
        for name in names:
            getattr(module, name).clear()

    return forget


def _called(path: str, **keywords: object) -> Callable[[Any], None]:
    """Return a reset that calls the module's function at the dotted `path`."""
    return lambda module: attrgetter(path)(module)(**keywords)


def _forget_output_specs(module: Any) -> None:
    # The cache is thread-local, so this clears the main thread's.
    module.DTensor._op_dispatcher.sharding_propagator.propagate_op_sharding.cache_clear()


def _forget_tensor_meta(module: Any) -> None:
    module.ShardingPropagator._propagate_tensor_meta_cached.cache_clear()


def _forget_mesh_context(module: Any) -> None:
    context = module._mesh_resources
    # Holds the main thread's stack of `with mesh:`.
    context.__dict__.clear()
    context.__init__()


def _forget_default_groups(module: Any) -> None:
    """Replace the process groups among the default arguments of a module's functions and constructors by None.

    A default of `group.WORLD` is None if the module is imported before there is a group. But DDP and the optimizers
    import some such modules at their first use, which would then use that round's group forever, and keep its tensors.
    """
    group_type = sys.modules["torch.distributed"].ProcessGroup
    for member in fields_of(module).values():
        function: object = fields_of(member).get("__init__") if isinstance(member, type) else member
        if isinstance(function, FunctionType) and function.__module__ == module.__name__ and function.__defaults__:
            defaults = function.__defaults__
            function.__defaults__ = tuple(None if isinstance(each, group_type) else each for each in defaults)


def _forget_save_plans(module: Any) -> None:
    kind = module.SavePlanner
    for name in ("save_plan", "final_save_plan", "all_plans", "global_plan", "metadata"):
        getattr(kind, f"_cached_{name}").clear()


def _end_save_process(module: Any) -> None:
    made = module._CHECKPOINT_PROCESS
    module._CHECKPOINT_PROCESS = None
    if made is not None:
        # The process cannot finish, because it shares a process group with those of other ranks, which may be dead.
        made._save_process.kill()
        made._save_process.join(KILL_LIMIT_S)


def _forget_deepspeed_groups(module: Any) -> None:
    if hasattr(module, "_release_process_group_references"):
        module._release_process_group_references()
        return
    for name, value in list(cast("dict[str, Any]", vars(module)).items()):
        if name == "mesh_device" or (name.isupper() and name.endswith(("_GROUP", "_GROUP_RANKS", "_RANK", "_SIZE"))):
            if isinstance(value, dict):
                cast("dict[str, Any]", value).clear()
            else:
                setattr(module, name, None)


def _forget_lightning_rank(module: Any) -> None:
    # This value decides whether the process writes logs and checkpoints. It would keep the previous round's rank until
    # Lightning sets up its strategy.
    if hasattr(module.rank_zero_only, "rank"):
        module.rank_zero_only.rank = int(os.environ["RANK"])


def _destroy_user_buffers(module: Any) -> None:
    if getattr(module, "_ub_communicators", None):  # `destroy_ub` also discards all compiled code
        module.destroy_ub()


def _abandon_fork_server(module: Any) -> None:
    """Make multiprocessing start a new fork server, because its workers inherit `RANK` from the server's start.

    The old server exits after its last worker. That may be a persistent one, so nothing here waits for it.
    """
    server = module._forkserver
    with server._lock:
        pid = server._forkserver_pid
        if pid is None:
            return
        os.close(server._forkserver_alive_fd)
        server._forkserver_pid = None
    start_thread("perdure-reap", os.waitpid, pid, 0)


def _reset_megatron(module: Any) -> None:
    # Imported by name, because the runtime does not depend on integrations. The script need not have imported it.
    import_module("perdure.integrations.megatron.resets").reset_global_state()


CACHES = (
    GlobalCache("output specs of DTensor operations", "torch.distributed.tensor", _forget_output_specs),
    GlobalCache(
        "output specs of DTensor operations, in C++",
        "torch._C",
        _called("_clear_DTensor_sharding_propagator_cache"),
    ),
    GlobalCache("shapes of DTensor operations", "torch.distributed.tensor._sharding_prop", _forget_tensor_meta),
    GlobalCache(
        "plans of redistribute",
        "torch.distributed.tensor._redistribute",
        _called("_gen_transform_infos.cache_clear"),
    ),
    GlobalCache(
        "planners of redistribute",
        "torch.distributed.tensor._redistribute",
        _called("clear_redistribute_planner_cache"),
        since=(2, 13),
    ),
    GlobalCache(
        "bandwidths of meshes",
        "torch.distributed.tensor._collective_utils",
        _called("MeshTopoInfo.build_from_mesh.cache_clear"),
    ),
    GlobalCache("random numbers of DTensors", "torch.distributed.tensor._random", _set(None, "_rng_tracker")),
    GlobalCache("the mesh of `with mesh:`", MESH_MODULE, _forget_mesh_context),
    GlobalCache(
        "the default group of ShardedTensor", "torch.distributed._shard.api", _set(None, "_CURRENT_PROCESS_GROUP")
    ),
    GlobalCache("default arguments", "torch.distributed.nn.functional", _forget_default_groups),
    GlobalCache("default arguments", "torch.distributed.fsdp.sharded_grad_scaler", _forget_default_groups),
    GlobalCache("default arguments", "torch.distributed.optim.zero_redundancy_optimizer", _forget_default_groups),
    GlobalCache("plans of torch's checkpoints", "torch.distributed.checkpoint.planner", _forget_save_plans),
    GlobalCache(
        "the process that writes torch's checkpoints",
        "torch.distributed.checkpoint._async_process_executor",
        _end_save_process,
    ),
    GlobalCache(
        "RPC's worker names",
        "torch.distributed.rpc.api",
        _cleared("_ALL_WORKER_NAMES", "_all_gather_sequence_id"),
    ),
    GlobalCache("RPC's initialization counter", "torch.distributed.rpc", _set(0, "_init_counter")),
    GlobalCache("Dynamo's process groups", "torch._dynamo.distributed", _set(None, "_COMPILE_PG", "_GUARD_PG")),
    GlobalCache("Dynamo's sync group", "torch._dynamo.distributed", _set(None, "_COMPILE_SYNC_PG"), since=(2, 15)),
    GlobalCache("Inductor's autotuning group", "torch._inductor.distributed_autotune", _set(None, "_AUTOTUNE_PG")),
    # ---- other packages ----
    GlobalCache("Megatron's state", "megatron.core", _reset_megatron),
    GlobalCache(
        "the rerun state machine",
        "perdure.integrations.megatron.rerun_state_machine",
        _called("destroy_rerun_state_machine"),
    ),
    # These list each layer's scaling statistics with the group that reduces them. Older versions have only `fp8`.
    GlobalCache("FP8 tables", "transformer_engine.pytorch.quantization", _called("FP8GlobalStateManager.reset")),
    GlobalCache("FP8 tables", "transformer_engine.pytorch.fp8", _called("FP8GlobalStateManager.reset")),
    GlobalCache("DeepSpeed's engines", ENGINE_MODULE, destroy_engines),
    GlobalCache("ZeRO's parameter numbers", "deepspeed.runtime.zero.partition_parameters", reset_parameter_numbers),
    GlobalCache("ZeRO's module numbers", "deepspeed.runtime.zero.parameter_offload", reset_module_numbers),
    GlobalCache("DeepSpeed's groups", "deepspeed.utils.groups", _forget_deepspeed_groups),
    GlobalCache("DeepSpeed's backend", "deepspeed.comm.comm", _set(None, "cdb")),
    GlobalCache(
        "the state of accelerate",
        "accelerate.state",
        _called("AcceleratorState._reset_state", reset_partial_state=True),
    ),
    GlobalCache("gradient accumulation of accelerate", "accelerate.state", _called("GradientState._reset_state")),
    # ---- partial resets of `lasting_state.py`, for a process that holds results and so cannot be replaced ----
    GlobalCache(
        "stores and buffers of symmetric memory",
        "torch.distributed._symmetric_memory",
        _cleared("_group_name_to_store", "_group_name_to_workspace_tensor"),
    ),
    GlobalCache("user buffers", "transformer_engine.pytorch.module.base", _destroy_user_buffers),
)
"""Reset after a round's process groups are destroyed."""

ENTRIES = (
    GlobalCache("Lightning's rank", "lightning_utilities.core.rank_zero", _forget_lightning_rank),
    GlobalCache("Lightning's rank", "lightning_fabric.utilities.rank_zero", _forget_lightning_rank),
    GlobalCache("Lightning's rank", "lightning.fabric.utilities.rank_zero", _forget_lightning_rank),
)
"""Updated before each round."""

RANK_CACHES = (GlobalCache("multiprocessing's fork server", "multiprocessing.forkserver", _abandon_fork_server),)
"""Reset before the first round, and before each round with another rank or world size."""


class GlobalCaches:
    """Resets the global caches of torch and other packages between rounds. One per process: see `of_process`."""

    _one: "ClassVar[GlobalCaches | None]" = None

    def __init__(self, note: Note) -> None:
        self._note = note
        self.stale: set[str] = set()
        """The caches that could not be reset. A process that has any must not run another round."""
        self._meshes = _Meshes(lambda text: self._note("warning", text))
        self._assignment: RankAssignment | None = None
        self._is_reset = True
        self._compiled = CompiledCode()
        self._patches = Patches()
        self._has_frozen = False
        """Whether the last round has called `gc.freeze`."""

    @classmethod
    def of_process(cls, note: Note) -> "GlobalCaches":
        """Return this process's only `GlobalCaches`. `note` receives the level and text of a log line."""
        if cls._one is None:
            cls._one = cls(note)
        cls._one._note = note
        return cls._one

    def watch(self, module: ModuleType) -> None:
        """Start tracking new DeviceMesh objects. `module` is torch's `device_mesh`."""
        self._meshes.watch(module)

    def install(self) -> None:
        """At the start of a resilient function, freeze the libraries, and track process groups and `gc.freeze`."""
        FROZEN_HEAP.freeze(searched={*flushed_classes(), FILE_CLOSER})
        self._compiled.watch()
        self._patches.after(gc, "freeze", self._note_freeze)

    def unwatch(self) -> None:
        """Undo all patches at the end of a resilient function."""
        self._meshes.unwatch()
        self._compiled.unwatch()
        if not self._has_frozen:  # the script's own freeze stays
            FROZEN_HEAP.thaw()
        self._patches.close()

    def _note_freeze(self) -> None:
        self._has_frozen = True

    def forget(self) -> None:
        """Reset the global caches of torch and other packages after a round's process groups have been destroyed."""
        self._reset_all(CACHES)
        self._meshes.retire()
        self.unfreeze()
        self._is_reset = True

    def unfreeze(self) -> None:
        """Undo the script's `gc.freeze`, which hides its objects from the collector. The fork server's can stay."""
        if self._has_frozen:
            gc.unfreeze()

    def enter(self, round: int, rank: int, world_size: int) -> None:
        """Reset stale caches and expire old device meshes before a round. Its environment variables must be set.

        Raises:
            RuntimeError: If a cache may hold an earlier round's entries. The round's cleanup then replaces the process.
        """
        assignment = RankAssignment(round, rank, world_size)
        if not self._is_reset:
            self.forget()  # an earlier resilient function completed, so its last round was not cleaned up
        if self._has_frozen:
            self._has_frozen = False
            collect_garbage()  # before this round freezes the last one's garbage again
        is_same_place = self._assignment is not None and self._assignment.same_place(assignment)
        if not is_same_place:
            self._reset_all(RANK_CACHES)
        try:
            if self._assignment is not None:
                self._compiled.begin_round(is_still_valid=is_same_place and not self._meshes.any_made)
        except Exception as error:
            self._log_failure(f"compiled code ({DYNAMO})", error)
        try:
            self._meshes.expire(assignment)
        except Exception as error:
            self._log_failure(f"meshes ({MESH_MODULE})", error)
        self._reset_all(ENTRIES)
        if self.stale and self._assignment is not None:
            raise RuntimeError(f"this process could not reset {min(self.stale)}, so it is replaced")
        self._compiled.tag(rank, world_size)
        self._assignment = assignment
        self._is_reset = False

    def _reset_all(self, caches: tuple[GlobalCache, ...]) -> None:
        version = numbers(getattr(sys.modules.get("torch"), "__version__", ""))[:2]
        for cache in caches:
            module = sys.modules.get(cache.module)
            if module is None or not cache.applies(version):
                continue
            try:
                cache.forget(module)
            except Exception as error:
                self._log_failure(f"{cache.what} ({cache.module})", error)

    def _log_failure(self, what: str, error: Exception) -> None:
        """Log, once per cache, that the cache could not be reset. The process's replacement has its own line."""
        if what not in self.stale:
            self.stale.add(what)
            self._note("debug", f"{what} cannot be reset between rounds: {described(error)}")


@dataclass(frozen=True, slots=True)
class RankAssignment:
    """This process's rank assignment in one round."""

    round: int
    rank: int
    world_size: int

    def same_place(self, other: "RankAssignment") -> bool:
        return (self.rank, self.world_size) == (other.rank, other.world_size)

    def __str__(self) -> str:
        return f"round {self.round} (rank {self.rank} of {self.world_size})"


class _Meshes:
    """Tracks the DeviceMesh objects that this process creates."""

    def __init__(self, warn: Warn) -> None:
        self._kind: Any = None
        self._patches = Patches()
        self._made = weakref.WeakValueDictionary[int, Any]()
        """The meshes of the current round. The references are weak, because a loop may make a mesh in every step."""
        self._retired = weakref.WeakValueDictionary[int, Any]()
        """The meshes of the round that has just ended."""
        self.any_made = False
        """Whether this round has created a mesh. Compiled code may refer to a mesh even after it was freed."""
        self._expiries = 0
        self._assignment: RankAssignment | None = None
        """That of the current round."""
        self._warn = warn
        self._has_warned = False

    def watch(self, module: ModuleType) -> None:
        kind: Any = getattr(module, "DeviceMesh", None)
        if kind is not None:
            self.unwatch()
            self._kind = kind
            self._patches.decorate(kind, "__init__", before_method(self._note_mesh))

    def _note_mesh(self, mesh: object) -> None:
        self._made[id(mesh)] = mesh
        self.any_made = True

    def unwatch(self) -> None:
        self._patches.close()

    def retire(self) -> None:
        """Retire the round's meshes. They expire only when the next round begins, because finalize hooks may use
        them."""
        self._retired.update(self._made)
        self._made.clear()
        # A mesh that the trainer keeps must not keep its groups' threads and sockets alive.
        groups: list[object] = []
        for mesh in self._retired.values():
            registry: dict[str, object] = getattr(mesh, "_pg_registry", {})
            groups += registry.values()
            registry.clear()
        if groups:
            release(groups)

    def expire(self, assignment: RankAssignment) -> None:
        """Start a round with `assignment`: retired meshes no longer equal new ones, and their use is reported."""
        before = self._assignment
        self._assignment = assignment
        self._expiries += 1
        self.any_made = False
        for mesh in self._retired.values():
            # Mesh equality and the guards of compiled code include `_thread_id`. torch itself sets it only if ranks are
            # threads of one process, which is never the case under perdure.
            mesh._thread_id = -self._expiries
            mesh._perdure_assignment = before
            mesh.__class__ = self._expired_kind
        self._retired.clear()

    @functools.cached_property
    def _expired_kind(self) -> Any:
        kind = self._kind
        checked = before_method(self._report_use)
        more: dict[str, Any] = {name: checked(getattr(kind, name)) for name in ROUND_METHODS if hasattr(kind, name)}
        more["__copy__"] = more["__deepcopy__"] = _itself
        more["__reduce_ex__"] = functools.partialmethod(_reduced, kind)
        return type("DeviceMesh", (kind,), {"__module__": kind.__module__, **more})

    def _report_use(self, mesh: object) -> None:
        """Raise an error or warn, because the script uses a mesh of an earlier round."""
        made: RankAssignment | None = getattr(mesh, "_perdure_assignment", None)
        text = (
            f"a DeviceMesh of {made} is used in {self._assignment}: its groups are destroyed. Create meshes, and the "
            "DTensors and models that use them, inside the training function in every round"
        )
        if made is None or self._assignment is None or not made.same_place(self._assignment):
            raise RuntimeError(text)
        if not self._has_warned:
            self._has_warned = True
            self._warn(text)


def _itself(mesh: Any, *memo: object) -> Any:
    """Copy a DeviceMesh of an earlier round by returning it, because a real copy would not be marked as expired."""
    return mesh


def _reduced(mesh: Any, kind: Any, protocol: int) -> Any:
    """Pickle a DeviceMesh of an earlier round as a normal one, because expiry has no meaning where it is loaded."""
    state = {**mesh.__getstate__(), "_thread_id": None}
    state.pop("_perdure_assignment", None)
    make: Any = vars(copyreg)["_reconstructor"]  # `__newobj__` needs the class that the mesh has now
    return make, (kind, object, None), state
