"""The controller logs the lines that agents send."""

from types import SimpleNamespace
from unittest.mock import Mock

from perdure.controller.clock import Clock
from perdure.controller.core.state.events import Silent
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


def test_a_roll_call_shows_which_nodes_have_gone_silent_together():
    """The second node's heartbeat is not even due when the first one times out."""
    state = SimpleNamespace(settings=Settings(heartbeat_interval=30.0, heartbeat_timeout=60.0))
    peers = Peers()
    for name in ("n0", "n1", "n2"):
        peers.accept(peers.greeted(name.encode(), 1, name, 0.0))
    receiver = MessageReceiver(
        state,
        SimpleNamespace(job=SimpleNamespace(state=state)),
        SimpleNamespace(call_roll=lambda: peers.agent("n0").note_message(now + 0.01)),
        peers,
        SimpleNamespace(now=lambda: 0.0),
        None,
        None,
        SimpleNamespace(stragglers=None, log=None, step=7),
        authenticated=True,
    )
    for name in ("n0", "n2"):
        peers.agent(name).note_message(35.0)
    events = []
    while not events:
        now = receiver.next_silence_check
        events = receiver.detect_silence(now)
    assert events == [Silent("n1", 60.0, 7, ("n2",))]
