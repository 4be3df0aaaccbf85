"""Clears what torch and other packages remember of ranks, groups and meshes when a round is over.

In the next round a process may have another rank and other peers, and it has other process groups under the old names.
Caches by a name or a mesh are then wrong without an error: DTensor operations took the coordinate of the earlier rank
from one.

- `MEMORIES` lists these caches, and how each is cleared: between any two rounds, since the groups are gone even if the
  rank is the same. Packages that are not imported are left out.
- Meshes of earlier rounds are *expired*: they equal no other mesh any more. Caches of other threads (autograd has one
  for each device) and of the user cannot be cleared from here; so a lookup with a new mesh finds nothing old in them.
- An expired mesh that the script still uses raises an error if the process has another rank or world size now, because
  its coordinate is wrong. If not, the log has a warning.
- `CODE` is cleared only where it must be, since it costs compilations: compiled code contains rank, world size and
  meshes as constants.
"""

import copyreg
import functools
import os
import sys
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from types import ModuleType
from typing import Any, ClassVar, cast

from ...protocol.host.versions import numbers
from .teardown import release

Note = Callable[[str, str], None]

MESH_MODULE = "torch.distributed.device_mesh"
KILL_LIMIT_S = 5.0
"""How long the process that writes torch's checkpoints may take to die."""

LOOKS = (
    "get_all_groups",
    "get_coordinate",
    "get_group",
    "get_local_rank",
    "_is_current_rank_part_of_mesh",
    "_sym_get_coordinate",
)
"""Methods of a mesh whose results belong to its round. Not each version of torch has all of them."""


@dataclass(frozen=True, slots=True)
class Remembered:
    """One memory that outlives a round."""

    what: str
    """Its name for the log."""
    module: str
    """The module that has it."""
    forget: Callable[[Any], object]
    """Clears it; gets that module."""
    since: tuple[int, int] = (2, 8)
    """The first version of torch that has it."""

    def applies(self, torch: tuple[int, ...]) -> bool:
        return self.module.partition(".")[0] != "torch" or torch >= self.since


def _set(value: object, *names: str) -> Callable[[Any], None]:
    """Set globals of the module."""

    def forget(module: Any) -> None:
        for name in names:
            getattr(module, name)  # raises an error if this version of the package has no such name
            setattr(module, name, value)

    return forget


def _cleared(*names: str) -> Callable[[Any], None]:
    """Empty dicts, lists or sets of the module."""

    def forget(module: Any) -> None:
        for name in names:
            getattr(module, name).clear()

    return forget


def _called(path: str, *args: object) -> Callable[[Any], None]:
    """Call a function of the module, by its dotted name in it."""

    def forget(module: Any) -> None:
        found = module
        for name in path.split("."):
            found = getattr(found, name)
        found(*args)

    return forget


def _forget_output_specs(module: Any) -> None:
    cache = module.DTensor._op_dispatcher.sharding_propagator.propagate_op_sharding
    # Each thread has such a cache; this is the main thread's. Until torch 2.9 it contains a functools cache.
    (cache if hasattr(cache, "cache_clear") else cache.cache).cache_clear()


def _forget_tensor_meta(module: Any) -> None:
    kind = module.ShardingPropagator
    (getattr(kind, "_propagate_tensor_meta_cached", None) or kind._propagate_tensor_meta).cache_clear()


def _forget_mesh_context(module: Any) -> None:
    context = module._mesh_resources
    # The main thread's stack of `with mesh:`, and until torch 2.9 the table of meshes that were cut from others.
    context.__dict__.clear()
    context.__init__()


def _forget_save_plans(module: Any) -> None:
    kind = module.SavePlanner
    for name in ("save_plan", "final_save_plan", "all_plans", "global_plan", "metadata"):
        getattr(kind, f"_cached_{name}").clear()


def _end_save_process(module: Any) -> None:
    made = module._CHECKPOINT_PROCESS
    module._CHECKPOINT_PROCESS = None
    if made is not None:
        # It cannot finish: it is in a process group with those of the other ranks, some of which may be gone.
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
    # This rank decides whether the process writes logs and checkpoints. Lightning sets it again with its strategy, and
    # until then it would be that of the round before.
    if hasattr(module.rank_zero_only, "rank"):
        module.rank_zero_only.rank = int(os.environ["RANK"])


