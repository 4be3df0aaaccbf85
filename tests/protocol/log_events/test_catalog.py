"""Only declared events can be logged."""

import re
from collections import Counter

import msgspec
import pytest

from perdure.controller.core.state.commands import Log
from perdure.protocol.log_events.base import LogEvent
from perdure.protocol.log_events.catalog import DECLARED
from perdure.protocol.log_events.checkpoints import UncopiedEvent
from perdure.protocol.messages.log_line import LogLine

from ...tree import tracked

LAYERS = ("cli", "checkpoint_io", "controller", "integrations", "launchers", "protocol", "worker_runtime")
SOURCE = "".join(path.read_text() for path in tracked(*LAYERS, suffix=".py"))


def test_each_event_is_declared_once_and_used():
    kinds = [kind for kind in LogEvent.__subclasses__() if kind.__module__.startswith("perdure.protocol.")]
    assert sorted(kind.event_name() for kind in kinds) == sorted(DECLARED)
    words = Counter(re.findall(r"\w+", SOURCE))
    assert [kind for kind in kinds if words[kind.__name__] < 2] == []


def test_an_undeclared_event_cannot_be_logged_or_received():
    class Undeclared(LogEvent, tag="undeclared", frozen=True):
        pass

    for create in (Log.of, LogLine.of):
        with pytest.raises(ValueError, match="'undeclared' is not a log event"):
            create(Undeclared("text"))
    with pytest.raises(msgspec.ValidationError, match="not a log event"):
        msgspec.convert({"event": "undeclared", "text": ""}, LogLine)
    assert re.findall(r"\b(?:Log|LogLine)\(\s*\".*", SOURCE) == [], "use Log.of or LogLine.of"


def test_an_unset_field_is_not_logged():
    assert Log.of(UncopiedEvent("text")).fields == {}
    assert Log.of(UncopiedEvent("text", step=3), round=2) == Log("uncopied", "text", round=2, fields={"step": 3})
