"""Compares a repeated step with its record. No IO.

The loss comes first. If it has the same bits, whatever differs in the batch or the generators has not reached the
model, as with a timestamp. A close loss proves less, because a trained model has about the same loss on any batch.
"""

from itertools import product
from math import isclose
from typing import NamedTuple

from msgspec.structs import replace

from ...protocol.reports.resume_check import TOLERANCE, Comparison, Evidence, distance_of
from .records import ITEMS, Batch, Conditions, Entry, StepRecord

RATE_ROUNDING = 1e-6
"""The relative difference of learning rates that rounding to float32 explains."""


class StepComparison(NamedTuple):
    """The result for one step; see `ResumeCheck`."""

    comparison: Comparison
    detail: str = ""
    recorded_loss: float | None = None
    loss: float | None = None
    doubt: str = ""


def compare(entry: Entry | None, index: int, step: StepRecord, conditions: Conditions) -> StepComparison:
    """Compare a step with the record `index` of the checkpoint's entry."""
    if entry is None or index >= len(entry.steps):
        return StepComparison(Comparison.NO_RECORD)
    earlier = entry.conditions
    if earlier.world_size != conditions.world_size:
        return StepComparison(Comparison.NO_RECORD, "the world size has changed")
    if earlier.skipped != conditions.skipped:
        return StepComparison(Comparison.NO_RECORD, "the earlier run has skipped other steps")
    result = _compare_steps(entry.steps[index], step, _tolerance(earlier, conditions, index))
    if not result.comparison.differs:
        return result
    if entry.steps[index].blank_steps != step.blank_steps:  # a new process warms up before it replays a CUDA graph
        return StepComparison(Comparison.NO_RECORD, "the earlier run has recorded other steps")
    if is_same_edition(earlier, conditions):
        return result
    # What the user has changed on purpose may explain the difference, but need not: a run's name would not.
    is_new_launch = earlier.attempt != conditions.attempt
    if earlier.script != conditions.script:
        return StepComparison(Comparison.NO_RECORD, doubt="the step differs, but the script has changed")
    is_reloaded = earlier.edition != conditions.edition
    if (is_new_launch or is_reloaded) and earlier.arguments != conditions.arguments:
        return StepComparison(Comparison.NO_RECORD, doubt="the step differs, but the script's arguments have changed")
    if is_new_launch and result.comparison is Comparison.OTHER_RATES:
        return StepComparison(Comparison.NO_RECORD, doubt=f"this launch has the learning rate {result.detail}")
    return result


def is_same_edition(earlier: Conditions, now: Conditions) -> bool:
    """Whether no start in between has taken the present files, so that no difference can be on purpose."""
    return bool(now.edition) and earlier.edition == now.edition


def is_evidence(entry: Entry, conditions: Conditions) -> bool:
    """Whether the steps of `entry` can prove that a resume under `conditions` is wrong."""
    earlier = entry.conditions
    if earlier.skipped != conditions.skipped:
        return False
    return bool(entry.steps) and is_same_edition(earlier, conditions) and earlier.world_size == conditions.world_size


def weigh(entry: Entry, index: int, step: StepRecord, conditions: Conditions) -> Evidence:
    """Return what a step shows beyond last bits, given an entry that `is_evidence`. The caller numbers the step."""
    recorded = entry.steps[index]
    if recorded.blank_steps != step.blank_steps:
        return Evidence()
    result = _compare_steps(recorded, step, TOLERANCE)
    if result.comparison is Comparison.NO_RECORD:
        return Evidence(has_other_inputs=bool(result.doubt) or recorded.has_earlier_hashes)
    then = result.recorded_loss
    tolerance = max(_tolerance(entry.conditions, conditions, index), RATE_ROUNDING)
    return Evidence(
        has_other_inputs=result.comparison in (Comparison.OTHER_BATCH, Comparison.OTHER_RANDOM),
        is_far=then is not None and distance_of((then, result.loss)) > TOLERANCE,
        loss=result.loss,
        recorded_loss=then,
        other_rate=_missing_rate(recorded, step, tolerance) or "",
    )


def _missing_rate(recorded: StepRecord, step: StepRecord, tolerance: float) -> str | None:
    """Like `_other_rate`, but allow for a gradient scaler that has skipped one of several optimizers in either run."""
    if len(step.rates) < len(recorded.rates):
        return None
    if len(step.rates) > len(recorded.rates):
        updates = [StepRecord(rates=[rates]) for rates in step.rates]
        earlier_updates = [StepRecord(rates=[rates]) for rates in recorded.rates]
        if all(any(not _other_rate(then, now, tolerance) for now in updates) for then in earlier_updates):
            return None
    return _other_rate(recorded, step, tolerance)


