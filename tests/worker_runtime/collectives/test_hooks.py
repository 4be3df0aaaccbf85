"""Tests the patches of torch."""

import importlib
import socket
import sys
import time
import warnings
from contextlib import closing
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from perdure.protocol.patching.patches import Call
from perdure.worker_runtime.collectives import gloo
from perdure.worker_runtime.collectives.gloo import GlooConnections
from perdure.worker_runtime.collectives.hooks import HELPER, STORE, TorchHooks, may_create_gloo
from perdure.worker_runtime.collectives.store import Port, await_ranks, host_store, waits_before_subgroup
from perdure.worker_runtime.shared.stderr import print_line

from ...checkpoint_io.ranks import run_ranks

with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # torch warns about other packages on import
    import torch
    import torch.distributed


@pytest.mark.parametrize(
    ("name", "stages"),
    [
        ("PIPELINE_MODEL_PARALLEL_GROUP", [0]),
        ("EXPERT_TENSOR_MODEL_PIPELINE_PARALLEL_GROUP", []),
        ("mesh_pp", [0]),
        ("mesh_dp", []),
        (None, []),
    ],
)
def test_the_pipeline_stage_is_taken_from_the_group(name: str | None, stages: list[int]) -> None:
    found: list[int] = []
    hooks = TorchHooks(note_stage=found.append)
    hooks.install()
    store = torch.distributed.HashStore()  # pyright: ignore[reportPrivateImportUsage]
    torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
    try:
        torch.distributed.new_group([0], group_desc=name)
    finally:
        torch.distributed.destroy_process_group()
        hooks.remove()
    assert found == stages


def test_a_group_is_created_behind_a_wrapper_that_hides_the_parameters(monkeypatch: pytest.MonkeyPatch) -> None:
    """DeepSpeed wraps the helper in this way."""
    c10d = sys.modules[HELPER[0]]
    originals = [getattr(c10d, HELPER[1])]
    monkeypatch.setattr(c10d, HELPER[1], lambda *args, **kwargs: originals[0](*args, **kwargs))
    with closing(Port()) as port:
        store = host_store(port, "127.0.0.1", port.number)
    hooks = TorchHooks()
    hooks.install()
    hooks.connections = GlooConnections(1, 1)
    hooks.store_port = store.port
    try:
        torch.distributed.init_process_group("gloo", f"tcp://127.0.0.1:{store.port}", rank=0, world_size=1)
        torch.distributed.new_group([0])
        torch.distributed.destroy_process_group()
    finally:
        hooks.connections.close()
        hooks.remove()


