"""A restore reads a staging buffer only while that holds the checkpoint, and otherwise the files."""

import os
import socket
import subprocess
import threading
from contextlib import closing, nullcontext
from copy import copy
from dataclasses import replace

import pytest
import torch

from perdure.checkpoint_io.api.checkpointer import Checkpointer
from perdure.checkpoint_io.restore.restore import RestoreError, ShardLocations, restore
from perdure.checkpoint_io.settings import CheckpointSettings
from perdure.checkpoint_io.state.round_context import RoundContext
from perdure.checkpoint_io.writer import offers
from perdure.checkpoint_io.writer.offers import MemoryFile, request
from perdure.protocol.checkpoints import RANK_IS_DYING, Resume, SaveId, Tier
from perdure.protocol.host.children import has_ended
from perdure.protocol.host.syscalls import pidfd_open
from perdure.protocol.reports.restore import RestoreSource

from ..saving.saving_ranks import DEADLINE_S, stopped


def test_a_changed_or_released_buffer_is_not_restored(tmp_path):
    (agent, end), reports, saved = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET), [], torch.rand(1 << 16)
    checkpointer = Checkpointer(CheckpointSettings(node="n", save=str(tmp_path)), reports.append, print, end.fileno())
    context = RoundContext(rank=0, world_size=2, attempt_id=1, round=0)

    def restored(root):
        state = {"w": torch.zeros_like(saved)}
        restore(state, resume, ShardLocations(save=root, rank=0, world_size=2, on_bad=pytest.fail))
        return state["w"].equal(saved)

    with agent, end:
        try:
            checkpointer.begin(context)
            checkpointer.restore({"w": saved})
            checkpointer.saver.pipeline.writer.assign = lambda *_: None  # the writer waits for this before it writes
            saving = checkpointer.save(1, {"w": saved})
            checkpointer.report_pending()
            address = reports[-1].staged.address
            resume = Resume(saving.save, 2, writing=Tier.DURABLE, staged=((0, address),), carried=(saving.save,))
            checkpointer.begin(replace(context, round=1, resume=resume))
            assert restored(None)
            del checkpointer.saver.pipeline.writer.assign
            checkpointer.saver.pipeline.writer.assign(saving.save, ())
            assert saving.wait(DEADLINE_S)
            assert restored(None)
            for image in checkpointer.saver.pipeline.buffers.staging.buffers:
                os.pwrite(image.fd, b"other bytes", 9000)
            with pytest.raises(RestoreError, match="corrupt"):
                restored(None)
            assert restored(tmp_path)
            checkpointer.due(2)
            with pytest.raises(OSError, match="released"):
                request(address, saving.save)
        finally:
            checkpointer.close()


class SlowShard:
    """Hashes for 1,000 s of the reader's clock, which advances by 50 s after each report of progress, or at a stall."""

    def __init__(self, *, advances):
        self.advances, self.now, self.hashed_parts, self.done = advances, 0.0, 0, threading.Event()

    def monotonic(self):
        self.now += 50 * (self.hashed_parts > 0 and not self.advances)
        return self.now

    def receive(self, end, limit_s, original=offers._receive):
        files = original(end, limit_s)
        self.now += 50
        self.hashed_parts += self.advances or not self.hashed_parts
        if self.now >= 1000:
            self.done.set()
        return files

    def offer(self):
        assert self.done.wait(DEADLINE_S)
        return [MemoryFile.of(b"sidecar")]


@pytest.mark.parametrize("advances", [True, False])
def test_a_reader_waits_for_as_long_as_the_hashing_advances(monkeypatch, advances):
    shard, address = SlowShard(advances=advances), offers.new_address()
    for name, value in {"monotonic": shard.monotonic, "_receive": shard.receive, "POLL_S": 0.005}.items():
        monkeypatch.setattr(offers, name, value)
    with offers.listen(address) as listener:
        writer = threading.Thread(target=lambda: offers.answer(listener.accept()[0], lambda save: shard))
        writer.start()
        try:
            with nullcontext() if advances else pytest.raises(TimeoutError, match="no progress for 120 s"):
                assert request(address, SaveId(1, 1, 0)) == (b"sidecar", ())
        finally:
            shard.done.set()
            writer.join()


