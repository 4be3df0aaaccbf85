"""Chooses the jobs of `goodput.py`, their order, and the moments of their faults.

An idle machine is scarce, so one job measures all seeds of a system and a workload, and the closest comparisons come
first. The machine's speed drifts, so the *reference*, which is the training without fault tolerance, is measured
several times.
"""

import math
import random
from collections.abc import Iterator, Sequence
from itertools import product
from typing import NamedTuple

from goodput_systems import BASELINE, PLAIN, SYSTEMS, System
from goodput_workloads import COMPILED, DDP, FSDP, LARGE, RANKS, SLOW, WORKLOADS, Fault, Workload

PERIOD_S = 10.0
"""The time between two deaths."""
NODE_SHARE = 0.6
"""The time between two lost nodes, as a share of that. It can be shorter, because all reserves start with the job."""
EXCEPTION_PERIOD_STEPS = 12
"""The time between two exceptions, in steps. It can be short, because no process has to be replaced."""
UNDISTURBED_SHARE, REFERENCE_SHARE = 0.4, 0.3
"""The length of a period without a fault, as a share of the time between deaths."""
REFERENCE_AGE_S = 720.0
"""A group of jobs gets a new reference if the last one is older than this."""
SETTLING_S = 4.0
"""The usual time until no process of a new job is importing any more."""


class Case(NamedTuple):
    """One job. Each seed has a *stretch* of `periods` periods, and each period has one fault unless `fault` is NONE."""

    system: System
    workload: Workload
    fault: Fault
    periods: int = 1
    seeds: tuple[int, ...] = (0, 1, 2)
    mtbf_s: float = PERIOD_S

    @property
    def name(self) -> str:
        return f"{self.system.name}-{self.workload.name}-{self.fault}"

    @property
    def period_s(self) -> float:
        if self.fault is Fault.NONE:
            return self.mtbf_s * (REFERENCE_SHARE if self.system is PLAIN else UNDISTURBED_SHARE)
        if self.fault is Fault.EXCEPTION:
            return min(EXCEPTION_PERIOD_STEPS * self.workload.step_s, self.mtbf_s)
        if self.fault is Fault.NODE:
            return NODE_SHARE * self.mtbf_s
        return self.mtbf_s

    @property
    def stretch_s(self) -> float:
        return self.periods * self.period_s

    @property
    def losses(self) -> int:
        return self.periods * len(self.seeds) if self.fault in (Fault.DEATH, Fault.NODE) else 0

    @property
    def interval(self) -> int:
        """The steps between checkpoints. Every kind of fault has the interval that suits the rate of deaths."""
        return self.system.interval(self.workload, 0 if self.fault is Fault.NONE else self.mtbf_s)

    @property
    def quiet_steps(self) -> int:
        """The steps before the first stretch that give the job's normal step: a whole number of intervals."""
        if self.fault is Fault.NONE:
            return 0
        interval = self.interval or 1
        return max(round(self.workload.quiet_steps / interval), 1) * interval

    @property
    def expected_s(self) -> float:
        """The duration on an idle machine with two cores, most of whose start goes into importing torch."""
        importers = self.system.importers + self.losses * self.system.uses_up_spares
        if self.fault is Fault.NODE:
            importers += 3 * self.losses  # a reserve has an agent, a spare and a fork server
        settling_s = SETTLING_S if self.system.is_perdure else SETTLING_S / 2
        steps = self.quiet_steps + 4  # the build and the first step, and the step that reports the weights
        return 2.0 * importers + settling_s + steps * self.workload.step_s + len(self.seeds) * self.stretch_s


class Injection(NamedTuple):
    """A fault that is due `at_s` after the first stretch begins, and then waits for its `phase`, from 0 to 1."""

    seed: int
    at_s: float
    rank: int
    phase: float


def schedule(case: Case) -> Iterator[Injection]:
    """Yield the faults of a job. They depend on neither the system nor the workload, and the ranks take turns.

    The work that a fault destroys depends on its phase within the step or the checkpoint interval. With few faults,
    independent phases would decide the result. So a seed's phases come in pairs of p and 1 - p, whose mean is that of a
    random moment, and three consecutive seeds draw p from different thirds of its range. A fault without a partner
    comes near the middle.

    A fault is due early in its period, so that its whole cost falls into its seed's stretch.
    """
    if case.fault is Fault.NONE:
        return
    for position, seed in enumerate(case.seeds):
        generator = random.Random(seed)
        phases: list[float] = []
        for pair in range(case.periods // 2):
            phase = ((seed + pair) % 3 + generator.random()) / 6
            phases += [phase, 1 - phase]
        if case.periods % 2:
            phases.append(generator.uniform(0.45, 0.55))
        for period, phase in enumerate(phases, position * case.periods):
            at_s = (period + generator.uniform(0.05, 0.15)) * case.period_s
            yield Injection(seed, at_s, (case.seeds[0] + period + 1) % RANKS, phase)


class Group(NamedTuple):
    """Jobs that share one reference, so their workloads have the same `reference`."""

    systems: Sequence[str]
    workloads: Sequence[Workload]
    fault: Fault
    periods: int = 1


CLOSEST = ("perdure", "torchft", "nvrx")
RESTARTERS = ("lm-resiliency", "torchrun")

GROUPS = (
    *(Group(CLOSEST, [workload], Fault.DEATH, periods=2) for workload in (DDP, FSDP, LARGE)),
    Group((*CLOSEST, *RESTARTERS), [DDP], Fault.NONE),
    Group(CLOSEST, [SLOW], Fault.DEATH),
    Group(("perdure", BASELINE), [COMPILED], Fault.DEATH),
    *(Group((BASELINE,), workloads, Fault.DEATH) for workloads in ([DDP, SLOW], [FSDP], [LARGE])),
    Group(("perdure",), [DDP], Fault.EXCEPTION),  # no spare takes part; NVRx may stay in a collective of gloo
    Group(("perdure",), [DDP], Fault.NODE),
    *(Group(RESTARTERS, workloads, Fault.DEATH) for workloads in ([DDP, SLOW], [FSDP], [LARGE])),
    Group(("ft_launcher",), [DDP], Fault.DEATH),
)
"""The default jobs, in the order of their importance."""

ALL_GROUPS = tuple(
    Group([*SYSTEMS, BASELINE], [workload], fault) for fault, workload in product(Fault, WORKLOADS.values())
)


def cases_of(group: Group, systems: dict[str, System]) -> Iterator[Case]:
    """Yield the jobs of `group` that the given systems can run."""
    for workload, name in product(group.workloads, group.systems):
        if name in systems and systems[name].can_run(workload, group.fault):
            yield Case(systems[name], workload, group.fault, group.periods)


def with_references(groups: Sequence[Sequence[Case]]) -> list[Case]:
    """Return the jobs of all groups, with a reference before each group that needs a new one.

    The jobs without faults always get a new one, because they differ from it by only a few milliseconds per step.
    """
    cases: list[Case] = []
    measured_s: dict[Workload, float] = {}
    for group in filter(None, groups):
        first = group[0]
        training = first.workload.reference
        now_s = sum(case.expected_s for case in cases)
        is_old = now_s - measured_s.get(training, -math.inf) > REFERENCE_AGE_S
        if first.fault is Fault.NONE or (first.fault is Fault.DEATH and is_old):
            measured_s[training] = now_s
            periods = max(first.periods - 1, 1)
            cases.append(first._replace(system=PLAIN, workload=training, fault=Fault.NONE, periods=periods))
        cases += group
    return cases