MEMORIES = (
    Remembered("output specs of DTensor operations", "torch.distributed.tensor", _forget_output_specs),
    Remembered(
        "output specs of DTensor operations, in C++",
        "torch._C",
        _called("_clear_DTensor_sharding_propagator_cache"),
        since=(2, 10),
    ),
    Remembered("shapes of DTensor operations", "torch.distributed.tensor._sharding_prop", _forget_tensor_meta),
    Remembered(
        "plans of redistribute",
        "torch.distributed.tensor._redistribute",
        _called("_gen_transform_infos.cache_clear"),
    ),
    Remembered(
        "planners of redistribute",
        "torch.distributed.tensor._redistribute",
        _called("clear_redistribute_planner_cache"),
        since=(2, 13),
    ),
    Remembered(
        "bandwidths of meshes",
        "torch.distributed.tensor._collective_utils",
        _called("MeshTopoInfo.build_from_mesh.cache_clear"),
    ),
    Remembered("random numbers of DTensors", "torch.distributed.tensor._random", _set(None, "_rng_tracker")),
    Remembered("the mesh of `with mesh:`", MESH_MODULE, _forget_mesh_context),
    Remembered(
        "stores and buffers of symmetric memory",
        "torch.distributed._symmetric_memory",
        _cleared("_group_name_to_store", "_group_name_to_workspace_tensor"),
    ),
    Remembered(
        "the default group of ShardedTensor", "torch.distributed._shard.api", _set(None, "_CURRENT_PROCESS_GROUP")
    ),
    Remembered("plans of torch's checkpoints", "torch.distributed.checkpoint.planner", _forget_save_plans),
    Remembered(
        "the process that writes torch's checkpoints",
        "torch.distributed.checkpoint._async_process_executor",
        _end_save_process,
    ),
    Remembered(
        "names of workers of RPC",
        "torch.distributed.rpc.api",
        _cleared("_ALL_WORKER_NAMES", "_all_gather_sequence_id"),
    ),
    Remembered("how often RPC was set up", "torch.distributed.rpc", _set(0, "_init_counter")),
    Remembered("groups of compilation", "torch._dynamo.distributed", _set(None, "_COMPILE_PG", "_GUARD_PG")),
    Remembered("the group of compilation", "torch._dynamo.distributed", _set(None, "_COMPILE_SYNC_PG"), since=(2, 15)),
    Remembered(
        "the group of autotuning", "torch._inductor.distributed_autotune", _set(None, "_AUTOTUNE_PG"), since=(2, 11)
    ),
    # ---- beside torch ----
    Remembered("Megatron's groups", "megatron.core.parallel_state", _called("destroy_model_parallel")),
    Remembered("Megatron's buffers", "megatron.core.parallel_state", _called("destroy_global_memory_buffer")),
    Remembered(
        "Megatron's number of microbatches",
        "megatron.core.num_microbatches_calculator",
        _called("destroy_num_microbatches_calculator"),
    ),
    Remembered(
        "Megatron's state of result validation",
        "megatron.core.rerun_state_machine",
        _called("destroy_rerun_state_machine"),
    ),
    Remembered(
        "perdure's state machine for Megatron",
        "perdure.worker_runtime.trainers.rerun_state_machine",
        _called("destroy_rerun_state_machine"),
    ),
    Remembered("Megatron's arguments", "megatron.training.global_vars", _called("destroy_global_vars")),
    Remembered("userbuffers of Transformer Engine", "transformer_engine.pytorch.module.base", _called("destroy_ub")),
    Remembered("DeepSpeed's groups", "deepspeed.utils.groups", _forget_deepspeed_groups),
    Remembered("DeepSpeed's backend", "deepspeed.comm.comm", _set(None, "cdb")),
    Remembered("the state of accelerate", "accelerate.state", _called("AcceleratorState._reset_state", True)),
    Remembered("gradient accumulation of accelerate", "accelerate.state", _called("GradientState._reset_state")),
)
"""Cleared when a round is over and its groups are destroyed."""

