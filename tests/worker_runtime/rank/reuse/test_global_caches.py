"""Tests that global caches are reset between rounds, so that no result depends on an earlier round."""

import copy
import importlib
import json
import os
import pickle
import random
import sys
import warnings
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest import mock

import pytest

from perdure.protocol.messages.agent_rank import Entered, Finish, Raised, Ready, Returned
from perdure.worker_runtime.rank.reuse.global_caches import CACHES, ENTRIES, GlobalCache, GlobalCaches
from perdure.worker_runtime.shared.environment_rules import numbers

from ....suites import in_release
from ....warm import run_warm
from ...harness import Rank, trainer, trainers
from ...real_megatron import import_megatron

with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # torch warns about other packages on import
    import torch
    import torch.distributed

PROCESSES = 4
IMPORT_S = 100.0
OPERATIONS = Path(__file__).parents[2] / "operations.py"


def _rounds(seed: int, count: int) -> list[list[int | None]]:
    """Return random rank assignments: first all processes in order, then shuffled, with varying world sizes."""
    dice = random.Random(seed)
    plan: list[list[int | None]] = [list(range(PROCESSES))]
    for world in (PROCESSES, *(dice.choice((2, 3, PROCESSES)) for _ in range(count - 3)), PROCESSES):
        ranks: list[int | None] = [*range(world), *[None] * (PROCESSES - world)]
        dice.shuffle(ranks)
        plan.append(ranks)
    return plan


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [4, in_release(6)])
def test_processes_with_other_ranks_compute_what_fresh_ones_do(tmp_path: Path, rounds: int) -> None:
    plan = _rounds(3, rounds)
    assert None in plan[2], "the world shrinks and grows again"
    environ = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    done = run_warm([sys.executable, str(OPERATIONS), str(tmp_path), json.dumps(plan)], env=environ)
    assert done.returncode == 0, f"{plan}\n{done.stderr[-8000:]}"
    assert not (tmp_path / "notes").exists(), (tmp_path / "notes").read_text()
    fresh = {(line["world"], line["rank"]): line["results"] for line in _lines(tmp_path / "reference")}
    found = _lines(tmp_path / "rounds")
    assert len(found) == sum(rank is not None for ranks in plan for rank in ranks)
    for line in found:
        where = f"round {line['round']} of {plan}, rank {line['rank']}"
        assert line["results"] == fresh[line["world"], line["rank"]], where


def _lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


# ---- in the real loop ---------------------------------------------------------------------------------------------

COMPILED_AND_KEPT = """
    import warnings; warnings.simplefilter("ignore")
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import Replicate, Shard, distribute_tensor
    @torch.compile(backend="eager")
    def save_id_in(x): return x + dist.get_rank()
    import weakref
    kept = weakref.WeakKeyDictionary()  # perdure would empty a dict for another rank
    @perdure.resilient
    def train(round):
        dist.init_process_group("gloo")
        mesh = init_device_mesh("cpu", (2,))
        tensor = distribute_tensor(torch.arange(4.0), mesh, [Replicate()]) + 1
        local = tensor.redistribute(placements=[Shard(0)]).to_local().tolist()
        assert local == [1.0 + 2 * round.rank, 2.0 + 2 * round.rank], local
        assert float(save_id_in(torch.zeros(1))) == round.rank
        assert torch.compiler.config.cache_key_tag.endswith(f"rank {round.rank} of 2")
        old = kept.get(train) if round.index >= 2 else None
        if round.index < 2: kept[train] = tensor
        round.ping(1)
        if round.index < 2: time.sleep(1000)
        return old.redistribute(placements=[Shard(0)])
    train()
"""


@pytest.mark.slow
def test_a_compiled_function_knows_its_rank_and_a_kept_mesh_is_refused() -> None:
    ranks = [Rank(COMPILED_AND_KEPT, slot=f"n0/{number}", torch=True) for number in range(2)]
    with trainers(*ranks):
        readies = [rank.expect(Ready, IMPORT_S) for rank in ranks]
        for index, assigned in enumerate(((0, 1), (1, 0), (0, 1))):
            for rank, assignment in zip(ranks, assigned, strict=True):
                rank.enter(index, assignment, 2, readies[assigned.index(0)].port)
            for rank in ranks:
                assert rank.expect(Entered) == Entered(index)
            if index < 2:
                for rank in ranks:
                    rank.wait_page(1)
                readies = [rank.interrupt(index) for rank in ranks]
        for rank, assignment in zip(ranks, (1, 0), strict=True):
            message = rank.expect(Raised).fault.message
            assert f"a DeviceMesh of round 1 (rank {assignment} of 2) is used in round 2" in message, message


NEVER_COMPILES = """
    from unittest import mock
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import Shard, distribute_tensor
    from perdure.worker_runtime.rank.reuse.global_caches import GlobalCaches
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    memories = GlobalCaches(print)
    memories.watch(dist.device_mesh)
    memories.enter(0, 0, 1)
    weight = distribute_tensor(torch.ones(2), init_device_mesh("cpu", (1,)), [Shard(0)]).requires_grad_()
    weight.sum().backward()
    torch.optim.AdamW([weight]).step()
    memories.forget()
    assert "torch._dynamo" in sys.modules
    before = set(sys.modules)
    with mock.patch("torch.cuda.is_available", return_value=True):
        memories.enter(1, 1, 2)
    print(len(set(sys.modules) - before), "new modules")
"""


