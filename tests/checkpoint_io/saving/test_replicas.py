"""Ranks find their replicas through a real store, and write everything whenever that fails."""

import os
import signal
import subprocess
import sys
import threading
from datetime import timedelta
from queue import SimpleQueue
from time import monotonic
from unittest.mock import Mock

import pytest
from torch.distributed import HashStore, PrefixStore, TCPStore

from perdure.checkpoint_io.saving import replicas
from perdure.checkpoint_io.saving.replicas import ReplicaFinder
from perdure.checkpoint_io.state.round_context import RoundContext
from perdure.checkpoint_io.state.store_threads import join_connecting_threads
from perdure.checkpoint_io.writer.messages import Hashed
from perdure.protocol.checkpoints import SaveId

from ...warm import WarmPopen
from ..contexts import orders_with

DEADLINE_S = 120.0


class Rank:
    """Each letter of `tensors` stands for the checksum of one tensor."""

    def __init__(self, rank, world_size, connect, cancelled=frozenset()):
        self.answers = SimpleQueue()
        context = RoundContext(rank, world_size, 7, 0, orders=orders_with(cancelled=cancelled))
        self.finder = ReplicaFinder(context, connect, lambda save, writers: self.answers.put(writers))

    def compare(self, tensors, step=1, wait_s=DEADLINE_S):
        checksums = tuple(each.encode() for each in tensors)
        assert self.finder.compare(Hashed(SaveId(step, 7, 0), checksums, (100,) * len(checksums), wait_s))
        return self

    def answer(self):
        return self.answers.get(timeout=DEADLINE_S)


@pytest.fixture
def server():
    return TCPStore("127.0.0.1", 0, None, True, timedelta(seconds=60), wait_for_workers=False)


@pytest.fixture
def world(server):
    made, before = [], set(threading.enumerate())

    def connect():
        return PrefixStore("round", TCPStore("127.0.0.1", server.port, None, False, timedelta(seconds=60)))

    def make(size, connect=connect, **more):
        made.extend(Rank(rank, size, connect, **more) for rank in range(size))
        return made[-size:]

    yield make
    assert all([rank.finder.end() for rank in made])  # noqa: C419
    assert join_connecting_threads()
    assert set(threading.enumerate()) <= before


