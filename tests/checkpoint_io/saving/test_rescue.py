"""A staged rescue reads each tensor once, and gives its buffer back after a failure."""

import socket
from collections import Counter

import pytest
import torch

from perdure.checkpoint_io.api.checkpointer import Checkpointer
from perdure.checkpoint_io.format.names import local_name, sidecar_name
from perdure.checkpoint_io.format.sidecar import decode_sidecar
from perdure.checkpoint_io.restore.restore import ShardLocations, restore
from perdure.checkpoint_io.saving import rescue_copy
from perdure.checkpoint_io.saving.staging import Staging
from perdure.checkpoint_io.saving.tensor_reader import TensorReader
from perdure.checkpoint_io.settings import CheckpointSettings
from perdure.checkpoint_io.state.round_context import RoundContext
from perdure.protocol.checkpoints import Resume, SaveId, Tier
from perdure.protocol.reports.rescue import RescueOrder

from .saving_ranks import DEADLINE_S
from .staged_states import laid_out

CONTEXT = RoundContext(rank=0, world_size=2, attempt_id=1, round=0, node_ranks=2)
SAVE = SaveId(5, 1, 0)
ORDER = RescueOrder(0, SAVE.step, (Tier.LOCAL,), limit_s=DEADLINE_S, stages=True)


@pytest.fixture
def make_survivor(tmp_path):
    agent, end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    made = []

    def make(**settings):
        settings = CheckpointSettings(node="n", local=str(tmp_path), **settings)
        made.append(Checkpointer(settings, lambda report: None, print, end.fileno()))
        made[-1].begin(CONTEXT)
        return made[-1]

    with agent, end:
        yield make
        for checkpointer in made:
            checkpointer.close()


def lay_out_buffers(survivor):
    """Give the survivor buffers that are smaller than the rescue, and whose bytes are not zero."""
    assert survivor.save(1, {"w": torch.full((150_001,), -1.0)}).wait(DEADLINE_S)
    return survivor.saver.pipeline.buffers.staging


def large_tensors():
    tied = torch.rand(40_000)
    return {"a": torch.rand(70_001), "tied": tied, "again": tied, "t": torch.rand(300, 400).t(), "none": torch.ones(0)}


def test_a_staged_rescue_reads_each_tensor_once_and_has_the_bytes_of_a_streamed_one(
    make_survivor, tmp_path, monkeypatch
):
    survivor = make_survivor()
    lay_out_buffers(survivor)
    large = large_tensors()
    states = [{**large, "small": torch.full((3,), rank), "rank": rank} for rank in range(2)]
    reads = Counter()
    pieces = TensorReader.pieces
    monkeypatch.setattr(TensorReader, "pieces", lambda self, name: reads.update([name]) or pieces(self, name))
    monkeypatch.setattr(rescue_copy, "PIECE", 100_000)

    def rescued(order):
        survivor.saver.rescues.write(order, [0, 1], states.__getitem__, [0], {0: 0, 1: 0})
        assert survivor.finish(DEADLINE_S) == []
        directory = tmp_path / local_name(SaveId(order.step, 1, 0))
        sidecars = [decode_sidecar((directory / sidecar_name(rank)).read_bytes()) for rank in range(2)]
        return [(sidecar.items, sidecar.checks, sidecar.files) for sidecar in sidecars]

    staged = rescued(ORDER)
    assert [reads[name] for name in ("a", "t")] == [1, 1]
    assert staged == rescued(RescueOrder(0, 6, (Tier.LOCAL,), limit_s=DEADLINE_S))
    for rank, state in enumerate(states):
        restored = {**large_tensors(), "small": torch.full((3,), 9), "rank": None}
        restore(restored, Resume(SAVE, 2, local=True), ShardLocations(local=tmp_path, rank=rank, world_size=2))
        torch.testing.assert_close(restored, state, rtol=0, atol=0)


def test_the_buffer_is_released_if_the_shard_of_a_dead_rank_fails(make_survivor):
    survivor = make_survivor()
    staging = lay_out_buffers(survivor)
    with pytest.raises(KeyError):
        survivor.saver.rescues.write(ORDER, [0, 1], {0: large_tensors()}.__getitem__, [0], {0: 0, 1: 0})
    assert None not in [staging.acquire() for _ in range(2)]


def test_a_rank_keeps_its_state_for_its_staged_checkpoint_only_if_the_disk_may_refuse_that(make_survivor, monkeypatch):
    survivor = make_survivor()
    lay_out_buffers(survivor)
    pending = survivor.saver.pipeline.pending
    pending.add_rescue(SAVE, (Tier.LOCAL,), CONTEXT)  # a write that has no result yet
    order = RescueOrder(0, SAVE.step, (Tier.LOCAL,), limit_s=0.05, stages=True)
    rescues = survivor.saver.rescues
    try:
        rescues.write(order, [0], lambda rank: large_tensors(), [0])
        monkeypatch.setattr(rescues, "_is_writable", lambda tier: False)
        with pytest.raises(TimeoutError, match="its own checkpoint"):
            rescues.write(order, [0], lambda rank: large_tensors(), [0])
    finally:
        pending.get(SAVE).settle(Tier.LOCAL, "never written")


def test_a_copy_advances_within_a_tensor_and_may_outlast_its_buffer():
    """After a timeout, the rank may close its buffers while a thread is still copying."""
    flat, layout = laid_out({"w": torch.ones(3 * rescue_copy.PIECE, dtype=torch.uint8)})
    staging = Staging(layout, buffers=1)
    advances = []

    def advance():
        advances.append(None)
        staging.close()

    assert rescue_copy.RescueCopy(flat, layout, staging.borrow(layout), advance).run(layout)
    assert len(advances) >= 3
