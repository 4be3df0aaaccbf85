"""Parses a fault injection plan and makes its random choices from a seed.

seed = 7                        # the same seed hits the same ranks in the same order

[[fault]]
kind = "sigkill"                # see `ChaosKind`
rank = 1                        # default: a random rank each time
step = 90                       # due when a rank has reached this step

[[fault]]
kind = ["exception", "exit"]    # one is chosen at random each time
times = 20
mtbf = "30s"                    # mean time between faults

[[fault]]
kind = "slow_rank"
after = "10s"                   # due when all ranks have run for this long
lasts = "5s"

[[fault]]
kind = "wrong_value"            # injected in exactly this step
step = 120
check = "loss"                  # the name that the trainer passes to `round.validate`
change = "sign"                 # see `Change`; a number multiplies the value
verdict = "persistent"          # see `Recurrence`
"""

import tomllib
from random import Random
from typing import Any

import msgspec

from ..protocol.config.knobs import seconds_of
from ..protocol.control.chaos import LASTING, STEP_FAULTS, Change, ChaosKind, PlannedFault, Recurrence

LASTS_S = 10.0
"""Default duration in seconds of a temporary fault."""
DRAWS = 1 << 62
MOST = 10_000
"""Maximum number of faults in a plan."""


class BadPlan(ValueError):
    """A chaos plan is invalid. The message lists every problem."""


class FaultLine(msgspec.Struct, forbid_unknown_fields=True):
    """One `[[fault]]` table in a chaos plan's TOML file."""

    kind: ChaosKind | list[ChaosKind]
    rank: int | None = None
    step: int | None = None
    after: float | str | None = None
    mtbf: float | str | None = None
    times: int | None = None
    lasts: float | str | None = None
    check: str | None = None
    change: Change | float | None = None
    verdict: Recurrence | None = None

    @property
    def kinds(self) -> list[ChaosKind]:
        return self.kind if isinstance(self.kind, list) else [self.kind]


class PlanFile(msgspec.Struct, forbid_unknown_fields=True):
    """The contents of a chaos plan's TOML file: the faults to inject, and the seed for random choices."""

    fault: list[FaultLine]
    seed: int | None = None


def read_plan(text: str, seed: int) -> tuple[PlannedFault, ...]:
    """Parse a chaos plan's TOML and return its faults. `seed` is used if the plan has none. Raises BadPlan."""
    try:
        plan = msgspec.convert(tomllib.loads(text), PlanFile)
    except msgspec.ValidationError as error:
        for name, values in (("change", Change), ("verdict", Recurrence)):
            if f".{name}`" in str(error):
                number = " or a number" if values is Change else ""
                raise BadPlan(f"{error}; use one of {', '.join(each.value for each in values)}{number}") from None
        known = ", ".join(kind.value for kind in ChaosKind)
        raise BadPlan(f"{error}; each [[fault]] needs a kind ({known}), and one of step, after and mtbf") from None
    except tomllib.TOMLDecodeError as error:
        raise BadPlan(f"invalid TOML: {error}") from None
    wrong = [f"fault {number}: {why}" for number, line in enumerate(plan.fault, 1) for why in _problems(line)]
    if not plan.fault or sum(line.times or 1 for line in plan.fault) > MOST:
        wrong.append(f"a plan must have 1 to {MOST} faults")
    if wrong:
        raise BadPlan("; ".join(wrong))
    random = Random(seed if plan.seed is None else plan.seed)
    drawn = [fault for line in plan.fault for fault in _draw(line, random)]
    return tuple(msgspec.structs.replace(fault, number=number) for number, fault in enumerate(drawn, 1))


def _problems(line: FaultLine) -> list[str]:
    wrong: list[str] = []
    if sum(each is not None for each in (line.step, line.after, line.mtbf)) != 1:
        wrong.append("give one of step, after and mtbf to set when the fault is injected")
    if line.times is not None and (line.mtbf is None or line.times < 1):
        wrong.append("times must be at least 1 and needs mtbf, the mean time between the faults")
    if not line.kinds:
        wrong.append("kind must not be empty")
    if line.lasts is not None and not LASTING.intersection(line.kinds):
        wrong.append(f"lasts applies only to {', '.join(sorted(LASTING))}")
    for name in ("after", "mtbf", "lasts"):
        given: Any = getattr(line, name)
        if given is not None and not (seconds_of(given) or 0.0) > 0.0:
            wrong.append(f'{name} = {given!r} is not a positive duration: write for example {name} = "30s"')
    for name in ("rank", "step"):
        if (getattr(line, name) or 0) < 0:
            wrong.append(f"{name} must be at least 0")
    return wrong + _step_fault_problems(line)


def _step_fault_problems(line: FaultLine) -> list[str]:
    wrong: list[str] = []
    of_steps, kinds = STEP_FAULTS.intersection(line.kinds), ", ".join(sorted(STEP_FAULTS))
    if of_steps and line.step is None:
        wrong.append(f"step is needed by {kinds}: it selects the step to corrupt")
    if not of_steps and (line.change is not None or line.verdict is not None):
        wrong.append(f"change and verdict apply only to {kinds}")
    if (ChaosKind.WRONG_VALUE in line.kinds) != bool(line.check):
        wrong.append('wrong_value needs a check, such as check = "loss", and no other kind accepts one')
    return wrong


def _draw(line: FaultLine, random: Random) -> list[PlannedFault]:
    found: list[PlannedFault] = []
    at = seconds_of(line.after) or 0.0
    for _ in range(line.times or 1):
        if line.mtbf is not None:
            at += random.expovariate(1.0 / (seconds_of(line.mtbf) or 1.0))
        kind = random.choice(line.kinds)
        found.append(
            PlannedFault(
                number=0,
                kind=kind,
                step=-1 if line.step is None else line.step,
                after_s=at,
                rank=-1 if line.rank is None else line.rank,
                draw=random.randrange(DRAWS),
                lasts_s=(seconds_of(line.lasts) or LASTS_S) if kind in LASTING else 0.0,
                check=(line.check or "") if kind is ChaosKind.WRONG_VALUE else "",
                change=Change.NAN if line.change is None else line.change,
                verdict=line.verdict or Recurrence.TRANSIENT,
            )
        )
    return found
