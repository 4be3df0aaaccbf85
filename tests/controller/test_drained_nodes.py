"""How the controller asks Slurm for drained nodes. tests/slurm/test_moves.py has the real command."""

import os
from unittest.mock import AsyncMock

import pytest
import trio
import trio.testing

from perdure.controller import drained_nodes
from perdure.controller.drained_nodes import parse_drained, watch_drained_nodes, watch_silent_nodes

from ..mentions import Mentions
from .core.agents.outages import cut, running_job
from .core.phases.planned_restarts import running


def shown(node, state, reason=None):
    text = f"NodeName={node} Arch=x86_64\n   State={state} ThreadsPerCore=1\n   NextState=RESUME\n"
    if reason is not None:
        text += f"   Reason={reason} [root@2027-01-02T14:45:29]\n"
    return text + "\n"


@pytest.mark.parametrize(
    ("state", "reason", "description"),
    [
        ("ALLOCATED", "it was State=DRAIN", None),
        ("MIXED+DRAIN", "IB link [2] flapping", 'DRAIN for the reason "IB link [2] flapping"'),
        ("ALLOCATED+FAIL+NOT_RESPONDING", "\x1b[2J", 'FAIL for the reason "\\x1b[2J"'),
        ("DRAINING", None, "DRAIN"),
    ],
)
def test_the_state_and_its_reason(state, reason, description):
    output = shown("n0", "MIXED") + shown("n1", state, reason) + "Node n2 not found\n"
    expected = {"n1": f"Slurm has set the state {description}"} if description else {}
    assert parse_drained(output) == expected


def test_only_changes_are_reported_and_a_failure_only_delays_the_next_query(monkeypatch):
    core = running()
    drained = shown("host1", "DRAIN") + shown("foreign", "DRAIN")
    answers = [drained, drained, "", "slurm_load_node error", shown("host1", "MIXED")]
    times = []
    reports = []

    async def show(nodes):
        times.append(trio.current_time())
        return answers.pop(0)

    def report(event):
        reports.append(list(event.nodes))
        core.do(event)

    async def main():
        with trio.move_on_after(500):
            await watch_drained_nodes(core.state, report, pytest.fail)

    monkeypatch.setattr(drained_nodes, "_show_nodes", show)
    monkeypatch.setattr(drained_nodes, "_has_scontrol", AsyncMock(return_value=True))
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert (times, reports) == ([10, 70, 130, 250, 490], [["host1"], []])


@pytest.mark.parametrize(("path", "time_s"), [(None, 10), ("/usr/bin/scontrol", 370)])
def test_one_warning_reports_that_drained_nodes_go_unnoticed(monkeypatch, path, time_s):
    warnings = []

    async def show(nodes):
        return ""

    async def main():
        with trio.move_on_after(20_000):
            await watch_drained_nodes(
                running().state, pytest.fail, lambda text: warnings.append((trio.current_time(), text))
            )

    monkeypatch.setattr(drained_nodes, "_show_nodes", show)
    monkeypatch.setattr(drained_nodes, "_has_scontrol", AsyncMock(return_value=path is not None))
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert warnings == [(time_s, Mentions("scontrol", "drains"))]


@pytest.mark.parametrize("script", [None, "trap '' TERM; echo NodeName=n0; exec /bin/sleep 600"])
def test_a_missing_or_hanging_scontrol_gives_no_answer(monkeypatch, tmp_path, script):
    if script is not None:
        (tmp_path / "scontrol").write_text(f"#!/bin/sh\n{script}\n")
        os.chmod(tmp_path / "scontrol", 0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(drained_nodes, "TIMEOUT_S", 0.1)
    assert trio.run(drained_nodes._show_nodes, ["n0"]) == ""


def test_slurm_is_asked_about_silent_nodes_only_while_the_job_waits_for_them(monkeypatch):
    core = running_job()
    answers = [
        shown("host1", "ALLOCATED+NOT_RESPONDING"),
        shown("host1", "DOWN+NOT_RESPONDING") + shown("host2", "MIXED"),
    ]
    asked = []

    async def show(nodes):
        asked.append(nodes)
        return answers.pop(0)

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch_silent_nodes, core.state, core.do)
            await trio.sleep(100)
            assert asked == []
            cut(core, "n1", "n2")
            await trio.sleep(200)
            nursery.cancel_scope.cancel()

    monkeypatch.setattr(drained_nodes, "_show_nodes", show)
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert asked == [{"host1", "host2"}] * 2
    assert "Slurm has set its node DOWN" in core.logged("node_lost")[0]
