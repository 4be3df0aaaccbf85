"""Lists the nodes that a requeued job should avoid, in the file `bad-nodes` of the run directory.

The file has one name per line, because a batch script reads it without perdure, which may exist only in a container.
"""

import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from ...controller.core.policies.nodes import bad_ports
from ...controller.core.policies.processes.deaths import START_FAILURES_LIMIT
from ...controller.core.state.job_state import JobState
from ...controller.history.reader import HistoryReader
from ...controller.history.records import HistoryError
from ...controller.model.build import build_model
from ...controller.model.types import Incident
from ...protocol.faults import FaultKind
from ...protocol.host.directory_trial import within
from ...protocol.host.files import remove_file, write_atomic
from ...protocol.reports.node_health import Problem

FILE_NAME = "bad-nodes"
TIMEOUT_S = 5.0
LOSSES = (FaultKind.NODE_LOST.value, FaultKind.AGENT_LOST.value)


def bad_nodes(state: JobState, incidents: Iterable[Incident]) -> list[str]:
    """Return the bad nodes, given an attempt's state at its end and its incidents."""
    slots = list(state.roster.slots())
    broken = {each.node for each in slots if each.has_broken_gpu}
    broken |= {each.node for each, found in state.preventive.by_slot.items() if found.problem is Problem.BROKEN_GPU}
    suspect = {each.node for each in slots if each.suspect or each.failed_starts > START_FAILURES_LIMIT}
    blaming = [each for each in incidents if each.remedy.blames_node]
    blaming = [each for each in blaming if not _was_silent(state, each)]
    blaming = [each for each in blaming if each.kind not in LOSSES or each.node not in state.silence.unreached_nodes]
    if not state.roster.agents_not_lost():
        # The whole step was killed, so the node that was missed first is no more to blame than the others.
        blaming = [each for each in blaming if each.kind not in LOSSES or each.restart_s is not None]
    suspect |= {each.node for each in blaming}
    suspect.update(state.retries.avoided_nodes, bad_ports.dead_nodes(state))
    # What fails on every node is the program, the network or the whole step.
    is_general = suspect >= {each.node for each in slots}
    return sorted(broken) + ([] if is_general else sorted(suspect - broken - {""}))


def _was_silent(state: JobState, incident: Incident) -> bool:
    """Whether the incident names a node that was silent together with others, in the outage that explains its round."""
    return incident.round is not None and incident.node in state.silence.explained_rounds.get(incident.round, ())


def write_bad_nodes(run_dir: Path, state: JobState, attempt: int) -> str:
    """Write the file for the attempt that has just ended, or remove it. Returns an error, or an empty string."""

    def write() -> str:
        incidents: Iterable[Incident] = ()
        with suppress(HistoryError):
            incidents = build_model(HistoryReader(run_dir).read(), time.time()).incidents
        incidents = [incident for incident in incidents if incident.attempt == attempt]
        nodes = bad_nodes(state, incidents)
        remove_file(run_dir / FILE_NAME)
        try:
            if nodes:
                write_atomic(run_dir / FILE_NAME, "".join(f"{node}\n" for node in nodes).encode())
        except OSError as error:
            return str(error)
        return ""

    return within(TIMEOUT_S, write, f"the history in {run_dir} was not read within {TIMEOUT_S:g} s")
