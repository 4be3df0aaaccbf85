"""Generates the history of a few nodes from one seed: trainings, their attempts, faults and operator actions."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from functools import partial
from math import inf
from random import Random

import msgspec

from perdure.controller.core.state.events import OperatorAsked
from perdure.controller.core.state.retries import Past
from perdure.protocol.control.operator_request import Action, OperatorRequest
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.names import AgentName

from ..world import settings_with
from .attempt import Attempt
from .disks import Directory, Disks
from .rules import Rule, require
from .training import ScriptFault, Training, Where

SITUATIONS = (
    "rescue",
    "late exit signal",
    "repeatable fault before the restore",
    "repeatable fault after the restore",
    "passing fault before the restore",
    "passing fault after the restore",
    "failing local tier",
    "failing durable tier",
    "full local tier",
    "full durable tier",
    "planned round",
    "requeue",
    "second training",
)
"""What can occur in an attempt. The test suite's seeds reach every pair of these within one attempt."""

FAULTY_ATTEMPTS = 4
"""The number of attempts that get new faults. After them, requeued jobs run until they end."""
END_WITHIN_S = 2000.0


class Scenario:
    """The attempts that run on the same nodes, one after another."""

    def __init__(self, seed: int, *, tracing: bool = False) -> None:
        self._seed, self._tracing = seed, tracing
        self._chance = chance = Random(f"trainings {seed}")
        self._layout = chance.choice(([1], [2], [2], [3], [1, 1], [1, 1], [1, 1, 1], [2, 2]))
        self._disks = Disks(len(self._layout) + 1)
        self._trainings: list[Training] = []
        self.attempts: list[Attempt] = []

    def run(self) -> Scenario:
        """Run all attempts. Raises `Violation` if a rule is broken, and AssertionError for other invariants."""
        try:
            for _ in range(FAULTY_ATTEMPTS):
                self._run_attempt(self._next_training(), incidents=self._chance.choice((1, 2, 3, 5, 7)))
            for training in self._trainings:
                while not training.has_ended:
                    self._run_attempt(training, incidents=0)
        except AssertionError as error:
            error.add_note(f"to see the trace: python -m tests.simulation.trainings {self._seed}")
            raise
        return self

    # ---- the user -----------------------------------------------------------------------------------------------

    def _next_training(self) -> Training:
        chance = self._chance
        if not self._trainings or chance.random() < 0.2:
            return self._new_training()
        training = chance.choice(self._trainings)
        return self._resubmit(training) if training.has_ended else training

    def _new_training(self) -> Training:
        chance, name, total = self._chance, f"t{len(self._trainings)}", sum(self._layout)
        tiers = chance.choice(("both", "both", "both", "both", "durable", "both" if self._trainings else "local"))
        values: dict[str, object] = {}
        if tiers != "local":
            values |= {"save": f"/{name}", "save_interval": 10, "most_recent_k": chance.choice((None, 1, 2))}
        if tiers != "durable":
            values |= {"non_persistent_local_ckpt_dir": "/local", "non_persistent_save_interval": 5}
            values |= {"replication": int(len(self._layout) > 1 and chance.random() < 0.3)}
        settings = settings_with(
            granularity=chance.choice(("node", "rank")),
            active_world_size=chance.choice((None, None, max(1, total - 1))),
            num_job_retries_on_failure=chance.choice((1, 2)),
            heartbeat_interval=5.0,
            heartbeat_timeout=20.0,
            save_timeout=20.0,
            **values,
        )
        steps, marks_updates, saves_after_loop = (
            chance.choice((25, 33, 40)),
            chance.random() < 0.6,
            chance.random() < 0.5,
        )
        self._trainings.append(Training(name, self._disks, settings, steps, marks_updates, saves_after_loop))
        return self._trainings[-1]

    def _resubmit(self, training: Training) -> Training:
        """Fix the script and train for longer, perhaps after a rollback, or from a moved or copied directory."""
        chance, directory, best = self._chance, training.directory, training.best()
        how = chance.choice(("same", "rollback", "rollback", "move", "copy")) if directory and best else "same"
        changes: dict[str, object] = {"ckpt_step": None} if best else {}
        if how == "rollback":
            steps = {each.step for each in training.stored() if each.is_intact and each.branch == training.branch}
            if steps := sorted(steps - {training.settings.ckpt_step}):
                changes["ckpt_step"] = chance.choice(steps)
                training.branch += 1
        elif how != "same":
            path = changes["save"] = f"/{how}{len(self.attempts)}"
            self._disks.durable[path] = (
                deepcopy(directory) if how == "copy" else self._disks.durable.pop(directory.path)
            )
            self._disks.durable[path].path = path
        if how == "copy":
            training = Training(
                f"t{len(self._trainings)}", self._disks, training.settings, training.steps, training.marks_updates,
                training.saves_after_loop, branch=training.branch,
                inherited={*directory.committed.values(), *directory.shards},
            )  # fmt: skip
            self._trainings.append(training)
        training.settings = msgspec.structs.replace(training.settings, **changes)
        training.steps += chance.choice((0, 20, 25))
        training.faults, training.has_syntax_error = [], False
        training.past, training.furthest_step, training.idle_attempts = Past(), -1, 0
        return training

    # ---- the scheduler ------------------------------------------------------------------------------------------

    def _run_attempt(self, training: Training, *, incidents: int) -> None:
        attempt, chance = self._begin(training), self._chance
        attempt.exit_delay_s = chance.choice((0.01, 0.5, 4.0))
        attempt.is_old_release = len(self.attempts) == 1 and chance.random() < 0.15
        attempt.write_s = chance.choice((0.05, 0.2, 1.5))
        attempt.crash_chance = chance.choice((0.0, 0.0, 0.0, 0.003))
        kinds, weights = zip(*INCIDENTS, strict=True)
        plan = [(chance.randint(1, 25), kind) for kind in chance.choices(kinds, weights, k=incidents)]
        attempt.on_step = _injector(attempt, plan)
        while not (attempt.controller.finished and not attempt.living()) and attempt.clock.step(END_WITHIN_S):
            pass
        end = attempt.controller.finished
        require(end, Rule.ENDS, f"the job still runs after {END_WITHIN_S:g} s")
        training.has_ended = end.code != ExitCode.REQUEUE
        training.past = attempt.controller.job.state.past
        training.idle_attempts += not attempt.stop_codes

    def _begin(self, training: Training) -> Attempt:
        for directory in (*self._disks.local.values(), *self._disks.durable.values()):
            _repair(directory)
        others = [each for each in self._trainings if each is not training]
        started_at = self.attempts[-1].wall + 60.0 if self.attempts else 1_800_000_000.0
        seed = self._chance.getrandbits(32)
        attempt = Attempt(seed, self._layout, training, others, started_at, tracing=self._tracing)
        if not training.has_ended and any(each.training is training for each in self.attempts):
            attempt.covers("requeue")
        local = (self._disks.checkpoints[save] for each in self._disks.local.values() for save in each.shards)
        if training.settings.non_persistent_local_ckpt_dir and not all(map(training.owns, local)):
            attempt.covers("second training")
        settings = training.settings
        attempt.clock.say("ATTEMPT", f"{training.name} to step {training.steps} on {self._layout}: {settings}")
        self.attempts.append(attempt)
        return attempt


