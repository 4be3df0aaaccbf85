"""The controller logs the lines that agents send."""

from types import SimpleNamespace
from unittest.mock import Mock

from perdure.controller.clock import Clock
from perdure.controller.options import ControllerOptions
from perdure.controller.peers import Peers
from perdure.controller.receiver import ONCE_LINES_KEPT, MessageReceiver
from perdure.protocol.messages.codec import encode_body, pack
from perdure.protocol.messages.log_line import LogLine
from perdure.protocol.names import AgentName
from perdure.protocol.settings import Settings
from perdure.protocol.transport.wire import Received

from .core.harness import CoreHarness


def test_each_once_only_line_is_logged_once_however_many_came_before() -> None:
    peers = Peers()
    peers.accept(peers.greeted(b"n0", 1, AgentName("n0"), 0.0))
    logged = []
    receiver = MessageReceiver(
        options=ControllerOptions("job", 1, Settings()),
        memory=SimpleNamespace(job=CoreHarness().form().job),
        sender=Mock(),
        peers=peers,
        clock=Clock(),
        logbook=SimpleNamespace(write=logged.append),
        refusals=Mock(),
        monitor=Mock(),
        authenticated=True,
    )
    texts = [f"warning {number}" for number in range(ONCE_LINES_KEPT + 2)]
    for text in texts:
        frame = pack("job", 1, 1, 0, 0, encode_body(LogLine("rank", text, once=True)))
        for _ in range(2):
            receiver.receive(Received(b"n0", frame))
    assert [line.text for line in logged] == texts
