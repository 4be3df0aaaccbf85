"""The ranks of a node stage each distinct tensor once, and every rank gets its own bytes back."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
import torch
from torch.distributed import HashStore

from perdure.checkpoint_io.api.load import read_back
from perdure.checkpoint_io.format.names import committed_name
from perdure.checkpoint_io.format.sidecar import decode_sidecar
from perdure.checkpoint_io.saving import node_exchange, sharing, staging
from perdure.checkpoint_io.saving.staging_buffer import StagingBuffer
from perdure.protocol.checkpoints import GIVEN_UP, SaveId, Tier
from perdure.protocol.host.memory import AvailableMemory
from perdure.protocol.reports.rescue import RescueOrder

from .saving_ranks import DEADLINE_S, stopped
from .saving_ranks import ranks as ranks

TENSOR = 1 << 18
STATE = 12 * TENSOR


def state_of(seed, tensors=12):
    generator = torch.Generator().manual_seed(seed)
    return {f"w{number}": torch.rand(256, 256, generator=generator).t() for number in range(tensors)}


@pytest.fixture
def world(ranks, tmp_path, monkeypatch):
    monkeypatch.setattr(sharing, "LEAST_BYTES", TENSOR)
    monkeypatch.setattr(sharing, "WAIT_S", DEADLINE_S)
    store = HashStore()

    def make(nodes):
        made = [ranks(tmp_path, rank, len(nodes), lambda: store, node=node) for rank, node in enumerate(nodes)]
        for rank, node in zip(made, nodes, strict=True):
            rank.context = replace(rank.context, node_ranks=nodes.count(node))
            rank.saver.begin(rank.context)
        return made

    return make


def check(root, step, states):
    for rank, state in enumerate(states):
        torch.testing.assert_close(read_back(root, step=step, rank=rank), state, rtol=0, atol=0)


def save(group, step, states, at_once=8):
    with ThreadPoolExecutor(at_once) as threads:
        for future in list(threads.map(lambda rank, state: rank.publish(step, state), group, states)):
            future.result(DEADLINE_S)
    check(group[0].root, step, states)


def staged_bytes(group):
    """Return the shared memory of these ranks, once both buffers of each are laid out."""
    pools = [rank.saver.pipeline.buffers.staging for rank in group]
    images = [pool.acquire(DEADLINE_S) for pool in pools for _ in range(2)]
    for pool in pools:
        pool.take_back()
    return sum(os.fstat(image.fd).st_blocks * 512 for image in images)


def test_memory_follows_the_distinct_state_while_replicas_diverge_and_agree_again(world):
    group = world("aaa")
    for step, differing in enumerate((0, 3, 12, 0), 1):
        states = [state_of(step) for _ in group]
        for number in range(differing):
            states[step % 3][f"w{number}"][3, 5] += 1  # in no sample
        save(group, step, states)
        assert 2 <= staged_bytes(group) / (STATE + differing * TENSOR) <= 2.2


def test_sidecars_name_the_one_writer_among_all_nodes(world, tmp_path):
    save(world("aabb"), 1, [state_of(1)] * 4)
    sidecars = [decode_sidecar(path.read_bytes()) for path in (tmp_path / committed_name(1)).glob("*.shard")]
    written = {(item.fqn, each.rank) for each in sidecars for item in each.items}
    assert len(written) == 12
    assert {pair for each in sidecars for pair in zip(each.held, each.writers, strict=True)} == written


@pytest.mark.parametrize("seeds", [(1, 1), (1, 2)], ids=["replicas", "shards"])
def test_the_first_save_finds_its_buffers_ready(world, monkeypatch, seeds):
    group, grown, grow = world("aa"), threading.Semaphore(0), StagingBuffer._grow
    monkeypatch.setattr(StagingBuffer, "_grow", lambda *args: (grow(*args), grown.release()))
    for tensors in (4, 12):  # the optimizer creates its state
        for rank, seed in zip(group, seeds, strict=True):
            rank.saver.prepare(state_of(seed, tensors))
        assert all(grown.acquire(timeout=DEADLINE_S) for _ in range(4))
    if seeds[0] != seeds[1]:
        monkeypatch.delattr(sharing, "TensorReader")  # shards are not hashed while training waits
    save(group, 1, [state_of(seed + 10) for seed in seeds])
    assert staged_bytes(group) <= 2.2 * STATE * len(set(seeds))
    assert not grown.acquire(blocking=False)


def test_tied_weights_are_staged_once_on_a_node(world):
    group, state = world("aa"), state_of(1)
    state |= {f"{name}-head": each for name, each in state.items()}
    save(group, 1, [state] * 2)
    assert staged_bytes(group) <= 2.2 * STATE
    save(group, 2, [state, state | {"w0-head": state["w0"].clone()}])
    save(group, 3, [state, state | state_of(2, 1)])


@pytest.mark.parametrize("algorithm", ["fully_parallel", "atomic", "streamed"])
def test_tied_weights_of_one_rank_reach_the_durable_tier_through_the_local_one(ranks, tmp_path, monkeypatch, algorithm):
    rank = ranks(tmp_path, local=str(tmp_path / "local"), non_persistent_local_ckpt_algo=algorithm)
    if algorithm == "streamed":
        monkeypatch.setattr("perdure.checkpoint_io.saving.staging.headroom", lambda *_: 1 << 60)
    state = state_of(1, 3)
    save([rank], 1, [state | {"head": state["w0"], "bias": torch.ones(3), "again": state["w0"]}])


def test_an_overlapped_copy_reuses_the_checksums_of_the_agreement(world, monkeypatch):
    monkeypatch.setattr("perdure.checkpoint_io.saving.schedule.Schedule.is_dispensable", lambda *_: True)
    for name, value in {"LEAST_BYTES": 8, "HOST_SHARE": float("inf"), "has_spare_core": bool}.items():
        monkeypatch.setattr(f"perdure.checkpoint_io.saving.overlap.{name}", value)
    group, state = world("aa"), {name: each.t() for name, each in state_of(1).items()}
    for step in (1, 2, 3):
        for rank in group:
            rank.saver.before_update()
        torch._foreach_add_(list(state.values()), 1)
        with monkeypatch.context() as during_save:
            during_save.delattr("perdure.checkpoint_io.saving.background_copy.TensorReader")
            save(group, step, [state] * 2)
    assert [len(rank.saver.pipeline.overlap._copy._items) for rank in group] == [6, 6]


def test_a_late_rank_omits_what_the_others_have_staged(world, monkeypatch):
    monkeypatch.setattr(sharing, "WAIT_S", 0.0)
    group = world("aa")
    save(group, 1, [state_of(1)] * 2, at_once=1)
    assert staged_bytes(group[1:]) < TENSOR
    save(group, 2, [state_of(2), state_of(2) | state_of(3, 1)], at_once=1)


def test_a_late_rank_gets_back_what_its_neighbour_has_left_to_another_node(world, monkeypatch, tmp_path):
    monkeypatch.setattr(sharing, "WAIT_S", 0.0)
    *punctual, late = world("baa")
    late.saver.pipeline.abstain(SaveId(1, 7, 0))
    monkeypatch.setattr(late.saver.pipeline.replicas, "compare", lambda hashed: False)
    save([*punctual, late], 1, [state_of(1)] * 3, at_once=1)
    other, _, own = (decode_sidecar(path.read_bytes()) for path in sorted(tmp_path.glob("*/*.shard")))
    assert other.items
    assert own.writers == (1,) * 12


def test_a_rank_that_misses_the_agreement_stages_everything(world, monkeypatch):
    group = world("aa")
    exchange = group[1].saver.pipeline.buffers.sharing._exchange
    monkeypatch.setattr(node_exchange, "STORE_S", 0.0)
    real = exchange._exchange

    def lose_the_reply(own, until):
        found = real(own, until)
        if own.topic.endswith("checksums"):
            raise RuntimeError("Connection reset by peer")
        return found

    monkeypatch.setattr(exchange, "_exchange", lose_the_reply)
    save(group, 1, [state_of(1)] * 2)
    assert staged_bytes(group[1:]) >= 2 * STATE


def test_a_skip_costs_the_other_ranks_neither_a_wait_nor_memory(world):
    group = busy, other = world("aa")
    save(group, 1, [state_of(1)] * 2)
    pool = busy.saver.pipeline.buffers.staging
    for _ in range(2):
        pool.hold(pool.acquire(DEADLINE_S))
    assert [rank.saver.save(2, state_of(2)) for rank in group] == [None, None]
    assert other.reports[-1].why == GIVEN_UP
    assert staged_bytes([other]) <= 1.1 * STATE


def test_a_rescue_writes_the_part_that_a_dead_rank_had_staged(world, tmp_path):
    group = survivor, dead = world("aa")
    save(group, 1, [state_of(1)] * 2)
    state = state_of(2)
    with stopped(dead.saver.pipeline.writer._children[-1].pid), ThreadPoolExecutor(2) as threads:
        committed, _ = threads.map(lambda rank: rank.publish(2, state), group)
        survivor.saver.pipeline.send_report = lambda report: group[report.rank].committer.on_report(report)
        order = RescueOrder(0, 2, (Tier.DURABLE,), joins=True, limit_s=DEADLINE_S)
        survivor.saver.rescues.write(order, [0, 1], lambda rank: state, [])
        assert committed.result(DEADLINE_S).save == SaveId(2, 7, 0)
        check(tmp_path, 2, [state] * 2)
    assert staged_bytes([survivor]) <= 1.1 * STATE


def test_ranks_without_memory_stream_their_parts(world, monkeypatch):
    monkeypatch.setattr(staging, "room", lambda: AvailableMemory(0, "the machine"))
    group = world("aa")
    save(group, 1, [state_of(1)] * 2)
    assert [rank.saver.pipeline.buffers.staging for rank in group] == [None, None]
    assert sum(rank.reports[-1].nbytes for rank in group) <= 1.1 * STATE


@pytest.mark.parametrize("is_hashing", [True, False])
def test_the_wait_for_a_slow_rank_lasts_while_that_rank_hashes(world, monkeypatch, is_hashing):
    group = world("aa")
    fast, slow = (rank.saver.pipeline.buffers.sharing._exchange for rank in group)
    own, clock = node_exchange.Contribution("samples", [b"x"], 100.0), [0.0]
    monkeypatch.setattr(node_exchange, "monotonic", lambda: clock[0])
    with ThreadPoolExecutor(2) as threads:
        assert all(found.is_complete for found in threads.map(lambda each: each.gather(own), (fast, slow)))
    own = own._replace(topic="checksums")

    def pause(_):
        clock[0] += 60
        if clock[0] > 600:
            slow.gather(own)
        elif is_hashing:
            slow.report_progress()
            slow.gather(node_exchange.Contribution(f"barrier-{clock[0]}", [], 0.0))  # returns after the report

    monkeypatch.setattr(fast._threads.over, "wait", pause)
    assert fast.gather(own).members.keys() == ({0, 1} if is_hashing else {0})


def test_a_rank_that_never_takes_part_is_awaited_once_and_the_store_stays_small(world):
    rank, _ = world("aa")
    exchange = rank.saver.pipeline.buffers.sharing._exchange
    found = [exchange.gather(node_exchange.Contribution(str(step), [b"x"], 0.0)) for step in range(50)]
    assert [each.is_complete for each in found] == [False] + [True] * 49
    assert rank.context.store().num_keys() <= 3 * node_exchange.KEPT + 1