# ---- incidents --------------------------------------------------------------------------------------------------

Incident = Callable[[Attempt], None]


def _injector(attempt: Attempt, plan: list[tuple[int, Incident]]) -> Callable[[], None]:
    """Return a callback for each step, which starts each incident of `plan` soon after its number of steps."""
    steps, clock = 0, attempt.clock

    def inject(incident: Incident) -> None:
        if attempt.ranks() and not attempt.over:
            clock.say("INCIDENT", incident.__name__)
            incident(attempt)

    def on_step() -> None:
        nonlocal steps
        steps += 1
        for incident in (incident for due, incident in plan if due == steps):
            clock.after(clock.chance.uniform(0.0, clock.chance.choice((0.1, 0.1, 2.0))), partial(inject, incident))

    return on_step


def kill_rank(attempt: Attempt) -> None:
    attempt.rounds[-1].is_disturbed = True
    attempt.clock.chance.choice(attempt.ranks()).die(-9)


def lose_node(attempt: Attempt) -> None:
    chance = attempt.clock.chance
    attempt.rounds[-1].is_disturbed = True
    agent = chance.choice(attempt.living())
    attempt.kill_agent(agent, chance.choice((None, 0.2, 8.0)))
    if chance.random() < 0.3:
        attempt.training.disks.local[agent.node] = Directory(f"/local/{agent.node}")


