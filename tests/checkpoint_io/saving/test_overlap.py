"""Copies of host tensors that continue after `save` has returned. A test decides when each copy begins."""

import threading
import weakref
from dataclasses import replace
from math import inf

import pytest
import torch
from torch import nn

from perdure.checkpoint_io.api.load import read_back
from perdure.checkpoint_io.saving import overlap
from perdure.checkpoint_io.saving.background_copy import BackgroundCopy
from perdure.checkpoint_io.saving.schedule import Schedule
from perdure.protocol.checkpoints import NOT_COPIED, SaveEvent, SaveId, Tier
from perdure.protocol.reports.rescue import RescueOrder

from ..contexts import orders_with
from .saving_ranks import DEADLINE_S, ranks

__all__ = ["ranks"]


class Training:
    """A saver whose background copies begin only when it waits for them, or when `may_copy` is set."""

    def __init__(self, rank, monkeypatch):
        self.rank, self.saver, self.step = rank, rank.saver, 0
        self.state = {"a": torch.rand(64, 64), "b": torch.rand(64, 64)}
        self.may_copy, self.overlapped = threading.Event(), set()
        read, wait = BackgroundCopy._read, BackgroundCopy.wait

        def held_read(copy):
            self.overlapped |= {item.fqn for item in copy._items}
            assert self.may_copy.wait(DEADLINE_S)
            return read(copy)

        def releasing_wait(copy, **options):
            self.may_copy.set()
            wait(copy, **options)

        monkeypatch.setattr(BackgroundCopy, "_read", held_read)
        monkeypatch.setattr(BackgroundCopy, "wait", releasing_wait)

    def update(self):
        self.saver.before_update()
        self.state["a"].data.add_(1)

    def save(self, **options):
        self.saver.finish()
        self.may_copy.clear()
        self.step, self.overlapped = self.step + 1, set()
        self.expected = {name: each.detach().clone() for name, each in self.state.items()}
        self.committed = self.rank.committer.expect(SaveId(self.step, 7, 0))
        return self.saver.save(self.step, self.state, **options)

    def check(self):
        self.committed.result(DEADLINE_S)
        torch.testing.assert_close(read_back(self.rank.root, step=self.step), self.expected, rtol=0, atol=0)

    def run(self, steps, forward=lambda: None):
        self.update()
        for _ in range(steps):
            self.save()
            forward()
            self.update()
            self.check()


@pytest.fixture
def training(ranks, tmp_path, monkeypatch):
    monkeypatch.setattr(overlap, "LEAST_BYTES", 256)
    monkeypatch.setattr(overlap, "HOST_SHARE", inf)
    monkeypatch.setattr(overlap, "has_spare_core", lambda node_ranks: True)
    monkeypatch.setattr(Schedule, "is_dispensable", lambda self, step: True)
    return Training(ranks(tmp_path), monkeypatch)


def test_copies_overlap_after_the_trials_and_the_update_waits_for_them(training):
    training.run(overlap.TRIALS)
    assert not training.overlapped
    training.run(2)
    assert training.overlapped == {"a", "b"}


def test_nothing_overlaps_if_updates_are_not_marked(training):
    for _ in range(overlap.TRIALS + 1):
        training.save()
        training.check()
    assert not training.overlapped


def test_tensors_that_change_before_the_update_are_copied_at_once(training):
    norm, embedding = nn.BatchNorm1d(64), nn.Embedding(64, 64, max_norm=1.0)
    state = training.state
    state |= {name: torch.rand(64, 64) for name in ("swapped", "data", "offloaded", "in_backward")}
    state |= {"mean": norm.running_mean, "embedding": embedding.weight}
    optimizer = torch.optim.SGD([state["in_backward"].requires_grad_()])
    state["in_backward"].register_post_accumulate_grad_hook(lambda _: optimizer.step())

    def forward():
        state["swapped"].neg_().neg_()
        state["data"].data[17, 5] += 1
        memory = weakref.ref(state["offloaded"].untyped_storage())
        state["offloaded"].data = state["offloaded"].clone()
        assert memory() is None
        (norm(embedding(torch.arange(4))) @ state["in_backward"]).sum().backward()

    training.run(overlap.TRIALS + 2, forward)
    assert training.overlapped == {"a", "b"}


@pytest.mark.parametrize("change", ["element", "swap", "free"])
def test_a_first_change_during_a_copy_skips_that_checkpoint_only(training, change):
    tensor = training.state["b"] = torch.rand(9 << 20 if change == "free" else 4096)  # malloc may unmap 36 MiB
    training.run(overlap.TRIALS)
    saving = training.save()
    if change == "free":
        tensor.data.zero_()  # malloc does not unmap a block of its heap, and a copy of intact bytes is valid
        tensor.untyped_storage().resize_(0)
    else:
        tensor.data[slice(None) if change == "swap" else 1234] *= -1
    training.may_copy.set()
    assert saving.wait(DEADLINE_S)
    assert saving.failures[Tier.DURABLE].startswith(NOT_COPIED)
    assert "'b'" in saving.failures[Tier.DURABLE]
    assert [each.event for each in training.rank.reports if each.save == saving.save] == [SaveEvent.FAILED]
    training.state["b"] = training.expected["b"]
    training.run(overlap.TRIALS + 1)
    assert not training.overlapped


def test_a_tensor_that_is_first_offloaded_during_a_copy_is_saved(training):
    training.run(overlap.TRIALS)
    training.run(1, lambda: setattr(training.state["b"], "data", torch.empty(0)))
    assert training.overlapped == {"a", "b"}


def test_a_copy_is_completed_without_a_next_update(training):
    saver = training.saver

    def rescue(saving):
        saver.rescues.write(
            RescueOrder(0, saving.step, (Tier.DURABLE,), (), (), True, DEADLINE_S, inf), [0], pytest.fail, []
        )

    def wait(saving):
        training.may_copy.set()
        assert saving.wait(DEADLINE_S)

    def repeat_as_last(saving):
        assert saver.save(saving.step, training.state, last=True) is None

    training.run(overlap.TRIALS)
    faults = lambda _: saver.report_pending(), rescue, lambda _: saver.end_round()
    for end in (wait, repeat_as_last, lambda _: saver.finish(), *faults):
        end(training.save())
        training.state["a"].add_(1)
        training.check()
        assert training.overlapped


def test_the_last_checkpoint_and_that_of_a_stop_are_copied_at_once(training):
    training.run(overlap.TRIALS)
    orders = orders_with(is_last=lambda step: step == overlap.TRIALS + 1)
    training.saver.pipeline.context = replace(training.rank.context, orders=orders)
    for last in (False, True):
        training.save(last=last)
        training.state["a"].add_(1)
        training.check()
