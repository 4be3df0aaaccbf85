"""A relay and its member, on real sockets."""

import math

import pytest
import trio

from perdure.protocol.host.process_id import this_process
from perdure.protocol.messages.codec import encode_body, pack
from perdure.protocol.messages.controller_agent import (
    Acknowledge,
    BeRelay,
    Forward,
    FromMember,
    Relayed,
    RelayOpen,
    Report,
    ToMember,
    UseRelay,
)
from perdure.protocol.messages.log_line import LogLine
from perdure.protocol.run_files.endpoint import Endpoint
from perdure.protocol.run_files.keys import JobKeys, new_keys
from perdure.worker_runtime.agent import relaying
from perdure.worker_runtime.agent.relaying import Relaying

HERE = "127.0.0.1"
REPORT = pack("job", 1, 7, 3, 2, encode_body(Report(())))


class Part:
    """An agent with the role `order`, and the messages that it passes to its link."""

    def __init__(self, nursery: trio.Nursery, keys: JobKeys, order: BeRelay | UseRelay, host: str = HERE) -> None:
        saying, self._said = trio.open_memory_channel[object](math.inf)
        say, endpoint = saying.send_nowait, Endpoint("job", 1, 1, "", this_process(), keys.server_public)
        self.relaying = Relaying(
            nursery, endpoint, keys, send_unreliable=say, received=say, rerouted=lambda: say("rerouted")
        )
        self.relaying.handle(order, host)
        assert self._said.receive_nowait() == "rerouted"

    async def next(self) -> object:
        with trio.fail_after(100):
            return await self._said.receive()


def test_frames_go_both_ways_as_long_as_the_relay_is_there() -> None:
    async def test() -> None:
        async with trio.open_nursery() as nursery:
            keys = new_keys()
            relay = Part(nursery, keys, BeRelay(1, 30.0))
            opened = await relay.next()
            assert isinstance(opened, RelayOpen)
            member = Part(nursery, keys, UseRelay(opened.address))
            assert not member.relaying.send(REPORT)
            assert await member.next() == "rerouted"
            assert member.relaying.send(REPORT)
            assert await relay.next() == Relayed((FromMember(7, 3, 2, Report(())),))
            relay.relaying.handle(Forward((), (ToMember(8, 0, 1), ToMember(7, 0, 3))), HERE)
            assert await member.next() == pack("job", 1, 7, 0, 3, encode_body(Acknowledge()))
            relay.relaying.leave()
            assert await member.next() == "rerouted"
            assert not member.relaying.send(REPORT)
            member.relaying.leave()

    trio.run(test)


@pytest.mark.parametrize(
    ("order", "said"), [(BeRelay(1, 30.0), "no such address"), (UseRelay(f"tcp://{HERE}:9"), "relay_min_agents=off")]
)
def test_the_reason_for_a_missing_relay_is_logged(
    order: BeRelay | UseRelay, said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test() -> None:
        async with trio.open_nursery() as nursery:
            part = Part(nursery, new_keys(), order, "192.0.2.77")
            line = await part.next()
            assert isinstance(line, LogLine)
            assert said in line.text
            part.relaying.leave()

    monkeypatch.setattr(relaying, "PATIENCE_S", 0.01)
    trio.run(test)
