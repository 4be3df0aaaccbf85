"""The rules of a life, checked against the simulated world and the job's output, and never against the core's state."""

from __future__ import annotations

import re
from enum import Enum
from typing import TYPE_CHECKING

from perdure.controller.core.state import wording
from perdure.controller.core.state.commands import Log
from perdure.protocol.exit_codes import ExitCode

from ..verdicts import require
from .catalogue import Incident
from .cluster import WORLD_SIZE, Node

if TYPE_CHECKING:
    from .attempt import Attempt
    from .life import Life
    from .rounds import Round

IDLE_S = 3600.0
"""More than the sum of all timeouts between a failure and the next round."""

LIKE_BUGS = ("a node runs out of host memory", "a node lacks the mount of the code")
"""On two nodes in a row, each of these looks like a fault of the program, and ends the job (docs/faults.md)."""


class Rule(Enum):
    COMPLETES = "a training without a bug completes without a human"
    EXCLUSIONS = "at most one healthy node is excluded for each bad path"
    CHECKPOINTS = "an outage costs no checkpoint"
    PATIENCE = "a stall of up to eight minutes costs no restart, and a silence of up to five minutes no requeue"
    LIMITS = "the user's limits hold"
    WAITS = "every wait has a deadline"
    BUG = "a bug ends the training, and the last line names its step"


class Oracle:
    """Progress is a step or a checkpoint beyond all earlier ones."""

    def __init__(self, life: Life) -> None:
        self._life = life
        self._settings = life.settings
        self._furthest_save = 0
        self._failed_rounds = 0
        """Those of the present attempt since the last progress."""
        self._failed_attempts = 0
        """Those since the last progress."""
        self._idle_since: float | None = None
        self._cause: Incident | None = None
        """The incident that has struck last."""
        self._failed_round: Round | None = None
        """The round that it has ended."""
        self._struck: list[Incident] = []
        """The incidents that have struck in the present attempt."""
        self._struck_since_progress: list[Incident] = []
        self._excused: set[Incident] = set()
        """The bad paths and bugs for which a healthy node has been excluded."""

    def note_progress(self) -> None:
        self._failed_rounds = 0
        self._failed_attempts = 0
        self._struck_since_progress.clear()

    def note_save(self, step: int) -> None:
        if step > self._furthest_save:
            self._furthest_save = step
            self.note_progress()

    def note_failure(self, round: Round) -> None:
        cause = round.cause
        if not round.attempt.has_reached_limit:  # a stop keeps its deadline
            require(not cause.must_cost_no_restart, Rule.PATIENCE, f"{cause} ends round {round.index}")
        self._failed_round = round
        self._cause = cause
        self._idle_since = self._life.clock.now
        self._struck.append(cause)
        self._struck_since_progress.append(cause)
        if not cause.is_free:
            self._failed_rounds += 1

    def _end_wait(self) -> None:
        if self._idle_since is not None:
            idle_s = self._life.clock.now - self._idle_since
            require(idle_s < IDLE_S, Rule.WAITS, f"{self._cause}: the job runs no round for {idle_s / 60:.0f} minutes")
        self._idle_since = None

    def check_round(self, round: Round) -> None:
        self._end_wait()
        require(round.size == WORLD_SIZE, Rule.LIMITS, f"a round has {round.size} ranks")
        restarts = self._failed_rounds
        require(restarts <= self._settings.num_in_job_restarts, Rule.LIMITS, f"{restarts} restarts without progress")
        if self._cause is None or self._cause.is_outage:
            storage = self._life.storage
            committed = max(
                (step for step, save in storage.committed.items() if save not in storage.unreadable), default=0
            )
            text = f"a round resumes from step {round.first_step}, although step {committed} is committed"
            require(round.first_step >= committed, Rule.CHECKPOINTS, text)
        failed = self._failed_round
        if failed is not None and failed.cause.must_cost_no_requeue and failed.attempt is round.attempt:
            text = f"{failed.cause}: a round resumes from step {round.first_step}, not from step {failed.saved_step}"
            require(round.first_step >= failed.saved_step, Rule.CHECKPOINTS, text)
        self._failed_round = None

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

    def check_exclusions(self, nodes: list[Node]) -> None:
        """Check the nodes that a requeue has excluded. One is healthy if it has no defect, and none has just struck."""
        for node in nodes:
            if node.defects or any(incident.is_defect_of(node) for incident in self._struck):
                continue
            excuses = [incident for incident in self._struck if incident.misleads and incident not in self._excused]
            causes = list(dict.fromkeys(self._struck))
            require(excuses, Rule.EXCLUSIONS, f"the healthy {node} is excluded after {causes}")
            self._excused.add(excuses[-1])

    def check_attempt(self, attempt: Attempt) -> None:
        """Check the end of an attempt."""
        end = attempt.end
        require(end is not None, Rule.LIMITS, "Slurm kills the job at its time limit")
        self._end_wait()
        last_line = wording.ended(end)
        bug = self._life.bug
        failed = self._failed_round
        if failed is not None and failed.attempt is attempt and not attempt.has_reached_limit:
            require(not failed.cause.must_cost_no_requeue, Rule.PATIENCE, f"{failed.cause}: {last_line}")
        if end.code == ExitCode.REQUEUE:
            self._failed_attempts += not attempt.has_reached_limit
            requeues = self._failed_attempts
            limit = self._settings.num_job_retries_on_failure
            require(requeues <= limit, Rule.LIMITS, f"{requeues} requeues for failures without progress")
        elif bug is not None and bug.strikes > 0:  # the last failure may be another incident's
            require(end.code != ExitCode.COMPLETED, Rule.BUG, last_line)
            # Ranks report finished steps, so the line may name the last one before the bug.
            last = bug.step - 1
            names_step = re.search(rf"\bstep (beyond {last}|{last}|{bug.step})\b|\bafter {last} steps", last_line)
            require(names_step, Rule.BUG, f"{bug}: {last_line}")
        elif not self._looks_like_bug():
            require(end.code == ExitCode.COMPLETED, Rule.COMPLETES, f"{self._cause}: {last_line}")
            require(self._life.steps in self._life.storage.committed, Rule.COMPLETES, "the last step is not stored")

    def _looks_like_bug(self) -> bool:
        """Whether the last failure is one of LIKE_BUGS, and another node has had it since the last progress."""
        if self._cause is None or self._cause.kind not in LIKE_BUGS:
            return False
        nodes = {incident.node for incident in self._struck_since_progress if incident.kind == self._cause.kind}
        return len(nodes) > 1

    def begin_attempt(self) -> None:
        self._idle_since = self._life.clock.now
        self._struck.clear()
        self._excused.discard(self._life.bug)  # each attempt may try to do without the node of the failing rank
        self._failed_rounds = 0
