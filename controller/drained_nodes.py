"""Asks Slurm which nodes of the job it has in the state DRAIN or FAIL; see `core/policies/nodes/early_findings.py`.

Only the controller asks, and rarely, because `scontrol` fetches the records of all nodes of the cluster. A failed or
late answer changes nothing, and doubles the interval. One warning reports that `scontrol` is missing, as in most
containers, or that it keeps failing.

While the job waits for silent nodes, the controller also asks whether they are DOWN; see `core/agents/silent_nodes.py`.
"""

import os
import re
import shutil
from collections.abc import Callable, Iterable
from contextlib import suppress

import trio

from ..protocol.blocking import run_abandonable
from ..protocol.commands import run_process
from ..protocol.host.host_lists import compress, is_plain_name
from ..protocol.host.notes import Warn
from ..protocol.host.slurm import query_environment
from ..protocol.host.text import excerpt
from .core.state.doubts import Reason
from .core.state.events import NodesDown, NodesDrained
from .core.state.job_state import JobState

FIRST_QUERY_S = 10.0
INTERVAL_S = 60.0
INTERVAL_WITHOUT_SPARES_S = 300.0
"""Without a hot spare, the answer is only logged."""
LONGEST_INTERVAL_S = 3600.0
TIMEOUT_S = 30.0
FAILURES_TO_WARN = 3
SILENT_POLL_S = 1.0
SILENT_INTERVAL_S = 20.0
"""How often the controller looks for a wait for silent nodes, and how often it asks Slurm during one."""

_CONSEQUENCE = "so the job does not notice when Slurm drains a node; `perdure drain NODE` moves its ranks to a spare"
_STATE = re.compile(r"\sState=(\S+)")
_BAD_STATE = re.compile("DRAIN|FAIL")
_REASON = re.compile(r"\sReason=(.*)")
_USER_AND_TIME = re.compile(r" \[[^\[\]]*@[^\[\]]*\]\s*$")


async def watch_drained_nodes(job: JobState, report: Callable[[NodesDrained], None], warn: Warn) -> None:
    """Call `report` whenever Slurm's answer differs from what the job knows."""
    interval_s = FIRST_QUERY_S
    failures = 0
    while True:
        await trio.sleep(interval_s)
        nodes = {agent.node for agent in job.roster.attached if is_plain_name(agent.node)}
        if not nodes:
            continue
        drained = parse_drained(await _show_nodes(nodes))
        if drained is None:
            if not failures and not await _has_scontrol():
                warn(f"scontrol is not in PATH, {_CONSEQUENCE}")
                return
            failures += 1
            if failures == FAILURES_TO_WARN:
                warn(f"`scontrol show node` has failed {failures} times, {_CONSEQUENCE}")
            interval_s = min(2 * max(interval_s, INTERVAL_S), LONGEST_INTERVAL_S)
            continue
        drained = {node: text for node, text in drained.items() if node in nodes}
        if drained != {node: doubt.text for node, doubt in job.nodes.of(Reason.SLURM_DRAINS).items()}:
            report(NodesDrained(drained))
        has_spares = job.roster.not_lost() > job.round.size
        interval_s = INTERVAL_S if has_spares else INTERVAL_WITHOUT_SPARES_S


async def watch_silent_nodes(job: JobState, report: Callable[[NodesDown], None]) -> None:
    """Call `report` if Slurm has set a node DOWN for which the job waits."""
    while True:
        await trio.sleep(SILENT_POLL_S)
        wait = job.silence.wait
        if wait is None:
            continue
        nodes = {agent.node for agent in wait.missing if is_plain_name(agent.node)}
        if nodes and (down := parse_down(await _show_nodes(nodes))):
            report(NodesDown(down))
        await trio.sleep(SILENT_INTERVAL_S)


def parse_down(output: str) -> tuple[str, ...]:
    """Return the nodes that have the state DOWN in the output of `scontrol show node`."""
    states = {record.split(maxsplit=1)[0]: _STATE.search(record) for record in _records(output)}
    return tuple(node for node, state in states.items() if state and state[1].startswith("DOWN"))


def _records(output: str) -> list[str]:
    return re.split(r"^NodeName=(?=\S)", output, flags=re.MULTILINE)[1:]


async def _has_scontrol() -> bool:
    return await run_abandonable(shutil.which, "scontrol") is not None


def parse_drained(output: str) -> dict[str, str] | None:
    """Describe each drained or failing node in the output of `scontrol show node`. Return None if it has no node."""
    records = _records(output)
    if not records:
        return None
    drained: dict[str, str] = {}
    for record in records:
        state = _STATE.search(record)
        bad_state = state and _BAD_STATE.search(state[1])
        if not bad_state:
            continue
        text = f"Slurm has set the state {bad_state[0]}"
        if reason := _REASON.search(record):
            text += f' for the reason "{excerpt(_USER_AND_TIME.sub("", reason[1]))}"'
        drained[record.split(maxsplit=1)[0]] = text
    return drained


async def _show_nodes(nodes: Iterable[str]) -> str:
    """Return what `scontrol` prints about the nodes, or an empty string if it is missing, killed or too slow."""
    with suppress(OSError), trio.move_on_after(TIMEOUT_S):
        done = await run_process(["scontrol", "show", "node", compress(nodes)], query_environment(os.environ))
        if done.returncode >= 0:  # it exits with 1 if Slurm knows only some of the nodes
            return done.stdout.decode(errors="replace")
    return ""
