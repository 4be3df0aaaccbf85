"""Reads a chaos plan, and draws from its seed whatever it leaves to chance.

seed = 7                        # the same seed strikes the same ranks in the same order

[[fault]]
kind = "sigkill"                # see `ChaosKind`
rank = 1                        # without it one is drawn, each time
step = 90                       # due when a rank has reached this step

[[fault]]
kind = ["exception", "exit"]    # each time one of them is drawn
times = 20
mtbf = "30s"                    # the mean time between two of them

[[fault]]
kind = "slow_rank"
after = "10s"                   # due when all ranks have run for so long
lasts = "5s"

[[fault]]
kind = "wrong_value"            # in this step, and not after it
step = 120
check = "loss"                  # as the trainer calls it in `round.validate`
change = "sign"                 # see `Change`; a number multiplies the value
verdict = "persistent"          # see `Recurrence`
"""

import tomllib
from random import Random
from typing import Any

import msgspec

from ..protocol.config.knobs import seconds_of
from ..protocol.control.chaos import LASTING, OF_STEPS, Change, ChaosKind, PlannedFault, Recurrence

LASTS_S = 10.0
"""How long a fault lasts that is over after a while, unless the plan says it."""
DRAWS = 1 << 62
MOST = 10_000
"""Faults that one plan may have."""


class BadPlan(ValueError):
    """The plan cannot be used. The text names everything that is wrong."""


class FaultLine(msgspec.Struct, forbid_unknown_fields=True):
    """One `[[fault]]` of a plan."""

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
    """What a plan's file says."""

    fault: list[FaultLine]
    seed: int | None = None


def read_plan(text: str, seed: int) -> tuple[PlannedFault, ...]:
    """The faults of a plan. seed: where the plan has none. Raises BadPlan."""
    try:
        plan = msgspec.convert(tomllib.loads(text), PlanFile)
    except msgspec.ValidationError as error:
        for name, values in (("change", Change), ("verdict", Recurrence)):
            if f".{name}`" in str(error):
                number = " or a number" if values is Change else ""
                raise BadPlan(f"{error}; it is one of {', '.join(each.value for each in values)}{number}") from None
        known = ", ".join(kind.value for kind in ChaosKind)
        raise BadPlan(f"{error}; each [[fault]] has a kind ({known}), and one of step, after and mtbf") from None
    except tomllib.TOMLDecodeError as error:
        raise BadPlan(f"it is no TOML: {error}") from None
    wrong = [f"fault {number}: {why}" for number, line in enumerate(plan.fault, 1) for why in _what_is_wrong(line)]
    if not plan.fault or sum(line.times or 1 for line in plan.fault) > MOST:
        wrong.append(f"a plan has 1 to {MOST} faults")
    if wrong:
        raise BadPlan("; ".join(wrong))
    random = Random(seed if plan.seed is None else plan.seed)
    drawn = [fault for line in plan.fault for fault in _draw(line, random)]
    return tuple(msgspec.structs.replace(fault, number=number) for number, fault in enumerate(drawn, 1))


def _what_is_wrong(line: FaultLine) -> list[str]:
    wrong: list[str] = []
    if sum(each is not None for each in (line.step, line.after, line.mtbf)) != 1:
        wrong.append("give one of step, after and mtbf, which say when it strikes")
    if line.times is not None and (line.mtbf is None or line.times < 1):
        wrong.append("times is 1 or more, and needs mtbf: what strikes several times needs a time between")
    if not line.kinds:
        wrong.append("kind names none")
    if line.lasts is not None and not LASTING.intersection(line.kinds):
        wrong.append(f"lasts is for {', '.join(sorted(LASTING))}")
    for name in ("after", "mtbf", "lasts"):
        given: Any = getattr(line, name)
        if given is not None and not (seconds_of(given) or 0.0) > 0.0:
            wrong.append(f'{name} = {given!r} is no time: write for example {name} = "30s"')
    for name in ("rank", "step"):
        if (getattr(line, name) or 0) < 0:
            wrong.append(f"{name} is 0 or more")
    return wrong + _what_is_wrong_of_steps(line)


def _what_is_wrong_of_steps(line: FaultLine) -> list[str]:
    wrong: list[str] = []
    of_steps, kinds = OF_STEPS.intersection(line.kinds), ", ".join(sorted(OF_STEPS))
    if of_steps and line.step is None:
        wrong.append(f"step is needed by {kinds}: it is the one that is wrong")
    if not of_steps and (line.change is not None or line.verdict is not None):
        wrong.append(f"change and verdict are for {kinds}")
    if (ChaosKind.WRONG_VALUE in line.kinds) != bool(line.check):
        wrong.append('check = "loss" or the like is needed by wrong_value, and by no other kind')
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