ENTRIES = (
    Remembered("Lightning's rank", "lightning_utilities.core.rank_zero", _forget_lightning_rank),
    Remembered("Lightning's rank", "lightning_fabric.utilities.rank_zero", _forget_lightning_rank),
    Remembered("Lightning's rank", "lightning.fabric.utilities.rank_zero", _forget_lightning_rank),
)
"""Set again before a round begins."""

CODE = (Remembered("code that was compiled", "torch._dynamo", _called("reset")),)
"""Cleared if the process has another rank or world size now, or has made a mesh: compiled code may contain them."""


class Memories:
    """What this process remembers of its rounds. There is one object for all resilient functions: see `of_process`."""

    _one: "ClassVar[Memories | None]" = None

    def __init__(self, note: Note) -> None:
        self._note = note
        self._told: set[str] = set()
        self._meshes = _Meshes()
        self._seat: RankHere | None = None
        self._forgotten = True
        self._tag = _CacheTag()

    @classmethod
    def of_process(cls, note: Note) -> "Memories":
        """The object of this process. note: gets level and text of a line for the log"""
        if cls._one is None:
            cls._one = cls(note)
        cls._one._note = note
        return cls._one

    def watch(self, module: ModuleType) -> None:
        """torch's module of meshes is imported: keep track of the meshes that are made."""
        self._meshes.watch(module)

    def unwatch(self) -> None:
        """The resilient function has ended: restore what was changed in torch."""
        self._meshes.unwatch()
        self._tag.restore()

    def forget(self) -> None:
        """A round is over and its groups are destroyed."""
        self._all(MEMORIES)
        self._meshes.retire()
        self._forgotten = True

    def enter(self, round: int, rank: int, world_size: int) -> None:
        """A round begins. The environment has its variables already."""
        seat = RankHere(round, rank, world_size)
        moved = self._seat is not None and not self._seat.same_place(seat)
        if not self._forgotten:
            self.forget()  # the round before was completed, and this is the first one of another resilient function
        if moved or self._meshes.any_made:
            self._all(CODE)
        try:
            self._meshes.expire(seat, self._note)
        except Exception as error:
            self._tell(f"meshes ({MESH_MODULE})", error)
        self._all(ENTRIES)
        self._tag.set(rank, world_size)
        self._seat = seat
        self._forgotten = False

    def _all(self, memories: tuple[Remembered, ...]) -> None:
        version = numbers(getattr(sys.modules.get("torch"), "__version__", ""))[:2]
        for memory in memories:
            module = sys.modules.get(memory.module)
            if module is None or not memory.applies(version):
                continue
            try:
                memory.forget(module)
            except Exception as error:
                self._tell(f"{memory.what} ({memory.module})", error)

    def _tell(self, what: str, error: Exception) -> None:
        """Log, once for each memory, that it could not be cleared."""
        if what not in self._told:
            self._told.add(what)
            self._note("warning", f"{what} cannot be forgotten between rounds: {type(error).__name__}: {error}")


class _CacheTag:
    """Gives each rank keys of its own for compiled code on disk, which contains the rank and is found without it."""

    def __init__(self) -> None:
        self._users: str | None = None

    def set(self, rank: int, world_size: int) -> None:
        config: Any = sys.modules.get("torch.compiler.config")
        if config is None or not hasattr(config, "cache_key_tag"):
            return
        if self._users is None:
            self._users = str(config.cache_key_tag)
        config.cache_key_tag = f"{self._users} rank {rank} of {world_size}"

    def restore(self) -> None:
        config: Any = sys.modules.get("torch.compiler.config")
        if config is not None and self._users is not None:
            config.cache_key_tag = self._users
        self._users = None


@dataclass(frozen=True, slots=True)
class RankHere:
    """The place of this process in one round."""

    round: int
    rank: int
    world_size: int

    def same_place(self, other: "RankHere") -> bool:
        return (self.rank, self.world_size) == (other.rank, other.world_size)

    def __str__(self) -> str:
        return f"round {self.round} (rank {self.rank} of {self.world_size})"


