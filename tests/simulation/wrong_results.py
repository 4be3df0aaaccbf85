"""Simulated jobs with one corrupted result of known cause, checked against the expected diagnosis and exit code.

Each job is launched three times regardless of its exit code, on the same nodes or on new ones.

python -m tests.simulation.wrong_results 1000        # this many jobs of each kind
python -m tests.simulation.wrong_results CORRECT 17  # the trace of one job

Append `troubled` to inject unrelated faults too.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from enum import Enum
from random import Random

from perdure.controller.core.state.diagnoses import Case, Diagnosis
from perdure.controller.core.state.retries import AttemptCarryover
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.reports.checked_step import PEER_REJECTED, REJECTED, CheckedStep, Rejection

from .chaos import draw_checkpoints, misfortune
from .network import Weather
from .ranks import STEPS_PER_S, SimRank
from .saving import SAVE_EVERY
from .world import World, settings_with

ROUNDS = 6
"""An attempt must take at most this many rounds."""
TROUBLED_ROUNDS = 20
ATTEMPTS = 3
LATE_S = 0.02
"""Maximum delay until the other ranks learn that a step was rejected."""


class Kind(Enum):
    """The cause of the bad result. The value is the expected diagnosis."""

    TRANSIENT = Diagnosis.TRANSIENT
    PERSISTENT = Diagnosis.PERSISTENT
    """One faulty device."""
    CORRECT = Diagnosis.CORRECT
    """The data causes the result, so every device reproduces it."""
    INCONCLUSIVE = Diagnosis.INCONCLUSIVE
    """The result differs on every run."""


class WrongResult:
    """A corrupted result in one step on one rank.

    worsens: a persistently faulty device gives the correct result on the first rerun of the step.
    site: identifies the set of nodes of the current attempt.
    """

    def __init__(self, kind: Kind, step: int, rank: int, *, worsens: bool) -> None:
        self.kind = kind
        self.step = step
        self.rank = rank
        self.site = 0
        self.device = ""
        """The device that first ran the step."""
        self._worsens = worsens
        self.hits = 0
        """Number of times the step gave a corrupted result."""

    @property
    def truth(self) -> Diagnosis:
        """The diagnosis that the evidence so far supports."""
        is_new = self.kind is Kind.PERSISTENT and self._worsens and self.hits == 1
        return Diagnosis.TRANSIENT if is_new else self.kind.value

    def device_in(self, slot: str) -> str:
        return f"gpu {slot} of site {self.site}"

    def enter(self, rank: SimRank, first_step: int, doubted: tuple[int, ...]) -> int:
        """Schedule the corrupted step for a rank that enters a round, and return the step that it resumes from."""
        if rank.agent.world.storage is None:  # the trainer manages its own checkpoints
            first_step = min(first_step, (self.step - 1) // SAVE_EVERY * SAVE_EVERY)
        if first_step < self.step:
            index, due_s = rank.round, (self.step - first_step) / STEPS_PER_S
            rank.clock.after(due_s, lambda: _run_step(rank, self, index, self.step in doubted))
        return first_step

    def compute(self, device: str) -> tuple[str, str]:
        """Return the results of the step and of its rerun. An empty string is a correct result."""
        self.device = self.device or device
        match self.kind:
            case Kind.TRANSIENT:
                values = ("" if self.hits else "nan", "")
            case Kind.PERSISTENT:
                is_bad = device == self.device
                values = ("nan" if is_bad else "", "nan" if is_bad and (self.hits or not self._worsens) else "")
            case Kind.CORRECT:
                values = ("nan", "nan")
            case Kind.INCONCLUSIVE:
                values = (f"{self.hits}1.0", f"{self.hits}2.0")
        self.hits += any(values)
        return values


def _run_step(rank: SimRank, wrong: WrongResult, index: int, is_doubted: bool) -> None:
    """Run the step, then report and react as `worker_runtime/results/steps.py` does."""
    if rank.round != index or not rank.trains:
        return
    device = wrong.device_in(rank.slot)
    once, again = wrong.compute(device) if rank.rank == wrong.rank else ("", "")
    if once or again:
        rank.say(CheckedStep(index, wrong.step, device, (Rejection("loss", "wrong", once, again),)))
    elif is_doubted:
        rank.say(CheckedStep(index, wrong.step, device))
    if again:
        for other in rank.agent.world.ranks():
            if other is not rank and other.round == index:
                rank.clock.after(rank.clock.chance.uniform(0.0, LATE_S), _peer_of_it(other, index))
        rank.raise_error(REJECTED)


def _peer_of_it(rank: SimRank, index: int) -> Callable[[], None]:
    return lambda: rank.raise_error(PEER_REJECTED, peer_error=True) if rank.round == index else None


class Owner:
    """Launches one job repeatedly and checks the outcome of each attempt."""

    def __init__(self, kind: Kind, seed: int, *, tracing: bool = False) -> None:
        self._seed = seed
        self._tracing = tracing
        self.chance = chance = Random(f"{kind.name} {seed}")
        self.nodes, self.slots = chance.randint(1, 4), chance.randint(1, 3)
        total = self.nodes * self.slots
        self.ranks = chance.randint(max(1, total - 3), total)
        self.has_reserve = self.ranks < total
        self.settings = settings_with(
            granularity=chance.choice(("node", "rank")),
            active_world_size=self.ranks,
            require_stored=False,  # this storage loses checkpoints at random; trainings/ checks that exit code
            **draw_checkpoints(seed),
        )
        step = chance.choice((chance.randint(1, 45), SAVE_EVERY + 1))
        self.wrong = WrongResult(kind, step, chance.randrange(self.ranks), worsens=chance.random() < 0.3)
        self.past = AttemptCarryover()
        self.worlds: list[World] = []

    def run_attempt(self) -> None:
        """Run an attempt with random controller crashes, message loss, and sometimes an exception after the step."""
        world = self._begin()
        if self.chance.random() < 0.5:
            world.weather = Weather(lost=0.03, doubled=0.03, late=0.03)
        world.crash_chance = self.chance.choice((0.0, 0.0, 0.01, 0.03))
        if self.chance.random() < 0.5:
            world.run(2.0 + self.wrong.step / STEPS_PER_S + self.chance.uniform(0.0, 2.0))
            for rank in world.ranks()[:1]:
                rank.raise_error("OSError")
        world.run(60.0)
        world.run_to_the_end(200.0)
        self._judge(world)
        self._end(world)

    def run_troubled_attempt(self) -> None:
        """Run an attempt with arbitrary faults. Any outcome is valid, except diagnosing a healthy device as faulty."""
        world = self._begin()
        for _ in range(self.chance.randint(1, 6)):
            world.run(self.chance.uniform(0.0, 4.0))
            misfortune(world)
        world.run(60.0)
        world.run_to_the_end(300.0)
        assert world.last_round < TROUBLED_ROUNDS, f"{world.last_round + 1} rounds"
        for case in world.controller.job.state.diagnoses.cases.values():
            if case.diagnosis is Diagnosis.PERSISTENT:
                assert self.wrong.kind is Kind.PERSISTENT, f"no device is broken: {case}"
                assert case.device == self.wrong.device, f"it is {self.wrong.device}: {case}"
        self._end(world)

    def _begin(self) -> World:
        world = World(
            self._seed, [self.slots] * self.nodes, self.settings,
            function_s=6.0, past=self.past, wrong=self.wrong, tracing=self._tracing,
        )  # fmt: skip
        self.worlds.append(world)
        return world

    def _end(self, world: World) -> None:
        """Carry the state over to the next attempt, which may run on different nodes."""
        self.past = world.controller.job.state.past
        self.wrong.site += self.chance.random() < 0.5

    def _judge(self, world: World) -> None:
        """Check that the attempt reached the correct diagnosis, or reported that it needs another device."""
        job = world.controller.job.state
        assert world.last_round < ROUNDS, f"{world.last_round + 1} rounds"
        (case,) = job.diagnoses.cases.values()
        before = next((case for _, case in self.past.cases), None)
        assert (job.code, case.diagnosis) == self._expected(before), job.reason
        if before is not None and before.diagnosis is case.diagnosis:
            assert not any(line.event == "result" for line in world.controller.log), "it was judged before"
        guilty = {case.slot} if case.is_open or case.diagnosis is Diagnosis.PERSISTENT else set[str]()
        if self.settings.granularity == "node":
            nodes = {record.node for record in job.roster.slots() if record.slot in guilty}
            guilty |= {record.slot for record in job.roster.slots() if record.node in nodes}
        left_out = {record.slot for record in job.roster.slots() if record.is_excluded}
        assert left_out <= guilty, f"{left_out} is left out, and {guilty} should be"

    def _expected(self, before: Case | None) -> tuple[int, Diagnosis]:
        """Return the expected exit code and diagnosis. `before` is the case as the previous attempt left it."""
        wrong, truth = self.wrong, self.wrong.truth
        if truth is Diagnosis.TRANSIENT:
            return 0, truth
        is_open = before is not None and before.is_open
        is_settled = before is not None and not before.went_on and not is_open
        has_moved = is_open and before.device != wrong.device_in(before.slot)
        if self.has_reserve or is_settled or has_moved:
            return (0 if truth is Diagnosis.PERSISTENT else ExitCode.FAILED_VALIDATION), truth
        code = ExitCode.FAILED_VALIDATION if is_open else ExitCode.RESUME_TO_DISAMBIGUATE
        return code, Diagnosis.NEEDS_OTHER_DEVICE


def run_case(kind: Kind, seed: int, *, troubled: bool = False, tracing: bool = False) -> Owner:
    """Run all attempts of one job. Raises AssertionError on a wrong diagnosis or a restart loop."""
    owner = Owner(kind, seed, tracing=tracing)
    try:
        for _ in range(ATTEMPTS):
            (owner.run_troubled_attempt if troubled else owner.run_attempt)()
    except AssertionError as error:
        command = f"python -m tests.simulation.wrong_results {kind.name} {seed}{' troubled' if troubled else ''}"
        script = "\n".join(world.script() for world in owner.worlds)
        raise AssertionError(
            f"{kind.name} {seed}, attempt {len(owner.worlds)}: {error}\n{command}\n{script}"
        ) from error
    return owner


def main() -> int:
    troubled = sys.argv[-1] == "troubled"
    if sys.argv[1] in Kind.__members__:
        for world in run_case(Kind[sys.argv[1]], int(sys.argv[2]), troubled=troubled, tracing=True).worlds:
            print(world.script())
        return 0
    failed: list[str] = []
    began = time.process_time()
    for kind in Kind:
        for seed in range(int(sys.argv[1])):
            try:
                run_case(kind, seed, troubled=troubled)
            except AssertionError as error:
                failed.append(str(error).splitlines()[0][:400])
    print(*failed[:20], sep="\n")
    print(f"{sys.argv[1]} jobs of each kind, {time.process_time() - began:.1f} s, failed: {len(failed)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
