"""The facts that a rank reports about the cost of a fault, and the names in its reasons."""

import pytest
import torch

from perdure.protocol.checkpoints import Tier
from perdure.protocol.reports.risk import MOST_PROVISIONAL_STEPS, Gap, ReplicaReach
from perdure.protocol.reports.standby import StandbyOutlook
from perdure.worker_runtime.rank.rescue import updates
from perdure.worker_runtime.rank.rescue.replica_search import RankSummary, UpdateInputs, choose_comparison, reach_of
from perdure.worker_runtime.rank.rescue.risk_reporter import FIRST_STEPS, SETTLING_STEPS
from perdure.worker_runtime.rank.rescue.state_backups import Replica

from ....mentions import Mentions
from .rescuing_rank import Rank


def test_the_report_waits_for_the_standbys_and_is_repeated_only_after_a_change():
    rank = Rank()
    rank.checkpoints.automatic_intervals.return_value = {Tier.DURABLE: 40}
    rank.checkpoints.standby_outlook.return_value = StandbyOutlook(steps=1, is_measured=False, obstacle=None)
    assert rank.train(FIRST_STEPS + 1).reports == []
    for steps in (3, 3, 7):
        rank.checkpoints.standby_outlook.return_value = StandbyOutlook(steps=steps, is_measured=True, obstacle=None)
        rank.train(1).rescuing.risk.refresh(rank.step)
    assert [report.protection.standby_steps for report in rank.reports] == [3, 7]
    assert (rank.reports[0].protection.durable_steps, rank.causes) == (40, [])


def test_a_higher_risk_is_reported_at_once_and_a_lower_one_once_it_holds():
    rank = Rank()
    outlook = rank.checkpoints.standby_outlook
    outlook.return_value = StandbyOutlook(steps=3)
    rank.train(FIRST_STEPS)
    outlook.return_value = StandbyOutlook(steps=3, is_delayed=True)
    rank.train(20)
    assert [report.protection.standby_steps for report in rank.reports] == [3, 5, 7, 11, 19, 35]
    outlook.return_value = StandbyOutlook(steps=3)
    for steps in (35, 35, 3):
        rank.train(1).rescuing.risk.refresh(rank.step)
        assert rank.reports[-1].protection.standby_steps == steps


def test_a_longer_local_interval_is_reported_at_once():
    rank = Rank()
    for steps in (3, 9):
        rank.checkpoints.automatic_intervals.return_value = {Tier.LOCAL: steps}
        rank.train(FIRST_STEPS)
    assert [report.protection.local_steps for report in rank.reports] == [3, 9]


@pytest.mark.parametrize("known_after", [8, None])
def test_the_intervals_are_provisional_until_they_are_measured_or_that_takes_too_long(known_after):
    rank = Rank()
    rank.checkpoints.are_intervals_provisional.return_value = True
    rank.train(known_after or MOST_PROVISIONAL_STEPS)
    assert [report.protection.is_provisional for report in rank.reports] == [True]
    rank.checkpoints.are_intervals_provisional.return_value = known_after is None
    rank.train(SETTLING_STEPS)
    assert [report.protection.is_provisional for report in rank.reports] == [True, False]


def test_blocking_features_join_a_report_that_was_already_sent():
    rank = Rank()
    rank.rescuing.risk.note_own_checkpoints("Bridge writes the checkpoints itself")
    rank.rescuing.risk.note_blocking_features(("DeepEP",))
    assert [report.protection.blocking_features for report in rank.reports] == [(), ("DeepEP",)]


def test_steps_that_stop_reaching_a_boundary_are_a_gap():
    rank = Rank().train(FIRST_STEPS)
    for pending_steps in range(1, 40):
        rank.rescuing.risk.note_postponed(rank.step + pending_steps)
        assert rank.reports[-1].protection.stride > pending_steps
    assert list(rank.reports[-1].gaps) == [Gap.NO_BOUNDARY]
    rank.rescuing.risk.note_boundary(rank.step + 40)
    assert not rank.reports[-1].gaps


def assign(rank):
    rank.model[3].bias.data = rank.model[3].bias.data + 1