def test_the_writer_of_a_dying_rank_takes_its_last_requests(tmp_path):
    agent, end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    checkpointer = Checkpointer(CheckpointSettings(node="n", save=str(tmp_path)), print, print, end.fileno())
    with agent, end, closing(checkpointer):
        checkpointer.begin(RoundContext(rank=0, world_size=1, attempt_id=1, round=0))
        checkpointer.restore({"w": torch.ones(9)})
        assert checkpointer.save(1, {"w": torch.ones(9)}).wait(DEADLINE_S)
        writer = checkpointer.saver.pipeline.writer._children[-1].pid
        with stopped(writer):
            saving = checkpointer.save(2, {"w": torch.ones(9)})
            checkpointer.report_pending()
            os.kill(writer, RANK_IS_DYING)
        assert saving.wait(DEADLINE_S)
        assert saving.failures == {}


def test_the_writer_of_a_dying_rank_serves_a_pending_shard_until_the_agent_hangs_up(tmp_path):
    (agent, end), reports = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET), []
    checkpointer = Checkpointer(CheckpointSettings(node="n", save=str(tmp_path)), reports.append, print, end.fileno())
    with agent, end, closing(checkpointer):
        checkpointer.begin(RoundContext(rank=0, world_size=2, attempt_id=1, round=0))
        checkpointer.restore({"w": torch.ones(1 << 16)})
        # A shard that is written before the rank dies is read from its files, so the write must wait for the signal.
        checkpointer.saver.pipeline.writer.assign = lambda *_: None
        saving = checkpointer.save(1, {"w": torch.ones(1 << 16)})
        checkpointer.report_pending()
        staged = reports[-1].staged
        request(staged.address, saving.save)
        writer = checkpointer.saver.pipeline.writer._children[-1].pid
        with os.fdopen(pidfd_open(writer)) as pidfd:
            os.kill(writer, RANK_IS_DYING)
            assert saving.wait(DEADLINE_S)
            assert saving.failures == {}
            _, (buffer, _) = request(staged.address, saving.save)
            assert torch.ones(1 << 16).numpy().tobytes() in buffer.read()[: staged.nbytes]
            agent.close()
            assert has_ended(pidfd.fileno(), DEADLINE_S)


def test_a_rank_reports_the_sources_of_all_its_reads_once(tmp_path):
    reports = []
    context = RoundContext(rank=0, world_size=1, attempt_id=1, round=0)
    control = copy(context.control)
    control.note_restore = reports.append
    with closing(Checkpointer(CheckpointSettings(node="n", save=str(tmp_path)), print, print)) as checkpointer:
        checkpointer.begin(context)
        saving = checkpointer.save(1, {"a": torch.ones(999), "b": torch.ones(999)})
        assert saving.wait(DEADLINE_S)
        resume = Resume(saving.save, 1, writing=Tier.DURABLE, staged=((0, "a writer that is gone"),))
        checkpointer.begin(replace(context, round=1, resume=resume, control=control))
        checkpointer.restore({"a": torch.zeros(999)})
        assert reports == [], "the script may still restore the other entry"
        checkpointer.restore({"b": torch.zeros(999)})
        (report,) = reports
        checkpointer.note_step(2)
    assert (reports, report.round, list(report.sources)) == ([report], 1, [RestoreSource.DURABLE])
    assert report.sources[RestoreSource.DURABLE] >= 2 * 4 * 999


def test_only_the_agent_can_tell_a_writer_that_its_rank_is_dying(tmp_path):
    agent, end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    checkpointer = Checkpointer(CheckpointSettings(node="n", save=str(tmp_path)), print, print, end.fileno())
    with agent, end, closing(checkpointer):
        checkpointer.begin(RoundContext(rank=0, world_size=1, attempt_id=1, round=0))
        assert checkpointer.save(1, {"w": torch.ones(9)}).wait(DEADLINE_S)
        children = checkpointer.saver.pipeline.writer._children
        writer = children[-1].pid
        subprocess.run(["sh", "-c", f"kill -{RANK_IS_DYING:d} {writer}"], check=True, timeout=DEADLINE_S)
        for step in (2, 3):
            saving = checkpointer.save(step, {"w": torch.ones(9)})
            assert saving.wait(DEADLINE_S)
            assert saving.failures == {}
        assert [child.pid for child in children] == [writer]
