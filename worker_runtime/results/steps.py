"""Steps that can run again in place, and who decides that one does.

All ranks of a round go through the same steps, and a step is full of collectives. So after each run of a step they
agree by one collective whether any of them has rejected a result, before an optimizer uses it. If so, all run the step
again from the same batches, random numbers and buffers, and everything is checked again, also where it was accepted.
What is rejected both times ends the round; the controller decides what follows (`controller/core/policies/
rerun_elsewhere.py`).

With `replay_every` some steps run again though nothing was rejected, and a third time if they do not give the same
(`replayed_steps.py`). What the last run gave counts.

Values that are not finite because gradients overflowed under a `GradScaler` are accepted (`loss_scaling.py`).
"""

from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from math import nan
from typing import Protocol, TypeVar

import torch
from torch import Tensor, nn

from ...protocol.errors import PerdureError
from ...protocol.reports.checked_step import OUTCOME, CheckedStep, Rejection
from . import early_optimizer
from .agreement import PeerResultRejected, any_rank_in
from .baseline import Baseline
from .checks import Checks, Result, Rule
from .determinism import Determinism
from .device import CPU as CPU
from .device import compute_device, name_of
from .injection import Injection
from .loss_scaling import LossScaling
from .outcome import Recorder, Run
from .rerun_comparison import ReplayedSteps
from .signature import local_part
from .step_faults import StepFaults
from .step_snapshot import Batches, Conditions

T = TypeVar("T")

FIRST_STEPS = 3
"""Of a round: in these a trainer is found out that leaves gradients from one step to the next."""

PARAMETER = "one parameter"
"""Is checked, too, where a result was rejected: a wrong shard makes those of all ranks wrong, and one rank has it."""


class Inputs(Protocol):
    """What a step reads: see `Batches`."""

    def check(self) -> None: ...
    def rewind(self) -> None: ...


class Restorable(Protocol):
    """What else it depends on: see `Conditions`."""

    def restore(self) -> None: ...


class ResultRejected(PerdureError, RuntimeError):
    """A result of this rank was rejected, and again when its step ran again."""


