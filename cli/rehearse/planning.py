"""Chooses the faults of a run from the lines that the undisturbed run has executed. Pure.

Each step gets at most one fault. So every round makes progress, the controller neither backs off nor escalates, and a
difference has one cause. Lines that run in few steps, such as an evaluation, choose their steps first.
"""

from collections.abc import Collection, Sequence
from itertools import cycle, pairwise

from ...worker_runtime.rehearsal.records import PlannedFault, SourceLine, StepRecord
from .runs import ScriptRun

GOLDEN_RATIO = 0.618
"""The fractional parts of its multiples are spread evenly, however few of them are used."""

PLACES = ((0.75, 0.5), (0.5, 0.8), (0.25, 0.95))
"""The fractions of a run at which the stop and the kill are tried, in turn. A loop may be unable to stop soon enough
before its end, or may save its first checkpoint late."""


class FaultPlanner:
    """Plans the faults for one script.

    Attributes:
        lines: For each line, the exceptions that could be injected there, by step.
        loop_lines: The lines of the functions that contain the loop, as opposed to those that it calls.
    """

    def __init__(self, undisturbed: ScriptRun) -> None:
        self.lines: dict[SourceLine, dict[int, list[PlannedFault]]] = {}
        self.loop_lines: set[SourceLine] = set()
        self._places = cycle(PLACES)
        self._steps = undisturbed.steps()[:-1]
        records = undisturbed.of(StepRecord)
        self._ranks = sorted({each.rank for each in records})
        for rank in self._ranks:
            for before, record in pairwise(each for each in records if each.rank == rank):
                self.loop_lines.update(line for line, _, in_loop in record.visits if in_loop)
                for line, count, _ in record.visits:
                    # The second execution is in the middle of an inner loop.
                    fault = PlannedFault("exception", before.step, rank, line, min(count, 2))
                    self.lines.setdefault(line, {}).setdefault(before.step, []).append(fault)

    def plan(self, injected: Collection[PlannedFault], kinds: Collection[str]) -> tuple[PlannedFault, ...]:
        """Return the faults for a run: exceptions at lines that have had none, and one fault of each of `kinds`."""
        planned: dict[int, PlannedFault] = {}
        stop_at, kill_at = next(self._places)
        if "stop" in kinds:
            step = self._busy_step(stop_at)
            planned[step] = PlannedFault("stop", step, self._ranks[0])
        if "kill" in kinds and (free := self._free(self._steps, planned)):
            step = self._quiet_step(free, kill_at)
            first = next((each[step][-1] for each in self._by_use() if step in each), None)
            planned[step] = PlannedFault("kill", step, first.rank if first else self._ranks[-1], first and first.line)
        for number, line in enumerate(self._in_order(self.lines.keys() - lines_of(injected)), 1):
            if free := self._free(sorted(self.lines[line]), planned):
                faults = self.lines[line][free[int(number * GOLDEN_RATIO % 1 * len(free))]]
                planned[faults[0].step] = faults[-number % len(faults)]
        has_exception = any(each.kind == "exception" for each in planned.values())
        if "exception" in kinds and not has_exception and (free := self._free(self._steps, planned)):
            planned[free[-1]] = PlannedFault("exception", free[-1], self._ranks[-1])
        return tuple(planned[step] for step in sorted(planned))

    def _free(self, steps: Sequence[int], planned: dict[int, PlannedFault]) -> list[int]:
        """Return the steps without a fault. The step before a stop or a kill has none either, because a round that
        resumes from a rescue never reports the rescued step."""
        reserved = {a for a, b in pairwise(self._steps) if b in planned and planned[b].kind != "exception"}
        return [step for step in steps if step not in planned and step not in reserved]

    def _by_use(self) -> list[dict[int, list[PlannedFault]]]:
        """Return the lines of ordinary steps, beginning a third into a step, which tends to be the forward pass."""
        usual = [each for each in self.lines.values() if len(each) == len(self._steps)]
        return usual[len(usual) // 3 :]

    def _busy_step(self, fraction: float) -> int:
        """Return a step up to `fraction` of the run that rare lines follow, because a stop there may skip them."""
        target = int(fraction * len(self._steps))
        steps = self._steps[min(target, 1) : target + 1]
        return max(steps, key=lambda step: (sum(step in each for each in self.lines.values()), step))

    def _quiet_step(self, steps: Sequence[int], fraction: float) -> int:
        """Return a step near `fraction` of the run that the rare lines do not need."""
        target = int(fraction * len(steps))

        def cost(at: int) -> tuple[int, int]:
            used = steps[max(at - 1, 0) : at + 1]
            return sum(step in each for each in self.lines.values() for step in used), abs(at - target)

        return steps[min(range(max(target - 2, min(target, 1)), target + 1), key=cost)]

    def _in_order(self, lines: Collection[SourceLine]) -> list[SourceLine]:
        spread = {line: (at * GOLDEN_RATIO + 0.5) % 1 for at, line in enumerate(sorted(lines))}

        def priority(line: SourceLine) -> tuple[int, bool, float]:
            return min(len(self.lines[line]), len(self._steps) // 3 + 1), line not in self.loop_lines, spread[line]

        return sorted(lines, key=priority)


def lines_of(faults: Collection[PlannedFault]) -> set[SourceLine]:
    """Return the lines at which `faults` raise an exception."""
    return {each.line for each in faults if each.kind == "exception" and each.line is not None}
