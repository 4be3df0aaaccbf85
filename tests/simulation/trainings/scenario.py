"""Generates the history of a few nodes from one seed: trainings, their attempts, faults and operator actions."""

from __future__ import annotations

from copy import deepcopy
from itertools import combinations
from math import inf
from random import Random

import msgspec

from perdure.controller.core.state.retries import AttemptCarryover
from perdure.protocol.exit_codes import ExitCode

from ..world import settings_with
from .attempt import Attempt
from .disks import Disks
from .incidents import INCIDENTS, OPERATED_INCIDENTS, SITUATIONS, WRITER_DEATHS, Incident, injector, preempt, repair
from .moves import MOVE_INCIDENTS
from .sharded import SHARDED_INCIDENTS, ShardedAttempt
from .training import Training
from .verdicts import Rule, require

PAIRS = list(combinations(SITUATIONS, 2))
"""Each seed favors one of these pairs, so that a few hundred seeds reach each of them within one attempt."""

SLOW_SEEDS = range(2_000_000, 4_000_000)
"""With these seeds, a durable write takes up to ten save intervals, which is longer than `save_timeout`."""
CARRYING_SEEDS = range(3_000_000, 4_000_000)
"""With these slow seeds, writes continue across a restart, and the next round restores from memory."""
SEARCHING_SEEDS = range(5_000_000, 6_000_000)
"""With these seeds, each round saves trial steps before it restores."""
OPERATED_SEEDS = range(6_000_000, 7_000_000)
"""With these seeds, an operator also sends commands, tiers turn read-only, and faults strike at checkpoints."""
SPENT_SEEDS = range(7_000_000, 8_000_000)
"""With these seeds, each round gets new processes. The even ones have the incidents of OPERATED_SEEDS."""
SHARDED_SEEDS = range(8_000_000, 9_000_000)
"""With these seeds, the state is sharded, GPUs fail, and second faults hit the writes of standby checkpoints."""
MOVE_SEEDS = range(8_500_000, 9_000_000)
"""With these sharded seeds, the job has spare nodes, moves to them before a fault, and has faults during the moves."""
DYING_WRITER_SEEDS = range(10_000_000, 19_000_000)
"""With these seeds, writer processes die. Otherwise each is of the same kind as the seed 10,000,000 below it."""

FAULTY_ATTEMPTS = 4
"""The number of attempts that get new faults. After them, requeued jobs run until they end."""
END_WITHIN_S = 2000.0


