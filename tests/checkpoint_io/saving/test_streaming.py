"""A streamed shard equals a staged one, and the memory budget decides between them."""

import inspect
import os
import shutil
import threading

import pytest
import torch

from perdure.checkpoint_io import memory_budget
from perdure.checkpoint_io.saving import staging, streaming, tensor_reader
from perdure.checkpoint_io.writer.shard_file import ByteMemory, ShardUnwritable, write_shard
from perdure.protocol.checkpoints import Tier
from perdure.protocol.host.memory import AvailableMemory
from perdure.protocol.reports.rescue import RescueOrder

from ..writing import names, tmpfs
from .saving_ranks import DEADLINE_S
from .saving_ranks import ranks as ranks
from .staged_states import laid_out, some_state
from .staged_states import staged as staged

MIB = 1 << 20


def test_streamed_and_staged_files_are_identical(ranks, tmp_path, monkeypatch):
    state = some_state() | {
        "expanded": torch.rand(1, 1, 5000).expand(2, 3, 5000),
        "chunks": torch.rand(3 * MIB),
        "n": 1,
    }
    monkeypatch.setattr(tensor_reader, "PIECE", 4096)
    found = []
    for root in (tmp_path / "staged", tmp_path / "streamed"):
        rank = ranks(root / "durable", 1, 2, local=str(root / "local"))
        assert rank.saver.save(1, state).wait(DEADLINE_S)
        found.append({name: hash((root / name).read_bytes()) for name in names(root)})
        monkeypatch.setattr(staging, "room", lambda: AvailableMemory(0, "the machine"))
    assert rank.saver.pipeline.buffers.staging is None
    assert len(found[0]) == 6
    assert found[0] == found[1]


def test_a_stream_that_training_has_stopped_waiting_for_is_never_completed(ranks, tmp_path, monkeypatch):
    thawed, pwrite = threading.Event(), os.pwrite
    monkeypatch.setattr(staging, "room", lambda: AvailableMemory(0, "the machine"))
    monkeypatch.setattr(os, "pwrite", lambda *args: thawed.wait(DEADLINE_S) and pwrite(*args))
    saving = ranks(tmp_path, save_timeout=2.0, save_timeout_mode="stall").saver.save(1, {"w": torch.ones(9)})
    thawed.set()
    assert "no progress for 2 s" in saving.failures[Tier.DURABLE]
    for thread in threading.enumerate():
        if thread.name == "perdure-write":
            thread.join(DEADLINE_S)
    assert names(tmp_path) == []


def test_an_interrupted_stream_does_not_remove_the_files_of_a_rescue(ranks, tmp_path, monkeypatch):
    stuck, thawed, pwrite, state = threading.Event(), threading.Event(), os.pwrite, {"w": torch.ones(9)}
    rank, first = ranks(tmp_path), []

    def write_slowly(*args):
        if not first:
            first.append(threading.current_thread())
            stuck.set()
            thawed.wait(DEADLINE_S)
        elif threading.current_thread() is not first[0]:
            thawed.set()
            first[0].join(DEADLINE_S)
        return pwrite(*args)

    def interrupt(*_):
        if stuck.is_set():
            raise InterruptedStream

    def check(transfer, real=streaming.Transfer.check):
        if inspect.currentframe().f_back.f_code.co_name == "_write":  # the rescue waits for the first stream
            thawed.set()
        real(transfer)

    monkeypatch.setattr(staging, "room", lambda: AvailableMemory(0, "the machine"))
    monkeypatch.setattr(os, "pwrite", write_slowly)
    monkeypatch.setattr(streaming.Transfer, "check", check)
    with monkeypatch.context() as patch:
        patch.setattr(streaming.Transfer, "progress", interrupt)
        with pytest.raises(InterruptedStream):
            rank.saver.save(1, state)
    rank.saver.rescues.write(RescueOrder(0, 1, (Tier.DURABLE,), limit_s=DEADLINE_S), [0], lambda _: state, [])
    assert [name for name in names(tmp_path) if name.endswith(".shard")]


def test_a_failing_durable_tier_does_not_keep_a_rescue_from_the_local_one(ranks, tmp_path):
    rank = ranks(tmp_path / "durable", 1, 2, local=str(tmp_path / "local"))
    shutil.rmtree(tmp_path / "durable", ignore_errors=True)
    (tmp_path / "durable").touch()
    order = RescueOrder(0, 1, (Tier.LOCAL, Tier.DURABLE), limit_s=DEADLINE_S)
    with pytest.raises(ShardUnwritable):
        rank.saver.rescues.write(order, [1, 0], lambda _: {"w": torch.ones(9)}, [])
    assert len([name for name in names(tmp_path / "local") if name.endswith(".shard")]) == 2


class InterruptedStream(BaseException):
    pass


@pytest.mark.parametrize(("free", "has_tier", "buffers"), [(2, False, 0), (4, False, 1), (7, False, 2), (7, True, 1)])
def test_buffers_leave_room_for_training_other_ranks_and_tmpfs(staged, memory, monkeypatch, free, has_tier, buffers):
    monkeypatch.setattr(staging, "room", lambda: AvailableMemory(free * MIB, "the control group /x", 20 * MIB))
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((MIB, MIB, 99, 99, 99, 0, 0, 0, 0, 0)))
    layout = laid_out({"w": torch.ones(MIB // 4)})[1]
    if not buffers:
        with pytest.raises(staging.StagingError, match="2,097,152 are kept"):
            staging.Staging(layout)
        return
    staged.append(
        pool := staging.Staging(layout, demand=memory_budget.NodeDemand(4, str(memory) if has_tier else None))
    )
    assert sum(pool.acquire() is not None for _ in range(2)) == buffers


@pytest.mark.parametrize(("replication", "tier_mib"), [(0, 12), (1, 24), (2, 36)])
def test_a_second_buffer_leaves_room_for_the_replicas_on_tmpfs(memory, monkeypatch, replication, tier_mib):
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((MIB, MIB, 99, 99, 99, 0, 0, 0, 0, 0)))
    assert memory_budget.NodeDemand(4, str(memory), replication).beside(MIB, growth=0) == tier_mib * MIB


def write(folder, *, is_optional):
    write_shard(str(folder), 0, [ByteMemory(bytes(3 * MIB))], lambda _: b"s", lambda: None, is_optional=is_optional)


def test_a_tier_on_tmpfs_respects_the_cgroup(memory, monkeypatch):
    monkeypatch.setattr(memory_budget, "room", lambda: AvailableMemory(130 * MIB, "the control group /x"))
    with pytest.raises(ShardUnwritable, match=r"ENOSPC.*control group /x"):
        write(memory / "one", is_optional=False)
    assert names(memory) == []


def test_shared_memory_is_left_to_data_loaders_unless_it_is_the_only_tier(tmp_path, monkeypatch):
    with tmpfs(tmp_path / "shm", "8m") as shm:
        monkeypatch.setattr(memory_budget, "SHARED_MEMORY", str(shm))
        write(shm / "one", is_optional=True)
        with pytest.raises(ShardUnwritable, match=r"ENOSPC.*kept for data loaders"):
            write(shm / "two", is_optional=True)
        write(shm / "two", is_optional=False)
