"""A training's whole life under Slurm: the README's job, requeued until it ends, through incidents that last."""

from __future__ import annotations

import math
import tempfile
from collections import deque
from collections.abc import Iterable, Mapping
from pathlib import Path
from random import Random

from perdure.cli.launch.bad_nodes import bad_nodes
from perdure.controller.core.state.retries import AttemptCarryover
from perdure.controller.journal.counts import encode_counts, past_of
from perdure.controller.journal.run_directory import RunDirectory
from perdure.protocol.checkpoints import ShardFailure
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.run_files.verdict import JobEnd
from perdure.protocol.run_files.versions import encode_readable
from perdure.protocol.settings import Settings

from ...clockwork import Clockwork
from ..verdicts import require
from .attempt import Attempt
from .catalogue import BUGS, INCIDENTS, Bug, Incident, UnreadableCheckpoint, draw
from .cluster import ALLOCATION_SIZE, WORLD_SIZE, Node, Scheduler
from .daemon import SAVE, Storage
from .oracle import Oracle
from .rounds import SAVE_INTERVAL, STEP_S, Round
from .rules import Rule

HOUR_S = 3600.0
DAY_S = 24 * HOUR_S
DAYS = 30
INCIDENT_COUNT = 10
"""The incidents of a life. A real job of 128 GPUs has about two in a month."""
QUEUE_S = 120.0
"""Slurm holds a requeued job for this long. The pool has free nodes, so the job waits no longer."""
NEAR_S = 600.0
"""An incident this near to a time limit gets that limit, even in a quiet attempt."""
CHURNS = (0.0, 0.0, 0.05, 0.3)
BUG_SHARE = 0.2
OVERLAP_S = (10.0, 900.0)
"""The time from an incident to one that begins during the recovery from it."""
SEQUEL_S = (600.0, 4 * HOUR_S)
"""The time from an incident to one that finds the spare in use."""

OPTIONS = {
    "active_world_size": WORLD_SIZE,
    "min_world_size": WORLD_SIZE,
    "replication": 1,
    "save": SAVE,
    "save_interval": SAVE_INTERVAL,
    "most_recent_k": 3,
    "on_straggler": "swap",
}
"""The README's options, the checkpoints of the script, and swaps of stragglers."""


