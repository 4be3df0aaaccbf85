"""Transfers that advance outlast their timeouts, and report their progress."""

import threading
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from perdure.checkpoint_io.daemon import execution, orders
from perdure.checkpoint_io.fetch import shard_copy as fetch
from perdure.checkpoint_io.format.names import local_name
from perdure.checkpoint_io.format.sidecar import CHUNK
from perdure.checkpoint_io.restore import fetch_client, read_watch
from perdure.checkpoint_io.settings import CheckpointSettings
from perdure.checkpoint_io.state.round_context import RoundContext
from perdure.protocol.checkpoints import DaemonOrders, Replicate, SaveEvent, SaveId, SaveReport, ShardPlace, Tier
from perdure.protocol.messages.agent_daemon import Begin

from ..daemons import DaemonProcess
from ..sample_checkpoints import write_shard

SAVE = SaveId(150, 0xAB, 2)
NBYTES = 3 * CHUNK


@pytest.fixture
def address(tmp_path: Path):
    write_shard(tmp_path / "a" / "n0" / local_name(SAVE), SAVE, 0, 1, [], bytes(NBYTES - 1), b"v")
    with DaemonProcess("n0", None, local=tmp_path / "a") as daemon:
        yield daemon.address


def test_progress_restarts_the_deadline_of_a_fetch(address: str, tmp_path: Path, monkeypatch) -> None:
    written = []  # each chunk takes 400 s
    monkeypatch.setattr(fetch, "start_writing", written.append)
    monkeypatch.setattr(fetch, "time", SimpleNamespace(monotonic=lambda: 400 * len(written)))
    with pytest.raises(fetch.FetchError, match="timed out"):
        fetch.fetch_shard(address, None, SAVE, 0, tmp_path, 600.0)
    pieces: list[int] = []
    assert fetch.fetch_shard(address, None, SAVE, 0, tmp_path, 600.0, on_progress=pieces.append) == NBYTES
    assert sum(pieces) == NBYTES


def test_a_long_fetch_is_logged_and_is_no_hang(address: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(read_watch, "monotonic", count(0, 5).__next__)
    monkeypatch.setattr(read_watch, "RESUME_WATCH", read_watch.ReadWatch())
    stamps, lines, reports = [], [], []
    read_watch.RESUME_WATCH.follow(0, 1, lambda: stamps.append(1), lambda level, text: lines.append(text))
    fetching = fetch_client.Fetching(CheckpointSettings("n1", str(tmp_path)), RoundContext(0, 1, 0, 0), reports.append)
    try:
        fetching.copy(SAVE, ShardPlace(0, "n0", address), read_watch.ReadProgress("fetched").add)
    finally:
        fetching.close()
    assert ([report.nbytes for report in reports], len(stamps), len(lines)) == ([NBYTES], 4, 2)
    assert lines[0].startswith("restore: rank 0 has fetched")


def test_a_replication_that_advances_outlasts_save_timeout(monkeypatch) -> None:
    clock, pieces = trio.testing.MockClock(), threading.Semaphore(0)

    def replicate(order, begin, cancel_fd, on_progress):
        for _ in range(3):
            assert pieces.acquire(timeout=60)
            on_progress(1)
        assert pieces.acquire(timeout=60)
        return SaveReport(SAVE, SaveEvent.WRITTEN, Tier.LOCAL)

    async def run() -> list[SaveEvent]:
        send, receive = trio.open_memory_channel(10)
        events = []
        async with trio.open_nursery() as nursery:
            begin = Begin("n1", "127.0.0.1", None, "/local", 600.0, None, False)
            work = orders.Work(begin, nursery, send.send_nowait, lambda level, text: None)
            work.order(1, DaemonOrders(replicate=(Replicate(SAVE, ShardPlace(0, "n0", "")),)))
            for _ in range(4):
                await trio.testing.wait_all_tasks_blocked()
                clock.jump(400)
                pieces.release()
                events += [report.event for report in await receive.receive()]
        return events

    monkeypatch.setattr(execution, "_replicate", replicate)
    monkeypatch.setattr(orders, "LONGEST_S", 0.0)
    assert trio.run(run, clock=clock) == [SaveEvent.PROGRESS] * 3 + [SaveEvent.WRITTEN]


def test_the_replicas_of_all_ranks_are_fetched_at_once(monkeypatch) -> None:
    all_begun = threading.Barrier(8)

    def replicate(*_):
        all_begun.wait(60)
        return SaveReport(SAVE, SaveEvent.WRITTEN, Tier.LOCAL)

    async def run() -> None:
        async with trio.open_nursery() as nursery:
            begin = Begin("n1", "127.0.0.1", None, "/local", 600.0, None, False)
            replicas = tuple(Replicate(SAVE, ShardPlace(rank, "n0", "")) for rank in range(8))
            orders.Work(begin, nursery, reports.extend, lambda *_: None).order(1, DaemonOrders(replicate=replicas))

    reports = []
    monkeypatch.setattr(execution, "_replicate", replicate)
    trio.run(run)
    assert [report.event for report in reports] == [SaveEvent.WRITTEN] * 8
