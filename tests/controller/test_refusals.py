"""A peer that the controller refuses cannot fill the log."""

from unittest.mock import Mock

from perdure.controller import refusals


def test_each_reason_is_logged_once_up_to_a_limit(monkeypatch):
    monkeypatch.setattr(refusals, "REASONS_LIMIT", 2)
    log = Mock()
    refused = refusals.Refusals(log)
    for reason in "aabac":
        refused.once(reason)
    assert [call.args[0].text for call in log.line.call_args_list] == ["a", "b"]
