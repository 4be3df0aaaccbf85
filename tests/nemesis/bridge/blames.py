"""Reads from a job's console and from `perdure inspect` whom they blame. Pure."""

import json
import re
from collections.abc import Iterator
from datetime import datetime
from functools import partial

from perdure.protocol.faults import FaultKind
from perdure.protocol.reports.checked_step import REJECTED

from ..history import Blame, Topic

CONSOLE_LINE = re.compile(
    r"^(?P<time>\d{4}-\d\d-\d\d [\d:.]+) (?:WARN|ERROR)? +"
    r"(?P<who>(?:rank \d+ )?(?:\(?n[\d/]+\)? )?)(?P<event>[A-Z_]+) +(?P<text>.*)$",
    re.MULTILINE,
)
SUBJECT = re.compile(r"(?:rank (?P<rank>\d+) )?(?:(?:node |agent |\()?(?P<node>n\d+)\b)?")
"""The rank or node with which a line begins, before or after the event's name."""
ROOT_CAUSE = re.compile(r"; (?:after|the root cause is(?: a rejected result of)?) rank (\d+)")
REJECTED_RESULTS = re.compile(r"rejected results: ([^;\n]*)")
CLEARS_HARDWARE = re.compile("the hardware is not the cause|because of the previous checkpoint")
NODE_OF_SLOT = re.compile(r"\b(n\d+)/\d")


def on_console(output: str) -> list[Blame]:
    """Return the blames in the agents' output. A root cause in RECOVERED corrects the FAULT lines before it."""
    found = []
    faults = []
    for line in sorted(CONSOLE_LINE.finditer(output), key=lambda line: line["time"]):
        blames = list(_in_line(line))
        if line["event"] == "FAULT":
            faults += blames
            continue
        found += blames
        if line["event"] == "RECOVERED":
            if not blames:
                found += faults
            faults = []
    return found + faults


def _in_line(line: re.Match) -> Iterator[Blame]:
    event, text = line["event"], line["text"]
    at = datetime.fromisoformat(line["time"]).timestamp()
    blame = partial(Blame, at=at, source="the console", text=f"{event} {text}")
    if event in ("FAULT", "HANG", "NODE_LOST", "AGENT_LOST"):
        rank, node = SUBJECT.match(line["who"] or text).groups()
        yield blame(rank=int(rank) if rank else None, nodes=(node,) if node else ())
    elif event == "RECOVERED" and (cause := ROOT_CAUSE.search(text)):
        is_result = "rejected result" in text or REJECTED in text
        yield blame(topic=Topic.RESULT if is_result else Topic.FAULT, rank=int(cause[1]))
    elif event == "SUSPECT" and "on another device" in text:
        yield blame(topic=Topic.RESULT, nodes=_nodes_in(text))
    elif event == "SUSPECT" and "excluding" in text:
        yield blame(nodes=_nodes_in(text))
    elif event == "RESULT" and "or the device of another suspect" in text:
        yield blame(topic=Topic.RESULT)  # it cannot tell, and the SUSPECT line has listed all of them
    elif event == "RESULT" and "computes wrong results" in text:
        yield blame(topic=Topic.RESULT, nodes=_nodes_in(text))
    elif event == "RESULT" and CLEARS_HARDWARE.search(text):
        yield blame(topic=Topic.RESULT, of_program=True)
    elif event == "PLANNED" and "is a straggler" in text:
        yield blame(topic=Topic.STRAGGLER, nodes=_nodes_in(text))
    elif event == "ENDED" and (rejected := REJECTED_RESULTS.search(text)):
        yield blame(topic=Topic.RESULT, nodes=_nodes_in(rejected[1]))


def in_rounds(json_lines: str) -> Iterator[Blame]:
    """Yield the root causes in the output of `perdure inspect --json`, and its advice about them."""
    for round in map(json.loads, json_lines.splitlines()):
        cause = round["cause"]
        if not cause:
            continue
        topic = Topic.RESULT if cause["error"] == REJECTED else Topic.FAULT
        at = datetime.fromisoformat(cause["at"]).timestamp()
        blame = partial(Blame, at=at, source="`perdure inspect`", topic=topic)
        yield blame(text=cause["summary"], rank=cause["rank"], nodes=(cause["node"],) if cause["node"] else ())
        # The injected exceptions do come from one place of the program.
        is_hardware = topic is Topic.RESULT or FaultKind(cause["kind"]) in (FaultKind.SOFT_HANG, FaultKind.HARD_HANG)
        if is_hardware and round["incident"] and "fix the program, which" in round["incident"]["action"]:
            yield blame(text=round["incident"]["action"], of_program=True)


def in_summary(text: str, at: float) -> Iterator[Blame]:
    """Yield the devices whose results `perdure inspect` counts as rejected."""
    if rejected := REJECTED_RESULTS.search(text):
        yield Blame(
            at=at, source="`perdure inspect`", text=rejected[0], topic=Topic.RESULT, nodes=_nodes_in(rejected[1])
        )


def _nodes_in(text: str) -> tuple[str, ...]:
    return tuple(sorted(set(NODE_OF_SLOT.findall(text))))
