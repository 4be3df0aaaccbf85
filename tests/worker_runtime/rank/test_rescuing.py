"""A survivor keeps its state until the controller has nothing left to order."""

from queue import Empty
from unittest.mock import Mock

from perdure.protocol.checkpoints import Tier
from perdure.protocol.reports.rescue import RescueOffer, RescueOrder
from perdure.protocol.settings import Settings
from perdure.worker_runtime.rank.rescue import rescuing


def test_a_survivor_outwaits_the_long_writes_of_other_ranks(monkeypatch):
    monkeypatch.setattr(rescuing, "monotonic", Mock(side_effect=range(0, 100_000, 1000)))
    local, durable = (RescueOrder(0, tiers=(tier,)) for tier in Tier)
    survivor = object.__new__(rescuing.Rescuing)
    vars(survivor).update(
        rank=0,
        call=Mock(),
        _boundary=Mock(),
        _enter=Mock(round=0, settings=Settings()),
        _services=Mock(),
        _deadlines=Mock(),
        updates=Mock(),
        _write=Mock(),
        _offered=RescueOffer(0),
        _order=local,
        _has_failed_device=False,
        _orders=Mock(get=Mock(side_effect=[Empty, Empty, durable, RescueOrder(0)])),
    )
    survivor.save(has_raised=False)
    assert [call.args[1] for call in survivor._write.call_args_list] == [local, durable]