@pytest.mark.parametrize(
    ("habit", "name"),
    [
        (assign, "'model.3.bias'"),
        (lambda rank: rank.model[31].weight.data.add_(1), "'model.31.weight'"),
        (lambda rank: rank.model.queue.add_(1), "'queue'"),
        (lambda rank: rank.entries["banks"][1].data.add_(1), "'banks.1'"),
    ],
)
def test_a_write_before_each_update_is_named_until_it_has_stopped(monkeypatch, habit, name):
    monkeypatch.setattr(updates, "SCAN_EVERY", 10)
    rank = Rank(layers=50, banks=[torch.zeros(20_000, dtype=torch.float64), torch.zeros(20_000)])
    rank.model.register_buffer("queue", torch.zeros(20_000))
    (cause,) = rank.train(FIRST_STEPS, before=habit).causes
    assert name in cause
    habit(rank)
    assert name in rank.updates.find_obstacle()
    rank.model.queue.fill_(name == "'queue'")  # its value at the first update
    assert rank.train(10).causes == []


def test_a_single_write_is_no_habit():
    rank = Rank(layers=5).train(updates.EARLY_STEPS).train(1, before=assign).train(FIRST_STEPS)
    assert [report.gaps for report in rank.reports] == [{}]


def test_steps_that_cannot_be_rescued_are_not_reported_as_protected():
    rank = Rank().train(1)
    rank.model.eval()
    assert len(rank.train(updates.MISSES_REPORTED + FIRST_STEPS).causes) == 1
    assert all(Gap.MISSED_STEPS in report.gaps for report in rank.reports)


def test_an_oversized_backup_names_its_largest_entry():
    rank = Rank(replay=[bytes(5 << 20)]).train(1)
    rank.updates._exchange.replicas.append(Replica(1, 0))
    assert rank.train(2).causes == [Mentions("replay")]


def test_a_fault_after_the_framework_has_taken_over_is_not_blamed_on_an_old_update():
    rank = Rank().train(1)
    rank.rescuing.risk.note_own_checkpoints("Bridge writes the checkpoints itself", steps=500)
    assert rank.reports[-1].protection.durable_steps == 500
    assert "framework" in rank.rescuing._offer(has_raised=False).refusal


def test_unmarked_updates_have_their_reason():
    assert Rank("off").train(FIRST_STEPS).causes == ["rescue = off"]
    rank = Rank()
    for step in range(FIRST_STEPS):
        rank.rescuing.risk.refresh(step)
    assert rank.causes == [Mentions("round.update")]


@pytest.mark.parametrize(
    ("identities", "reach"),
    [("abab", ReplicaReach.OTHER_NODE), ("aabb", ReplicaReach.SAME_NODE), ("aaab", ReplicaReach.NONE)],
)
def test_the_least_protected_rank_counts(identities, reach):
    ranks = [RankSummary(ord(letter), 0, 1, node=rank // 2) for rank, letter in enumerate(identities)]
    assert reach_of(ranks) is reach


def inputs_of(average, gradient):
    torch.manual_seed(0)
    rank = Rank(ema={"shadow": [torch.zeros(20_000), torch.full([20_000], average)]}).train(1)
    rank.model[0].bias.grad.fill_(gradient)
    return UpdateInputs(rank.updates.take_snapshot(rank.updates.step.state))


@pytest.mark.parametrize(
    ("others", "gap", "cause"),
    [
        ([(0.0, 2), (1.0, 1)], Gap.DIFFERING_ENTRY, "'ema.shadow.1' differs between ranks 0 and 2"),
        ([(0.0, 2)], Gap.NO_REPLICA, "the gradient of 'model.0.bias' differs between ranks 0 and 1"),
    ],
)
def test_a_rank_without_a_replica_names_what_differs_from_its_closest_peer(others, gap, cause):
    ranks = [inputs_of(0.0, 1), *(inputs_of(*values) for values in others)]
    comparison = choose_comparison([inputs.summary(node=0) for inputs in ranks])
    assert ranks[0].describe_difference(comparison, ranks[comparison.peer].hashes) == (gap, cause)