class Scenario:
    """The attempts that run on the same nodes, one after another."""

    def __init__(self, seed: int, *, tracing: bool = False) -> None:
        self._seed, self._tracing = seed, tracing
        self._kind = seed - DYING_WRITER_SEEDS.start if seed in DYING_WRITER_SEEDS else seed
        """The seed whose range decides what can happen."""
        self._chance = chance = Random(f"trainings {seed}")
        self._favored = PAIRS[seed % len(PAIRS)]
        self._layout = chance.choice(([1], [2], [2], [3], [1, 1], [1, 1], [1, 1, 1], [2, 2]))
        if self._kind in MOVE_SEEDS:
            self._layout = chance.choice(([1, 1, 1], [1, 1, 1, 1], [2, 2, 2]))
        self._disks = Disks(len(self._layout) + 1)
        self._trainings: list[Training] = []
        self.attempts: list[Attempt] = []

    def run(self) -> Scenario:
        """Run all attempts. Raises `Violation` if a rule is broken, and AssertionError for other invariants."""
        try:
            for _ in range(FAULTY_ATTEMPTS):
                self._run_attempt(self._next_training(), self._draw_incidents() + self._draw_writer_deaths())
            for training in self._trainings:
                while not training.has_ended:
                    self._run_attempt(training, [])
        except BaseException as error:  # also an error in the core, and the test's timeout
            error.add_note(f"to see the trace: python -m tests.simulation.trainings {self._seed}")
            raise
        return self

    # ---- the user -----------------------------------------------------------------------------------------------

    def _next_training(self) -> Training:
        chance = self._chance
        if not self._trainings or chance.random() < (0.5 if "second training" in self._favored else 0.15):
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
        if self._kind in SLOW_SEEDS:
            settings = msgspec.structs.replace(settings, save_timeout=6.0, save_timeout_mode="stall", preempt_time=60.0)
        if self._kind in MOVE_SEEDS:
            moves = chance.choice(("defects", "all", "all"))
            settings = msgspec.structs.replace(settings, active_world_size=2, preventive_moves=moves)
        if self._kind in SPENT_SEEDS:
            settings = msgspec.structs.replace(settings, respawn=chance.random() < 0.8)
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
                changes["ckpt_step"] = training.base_step = chance.choice(steps)
                training.branch += 1
                training.rolled_back_to = None
        elif how != "same":
            path = changes["save"] = f"/{how}{len(self.attempts)}"
            self._disks.durable[path] = (
                deepcopy(directory) if how == "copy" else self._disks.durable.pop(directory.path)
            )
            self._disks.durable[path].path = path
        if how == "copy":
            inherited = {*directory.committed.values(), *directory.shards}
            if not directory.records:  # without an identity, a copy looks like a moved directory
                inherited.update(save for save, each in self._disks.checkpoints.items() if training.owns(each))
            training = Training(
                f"t{len(self._trainings)}", self._disks, training.settings, training.steps, training.marks_updates,
                training.saves_after_loop, branch=training.branch, base_step=training.base_step, inherited=inherited,
                rolled_back_to=training.rolled_back_to and inf,
            )  # fmt: skip
            self._trainings.append(training)
        training.settings = msgspec.structs.replace(training.settings, **changes)
        training.steps += chance.choice((0, 20, 25))
        training.faults, training.has_syntax_error = [], False
        training.past, training.idle_attempts = AttemptCarryover(), 0
        training.furthest_step = training.furthest_save = training.furthest_commit = -1
        return training

    # ---- the scheduler ------------------------------------------------------------------------------------------

    def _draw_incidents(self) -> list[tuple[int, Incident]]:
        """Return the incidents of an attempt, each with the number of steps that precede it."""
        if self._kind in SHARDED_SEEDS:
            table = MOVE_INCIDENTS if self._kind in MOVE_SEEDS else SHARDED_INCIDENTS
            kinds, weights = zip(*table, strict=True)
            return [(self._chance.randint(1, 30), kind) for kind in self._chance.choices(kinds, weights, k=4)]
        if self._kind in OPERATED_SEEDS or self._kind in SPENT_SEEDS[::2]:
            kinds, weights = zip(*OPERATED_INCIDENTS, strict=True)
            return [(self._chance.randint(1, 30), kind) for kind in self._chance.choices(kinds, weights, k=7)]
        chance, (kinds, weights) = self._chance, zip(*INCIDENTS, strict=True)
        plan = [(chance.randint(1, 25), kind) for kind in chance.choices(kinds, weights, k=chance.choice((0, 1, 3, 6)))]
        if "requeue" in self._favored and len(self.attempts) % 2 == 0:
            return [*plan, (chance.randint(1, 12), preempt)]
        dues = chance.randint(1, 6), chance.randint(7, 20)
        return plan + [
            (due, SITUATIONS[name]) for due, name in zip(dues, self._favored, strict=True) if SITUATIONS[name]
        ]

    def _draw_writer_deaths(self) -> list[tuple[int, Incident]]:
        if self._seed not in DYING_WRITER_SEEDS:
            return []
        return [(self._chance.randint(1, 30), kind) for kind in self._chance.choices(WRITER_DEATHS, k=2)]

    def _run_attempt(self, training: Training, plan: list[tuple[int, Incident]]) -> None:
        attempt, chance = self._begin(training), self._chance
        attempt.exit_delay_s = 4.0 if "late exit signal" in self._favored else chance.choice((0.01, 0.5, 4.0))
        attempt.is_old_release = len(self.attempts) == 1 and chance.random() < 0.15
        attempt.write_s = chance.choice((0.05, 0.2, 1.5))
        if self._kind in SLOW_SEEDS:
            attempt.slow_write_s = chance.choice((0.0, 0.5, 1.0, 3.0, 10.0, chance.uniform(0.0, 10.0)))
        if self._kind in CARRYING_SEEDS:
            attempt.carries_writes, attempt.has_standbys = True, chance.random() < 0.5
        if self._kind in OPERATED_SEEDS:
            attempt.carries_writes = chance.random() < 0.3
        if self._kind in SPENT_SEEDS:
            attempt.carries_writes = chance.random() < 0.5
            attempt.spends_processes = True
            attempt.is_single_use = chance.random() < 0.8
        if self._kind in SHARDED_SEEDS:
            attempt.standby_interval = chance.choice((1, 1, 3))
            attempt.spends_processes = attempt.is_single_use = chance.random() < 0.6
        attempt.searches = self._kind in SEARCHING_SEEDS
        attempt.crash_chance = chance.choice((0.0, 0.0, 0.0, 0.003))
        attempt.on_step = injector(attempt, plan)
        while not (attempt.controller.finished and not attempt.living()) and attempt.clock.step(END_WITHIN_S):
            pass
        end = attempt.controller.finished
        require(end, Rule.ENDS, f"the job still runs after {END_WITHIN_S:g} s")
        require(not attempt.operator.unanswered, Rule.ENDS, f"no answer to {attempt.operator.unanswered}")
        if not attempt.is_rollback_confirmed:
            training.rolled_back_to = inf
        training.has_ended = end.code != ExitCode.REQUEUE
        training.past = attempt.controller.job.state.past
        training.idle_attempts += not attempt.stop_codes

    def _begin(self, training: Training) -> Attempt:
        for directory in (*self._disks.local.values(), *self._disks.durable.values()):
            repair(directory)
        others = [each for each in self._trainings if each is not training]
        started_at = self.attempts[-1].wall + 60.0 if self.attempts else 1_800_000_000.0
        seed = self._chance.getrandbits(32)
        kind = ShardedAttempt if self._kind in SHARDED_SEEDS else Attempt
        attempt = kind(seed, self._layout, training, others, started_at, tracing=self._tracing)
        if not training.has_ended and any(each.training is training for each in self.attempts):
            attempt.covers("requeue")
        local = (self._disks.checkpoints[save] for each in self._disks.local.values() for save in each.shards)
        if training.settings.non_persistent_local_ckpt_dir and not all(map(training.owns, local)):
            attempt.covers("second training")
        settings = training.settings
        attempt.clock.say("ATTEMPT", f"{training.name} to step {training.steps} on {self._layout}: {settings}")
        self.attempts.append(attempt)
        return attempt