def test_another_packages_patch_is_kept_and_ours_forwards(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []
    for module, name in (HELPER, STORE):
        monkeypatch.setattr(sys.modules[module], name, lambda *args, name=name, **kwargs: calls.append(name))
    originals = [getattr(sys.modules[module], name) for module, name in (HELPER, STORE)]

    hooks = TorchHooks()
    hooks.install()
    hooks.store_port = 1
    helper = sys.modules[HELPER[0]]
    ours: Any = getattr(helper, HELPER[1])
    assert ours is not originals[0]

    def theirs(*args: Any) -> None:
        calls.append("theirs")
        ours(*args)

    monkeypatch.setattr(helper, HELPER[1], theirs)
    hooks.remove()
    assert getattr(helper, HELPER[1]) is theirs
    assert getattr(sys.modules[STORE[0]], STORE[1]) is originals[1]
    theirs()
    assert calls == ["theirs", HELPER[1]]

    # In the next resilient function their patch is the original, and our earlier wrapper only forwards.
    following = TorchHooks()
    following.install()
    getattr(helper, HELPER[1])()
    assert calls[2:] == ["theirs", HELPER[1]]
    following.remove()
    assert getattr(helper, HELPER[1]) is theirs


@pytest.mark.slow
def test_the_compiler_leaves_our_functions_alone() -> None:
    hooks = TorchHooks()
    hooks.install()
    rules = importlib.import_module("torch._dynamo.trace_rules")
    hooks.remove()
    assert rules.check(hooks.install)
    assert rules.check(print_line)


def test_rank_0_has_its_store_before_the_others_come() -> None:
    hooks, port = TorchHooks(), Port()
    hosted = host_store(port, "127.0.0.1", port.number)
    hooks.store_port, hooks.hosts_store = port.number, True
    hooks.install()
    try:
        create = getattr(sys.modules[STORE[0]], STORE[1])
        create("127.0.0.1", port.number, 0, 8, timedelta(seconds=20)).set("key", "value")
    finally:
        hooks.remove()
    assert hosted.get("key") == b"value"


def test_the_wait_for_a_store_does_not_defer_an_interrupt(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(seconds: float) -> None:
        raise InterruptedError(f"handling {sys.exception()}")

    monkeypatch.setattr(f"{TorchHooks.__module__}.time", SimpleNamespace(monotonic=time.monotonic, sleep=interrupt))
    hooks = TorchHooks()
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        hooks.store_port = deaf.getsockname()[1]
        hooks.install()
        try:
            with pytest.raises(InterruptedError, match="handling None"):
                getattr(sys.modules[STORE[0]], STORE[1])("127.0.0.1", hooks.store_port, 1, 2, timedelta(seconds=20))
        finally:
            hooks.remove()


def test_a_store_that_cannot_reach_itself_fails_with_torchs_error(monkeypatch: pytest.MonkeyPatch) -> None:
    distributed, port = sys.modules["torch.distributed"], Port()
    monkeypatch.setattr(distributed, "TCPStore", partial(distributed.TCPStore, timeout=timedelta(seconds=0.1)))
    with pytest.raises(RuntimeError):
        host_store(port, "224.0.0.1", port.number)  # TCP connects to no multicast address


def test_rank_0_waits_for_the_others_where_the_store_would_end_with_its_group() -> None:
    hooks, port = TorchHooks(), Port()
    port.close()
    hooks.store_port = port.number
    hooks.install()
    try:
        create = getattr(sys.modules[STORE[0]], STORE[1])
        with pytest.raises(RuntimeError, match="1/2 clients joined"):
            create("127.0.0.1", port.number, 0, 2, timedelta(seconds=1))
    finally:
        hooks.remove()


@pytest.mark.slow
def test_a_function_returns_whose_ddp_has_outlived_its_group(tmp_path: Path) -> None:
    """With torch 2.13 alone, and one core for a rank, one of the first few calls never returns."""
    source = """
    import faulthandler, os, sys, torch, torch.distributed as dist
    from perdure.worker_runtime.collectives.hooks import TorchHooks
    rank, cores = int(os.environ["RANK"]), sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[rank % len(cores)]})
    torch.set_num_threads(1)
    TorchHooks().install()

    def train(number):
        dist.init_process_group("gloo", init_method=f"file://{sys.argv[1]}/{number}", rank=rank, world_size=2)
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
        model(torch.ones(2)).sum().backward()
        dist.destroy_process_group()

    for number in range(30):
        faulthandler.dump_traceback_later(60, exit=True)
        train(number)
    """
    ranks = run_ranks(2, source, str(tmp_path))
    assert [rank.code for rank in ranks] == [0, 0], ranks


def test_the_ranks_meet_before_a_split():
    store = torch.distributed.HashStore()
    torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
    try:
        world = torch.distributed.group.WORLD
        world.bound_device_id = torch.device("cuda", 0)
        hooks = TorchHooks()
        hooks.connections = object()
        hooks._guards_splits = True
        hooks._await_split(world)
        assert torch.distributed.distributed_c10d._get_default_store().check(["perdure/arrived/0"])
    finally:
        torch.distributed.destroy_process_group()


@pytest.fixture
def in_round():
    """The patches in a round of rank 0 of 64, whose other ranks are torch's fake backend."""
    importlib.import_module("torch.testing._internal.distributed.fake_pg")

    hooks = TorchHooks()
    hooks.install()
    hooks.connections = GlooConnections(1, 64)
    torch.distributed.init_process_group("fake", store=torch.distributed.HashStore(), rank=0, world_size=64)
    yield hooks
    torch.distributed.destroy_process_group()
    hooks.remove()


def test_only_a_member_searches_for_the_sockets_of_a_new_group(in_round, monkeypatch):
    searches = Mock(wraps=gloo._fds)
    monkeypatch.setattr(gloo, "_fds", searches)
    for rank in range(1, 64):
        torch.distributed.new_group([rank], backend="gloo")
    assert searches.call_count == 0
    known = set(gloo._listeners)
    torch.distributed.new_group([0], backend="gloo")
    assert gloo._listeners > known


@pytest.mark.parametrize(
    ("backend", "level", "has_gloo"),
    [("nccl", "OFF", False), ("nccl", "DETAIL", True), ("cpu:gloo,cuda:nccl", "OFF", True), ("undefined", "OFF", True)],
)
def test_an_nccl_group_has_gloo_sockets_only_inside_torchs_debug_wrapper(monkeypatch, backend, level, has_gloo):
    monkeypatch.setattr(torch.distributed, "get_debug_level", lambda: getattr(torch.distributed.DebugLevel, level))
    assert may_create_gloo(Call(print, [2, 0, [0, 1], backend], {})) is has_gloo


@pytest.mark.parametrize("ranks", [[0], [5], [5, 6, 7], list(range(64))])
def test_the_waits_before_splits_do_not_depend_on_the_list_of_ranks(in_round, monkeypatch, ranks):
    waits = Mock()
    monkeypatch.setattr(in_round, "_await_split", waits)
    monkeypatch.setattr(f"{TorchHooks.__module__}.may_create_nccl", lambda call: True)
    monkeypatch.setattr(f"{await_ranks.__module__}.MAX_EARLY_ARRIVALS", 3 * 64)

    def groups_with_a_wait():
        numbers = []
        for number in range(1, 11):
            waits.reset_mock()
            torch.distributed.new_group(ranks)
            if waits.called:
                numbers.append(number)
        return numbers

    assert groups_with_a_wait() == [1, 2, 3, 4, 8]
    torch.distributed.destroy_process_group()
    torch.distributed.init_process_group("fake", store=torch.distributed.HashStore(), rank=0, world_size=64)
    assert groups_with_a_wait() == [1, 2, 3, 4, 8], "a new process of the next round counts from 1"


@pytest.mark.parametrize(("world_size", "groups", "waits"), [(64, 350, 350), (8192, 44_000, 20)])
def test_only_a_large_job_leaves_out_waits_before_splits(world_size, groups, waits):
    assert sum(waits_before_subgroup(number, world_size) for number in range(1, groups + 1)) == waits
