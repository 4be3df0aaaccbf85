"""A daemon fetches ahead for a rank. Whatever happens to that, the restore is right and the memory is freed."""

import os
import shutil
import threading
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue

import pytest
import torch
from msgspec.structs import replace

from perdure.checkpoint_io import memory_budget
from perdure.checkpoint_io.api.restorer import Restorer
from perdure.checkpoint_io.daemon import prefetch
from perdure.checkpoint_io.daemon.prefetch_store import BlockStore
from perdure.checkpoint_io.daemon.prefetch_transfer import Sources
from perdure.checkpoint_io.directory.catalog import saving_directory
from perdure.checkpoint_io.fetch import prefetched, rate
from perdure.checkpoint_io.fetch.connection import Connection, FetchError
from perdure.checkpoint_io.format.names import local_name
from perdure.checkpoint_io.format.sidecar import CHUNK
from perdure.checkpoint_io.settings import CheckpointSettings
from perdure.checkpoint_io.state.round_context import RoundContext
from perdure.checkpoint_io.writer.offers import new_address
from perdure.protocol.checkpoints import Prefetch, SaveEvent, ShardPlace, Tier, holders_of
from perdure.protocol.host.memory import AvailableMemory
from perdure.protocol.host.text import size
from perdure.protocol.messages.agent_daemon import Begin

from ...mentions import Mentions
from ..daemons import DaemonProcess
from ..shards import SAVE, resume_of, whole, write_shard

