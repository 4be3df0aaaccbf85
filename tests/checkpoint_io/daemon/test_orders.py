"""Orders that fail with transient errors and are retried, and the inventory of the durable tier."""

import errno
import os
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from perdure.checkpoint_io.daemon import orders
from perdure.checkpoint_io.daemon.inventory import durable_inventory
from perdure.checkpoint_io.daemon.orders import Work
from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.format.names import saving_name
from perdure.checkpoint_io.writer.local_shard import LocalShard
from perdure.checkpoint_io.writer.shard_file import ShardUnwritable
from perdure.protocol.checkpoints import (
    RESUME_CANDIDATES,
    CommitOrder,
    CopyShard,
    DaemonOrders,
    Prune,
    SaveEvent,
    SaveId,
    SaveReport,
    Sweep,
    Tier,
)
from perdure.protocol.messages.agent_daemon import Begin

from ..sample_checkpoints import local_save_of, written_save

ORDER = CommitOrder(SaveId(200, 0xAB, 2), 1, b"")
WITHIN_S = 20.0


class FailingWork:
    """A `Work` whose orders all fail with the same error, with long pauses between retries."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, error: int, save: str) -> None:
        def fail(*_: object) -> None:
            raise OSError(error, os.strerror(error))

        monkeypatch.setattr(orders, "carry_out", fail)
        monkeypatch.setattr(orders, "FIRST_PAUSE_S", orders.LONGEST_PAUSE_S)
        self.begin = Begin("n0", "127.0.0.1", save, None, 600.0, None, True)
        self.reported: list[SaveEvent] = []
        self.lines: list[str] = []
        self._news = trio.Event()

    def start(self, nursery: trio.Nursery) -> Work:
        return Work(self.begin, nursery, self._tell, self._log)

    def _tell(self, reports: tuple[SaveReport, ...]) -> None:
        self.reported += [report.event for report in reports]
        self._changed()

    def _log(self, _: str, text: str) -> None:
        self.lines.append(text)
        self._changed()

    def _changed(self) -> None:
        self._news.set()
        self._news = trio.Event()

    async def until(self, holds: Callable[[], bool]) -> None:
        with trio.fail_after(WITHIN_S):
            while not holds():
                await self._news.wait()


@pytest.mark.parametrize(("error", "reported"), [(errno.ESTALE, [SaveEvent.DELAYED]), (errno.ENOSPC, [])])
def test_a_node_local_error_is_reported_as_a_delay_during_retries(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, error: int, reported: list[SaveEvent]
) -> None:
    monkeypatch.setattr(orders, "DELAYED_S", 0.0)

    async def main() -> None:
        failing = FailingWork(monkeypatch, error, str(tmp_path))
        async with trio.open_nursery() as nursery:
            failing.start(nursery).order(1, DaemonOrders(commit=(ORDER,)))
            await failing.until(lambda: bool(failing.lines))
            assert failing.reported == reported
            assert failing.lines[0].endswith("; retrying")
            nursery.cancel_scope.cancel()

    trio.run(main)


@pytest.mark.parametrize(
    ("error", "copied_s", "outcome"),
    [(errno.ESTALE, 0, SaveEvent.WRITTEN), (errno.ENOSPC, 900, SaveEvent.WRITTEN), (errno.EACCES, 0, SaveEvent.FAILED)],
)
def test_the_final_copy_retries_an_error_that_may_pass(monkeypatch, tmp_path, error, copied_s, outcome):
    local_save_of(tmp_path / "local", "n0", ORDER.save, [0], 1)
    begin = Begin("n0", "", str(tmp_path), str(tmp_path / "local"), 600.0, None, True)
    clock = trio.testing.MockClock(rate=1)
    copy_to = LocalShard.copy_to

    def fail_once(shard, directory, sidecar, check, advance):
        monkeypatch.setattr(LocalShard, "copy_to", copy_to)
        for _ in range(copied_s // 300):  # the copy advances for longer than `save_timeout`
            trio.from_thread.run_sync(clock.jump, 300, trio_token=tokens[0])
            advance(1)
        raise ShardUnwritable(os.strerror(error), error)

    async def main():
        tokens.append(trio.lowlevel.current_trio_token())
        send, receive = trio.open_memory_channel(10)
        async with trio.open_nursery() as nursery:
            work = Work(begin, nursery, send.send_nowait, lambda level, text: None)
            work.order(1, DaemonOrders(copy=(CopyShard(ORDER.save, 0, 1),)))
            while (event := (await receive.receive())[0].event) is SaveEvent.PROGRESS:
                pass
        return event

    tokens = []
    monkeypatch.setattr(LocalShard, "copy_to", fail_once)
    monkeypatch.setattr(orders, "report_interval_s", lambda *_: 0.0)
    monkeypatch.setattr(orders, "FIRST_PAUSE_S", 0.01)
    assert trio.run(main, clock=clock) is outcome


def test_finish_reports_failures_and_sweeps(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    left = tmp_path / saving_name(SaveId(100, 0xAB, 0))
    left.mkdir()
    half_deleted = tmp_path / ".trash-0000000a-iter_0000010"
    half_deleted.mkdir()

    async def main() -> None:
        failing = FailingWork(monkeypatch, errno.ESTALE, str(tmp_path))
        async with trio.open_nursery() as nursery:
            work = failing.start(nursery)
            work.order(1, DaemonOrders(commit=(ORDER,), sweep=(Sweep(0xAB, Tier.DURABLE),)))
            await failing.until(lambda: bool(failing.lines))
            with trio.fail_after(WITHIN_S):
                await work.finish()
            assert failing.reported == [SaveEvent.COMMIT_FAILED]
            nursery.cancel_scope.cancel()

    trio.run(main)
    assert not left.exists()
    assert not half_deleted.exists()


def test_old_checkpoints_are_listed_only_for_retention_or_ckpt_step(tmp_path):
    steps = list(range(1, RESUME_CANDIDATES + 4))
    for step in steps:
        commit(tmp_path, written_save(tmp_path, SaveId(step, 7, 0), 1), created=0.0)
    begin = Begin("n0", "", str(tmp_path), None, 20.0, None, True)

    def listed(**changes):
        return sorted(report.save.step for report in durable_inventory(replace(begin, **changes)).reports)

    assert listed() == steps[3:]
    assert listed(ckpt_step=2) == [2, *steps[3:]]
    assert listed(lists_all=True) == steps


@pytest.mark.parametrize("has_lost_name", [True, False])
def test_a_failed_deletion_is_reported_as_done_once_the_checkpoint_is_gone(monkeypatch, tmp_path, has_lost_name):
    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.EBUSY, os.strerror(errno.EBUSY))

    commit(tmp_path, written_save(tmp_path, ORDER.save), created=0.0)
    monkeypatch.setattr(os, "rmdir" if has_lost_name else "rename", refuse)
    begin = Begin("n0", "127.0.0.1", str(tmp_path), None, 600.0, None, True)
    warnings = []
    delete = partial(orders.carry_out, Prune(ORDER.save, Tier.DURABLE), begin, print, warnings.append)
    if has_lost_name:
        assert delete() == (SaveReport(ORDER.save, SaveEvent.PRUNED, Tier.DURABLE),)
        assert "some of its files remain" in warnings[0]
    else:
        with pytest.raises(orders.OrderFailed, match="cannot be deleted"):
            delete()


def test_a_slow_durable_deletion_does_not_delay_local_ones(monkeypatch, tmp_path):
    carry_out, released = orders.carry_out, threading.Event()

    def slow(order, *rest):
        if order.tier is Tier.DURABLE:
            released.wait(2 * WITHIN_S)
        return carry_out(order, *rest)

    async def main():
        work = FailingWork(monkeypatch, 0, str(tmp_path))
        work.begin = replace(work.begin, local=str(tmp_path))
        monkeypatch.setattr(orders, "carry_out", slow)
        async with trio.open_nursery() as nursery:
            prunes = Prune(ORDER.save, Tier.DURABLE), Prune(ORDER.save, Tier.LOCAL)
            work.start(nursery).order(1, DaemonOrders(prune=prunes))
            await work.until(lambda: work.reported == [SaveEvent.PRUNED])
            released.set()

    trio.run(main)


@pytest.mark.parametrize(
    ("count", "kept", "expected"), [(3, 0, [1, 2, 3]), (7, 0, [7, 1, 6, 2, 3, 4, 5]), (7, 4, [4, 1, 7, 2, 3, 5, 6])]
)
def test_the_newest_commit_takes_every_other_turn_of_a_backlog(monkeypatch, tmp_path, count, kept, expected):
    committed = []
    commits = tuple(CommitOrder(SaveId(step, 0xAB, 0), 1, b"", keeps=step == kept) for step in range(1, count + 1))

    def carry_out(order, *_):
        committed.append(order.save.step)
        raise OSError(errno.EACCES, "refused")

    async def commit_all():
        async with trio.open_nursery() as nursery:
            work = failing.start(nursery)
            work.order(1, DaemonOrders(commit=commits))
            await work.finish()

    failing = FailingWork(monkeypatch, errno.EACCES, str(tmp_path))
    monkeypatch.setattr(orders, "carry_out", carry_out)
    trio.run(commit_all)
    assert committed == expected
