"""Runs checked steps, and reruns a step in place when a result is rejected.

A step contains collectives, so all ranks must rerun it together. After each run, and before the optimizer step, one
collective determines whether any rank rejected a result. If so, all ranks rerun the step with the same batches, RNG
state and buffers, and repeat every check, including those that passed. A result that is rejected in both runs ends the
round, and the controller decides what follows (`controller/core/policies/results/rerun_elsewhere.py`).

With `replay_every`, some steps are rerun although nothing was rejected, and run a third time if the two runs differ
(`rerun_comparison.py`). Training continues with the gradients of the last run.

Values that are not finite because gradients overflowed under a `GradScaler` are accepted (`loss_scaling.py`).
"""

from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from math import nan
from typing import Protocol

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from ...protocol.errors import PerdureError
from ...protocol.host.notes import Note
from ...protocol.reports.checked_step import ORIGIN, OUTCOME, CheckedStep, Rejection
from ..resume_check.check import current_check
from .agreement import PeerResultRejected, any_rank_in
from .baseline import Baseline
from .checks import Checks, Result, Rule, RunResults
from .determinism import Determinism
from .device import CPU as CPU
from .device import compute_device, name_of
from .fsdp import optimized_by, parameters_of
from .injection import Injection
from .loss_scaling import LossScaling
from .outcome import Recorder, Run
from .pipeline import Finding, PipelineTrace
from .rerun_comparison import PeriodicReruns
from .rerun_inputs import Batches, CannotReplay, Conditions
from .signature import local_part
from .step_faults import StepFaults

FIRST_STEPS = 3
"""Number of steps at the start of a round that are checked for gradients left over from the previous step."""

PARAMETER = "one parameter"
"""The name of an extra check, made after a rejection, that the parameters are finite. One corrupted shard spoils the
results of all ranks, and this check identifies the rank that holds it.
"""


class Inputs(Protocol):
    """The data that a step reads; see `Batches`."""

    def check(self) -> None: ...
    def rewind(self) -> None: ...


class ResultRejected(PerdureError, RuntimeError):
    """A result of this rank failed its check, and failed again when the step was rerun on the same device.

    Raised by the loop over `round.replayable`, before the optimizer step. Let it propagate out of the training
    function: the controller then has the step rerun on another device, if possible, to distinguish silent data
    corruption from a reproducible result.
    """


class CheckedSteps:
    def __init__(
        self,
        round: int,
        doubted: tuple[int, ...],
        baselines: defaultdict[str, Baseline],
        report: Callable[[CheckedStep], None],
        *,
        replay_every: int | None = None,
        determinism: Determinism | None = None,
        note: Note,
        faults: StepFaults | None = None,
    ) -> None:
        """
        Args:
            doubted: Steps that were rejected in an earlier round. They are reported even if they are accepted.
            baselines: The recent values, by the name of the check.
            report: Receives the report on a checked step, for the controller.
            replay_every: The number of steps between periodic reruns.
            determinism: If given, steps are rerun only to measure determinism, and this collects the statistics.
            note: Receives the level and text of a log line.
            faults: The faults to inject on this rank.
        """
        self.round = round
        self._doubted = doubted
        self._baselines = baselines
        self._report = report
        self._replayed = PeriodicReruns(replay_every if determinism is None else None, doubted, note)
        self._sampled_every = replay_every or 1
        self._determinism = determinism
        self._note = note
        self._faults = faults or StepFaults()
        self._begun = 0
        self._checks: Checks | None = None
        """The checks of the current run; None between runs."""
        self._unchecked = 0
        """Nonzero once the trainer has left a step before its results were checked."""
        self.in_doubt = False
        """Whether a result of the current step was rejected in an earlier round."""

    def replay[T](self, step: int, data: Iterator[T], modules: tuple[nn.Module, ...]) -> Generator[Iterator[T]]:
        """Yield the batches of `step` once for each run of the step."""
        conditions = Conditions(modules)
        batches = Batches(data, conditions.gpus)
        if self._begun < FIRST_STEPS:
            self._begun += 1
            conditions.refuse_gradients()
        device = compute_device(parameters_of(modules))
        for _ in self.run(step, (batches,), conditions.restore, device, modules):
            yield batches

    def run(
        self,
        step: int,
        inputs: Sequence[Inputs],
        restore: Callable[[], None],
        device: torch.device,
        modules: tuple[nn.Module, ...] = (),
        trace: PipelineTrace | None = None,
    ) -> Generator[None]:
        """Yield once for each run of `step`. The caller runs the forward and backward pass at each yield.

        `device` is the device on which this rank computes. The gradients of `modules` are compared between runs, and
        are the target of fault injection. `restore` resets the state besides `inputs` that the step depends on.
        `trace` finds the suspected stage of a pipeline. Either all ranks pass one, or none does.
        """
        if self._checks is not None:
            raise RuntimeError(f"step {step} started inside another step: finish the loop over round.replayable first")
        if self._unchecked == 1:
            self._unchecked += 1  # warn only once
            text = f"the results of the step before {step} were not checked: a break or an exception ended it"
            self._note("warning", f"{text}; the loop over round.replayable must run to completion on all ranks")
        self.in_doubt = step in self._doubted
        recorder = Recorder(modules) if modules and self._replayed.begin(step) else None
        scaling = LossScaling()
        once = partial(self._once, step, modules, device, recorder, scaling)
        current_check().note_first_run()
        first = yield from once()
        for each in inputs:
            each.check()
        was_rejected = _any_rank_rejects(step, first, device)
        if was_rejected and (accepted := _without_overflow(first, scaling, modules, device)):
            first = accepted
            was_rejected = _any_rank_rejects(step, accepted, device)
        is_sampled = self._determinism is not None and step % self._sampled_every == 0
        if not was_rejected and not is_sampled and recorder is None:
            self._accept(step, first.results, device)
            return

        def again() -> Generator[None, None, Run]:
            for batches in inputs:
                batches.rewind()
            restore()
            current_check().note_rerun()
            return (yield from once())

        if trace is not None:
            trace.is_active = was_rejected
        last = yield from again()
        found = None
        if recorder is not None and not was_rejected:
            last, found = yield from self._replayed.compare(step, first, last, again, device)
        last = _without_overflow(last, scaling, modules, device) or last
        rejected = (*_rejections(first.results, last.results), *([] if found is None else [found]))
        finding = Finding(rejected)
        if trace is not None and was_rejected:
            has_wrong_loss = any(result.why and result.is_forward for result in first.results.values())
            finding = trace.agree(rejected, device, has_wrong_loss=has_wrong_loss)
        self._report_rejections(step, last.results, finding, device)
        if self._determinism is not None and self._determinism.add(_values(first.results), _values(last.results)):
            self._note("info", str(self._determinism))
        self._accept(step, last.results, device, reported=bool(rejected))

    def _report_rejections(self, step: int, results: RunResults, finding: Finding, device: torch.device) -> None:
        """Report a step's rejected results. Raise ResultRejected or PeerResultRejected if one ends the round."""
        if finding.rejected:
            self._report(self._checked(step, results, device, finding))
        final = [each for each in finding.rejected if each.ends_round]
        if any_rank_in(step, bool(final), device, _same(results)):
            if not final or finding.role.defers:
                raise PeerResultRejected(f"another rank has rejected a result of step {step} twice")
            reasons = "; ".join(f"{each.check}: {each.why}" for each in final)
            raise ResultRejected(f"step {step} failed a check ({reasons}), and the rerun was rejected too")

    def validate(self, check: str, value: Tensor | float, rule: Rule) -> None:
        if self._checks is None:
            where = "`for batches in round.replayable(...)`, or the loop over should_run_forward_backward"
            raise RuntimeError(f"{check!r} was checked outside a step: move the check inside {where}")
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
            with injection, scaling, recorder or nullcontext(), _refusing_updates(step, modules):
                yield
                results = self._checks.evaluate(self._baselines, injection.value, scaling.scale())
                if any(result.why for result in results.values()) and not _are_finite(modules):
                    results[PARAMETER] = Result(PARAMETER, nan, "nan", harmless=False)
            injection.finish(results)
            return Run(results, recorder.outcome(results) if recorder is not None else {})
        except GeneratorExit:
            self._unchecked += 1
            raise
        finally:
            self._checks = None

    def _accept(self, step: int, results: RunResults, device: torch.device, *, reported: bool = False) -> None:
        for result in results.values():
            self._baselines[result.name].add(result.value, result.scale)
        if step in self._doubted and not reported:
            self._report(self._checked(step, results, device, Finding(())))

    def _checked(self, step: int, results: RunResults, device: torch.device, finding: Finding) -> CheckedStep:
        checks = (*results, PARAMETER, OUTCOME)
        if finding.judges_origin:
            checks += (ORIGIN,)
        return CheckedStep(self.round, step, name_of(device), finding.rejected, checks, finding.role, finding.pipeline)


