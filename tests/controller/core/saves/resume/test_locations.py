"""A job of any size resumes from a checkpoint that is only on the local tier, and every message fits its limit."""

import msgspec
import pytest

from perdure.controller.core.saves.resume import locations
from perdure.controller.core.state.events import InventoryReceived
from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport, ShardPlace, Tier, places_of
from perdure.protocol.messages.agent_daemon import FRAME_LIMIT, Order, encode, in_parts
from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.messages.codec import encode_body, encode_rank
from perdure.protocol.messages.controller_agent import InventoryPart, Phase, SlotPhase
from perdure.protocol.settings import Settings

from ...harness_with_saves import LOCAL, SavingHarness
from ...scale_benchmark import benchmark

SAVE = SaveId(100, 1, 0)
RANK_PACKET = 131_072


def name_of(number):
    """A host name of the maximum length."""
    return f"node-{number:05}.".ljust(253, "x")


def address_of(number):
    return f"tcp://[2001:db8:aaaa:bbbb:cccc:dddd:eeee:{number:04x}]:50123"


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "copies"), [(12_500, 2), (200, 3)])
def test_many_nodes_with_long_names_resume_from_the_local_tier(nodes, copies, monkeypatch):
    module = benchmark("agent_events")
    monkeypatch.setattr(module, "AgentName", lambda name: name_of(int(name[1:])))
    crowd = module.Crowd(nodes, 1, Settings(non_persistent_local_ckpt_dir="/local"))
    crowd.join()
    for number, name in enumerate(crowd.agents):
        ranks = [(number + 1 + copy) % nodes for copy in range(copies)]
        reports = tuple(SaveReport(SAVE, SaveEvent.WRITTEN, Tier.LOCAL, rank, name, nodes) for rank in ranks)
        crowd.take([InventoryReceived(name, address_of(number), reports)])
    crowd.take(crowd.change(phase=SlotPhase.AT_BARRIER, port=9000))
    sent = crowd.job.state.sent
    assert {(each.phase, each.resume.save, each.resume.local) for each in sent.values()} == {(Phase.RUN, SAVE, True)}
    tables = {}
    for number, name in enumerate(crowd.agents):
        directive = sent[name]
        assert len(encode_body(directive)) < (1 << 20 if directive.daemon_orders.table else 100_000)
        if directive.daemon_orders.table is not None:
            assert len(encode(Order(1, directive.daemon_orders))) < FRAME_LIMIT
            tables[address_of(number)] = set(places_of(directive.daemon_orders.table.holders))
    resume = sent[crowd.agents[-1]].resume
    assert len(encode_rank(Enter(0, 0, nodes, 0, 1, "10.0.0.1", 1, "job", resume=resume))) < RANK_PACKET
    assert bool(resume.locators) is (nodes > 200)
    listed = set(resume.places)
    for rank in range(nodes):
        holders = [(rank - 1 - copy) % nodes for copy in range(copies)]
        places = {ShardPlace(rank, name_of(number), address_of(number)) for number in holders}
        asked = resume.locators_of(rank)
        assert len(asked) == 2 and all(places <= tables[each] for each in asked) if resume.locators else places & listed


def test_locators_keep_their_table_beside_other_orders_and_through_an_abort(monkeypatch):
    monkeypatch.setattr(locations, "PLACES_BYTES", 10)
    core = SavingHarness().open()
    save = core.written(100, LOCAL)
    core.restart()
    table = core.orders("n1").table
    assert (table.save, core.resume("n1").locators_of(0)) == (save, ("tcp://n0", "tcp://n1"))
    core.written(110, LOCAL)
    core.written(120, LOCAL)
    assert (core.pruned("n1", LOCAL), core.orders("n1").table) == ([100], table)
    core.fault("n1/0", error="Another")
    assert core.orders("n1").table == table


def test_inventory_with_long_names_and_errors_fits_into_messages():
    report = SaveReport(SAVE, SaveEvent.BAD, Tier.LOCAL, 0, name_of(0), 12_500, why="x" * 1000)
    reports = [msgspec.structs.replace(report, rank=rank) for rank in range(3000)]
    parts = list(in_parts(reports))
    assert [each for part in parts for each in part] == reports
    assert max(len(encode_body(InventoryPart("", part))) for part in parts) < 1 << 20