LARGE = torch.arange(CHUNK // 2, dtype=torch.int32)
"""With its header, it takes three chunks."""
SHARED = torch.arange(1000.0)
CHUNKS = 4
"""Rank 0 reads LARGE from its own shard, and SHARED from the first chunk of rank 1's."""
PATIENCE_S = 30.0


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    root = tmp_path_factory.mktemp("source")
    folder = root / "n0" / local_name(SAVE)
    digests = [
        write_shard(folder, 0, 2, whole({"own": LARGE}), left_to={"shared": 1}),
        write_shard(folder, 1, 2, whole({"shared": SHARED, "other": LARGE})),
    ]
    with DaemonProcess("n0", None, local=root) as daemon:
        yield resume_of(digests, local=True, holders=holders_of(ShardPlace(r, "n0", daemon.address) for r in (0, 1)))
    shutil.rmtree(root)


def held_files():
    found = []
    for path in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            if "perdure-prefetch" in os.readlink(path):
                found.append(path)
    return found


def await_end():
    """Wait until all threads of the prefetch have ended, and check that its memory is free."""
    until = time.monotonic() + PATIENCE_S
    while any(thread.name == "perdure-prefetch" for thread in threading.enumerate()):
        assert time.monotonic() < until
        time.sleep(0.01)
    assert held_files() == []


class Spare:
    """Node n1, with the prefetcher and rank 0 in this process. `transfers` counts the chunks that each has fetched."""

    def __init__(self, resume, root):
        self.resume = replace(resume, prefetch=Prefetch(new_address(), (0,)))
        self.transfers = Counter()
        self.before_second_chunk = lambda: None
        self.lines = SimpleQueue()
        self.reports = []
        self.notes = []
        begin = Begin("n1", "", None, str(root), PATIENCE_S, None, durable=False)
        self.daemon = prefetch.Prefetcher(begin, lambda _, text: self.lines.put(text))
        settings = CheckpointSettings("n1", str(root / "n1"))
        self.restorer = Restorer(settings, self.reports.append, lambda _, text: self.notes.append(text))
        self.restorer.begin(RoundContext(0, 2, 7, 4, resume=self.resume))

    def fetch_ahead(self):
        """Return the line with which the transfer ends."""
        self.daemon.order(self.resume)
        return self.lines.get(timeout=PATIENCE_S)

    def restore(self):
        state = {"own": torch.zeros_like(LARGE), "shared": torch.zeros_like(SHARED)}
        self.restorer.restore(state, trust=False)
        assert torch.equal(state["own"], LARGE)
        assert torch.equal(state["shared"], SHARED)
        assert [report.event for report in self.reports] == [SaveEvent.WRITTEN]


@pytest.fixture
def spare(source, tmp_path, monkeypatch):
    spare = Spare(source, tmp_path)
    read_chunk = Connection.read_chunk

    def counting(connection, *arguments):
        reader = "daemon" if type(connection) is Connection else "rank"
        if reader == "daemon" and spare.transfers[reader] == 1:
            spare.before_second_chunk()
        read_chunk(connection, *arguments)
        spare.transfers[reader] += 1

    monkeypatch.setattr(Connection, "read_chunk", counting)
    monkeypatch.setattr(prefetch, "START_S", 0.0)
    yield spare
    try:
        await_end()
    finally:
        spare.daemon.order(None)
        spare.restorer.end_round()
        shutil.rmtree(tmp_path / "n1", ignore_errors=True)


def test_after_a_long_setup_the_rank_fetches_nothing_even_in_several_passes(spare):
    spare.fetch_ahead()
    spare.restorer.read({"shared": torch.zeros_like(SHARED)}, partial=True)
    spare.restore()
    assert spare.transfers == {"daemon": CHUNKS}


def test_a_daemon_that_begins_after_the_restore_fetches_nothing(spare):
    spare.restore()
    spare.daemon.order(spare.resume)
    await_end()
    assert spare.transfers == {"rank": CHUNKS}


def test_the_daemon_and_the_rank_each_log_the_rate_of_their_part(spare):
    def fail():
        raise FetchError("on purpose")

    spare.before_second_chunk = fail
    spare.fetch_ahead()
    assert spare.lines.get(timeout=PATIENCE_S) == Mentions("rank 0", f"fetched {size(CHUNK)}", "s)")
    spare.restore()
    spare.restorer.note_step(SAVE.step + 1)
    assert spare.notes == [Mentions("rank 0", "fetched", "MB", "s)")]


@pytest.mark.parametrize(
    ("nbytes", "seconds", "level", "terms"),
    [
        (60e9, 60, "info", ["60.0 GB", "1.0 GB/s"]),
        (60e9, 400, "warning", ["150.0 MB/s", "network_interface"]),
        (1e3, 0.5, "info", ["2.0 kB/s"]),
    ],
)
def test_only_a_long_and_slow_fetch_is_a_warning(nbytes, seconds, level, terms):
    lines = []
    measured = rate.FetchRate()
    for _ in range(2):
        measured.add(int(nbytes / 2), seconds / 2)
    measured.log("rank 3", lambda *line: lines.append(line))
    assert lines == [(level, Mentions("rank 3", *terms))]


def hold_second_chunk(spare):
    """Start the prefetch, and return the event for which its second chunk then waits."""
    is_held = threading.Event()
    may_go_on = threading.Event()

    def hold():
        is_held.set()
        may_go_on.wait(PATIENCE_S)

    spare.before_second_chunk = hold
    spare.daemon.order(spare.resume)
    assert is_held.wait(PATIENCE_S)
    return may_go_on


def test_a_restore_during_the_prefetch_transfers_no_chunk_twice(spare, monkeypatch):
    may_go_on = hold_second_chunk(spare)
    wait_for = BlockStore.wait_for

    def go_on_when_awaited(store, name, within_s):
        if name.chunk == 1:
            may_go_on.set()
        return wait_for(store, name, within_s)

    monkeypatch.setattr(BlockStore, "wait_for", go_on_when_awaited)
    spare.restore()
    await_end()
    assert spare.transfers["daemon"] >= 2
    assert spare.transfers.total() == CHUNKS


def test_the_daemon_skips_a_chunk_that_a_rank_has_asked_for_first():
    store = BlockStore([0])
    name = prefetched.BlockName(None, 0, 0)
    assert store.hand_over(name) is None
    store.add(name, 0, pytest.fail)


def test_a_block_of_two_replicas_is_fetched_once_and_kept_for_both():
    store = BlockStore([0, 1])
    name = prefetched.BlockName(None, 0, 0)
    store.add(name, 0, lambda: prefetched.Block(None, 0, 10))
    store.add(name, 1, pytest.fail)
    store.release([0])
    assert store.hand_over(name).nbytes == store.held_bytes == 10
    store.release([1])
    assert store.held_bytes == 0


def test_a_rank_does_without_a_prefetch_that_hangs(spare, monkeypatch):
    monkeypatch.setattr(prefetched, "REPLY_S", 0.0)
    may_go_on = hold_second_chunk(spare)
    spare.restore()
    may_go_on.set()
    assert spare.transfers["rank"] >= CHUNKS - 1


@pytest.mark.parametrize("kind", [FetchError, ZeroDivisionError])
def test_the_rank_fetches_the_rest_after_an_error(spare, kind):
    def fail():
        raise kind("on purpose")

    spare.before_second_chunk = fail
    assert "on purpose" in spare.fetch_ahead()
    spare.restore()
    assert spare.transfers == {"daemon": 1, "rank": CHUNKS - 1}


def test_a_chunk_that_is_damaged_in_memory_is_fetched_again(spare):
    spare.fetch_ahead()
    with held_files()[0].open("r+b") as memory:
        memory.seek(CHUNK // 2)
        memory.write(b"damage")
    spare.restore()
    assert spare.transfers == {"daemon": CHUNKS, "rank": 1}


def test_the_prefetch_stops_at_the_memory_budget(spare, monkeypatch):
    left = AvailableMemory(memory_budget.LEAST_FREE + 3 * CHUNK, "the test")
    monkeypatch.setattr(memory_budget, "room", lambda: left)
    assert "kept for training" in spare.fetch_ahead()
    spare.restore()
    assert spare.transfers == {"daemon": 1, "rank": CHUNKS - 1}


@pytest.mark.parametrize("reason", ["the round ends", "memory is short", "a step without a restore"])
def test_unread_blocks_are_freed(spare, monkeypatch, reason):
    spare.fetch_ahead()
    assert held_files()
    if reason == "the round ends":
        spare.daemon.order(None)
    elif reason == "memory is short":
        monkeypatch.setattr(memory_budget, "room", lambda: AvailableMemory(0, "the test"))
    else:
        spare.restorer.note_step(1)
    await_end()


def test_the_sidecar_of_a_rescued_rank_is_found_before_the_commit(tmp_path):
    digest = write_shard(saving_directory(tmp_path, SAVE), 0, 2, {}, left_to={"shared": 1})
    begin = Begin("n1", "", str(tmp_path), None, PATIENCE_S, None, durable=False)
    sources = Sources(resume_of([digest, digest], writing=Tier.DURABLE), begin)
    assert sources.written_sidecar(0).writers == (1,)
