"""What a rank reports about losses that are not finite."""

import sys
from contextlib import nullcontext
from math import inf, nan
from pathlib import Path

import pytest
import torch

from perdure.protocol.divergence import LossReport, Spared
from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.settings import Settings
from perdure.worker_runtime.resume_check.check import RoundCheck
from perdure.worker_runtime.resume_check.divergence_file import DivergenceFile, Findings, own_findings
from perdure.worker_runtime.resume_check.losses import SKIPPED_STEPS
from perdure.worker_runtime.resume_check.records import native_id

STORED = DivergenceFile(Path(__file__).parents[2] / "stored" / "diverged-1")


class Rank:
    def __init__(self):
        self.sent = []
        self.check = RoundCheck()
        self.check.open(Enter(0, 0, 1, 0, 1, "", 0, "job"), Settings, self.sent.append)
        self.check.begin(0, None)
        self.step = 0

    def train(self, *losses, scales=False, fused=False):
        weight = torch.ones((), requires_grad=True)
        optimizer = torch.optim.SGD([weight], lr=0.0, fused=fused)
        scaler = torch.amp.GradScaler("cpu", enabled=scales)
        for value in losses:
            weight.data.fill_(1)
            optimizer.zero_grad()
            loss = scaler.scale(weight * value)
            self.check.note_backward([loss])
            loss.backward()
            scaler.step(optimizer)
            scaler.update()
            self.step += 1
            self.check.finish_record(self.step)
        return [(report.state.name, report.step) for report in self.sent if isinstance(report, LossReport)]


@pytest.fixture
def rank():
    rank = Rank()
    yield rank
    rank.check.close()


def test_only_changes_are_reported_and_five_steps_are_a_divergence(rank):
    assert rank.train(1, 1, inf, 1, *[nan] * 4) == [("FINITE", 1), ("APPLIED", 3), ("FINITE", 4), ("APPLIED", 5)]
    assert rank.train(nan)[4:] == [("DIVERGED", 5)]
    assert rank.train(nan, nan)[5:] == []


@pytest.mark.parametrize("fused", [False, True])
def test_a_scalers_skipped_steps_give_no_alarm_unless_they_never_end(rank, fused):
    assert rank.train(*[inf] * 20, 1, scales=True, fused=fused) == [("SKIPPED", 1), ("FINITE", 21)]
    assert rank.train(*[nan] * SKIPPED_STEPS, scales=True, fused=fused)[-1] == ("DIVERGED", 22)


def test_a_loss_that_a_rerun_has_corrected_does_not_count(rank):
    rank.check.note_first_run()
    rank.check.note_backward([torch.tensor(nan)])
    rank.check.note_rerun()
    assert rank.train(1) == [("FINITE", 1)]


@pytest.mark.parametrize("rescued_step", [1, -1], ids=["rescue", "no_rescue"])
def test_the_loss_of_an_interrupted_step_is_reported_before_its_rescue(rank, rescued_step):
    rank.train(1)
    rank.check.note_backward([torch.tensor(nan)])
    rank.check.freeze()
    rank.check.note_rescue(rescued_step)
    assert rank.train()[-1] == ("SKIPPED", 2)


def test_a_stored_divergence_lasts_until_a_loss_is_finite(rank, tmp_path):
    file = DivergenceFile(tmp_path)
    rank.check.inherit_divergence(STORED.read)
    rank.step = 40
    rank.train(nan)
    silent = Findings(None, None)
    assert file.update([silent, own_findings()]) == Spared(12)
    assert file.update([silent, silent]) == Spared(12)
    rank.train(1, nan)
    assert file.update([own_findings()]) == Spared(43)
    rank.train(1)
    assert file.update([own_findings()]) == Spared()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "follow", [lambda check: check.follow_checkpoint(native_id(2), "durable"), lambda check: check.follow_boundary(2)]
)
def test_a_loss_that_arrives_during_a_copy_or_a_snapshot_is_reported_at_once(rank, follow):
    before = rank.train(1.0)
    draft = rank.check._recorder.draft
    pinned = [-sys.float_info.max]  # the GPU has not written the loss yet
    draft.copies.append(pinned)
    draft.passes = 1
    draft.has_updated = True
    rank.check.finish_record(2)
    assert rank.train() == before
    pinned[0] = float("nan")
    follow(rank.check)
    assert [step for _, step in rank.train()[len(before) :]] == [2]


def test_the_step_after_a_checkpoint_is_reported_even_without_a_visible_loss(rank):
    rank.train(1, 1)
    rank.check.follow_checkpoint(native_id(2), "durable")
    assert rank.train(1, 1) == [("FINITE", 1), ("FINITE", 3)]
    rank.check.follow_checkpoint(native_id(4), "durable")
    rank.check.finish_record(5)
    assert rank.train()[2:] == [("FINITE", 5)]


@pytest.mark.parametrize(
    ("losses", "has_fault", "is_deleted"),
    [((1, nan), True, True), ((nan,), False, False), ((), False, True), ((), True, False)],
)
def test_a_postponed_deletion_follows_a_finite_loss_or_an_orderly_end(rank, losses, has_fault, is_deleted):
    deleted = []
    rank.train(1, 1)
    rank.check.delete_after_next_loss(2, lambda: deleted.append(True))
    rank.train(*losses)
    if has_fault:
        rank.check.freeze()
    rank.check.finish_deletions(lambda max: nullcontext(), 60)
    assert bool(deleted) == is_deleted


def test_only_the_latest_inexact_resume_is_stored_and_outlasts_exact_ones(tmp_path):
    file = DivergenceFile(tmp_path)
    for step, expected in [(10, 10), (None, 10), (25, 25), (None, 25)]:
        assert file.update([Findings(None, None), Findings(None, step)]) == Spared(inexact_step=expected)
    assert DivergenceFile(tmp_path).read_spared().among([10, 20, 30]) == {20}
