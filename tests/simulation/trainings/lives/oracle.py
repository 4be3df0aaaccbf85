"""Checks the rules of a life against the simulated world and the job's output, and never against the core's state."""

from __future__ import annotations

import math
import re
from itertools import product
from typing import TYPE_CHECKING

from perdure.controller.core.state import wording
from perdure.controller.core.state.commands import Log
from perdure.controller.core.state.events import Event
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.reports.node_health import HealthUpdate, NodeHealth

from ....exemptions import Exemption, exemption_for
from ..verdicts import require
from .catalogue import OUT_OF_MEMORY, Incident, UnreadableCheckpoint
from .cluster import WORLD_SIZE
from .node_oracle import CALL_OFFS, OWN_ERRORS, NodeOracle, has_own_error
from .rules import Rule

if TYPE_CHECKING:
    from .attempt import Attempt
    from .life import Life
    from .rounds import Round

IDLE_S = 3600.0
"""More than the sum of all timeouts between a failure and the next round."""
RETURNED_PORT_S = 600.0
"""More than the time in which the job notices that a port is back, and restarts."""


class Oracle:
    """Progress is a step or a checkpoint beyond all earlier ones."""

    nodes: NodeOracle
    """The checks of the present attempt's nodes."""

    def __init__(self, life: Life) -> None:
        self.exemption: Exemption | None = None
        """What the job could not know, if it has ended neither at its last step nor at its bug."""
        self._life = life
        self._settings = life.settings
        self._furthest_save = 0
        self._failed_rounds = 0
        """Those of the present attempt since the last progress."""
        self._failed_attempts = 0
        """Those since the last progress."""
        self._quarantined_steps: set[int] = set()
        self._port_warned_at = -math.inf
        self._idle_since: float | None = None
        self._cause: Incident | None = None
        """The incident that has struck last."""
        self._failed_round: Round | None = None
        """The round that it has ended, until the next one begins."""
        self._setbacks: list[Round] = []
        """The rounds that have failed since the last progress, in any attempt."""

    @property
    def causes(self) -> list[Incident]:
        """The incidents that have ended a round since the last progress."""
        return list(dict.fromkeys(round.cause for round in self._setbacks))

    def begin_attempt(self) -> None:
        self.nodes = NodeOracle(self._life)
        self._idle_since = self._life.clock.now
        self._failed_rounds = 0

    def note_event(self, event: Event) -> None:
        if type(event) in (NodeHealth, HealthUpdate):
            self.nodes.note_health(event)

    def note_progress(self, round: Round) -> None:
        self._failed_rounds = 0
        self._failed_attempts = 0
        self._setbacks.clear()
        self.nodes.note_progress(round)

    def note_save(self, round: Round, step: int) -> None:
        if step > self._furthest_save:
            self._furthest_save = step
            self.note_progress(round)

    def note_failure(self, round: Round) -> None:
        cause = round.cause
        if not round.attempt.has_reached_limit and self._is_alone(cause):  # a stop keeps its deadline
            require(not cause.must_cost_no_restart, Rule.PATIENCE, f"{cause} ends round {round.index}")
        self._failed_round = round
        self._cause = cause
        self._idle_since = self._life.clock.now
        self._setbacks.append(round)
        if len(round.agents) == round.size:
            self.nodes.note_failure(round)

    def _is_alone(self, outage: Incident) -> bool:
        """Whether no other outage or loss of a node has overlapped this one, and made it longer or larger."""
        others = (each for each in self._life.incidents if each is not outage and each.began_at < outage.ends_at)
        return not any(each.overlaps(outage) for each in others)

    def _end_wait(self) -> None:
        if self._idle_since is not None:
            idle_s = self._life.clock.now - self._idle_since
            require(idle_s < IDLE_S, Rule.WAITS, f"{self._cause}: the job runs no round for {idle_s / 60:.0f} minutes")
        self._idle_since = None

    def check_round(self, round: Round) -> None:
        self._end_wait()
        require(round.size == WORLD_SIZE, Rule.LIMITS, f"a round has {round.size} ranks")
        failed = self._failed_round
        if failed is not None and failed.attempt is round.attempt and not _is_free(failed):
            self._failed_rounds += 1
        restarts = self._failed_rounds
        require(restarts <= self._settings.num_in_job_restarts, Rule.LIMITS, f"{restarts} restarts without progress")
        if self._cause is None or self._cause.is_outage:
            storage = self._life.storage
            readable = {step for step, save in storage.committed.items() if save not in storage.unreadable}
            committed = max(readable - self._quarantined_steps, default=0)
            text = f"a round resumes from step {round.first_step}, although step {committed} is committed"
            require(round.first_step >= committed, Rule.CHECKPOINTS, text)
        if failed is not None and failed.attempt is round.attempt and self._must_cost_no_requeue(failed.cause):
            text = f"{failed.cause}: a round resumes from step {round.first_step}, not from step {failed.saved_step}"
            require(round.first_step >= failed.saved_step, Rule.CHECKPOINTS, text)
        self._failed_round = None
        self.nodes.check_round(round)

    def _must_cost_no_requeue(self, cause: Incident) -> bool:
        return cause.must_cost_no_requeue and self._is_alone(cause)

    def check_ports(self, round: Round) -> None:
        """Check a round that trains."""
        since = self._life.clock.now - RETURNED_PORT_S
        returned = [port for port in round.skipped_ports if max(port.down_until, round.began_at) < since]
        text = f"round {round.index} still trains without {len(returned)} ports"
        require(not returned or self._port_warned_at >= round.began_at, Rule.PORTS, text)

    def check_deletion(self, step: int) -> None:
        life = self._life
        outages = [each for each in life.site_incidents if each.is_outage and life.clock.now < each.ends_at]
        if outages:
            text = f"{outages}: the newest checkpoint, of step {step}, is deleted"
            require(step < max(life.storage.committed), Rule.CHECKPOINTS, text)

    def check_line(self, line: Log) -> None:
        assert line.event != "switched_off", line.text
        if line.event == "struck":
            require(not self._cause.is_outage, Rule.CHECKPOINTS, f"{self._cause}: {line.text}")
            self._quarantined_steps.add(line.fields["step"])
            if isinstance(self._cause, UnreadableCheckpoint):
                self._failed_rounds -= 1  # the round that skips such a checkpoint is no restart
        if line.event in CALL_OFFS and "has skipped a port" in line.text:
            self._port_warned_at = self._life.clock.now
        self.nodes.note_line(line)

    # ---- the end of an attempt --------------------------------------------------------------------------------

    def check_attempt(self, attempt: Attempt) -> None:
        end = attempt.end
        require(end is not None, Rule.LIMITS, "Slurm kills the job at its time limit")
        self._end_wait()
        last_line = wording.ended(end)
        failed = self._failed_round
        if failed is not None and failed.attempt is attempt and not attempt.has_reached_limit:
            require(not self._must_cost_no_requeue(failed.cause), Rule.PATIENCE, f"{failed.cause}: {last_line}")
        if end.code == ExitCode.REQUEUE:
            self._failed_attempts += not attempt.has_reached_limit
            requeues = self._failed_attempts
            limit = self._settings.num_job_retries_on_failure
            require(requeues <= limit, Rule.LIMITS, f"{requeues} requeues for failures without progress")
        elif end.code == ExitCode.COMPLETED:
            require(self._life.steps in self._life.storage.committed, Rule.COMPLETES, "the last step is not stored")
        else:
            self._check_early_end(end.code, last_line)

    def _check_early_end(self, code: int, last_line: str) -> None:
        has_no_requeue = self._failed_attempts >= self._settings.num_job_retries_on_failure
        if code == ExitCode.NOT_STORED or (code == ExitCode.CHECKPOINTS_SPENT and has_no_requeue):
            outages = [incident for incident in self._life.incidents_on([]) if incident.write_error]
            is_outage = outages or self._life.clock.now < self._life.storage.returns_at
            self.exemption = exemption_for({Exemption.OUTAGE: is_outage})
            require(self.exemption, Rule.COMPLETES, last_line)
            return
        require(self._setbacks, Rule.COMPLETES, f"no round has failed: {last_line}")
        last = self._setbacks[-1]
        if OUT_OF_MEMORY in last.failure.killed.values():
            require(self._failed_attempts > 0, Rule.HOST_MEMORY, f"{last.cause}: {last_line}")
        if last.cause is self._life.bug:
            self._check_bug(last_line)
            return
        unknowns = {
            Exemption.SAME_ERROR: self._has_same_error_elsewhere(last),
            Exemption.SPENT_REQUEUE: has_no_requeue and self._has_spent_requeue(last),
        }
        self.exemption = exemption_for(unknowns)
        rule = Rule.TRIAL if has_own_error(last) else Rule.COMPLETES
        require(self.exemption, rule, f"{self.causes}: {last_line}")

    def _has_same_error_elsewhere(self, last: Round) -> bool:
        """Whether the defects of two nodes have together looked like a fault of the program."""
        of_nodes = [round for round in self._setbacks if round.cause.node is not None]
        return last in of_nodes and any(_look_like_one_bug(round, last) for round in of_nodes)

    def _has_spent_requeue(self, last: Round) -> bool:
        """Whether a requeue since the last progress was for an incident that the job has since got past."""
        requeued_for = {round.attempt: round.cause for round in self._setbacks if round.attempt is not last.attempt}
        present = self._life.incidents_on(self._life.scheduler.allocation)
        return any(
            cause is not last.cause and cause not in (*present, self._life.bug) for cause in requeued_for.values()
        )

    def _check_bug(self, last_line: str) -> None:
        bug = self._life.bug
        # Ranks report finished steps, so the line may name the last one before the bug.
        last = bug.step - 1
        names_step = re.search(rf"\bstep (beyond {last}|{last}|{bug.step})\b|\bafter {last} steps", last_line)
        require(names_step or not bug.ends_a_step, Rule.BUG, f"{bug}: {last_line}")


def _look_like_one_bug(earlier: Round, last: Round) -> bool:
    """Whether two nodes have had the same failure. An error that names a device or a file must have followed a rank."""
    failures = product(earlier.failure.by_rank().items(), last.failure.by_rank().items())
    for (earlier_rank, earlier_symptom), (rank, symptom) in failures:
        node = last.agents[rank].node
        if symptom != earlier_symptom or node is earlier.agents[earlier_rank].node:
            continue
        if symptom in (None, OUT_OF_MEMORY, *OWN_ERRORS) or earlier_rank in last.ranks_on(node):
            return True
    return False


def _is_free(round: Round) -> bool:
    """Whether `num_in_job_restarts` leaves out the round's failure. It may have lost a node after its first fault."""
    nodes = (agent.node for agent in round.agents.values())
    return round.cause.is_free or any(not node.responds(round.began_at) for node in nodes)