def has_same_batch(recorded: StepRecord, step: StepRecord) -> bool:
    """Return whether some batch is known to be that of the record."""
    pairs = [*zip(recorded.batches, step.batches, strict=False), *_taken_pairs(recorded, step)]
    return any(now.is_complete and then.samples == now.samples for then, now in pairs)


def _taken_pairs(recorded: StepRecord, step: StepRecord) -> list[tuple[Batch, Batch]]:
    """Pair the batches of each iterator, because a warm-up reads those of virtual stages in another order."""
    pairs: list[tuple[Batch, Batch]] = []
    for source in {source for source, _ in step.taken}:
        earlier = [batch for number, batch in recorded.taken if number == source]
        later = [batch for number, batch in step.taken if number == source]
        pairs += zip(earlier, later, strict=False)
    return pairs


def _tolerance(earlier: Conditions, now: Conditions, index: int) -> float:
    if not now.kernels or now.kernels != earlier.kernels:
        return TOLERANCE
    if index > 0 and not now.is_update_deterministic:
        return TOLERANCE
    return 0.0


def _compare_steps(recorded: StepRecord, step: StepRecord, tolerance: float) -> StepComparison:
    losses = [loss for loss in recorded.losses if loss is not None]
    if losses != recorded.losses:  # that may have been the fault
        return StepComparison(Comparison.NO_RECORD, "the earlier loss was not finite")
    if recorded.has_earlier_hashes:
        if not any(losses) or step.losses[: len(losses)] != losses:
            return StepComparison(Comparison.NO_RECORD, "an earlier release has recorded its batch")
        recorded = replace(recorded, batches=[], taken=[])
    return _compare_passes(recorded, losses, step, tolerance)


def _compare_passes(recorded: StepRecord, losses: list[float], step: StepRecord, tolerance: float) -> StepComparison:
    """losses: those of `recorded`, which are all finite."""
    taken = _taken_pairs(recorded, step)
    if warm_ups := _count_warm_ups(losses, step.losses, tolerance):
        if any(then.samples != now.samples for then, now in zip(recorded.batches, step.batches, strict=False)):
            # A loader that has resumed a few batches too early looks the same.
            return StepComparison(Comparison.NO_RECORD, doubt="the step begins with further passes on other batches")
        step = StepRecord(step.losses[warm_ups:], rates=step.rates)  # the inputs were those of the warm-up
    pairs = list(zip(losses, step.losses, strict=False))
    batches = [*zip(recorded.batches, step.batches, strict=False), *taken]
    has_other_data = any(then.samples != now.samples for then, now in batches)
    if not pairs:
        if has_other_data:
            return StepComparison(Comparison.OTHER_BATCH)
        if step.losses:
            return StepComparison(Comparison.NO_RECORD, "the fault came before the step's loss")
        return StepComparison(Comparison.SAME_INPUTS)
    worst = max(pairs, key=distance_of)
    distance = distance_of(worst)
    if distance > tolerance:
        has_other_data = any(then != now for then, now in batches)
    if has_other_data and (distance or not any(recorded.losses)):  # any batch may have the loss 0
        return StepComparison(Comparison.OTHER_BATCH, "", *worst)
    generators = [name for name, state in step.generators.items() if recorded.generators.get(name, state) != state]
    if distance and generators:
        return StepComparison(Comparison.OTHER_RANDOM, ", ".join(generators), *worst)
    if distance > tolerance:
        return StepComparison(Comparison.OTHER_LOSS, "", *worst)
    if rate := _other_rate(recorded, step, tolerance):
        return StepComparison(Comparison.OTHER_RATES, rate, *worst)
    if distance and any(now.data is None and then != now for then, now in batches):
        # Without a tensor of samples, the difference may be another text or only another time.
        return StepComparison(Comparison.NO_RECORD, "its batch has other values")
    if distance:
        return StepComparison(Comparison.CLOSE_LOSS, "", *worst)
    return StepComparison(Comparison.SAME_LOSS, "", *worst)


def _count_warm_ups(recorded: list[float], losses: list[float | None], tolerance: float) -> int:
    """Return how many further backward passes precede the recorded ones, as when a set-up warms up the model."""
    further = len(losses) - len(recorded)
    if len(losses) == ITEMS:  # the step has had more passes than a record holds
        further = ITEMS - 1
    for limit, count in product((0.0, tolerance), range(further + 1)):
        if recorded and distance_of((recorded[0], losses[count])) <= limit:
            return count
    return 0


def _other_rate(recorded: StepRecord, step: StepRecord, tolerance: float) -> str | None:
    for earlier_update, update in zip(recorded.rates, step.rates, strict=False):
        for then, now in zip(earlier_update, update, strict=False):
            # A scheduler that is built again at its step may round differently, which float32 does not show.
            if not isclose(then, now, rel_tol=tolerance or 1e-12):
                return f"{now:g} instead of {then:g}"
    return None
