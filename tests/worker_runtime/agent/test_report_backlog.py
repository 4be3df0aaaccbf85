"""What an agent's `Hello` carries of an earlier session's messages, and what follows the `Welcome`."""

from perdure.protocol.messages.codec import encode_body
from perdure.protocol.messages.controller_agent import Acknowledge, Report, SlotPhase, SlotState
from perdure.protocol.names import Slot
from perdure.worker_runtime.agent import report_backlog
from perdure.worker_runtime.agent.report_backlog import ReportBacklog

OTHER = encode_body(Acknowledge())


def test_slot_states_stay_in_order_over_several_unanswered_sessions():
    starting = SlotState(Slot("n0/0"), 0, 1, SlotPhase.STARTING)
    gone = SlotState(Slot("n0/0"), 0, 1, SlotPhase.GONE)
    backlog = ReportBacklog()
    backlog.add([encode_body(Report((starting,))), OTHER])
    backlog.add([encode_body(Report((gone,)))])
    assert backlog.slot_states == (starting, gone)
    assert backlog.take_rest() == [OTHER]
    assert backlog.is_empty


def test_other_messages_are_bounded(monkeypatch):
    monkeypatch.setattr(report_backlog, "LIMIT", 2)
    backlog = ReportBacklog()
    assert backlog.add([OTHER] * 5) == 3
    assert backlog.take_rest() == [OTHER] * 2