@pytest.mark.slow
def test_recovery_imports_no_compiler_if_nothing_was_compiled() -> None:
    with trainer(NEVER_COMPILES, torch=True) as rank:
        code, stdout, stderr = rank.end()
        assert (code, stdout) == (0, "0 new modules\n"), stderr


LEFT_BEHIND = """
    import warnings; warnings.simplefilter("ignore")
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import Replicate, distribute_tensor
    def work():
        dist.init_process_group("gloo")
        mesh = init_device_mesh("cpu", (1,))
        assert (distribute_tensor(torch.ones(2), mesh, [Replicate()]) + 1).device_mesh is mesh
    @perdure.resilient
    def train(round): work()
    @perdure.resilient
    def evaluate(round): work()
    train()
    dist.all_reduce(torch.ones(1))
    evaluate()
    dist.barrier()
"""


@pytest.mark.slow
def test_groups_that_a_function_leaves_last_until_the_next_function_begins() -> None:
    with trainer(LEFT_BEHIND, torch=True) as rank:
        for index in range(2):
            rank.enter(index, port=rank.expect(Ready, IMPORT_S).port)
            assert rank.expect(Entered) == Entered(index)
            assert rank.expect(Returned) == Returned(index)
            rank.send(Finish(0, "done"))
        code, _, stderr = rank.end()
        assert code == 0, stderr


# ---- the table ----------------------------------------------------------------------------------------------------


def _of_torch() -> list[GlobalCache]:
    version = numbers(torch.__version__)[:2]
    return [each for each in (*CACHES, *ENTRIES) if each.module.startswith("torch.") and each.applies(version)]


@pytest.mark.parametrize("memory", _of_torch(), ids=lambda memory: memory.what)
def test_each_listed_cache_exists_in_torch(memory: GlobalCache) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        module = importlib.import_module(memory.module)
    memory.forget(module)


def test_save_plans_and_the_rng_tracker_are_reset() -> None:
    from torch.distributed.checkpoint.planner import SavePlan, SavePlanner
    from torch.distributed.tensor import _random

    SavePlanner._cached_save_plan["key"] = SavePlan([])  # pyright: ignore[reportPrivateUsage]
    setattr(_random, "_rng_tracker", object())  # noqa: B010 - its type is that of a tracker
    GlobalCaches(_fail).forget()
    assert SavePlanner._cached_save_plan == {}  # pyright: ignore[reportPrivateUsage]
    assert _random._rng_tracker is None  # pyright: ignore[reportPrivateUsage]


def test_an_expired_mesh_warns_and_can_still_be_copied_and_pickled() -> None:
    from torch.distributed import device_mesh

    torch.distributed.init_process_group("gloo", store=_store(), rank=0, world_size=1)
    notes: list[str] = []
    memories = GlobalCaches(lambda level, text: notes.append(text))
    memories.watch(device_mesh)
    try:
        memories.enter(0, 0, 1)
        mesh = device_mesh.init_device_mesh("cpu", (1,))
        for _ in range(3):
            device_mesh.init_device_mesh("cpu", (1,))  # gone at once, as those that are cut in every step
        same = device_mesh.init_device_mesh("cpu", (1,))
        assert mesh == same
        memories.forget()
        memories.enter(1, 0, 1)
        new = device_mesh.init_device_mesh("cpu", (1,))
        assert mesh == same
        assert mesh != new
        assert copy.deepcopy(mesh) is mesh
        assert pickle.loads(pickle.dumps(mesh)) == new
        assert notes == []
        assert mesh.get_local_rank() == mesh.get_local_rank() == 0
        (text,) = notes
        assert text.startswith("a DeviceMesh of round 0 (rank 0 of 1) is used in round 1 (rank 0 of 1): ")
        memories.forget()
        memories.enter(2, 1, 2)
        with pytest.raises(RuntimeError, match=r"is used in round 2 \(rank 1 of 2\)"):
            mesh.get_local_rank()
    finally:
        memories.unwatch()
        torch.distributed.destroy_process_group()
    assert not hasattr(device_mesh.DeviceMesh.__init__, "__wrapped__")


def _store() -> Any:
    return torch.distributed.HashStore()  # pyright: ignore[reportPrivateImportUsage]


def _fail(level: str, text: str) -> None:
    raise AssertionError(f"{level}: {text}")


