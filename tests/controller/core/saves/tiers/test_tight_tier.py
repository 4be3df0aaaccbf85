"""An implied tier with little room keeps only the newest protected checkpoint, and recovers after it was full."""

import pytest

from perdure.controller.core.state.events import LinkLost
from perdure.controller.journal.snapshot import decode_state, encode_state
from perdure.protocol.checkpoints import NoRoomForTier, SaveEvent, ShardFailure
from perdure.protocol.divergence import LossReport, LossState
from perdure.protocol.settings import LOCAL as DIRECTORY

from ...harness_with_saves import DURABLE, LOCAL
from .test_implied_tier import Launched


class Tiered(Launched):
    def tight(self):
        self.do(NoRoomForTier(self.index))
        return self

    def loss(self, step, state=LossState.FINITE):
        self.do(LossReport(self.index, 0, state, step))
        return self

    def write_fails(self, step):
        for rank, slot in enumerate(self.assigned):
            agent = slot.split("/")[0]
            failure = self.save_report(self.save(step), SaveEvent.FAILED, LOCAL, rank, self.nodes[agent], why="ENOSPC")
            self.report_saves(agent, failure)
        return self

    def copy(self, **failure):
        """Answer the pending orders to replicate."""
        event = SaveEvent.FAILED if failure else SaveEvent.WRITTEN
        pending = [(agent, order) for agent in self.live for order in self.orders(agent).replicate]
        for agent, order in pending:
            report = self.save_report(order.save, event, LOCAL, order.place.rank, self.nodes[agent], **failure)
            self.report_saves(agent, report)
        return self

    def copies_fail(self):
        return self.copy(why="ENOSPC", failure=ShardFailure.NO_ROOM_FOR_COPY)

    def delete(self):
        for agent in self.live:
            for order in self.orders(agent).prune:
                self.report_saves(agent, self.save_report(order.save, SaveEvent.PRUNED, LOCAL, node=self.nodes[agent]))
        return self

    @property
    def live(self):
        return [name for name, agent in self.state.roster.agents.items() if not agent.lost]

    @property
    def kept(self):
        return sorted(record.step for record in self.state.saves.records.values() if record.local.is_present)

    @property
    def room_after(self):
        return self.order(self.assigned[0].split("/")[0]).room_after


def test_a_tier_with_room_keeps_two_checkpoints():
    job = Tiered().open().replicated(4).replicated(8).replicated(12)
    assert (job.kept, job.room_after) == ([8, 12], None)


def test_a_named_directory_keeps_two_checkpoints_even_if_it_is_full():
    job = Tiered(**{DIRECTORY: "/dev/shm/mine"}).open().replicated(4).replicated(8).write_fails(12)
    assert (job.kept, job.room_after) == ([4, 8], None)


@pytest.mark.parametrize("is_loss_first", [False, True])
def test_the_older_checkpoint_stays_until_the_newer_has_its_copies_and_a_finite_loss(is_loss_first):
    job = Tiered().open().tight().loss(1)
    assert job.room_after == 0
    job.replicated(4).loss(5).written(8, LOCAL)
    first, second = job.copy, lambda: job.loss(9)
    if is_loss_first:
        first, second = second, first
    first()
    assert (job.kept, job.room_after) == ([4, 8], -1)
    second()
    assert (job.kept, job.room_after) == ([8], -1)
    assert job.delete().room_after == 8


def test_copies_are_enough_if_no_loss_is_seen():
    assert Tiered().open().tight().replicated(4).replicated(8).kept == [8]


def test_the_last_good_checkpoint_outlasts_a_divergence():
    job = Tiered().open().tight().loss(1).replicated(4).loss(5).replicated(8).loss(9, LossState.APPLIED)
    assert (job.kept, job.room_after) == ([4, 8], 8)
    assert job.write_fails(12).kept == [4]
    assert job.replicated(20).kept == [4, 20]


def test_a_failed_write_makes_room():
    job = Tiered().open().replicated(4).replicated(8).write_fails(12)
    assert job.kept == [8]
    assert job.delete().replicated(20).kept == [20]


def test_failed_copies_make_room_and_are_tried_once_more():
    job = Tiered().open().replicated(4).replicated(8)
    job.written(12, LOCAL)
    assert job.copies_fail().kept == [8, 12]
    assert not job.orders("n0").replicate
    assert job.delete().copy().kept == [12]


def test_a_checkpoint_without_copies_gives_way_only_to_a_write_that_has_failed():
    job = Tiered().open().tight().replicated(4)
    job.written(8, LOCAL)
    job.copies_fail().copies_fail()
    assert (job.kept, job.room_after) == ([4, 8], 8)
    assert job.write_fails(12).kept == [4]
    assert not job.order("n0").is_local_off


def test_a_write_that_fails_after_a_fault_deletes_nothing():
    job = Tiered().open().tight().replicated(4)
    job.written(8, LOCAL)
    job.copies_fail().copies_fail().fault("n1/0")
    assert job.write_fails(9).kept == [4, 8]


@pytest.mark.parametrize("is_tight", [False, True])
def test_a_checkpoint_that_has_lost_a_shard_with_its_node_makes_room(is_tight):
    job = Tiered((1, 1, 1), active_world_size=2).open().replicated(4)
    if is_tight:
        job.tight()
    job.written(8, LOCAL)
    job.silent("n1")
    job.settle()
    assert job.resumed == (4, "local")
    if not is_tight:
        assert job.kept == [4, 8]
        job.write_fails(10)
    assert job.kept == [4]


def test_a_tier_without_any_usable_checkpoint_is_emptied():
    job = Tiered((1, 1, 1, 1), active_world_size=2).open().tight()
    job.published(2)
    job.replicated(4)
    job.silent("n1")
    job.silent("n2")
    job.settle()
    assert job.resumed == (2, "durable")
    assert job.kept == []


def test_a_node_that_is_only_disconnected_costs_no_checkpoint():
    job = Tiered().open().replicated(4)
    job.written(8, LOCAL)
    job.do(LinkLost("n1"))
    assert job.tight().kept == [4, 8]


def test_a_deleted_shard_that_is_being_copied_to_save_still_takes_room():
    job = Tiered().open().tight().replicated(4)
    job.report_saves("n0", job.save_report(job.save(4), SaveEvent.PROGRESS, DURABLE, 0))
    assert job.replicated(8).delete().room_after == -1
    job.published(4)
    assert job.room_after == 8


def test_a_journal_snapshot_keeps_the_state_of_a_tight_tier():
    job = Tiered().open().replicated(4).write_fails(8)
    restored = decode_state(encode_state(job.job)).state
    assert restored.round.transfers == job.state.round.transfers
    assert restored.speeds.tight_round == 0


def test_the_second_round_without_a_shortage_keeps_two_checkpoints_again():
    job = Tiered().open().tight().replicated(4)
    job.restart()
    assert job.replicated(8).kept == [8]
    job.restart()
    assert job.replicated(12).replicated(16).kept == [12, 16]
