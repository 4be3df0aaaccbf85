"""A node uses its own --master-addr for a name that it cannot resolve."""

import socket
from unittest.mock import Mock

import pytest
import trio

from perdure.protocol.checkpoints import (
    DaemonOrders,
    Locator,
    Replicate,
    Resume,
    SaveId,
    ShardHolder,
    ShardPlace,
    ShardTable,
)
from perdure.protocol.messages.controller_agent import Directive, Phase
from perdure.worker_runtime.agent.host_names import HostNames

SAVE = SaveId(1, 1, 0)
FOUND = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.7", 0))]


def directive_with(host):
    address = f"tcp://{host}:1"
    holders = (ShardHolder("n0", address, ()), ShardHolder("n1", "tcp://[::1]:1", ()), ShardHolder("n2", "", ()))
    resume = Resume(SAVE, 3, holders=holders, stagers=holders, locators=(Locator(0, (address,)),))
    orders = DaemonOrders(replicate=(Replicate(SAVE, ShardPlace(0, "n0", address)),), table=ShardTable(SAVE, holders))
    return Directive(0, Phase.RUN, master_addr=host, resume=resume, daemon_orders=orders)


@pytest.mark.parametrize(("answer", "host"), [(socket.gaierror(), "127.0.0.5"), (FOUND, "first")])
def test_one_lookup_decides_all_addresses(monkeypatch, answer, host):
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=[answer]))
    names = HostNames("127.0.0.5")
    for _ in range(2):
        assert trio.run(names.adapt, directive_with("first")) == directive_with(host)


def test_the_controllers_name_applies_again_once_it_resolves(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=[socket.gaierror(), FOUND]))
    names = HostNames("127.0.0.5")
    assert trio.run(names.resolve_address, "tcp://first:1") == "tcp://127.0.0.5:1"
    assert trio.run(names.resolve_address, "tcp://first:1") == "tcp://127.0.0.7:1"
    assert names.chosen_address("tcp://first:1") == "tcp://first:1"
