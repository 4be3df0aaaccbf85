"""Delivery to a real webhook and a real command, and what is logged when it fails."""

import json
import os
import queue
import select
import time

import pytest

from perdure.controller.exporter import senders
from perdure.controller.exporter.notifications import JobEvent, message
from perdure.controller.exporter.senders import Destination, NotifyCommand, post_to_webhook
from perdure.controller.exporter.task import MAX_URL, NotDelivered, webhook_url

from ..synthetic_history import running
from ..webhook import SECRET, webhook


@pytest.fixture(autouse=True)
def no_proxy(monkeypatch):
    monkeypatch.setenv("no_proxy", "*")


def test_slack_gets_text_that_cannot_mention_a_channel(tmp_path):
    with webhook() as server:
        (tmp_path / "url").write_text(server.url.replace("//", "//ann:p%40ss@") + "\r\n")
        post_to_webhook(str(tmp_path / "url"), {"text": "<!channel> & *b*"})
    assert server.messages == [{"text": "&lt;!channel&gt; &amp; *b*", "mrkdwn": False}]
    ((path, headers),) = server.requests
    assert (path, headers["Content-Type"]) == (f"/services/{SECRET}", "application/json")
    assert headers["Authorization"] == "Basic YW5uOnBAc3M="


def test_an_exception_stays_text_in_every_field(tmp_path, monkeypatch):
    content = message(running(tmp_path).model(), [JobEvent("incident", 1.0, "<!channel> \x1b[2J\u202e<b>")], 0)
    with webhook() as server:
        monkeypatch.setenv("HOOK", server.url)
        post_to_webhook("env:HOOK", content)
    (sent,), text = server.messages, r"&lt;!channel&gt; \x1b[2J\u202e&lt;b&gt;"
    assert (sent["events"], sent["text"].endswith(text)) == ([{"event": "incident", "time": 1.0, "text": text}], True)


@pytest.mark.parametrize(
    ("status", "edit", "expected"),
    [
        (404, ("", ""), "HTTP status 404"),
        (302, ("", ""), "HTTP status 302"),
        (None, ("", ""), "did not answer within 0.2 s"),
        (200, ("http:", "file:"), "must contain one http or https URL"),
        (200, ("/services", " /services"), "must contain one http or https URL"),
        (200, ("/services/", ""), "must contain one http or https URL"),
    ],
)
def test_a_failure_names_its_reason_and_never_the_url(status, edit, expected, monkeypatch):
    monkeypatch.setattr(senders, "WEBHOOK_TIMEOUT_S", 60.0 if status else 0.2)
    with webhook(status) as server:
        monkeypatch.setenv("HOOK", server.url.replace(*edit))
        with pytest.raises(NotDelivered, match=expected) as caught:
            post_to_webhook("env:HOOK", {"text": ""})
    assert SECRET not in str(caught.value)
    assert "127.0.0.1" not in str(caught.value)


def test_an_overlong_url_is_refused_instead_of_cut(tmp_path):
    (tmp_path / "url").write_text("http://127.0.0.1/" + "a" * MAX_URL)
    with pytest.raises(NotDelivered, match="at most 4,096 bytes"):
        webhook_url(str(tmp_path / "url"), {})


def test_a_command_gets_the_message_as_data_and_not_as_code(tmp_path):
    content = {"text": f"$(touch {tmp_path}/ran) '; exit 3"}
    command = 'cd "$PERDURE_RUN_DIR"; cat >json; printf %s "$NOTIFY_TEXT" >text'
    NotifyCommand(command, str(tmp_path)).run(content)
    assert (json.loads((tmp_path / "json").read_text()), (tmp_path / "text").read_text()) == (content, content["text"])
    assert not (tmp_path / "ran").exists()
    with pytest.raises(NotDelivered, match="exited with code 3"):
        NotifyCommand("exit 3", "").run(content)


def test_a_stuck_command_is_killed_with_its_children(tmp_path, monkeypatch):
    monkeypatch.setattr(senders, "COMMAND_TIMEOUT_S", 1.0)
    os.mkfifo(tmp_path / "fifo")
    with open(os.open(tmp_path / "fifo", os.O_RDONLY | os.O_NONBLOCK), "rb") as fifo:
        (tmp_path / "fifo").write_bytes(b"")  # EOF needs a former writer, and the child may be killed before it opens
        with pytest.raises(NotDelivered, match="killed after 1 s"):
            NotifyCommand(f"sleep 600 >{tmp_path}/fifo & wait", "").run({"text": ""})
        assert select.select([fifo], [], [], 60)[0], "the child still has the FIFO open"


def test_a_failed_message_is_repeated_and_its_failure_is_logged_once(tmp_path):
    model, sent, lines = running(tmp_path).model(), [], queue.Queue()

    def send(content):
        sent.append(content["events"])
        if len(sent) < 3:
            raise NotDelivered("refused")

    destination = Destination("hook", send, 0.01, lambda text, level: lines.put(level))
    destination.add(model, [JobEvent("stalled", 0.0, "")])
    assert [lines.get(timeout=60), lines.get(timeout=60)] == ["warning", "info"]
    destination.add(model, [], is_last=True)
    destination.wait(time.monotonic() + 60)
    assert sent == [[{"event": "stalled", "time": 0.0, "text": ""}]] * 3


def test_only_the_last_message_is_exempt_from_the_rate_limit(tmp_path):
    model, sent = running(tmp_path).model(), queue.Queue()
    destination = Destination("hook", sent.put, 3600.0, lambda *_: None)
    destination.add(model, [JobEvent("started", 0.0, "")])
    sent.get(timeout=60)
    for _ in range(100):
        destination.add(model, [JobEvent("incident", 0.0, "")])
    destination.add(model, [JobEvent("failed", 0.0, "")], is_last=True)
    destination.wait(time.monotonic() + 60)
    (last,) = sent.queue
    assert (last["omitted"], last["events"][-1]["event"]) == (91, "failed")