def test_a_missing_cache_is_logged_once_and_the_others_are_reset(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("megatron", "megatron.core", "megatron.core.parallel_state"):
        monkeypatch.setitem(sys.modules, name, ModuleType(name))
    state = sys.modules["megatron.core.parallel_state"]
    for name in ("destroy_model_parallel", "destroy_global_memory_buffer"):
        setattr(state, name, lambda name=name: getattr(state, f"state_of_{name}"))
    cdb = ModuleType("deepspeed.comm.comm")
    cdb.cdb = object()  # pyright: ignore[reportAttributeAccessIssue]
    monkeypatch.setitem(sys.modules, "deepspeed.comm.comm", cdb)
    notes: list[str] = []
    memories = GlobalCaches(lambda level, text: notes.append(f"{level}: {text}"))
    memories.forget()
    memories.forget()
    assert [note.partition(" cannot be reset between rounds: AttributeError")[0] for note in notes] == [
        "debug: Megatron's state (megatron.core)",
    ]
    assert "destroy_model_parallel" in notes[0]
    assert "destroy_global_memory_buffer" in notes[0]
    assert cdb.cdb is None  # pyright: ignore[reportAttributeAccessIssue]


def test_a_mesh_can_be_created_with_keywords() -> None:
    from torch.distributed import device_mesh

    caches = GlobalCaches(lambda level, text: None)
    caches.watch(device_mesh)
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    try:
        assert device_mesh.DeviceMesh(device_type="cpu", mesh=[0]).size() == 1
    finally:
        caches.unwatch()
        torch.distributed.destroy_process_group()


REDISTRIBUTES = """
import torch._dynamo  # if it is imported in a round, default arguments in torch keep the group of that one
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard
kept, first = [], []
@perdure.resilient
def train(round):
    end = time.monotonic() + 60
    first.append(len(os.listdir("/proc/self/task")))
    while (threads := len(os.listdir("/proc/self/task"))) > first[0] and time.monotonic() < end:
        time.sleep(0.01)
    dist.init_process_group("gloo")
    kept.append(init_device_mesh("cpu", (1,)))
    DTensor.from_local(torch.ones(4), kept[-1], [Shard(0)]).full_tensor()
    raise ValueError(f"{max(threads - first[0], 0)} threads more")
train()
"""


@pytest.mark.slow
def test_no_mesh_keeps_the_threads_of_its_round() -> None:
    with trainers(Rank(REDISTRIBUTES, torch=True)) as (rank,):
        for index in range(3):
            rank.start(index)
            assert rank.expect(Raised).fault.message == "ValueError: 0 threads more"


def test_fp8_tables_are_reset_and_compiled_code_is_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """Transformer Engine's `destroy_ub` resets the compiler."""
    engine = mock.Mock(_ub_communicators=None)
    for name in ("quantization", "module.base"):
        monkeypatch.setitem(sys.modules, f"transformer_engine.pytorch.{name}", engine)
    GlobalCaches(_fail).forget()
    assert engine.mock_calls == [mock.call.FP8GlobalStateManager.reset()]


LEAVES_STATE = """
import gc, json, multiprocessing, types, weakref
from perdure.checkpoint_io.state.kinds import has_plain_attributes
from perdure.checkpoint_io.state.objects.nodes import has_slots, is_leaf

megatron = sys.modules["megatron.core.parallel_state"] = types.ModuleType("megatron.core.parallel_state")
megatron.destroy_model_parallel = lambda: os.write(1, b"teardown with groups: %d\\n" % dist.is_initialized())
context = multiprocessing.get_context("forkserver")
torch.earlier, torch.pools = weakref.WeakSet(), []

@perdure.resilient
def train(round):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    class Model:
        pass
    has_plain_attributes(Model), has_slots(Model), is_leaf(Model())
    alive = len(torch.earlier)
    torch.earlier.add(Model)
    gc.freeze()
    pool = context.Pool(1)
    torch.pools.append(pool)  # its worker outlives the round
    raise ValueError(json.dumps([alive, pool.apply(os.getenv, ["RANK"]), pool.apply(os.getppid)]))
train()
"""


@pytest.mark.slow
def test_a_round_inherits_no_frozen_objects_and_no_workers_rank() -> None:
    found = []
    with trainer(LEAVES_STATE, torch=True) as rank:
        for index, assignment in enumerate((1, 1, 2)):
            rank.enter(index, assignment, 3, rank.expect(Ready).port)
            assert rank.expect(Entered) == Entered(index)
            found.append(json.loads(rank.expect(Raised).fault.message.removeprefix("ValueError: ")))
        rank.expect(Ready)
        _, stdout, _ = rank.finish()
    alive, workers_ranks, servers = zip(*found, strict=True)
    assert alive == (0, 0, 0)
    assert workers_ranks == ("1", "1", "2")
    assert servers[0] == servers[1] != servers[2], "the same rank keeps its fork server"
    assert stdout == "teardown with groups: 1\n" * 3


def test_accelerate_is_reset() -> None:
    """With the real package, where it is installed: nothing of perdure needs it."""
    state = pytest.importorskip("accelerate.state")
    state.PartialState(cpu=True)
    assert state.PartialState._shared_state
    GlobalCaches(_fail).forget()
    assert not state.PartialState._shared_state


def test_megatron_is_reset() -> None:
    """With the real package, where it is installed."""
    parallel = import_megatron("megatron.core.parallel_state")
    parallel.set_tensor_model_parallel_rank(3)
    GlobalCaches(_fail).forget()
    assert parallel._MPU_TENSOR_MODEL_PARALLEL_RANK is None
