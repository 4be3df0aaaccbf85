"""Which of the shards that a dead rank has announced count as lost, and how long its writer stays."""

from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from perdure.checkpoint_io import memory_budget
from perdure.protocol.checkpoints import HeldShards, SaveEvent, SaveId, SaveReport, StagedShard, Tier
from perdure.protocol.host.memory import AvailableMemory
from perdure.protocol.messages.controller_agent import Directive, Phase
from perdure.worker_runtime.agent.processes.staged_shards import KeptWriters, StagedShards

from ....mentions import Mentions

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


# ---- a writer that stays for readers --------------------------------------------------------------------------

GB = 10**9
FAILED = Directive(0, Phase.ABORT)
RESTORING = Directive(1, Phase.RUN, held=SENT)
WRITTEN = SaveReport(SENT, SaveEvent.WRITTEN, Tier.DURABLE)


def offered(*, is_survivor=False, is_written=True, has_replicas=False):
    """Return the shards of a rank that has died, or that has offered its shard of 60 GB and was ended later."""
    shards = StagedShards()
    staged = StagedShard("address", has_replicas=has_replicas, nbytes=60 * GB)
    offer = SaveReport(SENT, SaveEvent.PROGRESS, Tier.DURABLE, staged=staged)
    shards.take((replace(offer, staged=replace(staged, writer=WRITER)),), FAILED)
    shards.take((offer,), FAILED) if is_survivor else shards.orphan()
    if is_written:
        shards.take((WRITTEN,), FAILED)
    shards.orphan()
    return shards


@pytest.fixture
def node(monkeypatch):
    """A node with a limit of 2 TB, of which a tenth is headroom."""
    node = SimpleNamespace(free=1000 * GB, lines=[])
    node.writers = KeptWriters(node.lines.append)
    monkeypatch.setattr(memory_budget, "room", lambda: AvailableMemory(node.free, "the control group", 2000 * GB))
    return node


@pytest.mark.parametrize("is_survivor", [False, True])
@pytest.mark.parametrize(
    ("directive", "stays"),
    [
        (FAILED, True),
        (RESTORING, True),
        (replace(RESTORING, held=None), False),
        (replace(RESTORING, held=UNSENT, carried=(SENT,)), False),
        (replace(FAILED, has_lacked_memory=True), False),
        (replace(FAILED, phase=Phase.END), False),
    ],
)
def test_a_written_shard_stays_only_while_a_round_may_restore_it(node, is_survivor, directive, stays):
    shards = offered(is_survivor=is_survivor)
    with node.writers.following(shards, 0.0):
        assert (shards.writer, node.writers.keeps(shards, directive, 1.0), node.lines) == (WRITER, stays, [])


def test_all_written_shards_of_a_node_are_released_once_new_buffers_would_not_fit_beside_them(node):
    ranks = [offered() for _ in range(8)]
    with ExitStack() as stack:
        for shards in ranks:
            stack.enter_context(node.writers.following(shards, 0.0))
        node.free = (200 + 8 * 60) * GB
        assert all(node.writers.keeps(shards, RESTORING, 1.0) for shards in ranks)
        node.free -= 1
        assert not node.writers.keeps(ranks[0], RESTORING, 2.0)
        node.free += 60 * GB
        assert not any(node.writers.keeps(shards, RESTORING, 3.0) for shards in ranks)
    assert node.lines == [Mentions("files", "the control group")]
    with node.writers.following(ranks[0], 4.0):
        assert node.writers.keeps(ranks[0], RESTORING, 4.0), "the next fault has another chance"


def test_a_written_shard_is_released_if_the_ranks_never_restore(node):
    shards = offered()
    with node.writers.following(shards, 5.0):
        assert node.writers.keeps(shards, RESTORING, memory_budget.KEEP_S)
        assert not node.writers.keeps(shards, RESTORING, memory_budget.KEEP_S + 5.0)


@pytest.mark.parametrize("shard", [{"is_written": False}, {"has_replicas": True}], ids=str)
def test_a_lack_of_memory_releases_nothing_that_the_files_lack(node, shard):
    shards = offered(**shard)
    node.free = 0
    with node.writers.following(shards, 0.0):
        assert node.writers.keeps(shards, replace(RESTORING, carried=(SENT,), has_lacked_memory=True), 1.0)
        assert not node.writers.keeps(shards, RESTORING, 2.0)