class _Meshes:
    """The meshes that this process has made."""

    def __init__(self) -> None:
        self._kind: Any = None
        self._expired_kind: Any = None
        self._original: Callable[..., None] | None = None
        self._wrapper: Callable[..., None] | None = None
        self._made: dict[int, weakref.ref[Any]] = {}
        """Those of this round."""
        self._retired: dict[int, weakref.ref[Any]] = {}
        """Those of the round that is just over."""
        self.any_made = False
        """Whether this round has made any. They may be gone by now, while compiled code still contains them."""
        self._expiries = 0
        self._now = _Now()

    def watch(self, module: ModuleType) -> None:
        kind: Any = getattr(module, "DeviceMesh", None)
        if kind is None or self._original is not None:
            return
        original, made, retired = kind.__init__, self._made, self._retired

        @functools.wraps(original)
        def __init__(mesh: Any, *args: Any, **kwargs: Any) -> None:
            key = id(mesh)

            def gone(reference: object) -> None:
                made.pop(key, None)
                retired.pop(key, None)

            # Weak references: a training loop may make a mesh in every step.
            made[key] = weakref.ref(mesh, gone)
            self.any_made = True
            original(mesh, *args, **kwargs)

        self._kind, self._original, self._wrapper = kind, original, __init__
        kind.__init__ = __init__

    def unwatch(self) -> None:
        if self._original is not None and self._kind.__init__ is self._wrapper:
            self._kind.__init__ = self._original
        self._original = None

    def retire(self) -> None:
        """The round is over. Its meshes expire when the next one begins: finalize hooks may still use them."""
        self._retired.update(self._made)
        self._made.clear()
        # Whoever keeps a mesh must not keep the threads and sockets of its groups, round after round.
        groups: list[object] = []
        for reference in list(self._retired.values()):
            registry: dict[str, object] = getattr(reference(), "_pg_registry", {})
            groups += registry.values()
            registry.clear()
        if groups:
            release(groups)

    def expire(self, seat: RankHere, note: Note) -> None:
        """The next round begins at `seat`: from now on retired meshes equal no other, and a use of them is reported."""
        before, self._now.seat, self._now.note = self._now.seat, seat, note
        self._expiries += 1
        self.any_made = False
        for reference in list(self._retired.values()):
            mesh = reference()
            if mesh is None:
                continue
            # torch compares this when it compares meshes, and in the guards of compiled code. It sets it only if ranks
            # are threads of one process, which those of perdure are not.
            mesh._thread_id = -self._expiries
            mesh._perdure_seat = before
            mesh.__class__ = self._expired()
        self._retired.clear()

    def _expired(self) -> Any:
        if self._expired_kind is None:
            kind, now = self._kind, self._now
            more: dict[str, Any] = {name: _told(getattr(kind, name), now) for name in LOOKS if hasattr(kind, name)}
            more["__copy__"] = more["__deepcopy__"] = _itself
            more["__reduce_ex__"] = functools.partialmethod(_reduced, kind)
            self._expired_kind = type("DeviceMesh", (kind,), {"__module__": kind.__module__, **more})
        return self._expired_kind


def _itself(mesh: Any, *memo: object) -> Any:
    """An expired mesh is copied as itself: a copy would not be expired."""
    return mesh


def _reduced(mesh: Any, kind: Any, protocol: int) -> Any:
    """Pickle an expired mesh as a normal one, since the process that loads it has other rounds."""
    state = {**mesh.__getstate__(), "_thread_id": None}
    state.pop("_perdure_seat", None)
    make: Any = vars(copyreg)["_reconstructor"]  # `__newobj__` needs the class that the mesh has now
    return make, (kind, object, None), state


class _Now:
    """Where this process is now, for the methods of expired meshes."""

    def __init__(self) -> None:
        self.seat: RankHere | None = None
        self.note: Note | None = None
        self.told = False


def _told(original: Callable[..., Any], now: _Now) -> Callable[..., Any]:
    """The method `original` of an expired mesh."""

    @functools.wraps(original)
    def look(mesh: Any, *args: Any, **kwargs: Any) -> Any:
        made: RankHere | None = getattr(mesh, "_perdure_seat", None)
        text = (
            f"a DeviceMesh of {made} is used in {now.seat}: its groups are destroyed. Make meshes, and what is made "
            "with them (DTensors, models), anew in each round"
        )
        if made is None or now.seat is None or not made.same_place(now.seat):
            raise RuntimeError(text)
        if not now.told and now.note is not None:
            now.told = True
            now.note("warning", text)
        return original(mesh, *args, **kwargs)

    return look
