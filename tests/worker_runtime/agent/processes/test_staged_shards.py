"""Which of the shards that a dead rank has announced count as lost once its writer has listed those that it holds."""

from types import SimpleNamespace

import pytest

from perdure.protocol.checkpoints import HeldShards, SaveEvent, SaveId, SaveReport, StagedShard, Tier
from perdure.protocol.messages.controller_agent import Phase
from perdure.worker_runtime.agent.processes.staged_shards import StagedShards

WRITER = 4711
SENT, UNSENT = SaveId(5, 1, 0), SaveId(6, 1, 0)


def announced(*, is_standby):
    shards = StagedShards()
    staged = StagedShard("address", (), has_replicas=False, writer=WRITER)
    reports = [
        SaveReport(save, SaveEvent.PROGRESS, Tier.DURABLE, staged=staged, is_standby=is_standby)
        for save in (SENT, UNSENT)
    ]
    shards.take(tuple(reports), SimpleNamespace(phase=Phase.RUN, round=0, carried=()))
    return shards


def outcomes(reports):
    return [(report.save, report.event) for report in reports]


@pytest.mark.parametrize("is_standby", [False, True])
def test_a_shard_that_the_writer_lacks_fails_once(is_standby):
    shards = announced(is_standby=is_standby)
    shards.orphan()
    assert outcomes(shards.give_up_missing(HeldShards(WRITER, (SENT,)))) == [(UNSENT, SaveEvent.FAILED)]
    assert outcomes(shards.give_up()) == [(SENT, SaveEvent.FAILED)]


def test_the_controller_never_hears_of_a_standby_that_is_known_to_be_missing():
    shards = announced(is_standby=True)
    assert shards.give_up_missing(HeldShards(WRITER, (SENT,))) == ()
    assert outcomes(shards.orphan()) == [(SENT, SaveEvent.PROGRESS)]


def test_the_list_of_a_replaced_writer_does_not_count():
    shards = announced(is_standby=False)
    assert shards.give_up_missing(HeldShards(WRITER - 1, ())) == ()
    assert len(shards.orphan()) == 2