@contextmanager
def _refusing_updates(step: int, modules: Iterable[nn.Module]) -> Generator[None]:
    """Raise CannotReplay if a torch optimizer is about to update parameters of `modules` inside this context.

    A step whose update precedes the check of its results could not be rerun.
    Optimizers of other parameters are allowed, because a forward pass may run an optimizer of its own.
    """

    def refuse(optimizer: Optimizer, arguments: object, keywords: object) -> None:
        changed = set(map(id, optimized_by(optimizer)))
        if any(id(parameter) in changed for parameter in parameters_of(modules)):
            text = f"optimizer.step() was called before the results of step {step} were checked"
            raise CannotReplay(f"{text}: call it after the loop over round.replayable")

    with register_optimizer_step_pre_hook(refuse):
        yield


def _any_rank_rejects(step: int, run: Run, device: torch.device) -> bool:
    return any_rank_in(step, any(result.why for result in run.results.values()), device, _same(run.results))


def _without_overflow(run: Run, scaling: LossScaling, modules: Iterable[nn.Module], device: torch.device) -> Run | None:
    """Accept the values of `run` that overflowed through loss scaling; None without an overflow. A collective call."""
    suspects = {check: replace(result, why=None) for check, result in run.results.items() if result.may_be_overflow}
    if not scaling.overflowed(bool(suspects), modules, device):
        return None
    return replace(run, results={**run.results, **suspects})


def _are_finite(modules: Iterable[nn.Module]) -> bool:
    """Return whether this rank's shards of all trainable parameters are finite."""
    return all(local_part(weight).isfinite().all() for weight in parameters_of(modules) if weight.requires_grad)


def _same(results: RunResults) -> str:
    """Return the values that must be equal on all ranks, as text with full precision."""
    return ", ".join(sorted(f"{check} {result.value!r}" for check, result in results.items() if result.same))


def _values(results: RunResults) -> dict[str, float]:
    return {check: result.value for check, result in results.items()}


def _rejections(first: RunResults, second: RunResults) -> Iterator[Rejection]:
    for check in dict.fromkeys((*first, *second)):
        once = first.get(check)
        again = second.get(check)
        bad = [result for result in (again, once) if result is not None and result.why]
        if bad:
            value, repeated = (repr(r.value) if r is not None and r.why else "" for r in (once, again))
            harmless = all(each.harmless for each in bad)
            let_pass = all(each.let_pass for each in bad)
            why = bad[0].why
            assert why is not None
            yield Rejection(check, why, value, repeated, harmless, let_pass)
