"""Checks where an attempt runs its ranks, and which nodes it tells its requeue to avoid.

A move is judged by the true defects of both nodes. A defect of the new node counts only if the job can know of it: a
health check has shown it, or the job has already left that node for it.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from perdure.controller.core.state.budget import SAME_FAILURE_LIMIT
from perdure.controller.core.state.commands import Log
from perdure.controller.core.state.doubts import Reason
from perdure.protocol.reports.node_health import Damage, HealthFinding, HealthUpdate, NodeHealth, Problem

from ....exemptions import Exemption
from ..verdicts import require
from . import errors
from .catalogue import BadPath, Harm, Incident
from .cluster import FULL_RATE, Node
from .rules import Rule

if TYPE_CHECKING:
    from .life import Life
    from .rounds import Round

ANNOUNCEMENTS = {
    "planned": "(preventive move|is a straggler).*: restarting after",
    "unwritable_node": "; a hot spare takes over",
    "sit_out": "a hot spare takes its ranks",
    "slot_empty": "a hot spare is ready to take over",
}
"""The events that can announce a move, and the words with which they do."""
CALL_OFFS = ("called_off", "not_moved")
OWN_ERRORS = (errors.OWN_ERROR, errors.BAD_SAMPLE, errors.KEY_ERROR, errors.SHAPE_ERROR, errors.TYPE_ERROR)
UNNOTICED_S = 120.0
"""A node that has recovered this shortly before a requeue may still look defective."""
_NODE = re.compile(r"node\d\d")


@dataclass
class Move:
    """A move that the log has announced.

    is_disturbed: a save has failed since, or another incident has begun or struck.
    rivals: the other nodes with ranks on which a health check has shown a fault since. They may need the spare more.
    """

    nodes: list[Node]
    text: str
    is_disturbed: bool = False
    is_called_off: bool = False
    rivals: list[Node] = field(default_factory=list)


class NodeOracle:
    """The checks of one attempt."""

    def __init__(self, life: Life) -> None:
        self._life = life
        self._by_name = {node.name: node for node in life.scheduler.allocation}
        self._previous: Round | None = None
        self._moves: list[Move] = []
        self._shown: dict[Node, Harm] = {}
        """What each node's latest health check has shown."""
        self._shown_at_start: dict[Node, Harm] = {}
        self._left_for: dict[Node, list[Incident]] = {}
        """The defects for which the job has announced a move, and has then advanced without their node."""
        self._on_trial: dict[Node, list[Incident]] = {}
        """The same, until that progress."""
        self._slow_on: dict[int, set[Node]] = {}
        """The nodes on which the log has called each rank a straggler, unless it has recovered there."""
        self._avoided: dict[str, str] = {}
        """The line that has announced each node as bad."""
        self._failed: list[Round] = []
        self._done_without: set[Node] = set()
        """The nodes without which the training has advanced since their last failure."""
        self._has_trained = False

    # ---- what happens -----------------------------------------------------------------------------------------

    def note_health(self, report: NodeHealth | HealthUpdate) -> None:
        node = self._by_name[report.agent]
        shown_before = self._shown.get(node, Harm.NONE)
        down = [finding for finding in report.findings if finding.problem is Problem.LINK_DOWN]
        self._shown[node] = max(map(_harm_of_finding, report.findings), default=Harm.NONE)
        if len(down) == len(node.ports):
            self._shown[node] = Harm.STOPS
        if self._shown[node] > max(shown_before, Harm.MINOR):
            self._note_new_finding(node)
        if isinstance(report, NodeHealth) and report.ports is not None:
            rates = [port.rate_gbps for port in report.ports]
            if rates != [FULL_RATE] * len(node.ports):
                self._shown_at_start[node] = Harm.SLOWS if rates else Harm.STOPS

    def _note_new_finding(self, node: Node) -> None:
        """For the job, a fault begins when a health check shows it."""
        if self._previous is not None and node not in self._previous.nodes:
            self.note_disturbance()
            return
        for move in self._moves:
            if node not in move.nodes:
                move.rivals.append(node)

    def note_line(self, line: Log) -> None:
        if line.event == "bad_node":
            self._avoided[line.fields["node"]] = line.text
        elif line.event == "node_cleared":
            self._avoided.pop(line.fields["node"], None)
        elif line.event == "straggler" and line.host is not None:
            self._note_straggler(line)
        elif line.event in CALL_OFFS:
            for move in self._moves:
                move.is_called_off |= any(node.name in line.text for node in move.nodes)
        elif line.event in ANNOUNCEMENTS and re.search(ANNOUNCEMENTS[line.event], line.brief or line.text):
            names = [line.fields["node"]] if "node" in line.fields else _NODE.findall(line.text)
            nodes = [self._by_name[name] for name in dict.fromkeys(names)]
            # The job may plan a restart while a rank hangs, before any timeout has shown that.
            has_unseen_fault = line.event == "planned" and self._life.attempt.round.cause is not None
            self._moves.append(Move(nodes, line.text, is_disturbed=has_unseen_fault))

    def _note_straggler(self, line: Log) -> None:
        for rank in line.fields["ranks"]:
            nodes = self._slow_on.setdefault(rank, set())
            nodes.add(self._by_name[line.host])
            if "is no longer a straggler" in line.text:
                nodes.remove(self._by_name[line.host])

    def _looks_slow(self, node: Node) -> bool:
        """Whether a rank was slow on the node, and on no other. Its own work may still be the cause."""
        return {node} in self._slow_on.values()

    def note_disturbance(self) -> None:
        for move in self._moves:
            move.is_disturbed = True

    def note_failure(self, round: Round) -> None:
        self._failed.append(round)
        self._done_without.difference_update(round.nodes)
        for move in self._moves:
            move.is_disturbed |= round.cause.node not in move.nodes

    def note_progress(self, round: Round) -> None:
        self._has_trained = True
        idle = [node for node in self._by_name.values() if node not in round.nodes]
        self._done_without.update(idle)
        self._left_for |= {node: defects for node, defects in self._on_trial.items() if node in idle}
        self._on_trial.clear()

    # ---- the rounds -------------------------------------------------------------------------------------------

    def check_round(self, round: Round) -> None:
        previous = self._previous
        if previous is not None:
            self._check_new_nodes(previous, round)
            self._check_imports(previous, round)
        for move in self._moves:
            self._check_move(move, round)
        self._moves.clear()
        self._previous = round

    def _check_new_nodes(self, previous: Round, round: Round) -> None:
        """After a failure, the job must try some other node. That only must not be one that is known to fail."""
        announced = {node for move in self._moves for node in move.nodes}
        for new in (node for node in round.nodes if node not in previous.nodes):
            harm = self._known_harm(new)
            for old in (node for node in previous.nodes if node not in round.nodes and self._has_answered(node)):
                is_trial = previous.cause is not None and not previous.cause.write_error and harm < Harm.STOPS
                if is_trial and (old in announced or old in _failing_nodes(previous)):
                    continue
                text = f"round {round.index} has {new} {new.defects} in place of {old} {old.defects}"
                require(harm <= self._apparent_harm(old), Rule.NO_WORSE_NODE, text)

    def _check_move(self, move: Move, round: Round) -> None:
        for node in move.nodes:
            if node not in round.nodes:
                self._on_trial[node] = [defect for defect in node.defects if self._has_acted(defect)]
                continue
            text = f"round {round.index} has ranks on {node} after: {move.text}"
            has_lost_spare = any(rival not in round.nodes for rival in move.rivals)
            have_all_answered = all(map(self._has_answered, self._by_name.values()))
            is_disturbed = move.is_disturbed or has_lost_spare or not have_all_answered
            require(is_disturbed, Rule.ANNOUNCED_MOVE, f"nothing has interfered, but {text}")
            require(move.is_called_off, Rule.ANNOUNCED_MOVE, f"the log has not called it off, but {text}")

    def _check_imports(self, previous: Round, round: Round) -> None:
        if not _has_failed_import(previous) or previous.cause is self._life.bug:
            return
        lacking = _failing_nodes(previous)
        staying = [node for node in lacking if node in round.nodes]
        if not self._has_trained and previous is self._failed[0]:
            require(not staying, Rule.IMPORTS, f"round {round.index} has ranks on {staying} again")
        elif self._has_trained and sum(map(_has_failed_import, self._failed)) == 1:
            has_other_reason = any(len(node.defects) > 1 or not self._has_answered(node) for node in lacking)
            require(staying == lacking or has_other_reason, Rule.IMPORTS, f"round {round.index} has left {lacking}")

    def _has_answered(self, node: Node) -> bool:
        """Whether the node's agent has been connected since the previous round began."""
        agent = self._life.attempt.by_name[node.name]
        return agent.cut_off_at is None and agent.reconnected_at < self._previous.began_at

    def _has_acted(self, defect: Incident) -> bool:
        """Whether the defect has shown itself so often that the end of an outage cannot explain its absence."""
        return defect.harm < Harm.STOPS or sum(round.cause is defect for round in self._failed) >= SAME_FAILURE_LIMIT

    def _true_harm(self, node: Node) -> Harm:
        life = self._life
        harms = [Harm.NONE, *(defect.harm for defect in node.defects)]
        if inactive := node.inactive_ports(life.clock.now):
            harms.append(Harm.STOPS if inactive == node.ports else Harm.SLOWS)
        if life.stalled_until(node) > life.clock.now:
            harms.append(Harm.STOPS)
        return max(harms)

    def _apparent_harm(self, node: Node) -> Harm:
        """Return the node's harm, or what the program makes it seem to do."""
        if self._previous.cause is self._life.bug and node in _failing_nodes(self._previous):
            return Harm.STOPS
        return max(self._true_harm(node), Harm.SLOWS if self._looks_slow(node) else Harm.NONE)

    def _known_harm(self, node: Node) -> Harm:
        harms = [self._shown.get(node, Harm.NONE), self._shown_at_start.get(node, Harm.NONE)]
        harms += [defect.harm for defect in self._left_for.get(node, ())]
        return min(max(harms), self._true_harm(node))

    # ---- the requeue ------------------------------------------------------------------------------------------

    def check_bad_nodes(self, names: list[str]) -> None:
        """Check the content of `bad-nodes`."""
        text = f"the list has {sorted(names)}, and the log {sorted(self._avoided)}"
        require(set(names) == set(self._avoided), Rule.ANNOUNCED_LIST, text)
        require(len(names) < len(self._by_name), Rule.ANNOUNCED_LIST, "the list has all nodes")
        causes = list(dict.fromkeys(round.cause for round in self._failed))
        unused = causes.copy()
        for node in map(self._by_name.get, names):
            self._check_trial(node)
            if self._is_defective(node):
                continue
            cause = next((cause for cause in unused if cause.implicates(node)), None)
            text = f"the list has {node} after {causes}"
            require(False, Rule.EXCLUSIONS, text, unless={Exemption.NO_WITNESS: cause or self._looks_slow(node)})
            if isinstance(cause, BadPath):  # a path has only one healthy end
                unused.remove(cause)

    def _is_defective(self, node: Node) -> bool:
        since = self._life.clock.now - UNNOTICED_S
        of_node = (incident for incident in self._life.site_incidents if incident.node is node)
        has_stalled = any(incident.ends_at > since for incident in of_node)
        return has_stalled or any(defect.harm > Harm.NONE for defect in node.defects)

    def _check_trial(self, node: Node) -> None:
        is_listed_as_slow = self._avoided[node.name].startswith(f"node {node.name} {Reason.STRAGGLER.text} (")
        if is_listed_as_slow and self._looks_slow(node):
            return
        failed = [round for round in self._failed if node in _failing_nodes(round)]
        if failed and all(map(has_own_error, failed)) and set(node.defects) <= {round.cause for round in failed}:
            require(node in self._done_without, Rule.TRIAL, f"the list has {node}, without any progress elsewhere")


def _harm_of_finding(finding: HealthFinding) -> Harm:
    if finding.problem in (Problem.BROKEN_GPU, Problem.SUSPECT_GPU):
        return Harm.RISKS if finding.damage is Damage.NONE else Harm.STOPS
    return {Problem.LINK_DOWN: Harm.SLOWS, Problem.MINOR: Harm.MINOR}.get(finding.problem, Harm.NONE)


def _failing_nodes(round: Round) -> list[Node]:
    """Return the nodes whose ranks have raised an error, died or hung."""
    if round.cause is None:
        return []
    return list(dict.fromkeys(round.agents[rank].node for rank in round.failure.by_rank()))


def _has_failed_import(round: Round) -> bool:
    return round.cause is not None and errors.NO_MODULE in round.failure.raised.values()


def has_own_error(round: Round) -> bool:
    """Whether the script has raised an exception that names no device, file or peer."""
    return any(error in OWN_ERRORS for error in round.failure.raised.values())
