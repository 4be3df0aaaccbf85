"""Saving to a durable tier that is slower than the save interval, or than the timeout."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from perdure.checkpoint_io.saving.saver import Saver
from perdure.checkpoint_io.settings import CheckpointSettings
from perdure.checkpoint_io.state.round_context import RoundContext
from perdure.checkpoint_io.writer import process, transfer
from perdure.protocol.checkpoints import REPLACED, SaveEvent, Tier
from perdure.protocol.messages.agent_rank import RANK_MESSAGE_LIMIT
from perdure.protocol.messages.codec import decode_from_rank

DEADLINE_S = 120.0
STATE = {"w": torch.ones(10_000)}
TRICKLE = """
import os, time
def pwrite(fd, data, at, real=os.pwrite):
    root, durable, _ = os.readlink(f"/proc/self/fd/{fd}").partition("/durable/")
    if durable and not os.path.exists(f"{root}/fast"):
        time.sleep(0.05)
        data = data[:1]
    return real(fd, data, at)
os.pwrite = pwrite
"""


@pytest.fixture
def slow(tmp_path, monkeypatch):
    """Return a saver and its writer's reports. The durable tier takes a byte at a time until the file `fast` exists."""
    (tmp_path / "sitecustomize.py").write_text(TRICKLE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    agent, rank = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    agent.settimeout(DEADLINE_S)
    made = []

    def make(**knobs):
        settings = CheckpointSettings(node="n0", save=str(tmp_path / "durable"), **knobs)
        made.append(Saver(settings, lambda report: None, lambda level, text: None, agent=rank.fileno()))
        made[0].begin(RoundContext(0, 1, 7, 0))
        return made[0], iter(lambda: decode_from_rank(agent.recv(RANK_MESSAGE_LIMIT)).reports[0], None)

    with agent, rank:
        yield make
        (tmp_path / "fast").touch()
        made[0].close()


def save_locally(saver, step, **more):
    saving = saver.save(step, STATE, **more)
    assert saving.wait_for(Tier.LOCAL, DEADLINE_S)
    return saving


def test_the_newest_checkpoint_replaces_only_periodic_ones(slow, tmp_path):
    saver, reports = slow(local=str(tmp_path / "local"), save_interval=10)
    savings = {step: save_locally(saver, step) for step in (10, 20, 25)}
    savings[30] = save_locally(saver, 30, into=str(tmp_path / "durable/drop-in"))
    savings |= {step: save_locally(saver, step) for step in (40, 50)}
    assert savings[40].wait(DEADLINE_S)
    waiting = next(each for each in reports if (each.save.step, each.tier) == (50, Tier.DURABLE))
    assert (waiting.event, waiting.nbytes, waiting.periodic) == (SaveEvent.PROGRESS, 0, True)
    (tmp_path / "fast").touch()
    assert saver.finish() == []
    failures = {step: saving.failures for step, saving in savings.items() if saving.failures}
    assert failures == {20: {Tier.DURABLE: REPLACED}, 40: {Tier.DURABLE: REPLACED}}


def test_the_last_checkpoint_takes_the_buffer_of_a_waiting_one(slow):
    saver, _ = slow(save_interval=1)
    running, waiting = saver.save(1, STATE), saver.save(2, STATE)
    assert saver.save(3, STATE, last=True) is not None
    assert (running.done, waiting.failures) == (False, {Tier.DURABLE: REPLACED})


@pytest.mark.parametrize(("waiting_step", "is_replaced"), [(20, True), (25, False)])
def test_without_a_local_tier_the_newest_checkpoint_takes_the_buffer_of_a_periodic_one(
    slow, tmp_path, waiting_step, is_replaced
):
    saver, reports = slow(save_interval=10)
    running, waiting = saver.save(10, STATE), saver.save(waiting_step, STATE)
    next(each for each in reports if each.write_s > 2 * process.SLOW_S)
    newest = saver.save(30, STATE)
    (tmp_path / "fast").touch()
    assert saver.finish() == []
    assert (running.failures, waiting.failures) == ({}, {Tier.DURABLE: REPLACED} if is_replaced else {})
    assert newest.failures == {} if is_replaced else newest is None


@pytest.mark.parametrize("has_local_tier", [False, True])
def test_a_precaution_replaces_no_periodic_checkpoint(slow, tmp_path, has_local_tier):
    tiers = {}
    if has_local_tier:
        tiers["local"] = str(tmp_path / "local")
    saver, reports = slow(save_interval=10, **tiers)
    save_locally(saver, 10)
    waiting = save_locally(saver, 20)
    next(report for report in reports if report.write_s > 2 * process.SLOW_S)
    precaution = saver.save(24, STATE, is_precaution=True)
    if has_local_tier:
        next(report for report in reports if (report.save.step, report.tier) == (24, Tier.DURABLE))
    (tmp_path / "fast").touch()
    assert saver.finish() == []
    assert waiting.failures == {}
    assert (precaution is not None) == has_local_tier


def test_the_queue_of_checkpoints_that_are_not_replaced_is_bounded(slow, tmp_path):
    saver, reports = slow(local=str(tmp_path / "local"), save_interval=1000)
    save_locally(saver, 1)
    next(each for each in reports if each.nbytes and each.tier is Tier.DURABLE)
    savings = [save_locally(saver, 2 + number) for number in range(process.MAX_QUEUED + 2)]
    assert saver.save(99, STATE) is None
    (tmp_path / "fast").touch()
    assert saver.finish() == []
    assert not any(saving.failures for saving in savings)


@pytest.mark.slow
@pytest.mark.timed
def test_a_write_that_advances_outlasts_the_timeout(slow, tmp_path):
    saver, reports = slow(save_timeout=4.0, save_timeout_mode="stall")
    savings = [saver.save(step, STATE) for step in (1, 2)]
    with ThreadPoolExecutor(1) as thread:
        finished = thread.submit(saver.finish)
        late = next(each for each in reports if each.write_s > 7)
        (tmp_path / "fast").touch()
        assert finished.result(DEADLINE_S) == []
    assert 0 < late.nbytes < late.total_bytes
    assert [saving.failures for saving in savings] == [{}, {}]


@pytest.mark.parametrize(("total_s", "fails_at", "why"), [(10, 110, "not written within 10 s"), (99, 119, "progress")])
def test_a_deadline_does_not_count_the_queue(monkeypatch, total_s, fails_at, why):
    now = 0
    monkeypatch.setattr(transfer, "monotonic", lambda: now)
    shard = transfer.Transfer(now, 1, 10, total_s)
    shard.enqueue()
    now = 100
    shard.dequeue()
    now = 109
    shard.advance()
    now = fails_at - 0.5
    shard.check()
    now = fails_at
    with pytest.raises(transfer.WriteTimeout, match=why):
        shard.check()