def lose_controller(attempt: Attempt) -> None:
    attempt.crash_controller(attempt.clock.chance.uniform(0.1, 4.0))


def break_script(attempt: Attempt) -> None:
    """Add a bad sample, an outage of a service, or state that a round leaves behind in its process."""
    chance = attempt.clock.chance
    where = chance.choice((Where.SETUP, Where.SETUP, Where.RESTORED, Where.STEP, Where.STEP))
    error = chance.choice(("", "", "KeyError", "RuntimeError", "OSError"))
    fault = ScriptFault(where, error, chance.choice((None, 0, 1)), attempt.rounds[-1].step + chance.randint(1, 12))
    fault.lasts_s = chance.choice((inf, inf, inf, 0.01, 4.0, 4.0))
    fault.needs_reuse = fault.lasts_s == inf and chance.random() < 0.2
    attempt.training.faults.append(fault)
    attempt.clock.say("INCIDENT", str(fault))
    if where is not Where.STEP:
        kill_rank(attempt)


def spoil_checkpoint(attempt: Attempt) -> None:
    if (best := attempt.training.best()) is not None and best is not attempt.rounds[-1].resume:
        best.is_poisoned = attempt.clock.chance.random() < 0.6
        best.is_damaged = not best.is_poisoned
        attempt.clock.say("INCIDENT", str(best))
        kill_rank(attempt)


def break_tier(attempt: Attempt) -> None:
    chance, training = attempt.clock.chance, attempt.training
    attempt.had_storage_fault = True
    local = training.disks.local[chance.choice(attempt.living()).node]
    directory = chance.choice((training.directory or local, local))
    if chance.random() < 0.5:
        directory.is_failing = True
    else:
        directory.capacity = len(directory.shards) + len(directory.committed)
    if chance.random() < 0.4:
        attempt.clock.after(chance.uniform(0.3, 4.0), partial(_repair, directory))


def _repair(directory: Directory) -> None:
    directory.is_failing, directory.capacity = False, None


def _ask(attempt: Attempt, action: Action, target: str = "", code: int = 0) -> None:
    if attempt.controller.up and attempt.controller.finished is None:
        if action is Action.STOP:
            attempt.stop_codes.add(code)
        request = OperatorRequest(str(attempt.clock.steps), action, "ada", target, code)
        attempt.controller.decide(OperatorAsked(request))


def reload(attempt: Attempt) -> None:
    _ask(attempt, Action.RELOAD)


def reload_syntax_error(attempt: Attempt) -> None:
    if any(rank.trains for rank in attempt.ranks()):  # an edit after the check of a pending reload cannot be caught
        attempt.training.has_syntax_error = True
        _ask(attempt, Action.RELOAD)


def drain(attempt: Attempt) -> None:
    _ask(attempt, Action.DRAIN, attempt.clock.chance.choice((attempt.living()[-1].node, "0")))


def grow(attempt: Attempt) -> None:
    name = AgentName(f"n{attempt.expected}")
    if all(agent.name != name for agent in attempt.agents):
        attempt.add_agent(name, f"host{attempt.expected}", 1)
    for seconds in (0.7, 1.4, 2.2):
        attempt.clock.after(seconds, partial(_ask, attempt, Action.GROW))


def stop(attempt: Attempt) -> None:
    _ask(attempt, Action.STOP)


def preempt(attempt: Attempt) -> None:
    _ask(attempt, Action.STOP, code=int(ExitCode.REQUEUE))


INCIDENTS: list[tuple[Incident, float]] = [
    (kill_rank, 1.5),
    (lose_node, 0.7),
    (lose_controller, 0.7),
    (break_script, 4),
    (spoil_checkpoint, 1),
    (break_tier, 5),
    (reload, 1.5),
    (reload_syntax_error, 0.3),
    (drain, 1),
    (grow, 0.7),
    (stop, 0.5),
    (preempt, 2),
]
"""The possible incidents and their relative weights."""