class Life:
    """One training of `days`, on a scheduler with this `churn`.

    plan: the incidents, each with its time. One that is due while the job is pending begins with the next attempt.
    options: the settings besides OPTIONS that differ from their defaults.
    """

    def __init__(
        self,
        seed: int,
        days: float,
        plan: Iterable[tuple[float, Incident]],
        bug: Bug | None = None,
        *,
        churn: float = 0.0,
        options: Mapping[str, object] | None = None,
        tracing: bool = False,
    ) -> None:
        options = {**OPTIONS, **(options or {})}
        self.settings = Settings(**options)
        self.sources = {name: f"--{name.replace('_', '-')}" for name in options}
        self.steps = int(days * DAY_S / STEP_S)
        self.bug = bug
        self.scheduler = Scheduler(Random(f"scheduler {seed}"), churn)
        self.storage = Storage()
        self.oracle = Oracle(self)
        self.site_incidents: list[Incident] = []
        """Those that belong to no node. Each lasts until its `ends_at`."""
        self.incidents: list[Incident] = []
        """Those that have begun."""
        self.attempt_count = 0
        self.trace: list[str] = []
        self.furthest_step = 0
        self.epoch = 1_800_000_000.0
        """The Unix time at which the life has begun, by the site's clock."""
        self.clock = Clockwork(seed)
        self.attempt: Attempt | None = None
        self._seed = seed
        self._tracing = tracing
        self._plan = deque(plan)
        has_unreadable = any(isinstance(incident, UnreadableCheckpoint) for _, incident in self._plan)
        self.reported_checkpoints = 2 if has_unreadable else 1
        """How many of a round's last durable checkpoints the controller hears of."""
        self._previous_round: Round | None = None
        self._setback: tuple[Incident, float] | None = None
        """While the training is behind its furthest step: the last incident that has struck, and when."""
        self._slowed_since = 0.0
        self._slowing: tuple[Incident | None, float] = (None, 1.0)
        self._unsaved_by: Incident | None = None
        """The incident that has made a save of the latest round fail."""

    @classmethod
    def of_seed(cls, seed: int, *, tracing: bool = False) -> Life:
        """Return a life of 30 days. A fifth of its incidents follow another within minutes, a fifth within hours."""
        chance = Random(f"life {seed}")
        times: list[float] = []
        for _ in range(INCIDENT_COUNT):
            share = chance.random() if times else 1.0
            if share < 0.2:
                times.append(times[-1] + math.exp(chance.uniform(*map(math.log, OVERLAP_S))))
            elif share < 0.4:
                times.append(times[-1] + chance.uniform(*SEQUEL_S))
            else:
                times.append(chance.uniform(HOUR_S, DAYS * DAY_S))
        plan = [(at, draw(chance.choice(list(INCIDENTS)), chance)) for at in sorted(times)]
        bug = None
        if chance.random() < BUG_SHARE:
            bug = draw(chance.choice(list(BUGS)), chance)
            bug.step = chance.randrange(1000, int(DAYS * DAY_S / STEP_S))
        options = chance.choice(({}, {"preventive_moves": "all"}))
        return cls(seed, DAYS, plan, bug, churn=chance.choice(CHURNS), options=options, tracing=tracing)

    @classmethod
    def of_kind(cls, kind: str, seed: int = 0, *, has_spare: bool = True, tracing: bool = False) -> Life:
        """Return a life of a day, in whose second attempt a node with ranks has one incident, or a bug begins."""
        chance = Random(f"{kind} {seed}")
        plan = []
        if not has_spare:
            plan.append((4.5 * HOUR_S, draw("lost node", chance)))
            plan[0][1].position = 1
        incident = draw(kind, chance)
        if isinstance(incident, Bug):
            incident.step = int(5 * HOUR_S / STEP_S) + chance.randrange(SAVE_INTERVAL)
            return cls(seed, 1, plan, incident, tracing=tracing)
        incident.position = chance.randrange(ALLOCATION_SIZE - 1)
        return cls(seed, 1, [*plan, (5 * HOUR_S, incident)], options=incident.options, tracing=tracing)

    # ---- the attempts -----------------------------------------------------------------------------------------

    def run(self) -> Life:
        """Run the job until it ends for good. Raises `Violation` if a rule is broken."""
        past = AttemptCarryover()
        with tempfile.TemporaryDirectory(prefix="perdure-life-") as path:
            run_directory = RunDirectory(Path(path))
            (run_directory.path / "attempt-1").mkdir()
            while self._run_attempt(past) == ExitCode.REQUEUE:
                self._requeue()
                past = self._carry_over(run_directory)
        return self

    def _run_attempt(self, past: AttemptCarryover) -> int:
        now = self.scheduler.earliest_start(self.clock.now + QUEUE_S)
        require(now < 2 * self.steps * STEP_S + DAY_S, Rule.COMPLETES, "the job takes twice its time")
        # Each attempt has its own clock, so that nothing of the previous one is left to happen.
        self.clock = Clockwork(self._seed << 16 | self.attempt_count, tracing=self._tracing)
        self.clock.now = now
        self.clock.trace = self.trace
        nodes = self.scheduler.allocate(now)
        self.attempt_count += 1
        self.clock.say("SLURM", f"attempt {self.attempt_count} runs on {nodes}")
        self.oracle.begin_attempt()
        self.attempt = attempt = Attempt(self, nodes, past, self.clock)
        self._await_incident()
        attempt.run()
        self.scheduler.release(self.clock.now)
        self.oracle.check_attempt(attempt)
        self.clock.say("SLURM", f"the job exits with {attempt.end.code}: {attempt.end.reason.splitlines()[0]}")
        if attempt.end.code != ExitCode.REQUEUE:
            self._charge_setback(self.clock.now)
        return attempt.end.code

    def _requeue(self) -> None:
        """Exclude the nodes that `perdure requeue` would."""
        listed = bad_nodes(self.attempt.controller.job.state)
        self.oracle.nodes.check_bad_nodes(listed)
        if excluded := self.scheduler.exclude(listed):
            self.clock.say("SLURM", f"the job excludes {excluded}")

    def _carry_over(self, run_directory: RunDirectory) -> AttemptCarryover:
        """Store the attempt's counts and its exit code, and read them as the next controller does."""
        archive = run_directory.last_attempt()
        end = self.attempt.end
        verdict = JobEnd(end.code, end.reason, end.reason, self.attempt.epoch + self.clock.now, end.safe_step)
        (archive / run_directory.verdict.name).write_bytes(encode_readable(verdict))
        (archive / run_directory.counts.name).write_bytes(encode_counts(self.attempt.controller.job.state))
        return past_of(run_directory, logbook=None)  # only a file that cannot be read is logged

    # ---- the incidents ----------------------------------------------------------------------------------------

    def expects_incident_near(self, at: float) -> bool:
        """Whether an incident is due before the time `at`, or soon after it, or a bug waits for new processes."""
        if self.bug is not None and not self.bug.ends_a_step and self.attempt.round.step >= self.bug.step:
            return True
        return bool(self._plan) and self._plan[0][0] < at + NEAR_S

    def _await_incident(self) -> None:
        if self._plan:
            self.clock.at(max(self._plan[0][0], self.clock.now + 1.0), self._prepare_incident)

    def _prepare_incident(self) -> None:
        """Begin the next incident, once the checkpoints before it are committed."""
        round = self.attempt.round
        if round is not None:
            round.report_checkpoints()
        self.clock.after(1.0, self._begin_incident)

    def _begin_incident(self) -> None:
        _, incident = self._plan.popleft()
        self.incidents.append(incident)
        incident.began_at = self.clock.now
        self.attempt.is_quiet = False
        nodes = [node for node in self.scheduler.allocation if not node.is_down]
        incident.begin(self, nodes[incident.position % len(nodes)])
        self.clock.say("INCIDENT", repr(incident))
        self.oracle.nodes.note_disturbance()
        for agent in self.attempt.agents:
            agent.check_soon()
        self.strike()
        self._await_incident()

    def strike(self) -> None:
        """Let the present incidents act on a round that trains. A round in its set-up meets them at its next stage."""
        round = self.attempt.round
        if round is None or not round.is_training or round.meet_incidents():
            return
        if round.slowest() != self._slowing or round.slow_ranks() or self.write_failure(round) is not None:
            round.change_pace()

    def present_incidents(self, round: Round) -> list[Incident]:
        incidents = self.incidents_on(round.nodes)
        if self.bug is not None and not self.bug.ends_a_step:
            incidents.append(self.bug)
        return incidents

    def interruption_of(self, round: Round) -> Incident | None:
        """Return the incident for which the controller ends the round, even if no rank has met it."""
        nodes = self.scheduler.allocation
        if len(round.agents) == round.size:
            nodes = round.nodes
        return next((incident for incident in self.incidents_on(nodes) if any(map(incident.interrupts, nodes))), None)

    def incidents_on(self, nodes: list[Node]) -> list[Incident]:
        of_site = [incident for incident in self.site_incidents if self.clock.now < incident.ends_at]
        return [*of_site, *(defect for node in nodes for defect in node.defects)]

    def write_failure(self, round: Round) -> Incident | None:
        """Return the incident for which a save of the round would fail now."""
        nodes = [agent.node for agent in round.agents.values()]
        return next((incident for incident in self.incidents_on(nodes) if incident.write_error), None)

    def write_error(self, node: Node) -> tuple[ShardFailure, str] | None:
        """Return what the node's write to `save` would get now."""
        if self.clock.now < self.storage.returns_at:
            return ShardFailure.ERROR, self.storage.error
        return next((incident.write_error for incident in self.incidents_on([node]) if incident.write_error), None)

    def stalled_until(self, node: Node) -> float:
        """Return when a call of the node to the shared file system would return."""
        stalls = (incident.ends_at for incident in self.site_incidents if incident.stalls(node))
        return max(self.clock.now, max(stalls, default=0.0))

    def storage_wait_s(self, round: Round) -> float:
        """Return how long the round's restore would have to wait for `save`."""
        if round.resume is None or round.resume.local:
            return 0.0
        return max(self.storage.returns_at - self.clock.now, 0.0)

    # ---- what the incidents cost ------------------------------------------------------------------------------

    def round_began(self, round: Round) -> None:
        idle = [node for node in self.scheduler.allocation if node not in round.nodes]
        self.clock.say("ROUND", f"{round.index} resumes from step {round.first_step}, without {idle}")
        self.oracle.check_round(round)
        if self._unsaved_by is not None and self._setback is None and round.first_step < self.furthest_step:
            self._setback = (self._unsaved_by, self.clock.now)
        self._unsaved_by = None
        previous = self._previous_round
        is_planned = previous is not None and previous.attempt is round.attempt and previous.cause is None
        if is_planned and self._setback is None:
            left = [defect for node in previous.nodes if node not in round.nodes for defect in node.defects]
            reasons = [*left, *(port.cause for port in previous.skipped_ports), self.incidents[-1]]
            self._setback = (reasons[0], previous.ended_at)
        self._previous_round = round

    def save_failed(self, cause: Incident) -> None:
        self.attempt.is_quiet = False
        self._unsaved_by = cause
        self.oracle.nodes.note_disturbance()

    def charge_stall(self, stall: Incident, since: float) -> None:
        """Record that a round has waited for a stall until now. A setback includes that time already."""
        self._slowed_since = self.clock.now
        if self._setback is None:
            stall.cost_s += self.clock.now - since

    def note_slowing(self, cause: Incident | None, factor: float) -> None:
        """Record how much longer than usual the steps take from now on."""
        self._slowing = (cause, factor)
        self._slowed_since = self.clock.now

    def account(self, round: Round) -> None:
        """Record the round's progress up to now. A setback ends when the training is back at its furthest step."""
        now = self.clock.now
        slowing, factor = self._slowing
        if slowing is not None and round.is_training:
            slowing.cost_s += (now - self._slowed_since) * (1 - 1 / factor)
        self._slowed_since = now
        if round.is_training and round.skipped_ports:
            self.oracle.check_ports(round)
        if round.step > self.furthest_step:
            self._charge_setback(round.time_of(self.furthest_step))
            self.furthest_step = round.step
            self.oracle.note_progress(round)

    def round_failed(self, round: Round) -> None:
        self.clock.say("ROUND", f"{round.index} meets {round.cause} at {round.stage.name}, after step {round.step}")
        self.attempt.is_quiet = False
        round.cause.strikes += 1
        self._charge_setback(self.clock.now)
        self._setback = (round.cause, self.clock.now)
        self.oracle.note_failure(round)

    def _charge_setback(self, until: float) -> None:
        if self._setback is not None:
            incident, since = self._setback
            incident.cost_s += max(until - since, 0.0)
        self._setback = None