@pytest.mark.parametrize(
    "held",
    [
        ["abcdefgh"] * 4,
        ["abxy", "cdxy", "abxy", "cdxy"],
        ["abcd1", "abcd2", "abcd3", "abcd4"],
        ["ab", "bc", "cd", "da"],
        ["a", "b", "c", "d"],
        ["ab", "ac", "d", "e"],
    ],
    ids=["data parallel", "tensor parallel", "per-rank buffer", "overlapping", "all different", "some alone"],
)
@pytest.mark.parametrize("many_lists", [0, replicas.MANY_LISTS])
def test_each_distinct_tensor_is_written_once_by_a_rank_that_holds_it(world, held, many_lists, monkeypatch):
    monkeypatch.setattr(replicas, "MANY_LISTS", many_lists)
    ranks = [rank.compare(tensors) for rank, tensors in zip(world(4), held, strict=True)]
    writers = {}
    for number, (rank, tensors) in enumerate(zip(ranks, held, strict=True)):
        for tensor, writer in zip(tensors, rank.answer() or [number] * len(tensors), strict=True):
            assert writers.setdefault(tensor, writer) == writer
            assert tensor in held[writer]
    loads = [list(writers.values()).count(rank) for rank in range(4)]
    assert max(loads) <= -(-len(writers) // 4) + 1


def test_late_ranks_delay_no_other_rank_and_reuse_the_plan(world):
    first, second, third = world(3)
    assert first.compare("ab", wait_s=0.05).answer() == (0, 0)
    assert second.compare("ab").answer() == (0, 0)
    assert third.compare("ac").answer() == (), "no member had its list"


def test_in_a_large_job_a_rank_that_shares_nothing_abstains_from_later_saves(world, server, monkeypatch):
    monkeypatch.setattr(replicas, "MANY_LISTS", 0)
    ranks = world(3)
    for step in (1, 2):
        for rank, tensors in zip(ranks, ["ab", "ac", "de"], strict=True):
            rank.compare(tensors, step)
        first, second, third = (rank.answer() for rank in ranks)
        assert (first[0], third) == (second[0], ())
    members = PrefixStore("round", server).get(ranks[0].finder._key(SaveId(2, 7, 0), "members"))
    assert sorted(entry.partition(":")[0] for entry in members.decode().split()) == ["0", "1"]


def test_a_rank_that_was_late_once_shares_again(world, monkeypatch):
    monkeypatch.setattr(replicas, "MANY_LISTS", 0)
    first, second = world(2)
    assert first.compare("a", wait_s=0.05).answer() == second.compare("a").answer() == ()
    first.compare("a", step=2)
    assert second.compare("a", step=2).answer() == first.answer() != ()


def test_a_rank_without_shareable_tensors_is_not_waited_for(world):
    first, second = world(2)
    first.compare("a", wait_s=10 * DEADLINE_S)
    second.finder.abstain(SaveId(1, 7, 0))
    assert first.answer() == (0,)


def test_a_cancelled_save_is_not_waited_for(world):
    first, _ = world(2, cancelled={SaveId(1, 7, 0)})
    assert first.compare("a", wait_s=10 * DEADLINE_S).answer() == (0,)


def test_the_end_of_the_round_answers_at_once(world):
    first, _ = world(2)
    first.compare("a", wait_s=10 * DEADLINE_S)
    assert first.finder.end()
    assert first.answer() == ()
    assert first.answers.empty()
    assert not first.finder.compare(Hashed(SaveId(2, 7, 0), (b"a",), (1,), 1.0))


def test_the_store_does_not_grow_with_the_number_of_saves(world, server):
    both = world(2)
    for step in range(60):
        for rank in both:
            rank.compare("ab", step)
        assert [rank.answer() for rank in both] == [(0, 1)] * 2
    assert server.num_keys() <= 2 * (replicas.KEPT_PLANS + 1) * 7 + 4


def test_any_store_will_do(world):
    store = HashStore()
    both = [rank.compare("ab") for rank in world(2, lambda: store)]
    assert [rank.answer() for rank in both] == [(0, 1)] * 2


SERVE = """
import sys, warnings
warnings.simplefilter("ignore")
from torch.distributed import TCPStore
store = TCPStore("127.0.0.1", 0, None, True, wait_for_workers=False)
print(store.port, flush=True)
sys.stdin.read()
"""


@pytest.mark.slow
@pytest.mark.parametrize("how", [signal.SIGSTOP, signal.SIGKILL])
def test_a_store_that_stops_or_dies_makes_the_rank_write_everything(world, how):
    environment = dict(os.environ, RES_OPTIONS="use-vc")
    process = WarmPopen(
        [sys.executable, "-c", SERVE], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment
    )
    try:
        store = TCPStore("127.0.0.1", int(process.stdout.readline()), None, False, timedelta(seconds=600))
        first, _ = world(2, lambda: store)
        first.compare("a", wait_s=0.05).answer()
        process.send_signal(how)
        first.compare("a", step=2)
        began = monotonic()
        if how is signal.SIGSTOP:
            assert first.finder.end()
        assert first.answer() == ()
        assert monotonic() - began < 60
    finally:
        process.kill()
        process.communicate(timeout=300)


def test_the_store_does_not_grow_if_the_planner_changes(world, server):
    ranks = world(12)
    for step, late in enumerate(3 * ranks):
        for number, rank in enumerate(ranks):
            if rank is not late:
                rank.compare(["shared", f"own {number} {step}"], step)
        late.compare(["shared", "late"], step)
        for rank in ranks:
            rank.answer()
    assert server.num_keys() <= (replicas.KEPT_PLANS + 1) * (5 + 2 * len(ranks)) + 4


def test_ranks_that_share_nothing_cost_the_planner_no_requests(world, monkeypatch):
    monkeypatch.setattr(replicas, "MANY_LISTS", 1)

    def requests_of_busiest_rank(size):
        store = HashStore()
        connections = []

        def connect():
            connections.append(Mock(wraps=store))
            return connections[-1]

        ranks = [rank.compare([f"own {number}"]) for number, rank in enumerate(world(size, connect))]
        assert [rank.answer() for rank in ranks] == [()] * size
        return max(sum(call[0] != "check" for call in each.method_calls) for each in connections)  # not the polls

    assert requests_of_busiest_rank(16) == requests_of_busiest_rank(2)
