"""Decides whether a case of the default job has passed, and derives its figures. Pure.

A case passes if the job has resumed with all ranks from the step that perdure promises, by the promised means, and has
then reached the bits of the reference. Equal bits alone prove nothing, because a job that starts over has them too.
"""

from collections.abc import Iterator, Sequence
from statistics import median

from ...controller.core.state import wording
from ...worker_runtime.selftest import timeline
from ...worker_runtime.selftest.cases import SelftestCase
from ...worker_runtime.selftest.records import LoggedEvent, RankObservation, RoundRecord
from .judging import CaseResult, replaced_ranks, unexpected_fault, wrong_causes

Ranks = Sequence[RankObservation]

STEP_FIGURES = ("plain_step_ms", "step_ms", "standby_stall_ms", "state_bytes", "gpu_memory_percent")
CONTROLLER_PARTS = ("abort", "respawn", "backoff", "checkpoint", "enter")
"""The phases of a restart in the log event `recovered`."""
SCRIPT_PARTS = ("connect", "setup", "restore", "first_step")
"""The phases that follow, which the script measures."""


def judge_default_case(
    case: SelftestCase, round: int, records: Sequence[RoundRecord], events: Sequence[LoggedEvent]
) -> CaseResult | None:
    """Like `judge_case`, for the case whose fault ends `round` of a default job."""
    trained = {record.round: record.ranks for record in records if record.phase == "trained"}
    recoveries = {event.round: event for event in events if event.event == "recovered"}
    for index in (round, round + 1):
        if index not in trained and index + 1 in recoveries:
            return unexpected_fault(case, recoveries[index + 1])
    if round + 1 not in trained or round + 1 not in recoveries:
        return None

    before = trained[round]
    after = trained[round + 1]
    recovery = recoveries[round + 1]
    problems = list(wrong_causes(case, len(before), [recovery]))
    if len(after) == len(before):
        problems += _wrong_resume(case, round, after, events)
        problems += _wrong_bits(trained[0], round + 1, after)
    else:
        problems.append(f"the job went on with {len(after)} ranks instead of {len(before)}")

    resumed_step = after[0].resumed_step
    result = CaseResult(
        case.name,
        "pass",
        f"same bits after the {_means_of_saving(resumed_step, events)} of step {resumed_step}",
        survivors=len(before) - len(replaced_ranks(before, after)),
        expected_survivors=0,
        world_size=len(before),
        measurements=_step_figures(trained[0]),
    )
    _add_recovery_times(result, recovery, after)
    if problems:
        result.status = "fail"
        result.detail = "; ".join(problems)
    return result


def _promise(case: SelftestCase, round: int, world_size: int) -> tuple[str, int]:
    """Return the log event that must save a step after the fault of `round`, and that step."""
    if case.has_replicas(world_size):
        return "rescue", timeline.failing_step(round) - 1
    return "standby", timeline.standby_step(round)


def _means_of_saving(step: int | None, events: Sequence[LoggedEvent]) -> str | None:
    """Return the log event that has saved `step`. A step that happens to be a standby checkpoint needs no rescue."""
    for means in ("rescue", "standby"):
        if any(event.event == means and event.step == step for event in events):
            return means
    return None


def _wrong_resume(case: SelftestCase, round: int, after: Ranks, events: Sequence[LoggedEvent]) -> Iterator[str]:
    means, step = _promise(case, round, len(after))
    other_steps = [rank.resumed_step for rank in after if rank.resumed_step != step]
    if other_steps:
        yield f"the job resumed from step {other_steps[0]} instead of the {means} of step {step}"
        reasons = [event for event in events if event.event in ("at_risk", "no_rescue") and event.round == round]
        yield from (event.text for event in reasons[-2:])
    elif _means_of_saving(step, events) is None:
        yield f"the job resumed from step {step}, but the log has no {means} of that step"
    for event in events:
        if event.event == "resume_check" and event.round == round + 1 and event.result in ("not_exact", "refused"):
            yield event.text


def _wrong_bits(first: Ranks, round: int, ranks: Ranks) -> Iterator[str]:
    """Compare the ranks' state in `round` with the reference, which is in the reports `first` of round 0."""
    if differing := _differing_ranks(first, 0, first):
        yield f"the bits of {wording.ranks(differing)} differ from those of a plain loop even before any fault"
    elif differing := _differing_ranks(first, round, ranks):
        step = timeline.compared_step(round) - 1
        yield f"after step {step}, the bits of {wording.ranks(differing)} differ from those of a run without faults"


def _differing_ranks(first: Ranks, round: int, ranks: Ranks) -> set[int]:
    return {rank for rank, found in enumerate(ranks) if found.digest != first[rank].reference_digests[round]}


def _step_figures(ranks: Ranks) -> dict[str, float]:
    names = [name for name in STEP_FIGURES if name in ranks[0].numbers]
    figures = {name: median(rank.numbers[name] for rank in ranks) for name in names}
    figures["step_cost_ms"] = figures["step_ms"] - figures["plain_step_ms"]
    return {name: round(value, 3) for name, value in figures.items()}


def _add_recovery_times(result: CaseResult, recovery: LoggedEvent, after: Ranks) -> None:
    # All parts are from one rank. The maxima would count a delay twice, because the others wait for it in a later part.
    slowest = max((rank.numbers for rank in after), key=lambda times: sum(times[f"{part}_s"] for part in SCRIPT_PARTS))
    result.connect_s = round(slowest["connect_s"], 4)
    restart_ms = recovery.phases.get("total_ms")
    if restart_ms is None:
        return
    result.recovery_s = round(restart_ms / 1000 + result.connect_s, 4)
    parts = {part: (recovery.phases.get(f"{part}_ms") or 0.0) / 1000 for part in CONTROLLER_PARTS}
    parts |= {part: slowest[f"{part}_s"] for part in SCRIPT_PARTS}
    result.recovery_parts_s = {part: round(seconds, 4) for part, seconds in parts.items()}