class CheckedSteps:
    """The steps of one round."""

    def __init__(
        self,
        round: int,
        doubted: tuple[int, ...],
        baselines: defaultdict[str, Baseline],
        tell: Callable[[CheckedStep], None],
        *,
        replay_every: int | None = None,
        determinism: Determinism | None = None,
        note: Callable[[str, str], None],
        faults: StepFaults | None = None,
    ) -> None:
        """
        doubted: steps of which the controller is told when their results are accepted
        baselines: by the name of the check
        replay_every: so many steps
        determinism: if steps are to run twice for that alone, gets what that shows
        note: gets level and text of a line for the log
        faults: that steps of this rank are to have on purpose
        """
        self.round = round
        self._doubted = doubted
        self._baselines = baselines
        self._tell = tell
        self._replayed = ReplayedSteps(replay_every if determinism is None else None, doubted, note)
        self._sampled_every = replay_every or 1
        self._determinism = determinism
        self._note = note
        self._faults = faults or StepFaults()
        self._begun = 0
        self._checks: Checks | None = None
        """Of the run that is under way."""
        self._unchecked = 0
        """Steps that the trainer has left before their results were checked."""
        self.in_doubt = False
        """A result of the present step could not be accepted in an earlier round."""

    def replay(self, step: int, data: Iterator[T], modules: tuple[nn.Module, ...]) -> Generator[Iterator[T]]:
        """Give the batches of `step` once, and again if it has to run again."""
        conditions = Conditions(modules)
        batches = Batches(data, conditions.gpus)
        if self._begun < FIRST_STEPS:
            self._begun += 1
            conditions.refuse_gradients()
        device = compute_device(each for module in modules for each in module.parameters())
        for _ in self.run(step, (batches,), conditions, device, modules):
            yield batches

    def run(
        self,
        step: int,
        inputs: Sequence[Inputs],
        conditions: Restorable,
        device: torch.device,
        modules: tuple[nn.Module, ...] = (),
    ) -> Generator[None]:
        """Stop once for each run of `step`.

        device: on which this rank computes
        modules: whose gradients are compared, and may be made wrong on purpose
        """
        if self._checks is not None:
            raise RuntimeError(f"step {step} begins inside of another one: leave the loop over round.replayable first")
        if self._unchecked == 1:
            self._unchecked += 1  # said once
            text = f"the results of the step before {step} were not checked: it was left by break or an exception"
            self._note("warning", f"{text}, but the loop over round.replayable has to end by itself, on all ranks")
        self.in_doubt = step in self._doubted
        recorder = Recorder(modules) if modules and self._replayed.begin(step) else None
        scaling = LossScaling()
        once = partial(self._once, step, modules, device, recorder, scaling)
        first = yield from once()
        for each in inputs:
            each.check()
        was_rejected = _any_rank_rejects(step, first, device)
        if was_rejected and (excused := _without_overflow(first, scaling, modules, device)):
            first, was_rejected = excused, _any_rank_rejects(step, excused, device)
        is_sampled = self._determinism is not None and step % self._sampled_every == 0
        if not was_rejected and not is_sampled and recorder is None:
            self._accept(step, first.results, device)
            return
        again = partial(self._again, inputs, conditions, once)
        last, found = (yield from again()), None
        if recorder is not None and not was_rejected:
            last, found = yield from self._replayed.compare(step, first, last, again, device)
        last = _without_overflow(last, scaling, modules, device) or last
        rejected = (*_rejections(first.results, last.results), *([] if found is None else [found]))
        self._settle(step, last.results, rejected, device)
        if self._determinism is not None and self._determinism.add(_values(first.results), _values(last.results)):
            self._note("info", str(self._determinism))
        self._accept(step, last.results, device, told=bool(rejected))

    def _settle(
        self, step: int, results: Mapping[str, Result], rejected: tuple[Rejection, ...], device: torch.device
    ) -> None:
        """Tell what was rejected. Raises ResultRejected or PeerResultRejected if any rank cannot go on with it."""
        if rejected:
            self._tell(self._checked(step, results, device, rejected))
        final = [each for each in rejected if each.ends_round]
        if any_rank_in(step, bool(final), device, _same(results)):
            if not final:
                raise PeerResultRejected(f"another rank has rejected a result of step {step} twice")
            said = ", ".join(f"{each.check} is {each.why}" for each in final)
            raise ResultRejected(f"{said} in step {step}, also when it ran again")

    def validate(self, check: str, value: Tensor | float, rule: Rule) -> None:
        if self._checks is None:
            where = "`for batches in round.replayable(...)`, or of the loop over should_run_forward_backward"
            raise RuntimeError(f"{check!r} is checked outside of a step: do it inside of {where}")
        self._checks.add(check, value, rule)

    def _once(
        self,
        step: int,
        modules: tuple[nn.Module, ...],
        device: torch.device,
        recorder: Recorder | None,
        scaling: LossScaling,
    ) -> Generator[None, None, Run]:
        self._checks = Checks()
        injection = Injection(self._faults, step, modules, device)
        try:
            with injection, scaling, recorder or nullcontext(), early_optimizer.refused(step, modules):
                yield
                results = self._checks.judge(self._baselines, injection.value, scaling.scale())
                if any(result.why for result in results.values()) and not _are_finite(modules):
                    results[PARAMETER] = Result(PARAMETER, nan, "nan", harmless=False)
            injection.finish(results)
            return Run(results, recorder.outcome(results) if recorder is not None else {})
        except GeneratorExit:
            self._unchecked += 1
            raise
        finally:
            self._checks = None

    @staticmethod
    def _again(
        inputs: Sequence[Inputs], conditions: Restorable, once: Callable[[], Generator[None, None, Run]]
    ) -> Generator[None, None, Run]:
        for each in inputs:
            each.rewind()
        conditions.restore()
        return (yield from once())

    def _accept(self, step: int, results: Mapping[str, Result], device: torch.device, *, told: bool = False) -> None:
        for result in results.values():
            self._baselines[result.name].add(result.value, result.scale)
        if step in self._doubted and not told:
            self._tell(self._checked(step, results, device))

    def _checked(
        self, step: int, results: Mapping[str, Result], device: torch.device, rejected: tuple[Rejection, ...] = ()
    ) -> CheckedStep:
        return CheckedStep(self.round, step, name_of(device), rejected, (*results, PARAMETER, OUTCOME))


def _any_rank_rejects(step: int, run: Run, device: torch.device) -> bool:
    return any_rank_in(step, any(result.why for result in run.results.values()), device, _same(run.results))


def _without_overflow(run: Run, scaling: LossScaling, modules: Iterable[nn.Module], device: torch.device) -> Run | None:
    """Return `run` with its overflowed values accepted, or None if it has not overflowed. This is a collective call."""
    suspects = {check: replace(result, why="") for check, result in run.results.items() if result.may_be_overflow}
    if not scaling.overflowed(bool(suspects), modules, device):
        return None
    return replace(run, results={**run.results, **suspects})


def _are_finite(modules: Iterable[nn.Module]) -> bool:
    """What this rank holds of the parameters that are trained."""
    trained = (each for module in modules for each in module.parameters() if each.requires_grad)
    return all(bool(local_part(each).isfinite().all()) for each in trained)


def _same(results: Mapping[str, Result]) -> str:
    """Those that all ranks must have alike, in words that have every bit."""
    return ", ".join(sorted(f"{check} {result.value!r}" for check, result in results.items() if result.same))


def _values(results: Mapping[str, Result]) -> dict[str, float]:
    return {check: result.value for check, result in results.items()}


def _rejections(first: Mapping[str, Result], second: Mapping[str, Result]) -> Iterator[Rejection]:
    for check in dict.fromkeys((*first, *second)):
        once, again = first.get(check), second.get(check)
        bad = [result for result in (again, once) if result is not None and result.why]
        if bad:
            value, repeated = (repr(r.value) if r is not None and r.why else "" for r in (once, again))
            harmless, let_pass = all(each.harmless for each in bad), all(each.let_pass for each in bad)
            yield Rejection(check, bad[0].why, value, repeated, harmless, let_pass)
